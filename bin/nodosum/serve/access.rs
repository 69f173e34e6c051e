//! Finds the files that root can read and the node's own user cannot, for `config check` and
//! `doctor`.

use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use nodosum::unversioned::trust::identity::IdentityFiles;
use rustix::process::geteuid;

use crate::{
    admin::process::Concern,
    args::Run,
    pipes,
    serve::{
        credentials::{authority_file, certificate_dir},
        owner::Owner,
    },
    sys,
};

pub(crate) fn unreadable(run: &Run, config: Option<&Path>) -> Vec<Concern> {
    // Before the first start, there is no state directory. The package gives `tls_dir` to the same
    // user.
    let of_state = run.state_dir.as_deref().and_then(Owner::of_state);
    let is_certain = of_state.is_some();
    let Some(owner) = of_state.or_else(|| run.tls_dir.as_deref().and_then(Owner::of)) else {
        return Vec::new();
    };
    if !geteuid().is_root() || owner.uid == 0 {
        return Vec::new();
    }

    let user = format!("user {}, who owns {},", owner.uid, owner.path.display());
    let files = match sys::unreadable_for(owner.uid, owner.gid, files_of(run, config)) {
        Ok(files) => files,
        Err(error) => {
            let message = format!("cannot tell whether {user} can read the files: {error}");
            return vec![Concern::new(
                "permissions",
                message,
                "run this command as that user",
            )];
        }
    };

    let mut concerns = Vec::new();
    for path in files {
        let message = format!("{user} cannot read {}", path.display());
        let hint = format!(
            "give the file and its directory to the node's user, with 'chown {}'",
            owner.uid
        );
        concerns.push(Concern {
            is_mistake: is_certain && !has_other_group(&path, owner.gid),
            ..Concern::new("permissions", message, hint)
        });
    }
    concerns
}

/// The service may have further groups, such as `ssl-cert`.
fn has_other_group(path: &Path, own: u32) -> bool {
    path.ancestors()
        .filter_map(|path| fs::metadata(path).ok())
        .any(|found| found.gid() != 0 && found.gid() != own && found.mode() & 0o050 != 0)
}

fn files_of(run: &Run, config: Option<&Path>) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = [&run.secret_file, &run.denied_file, &run.seeds_file]
        .into_iter()
        .flatten()
        .cloned()
        .collect();
    files.extend(authority_file(run));
    match certificate_dir(run).as_deref().map(IdentityFiles::in_dir) {
        Some(own) => files.extend([own.certificate, own.key]),
        None => files.extend(run.token_file.clone()),
    }
    if let Some(dir) = &run.ca {
        files.extend([dir.join("ca.pem"), dir.join("ca.key")]);
    }

    // Elsewhere, it is probably a draft that a tool checks before it installs it.
    let config = config.and_then(|path| fs::canonicalize(path).ok());
    files.extend(config.filter(|path| path.starts_with("/etc")));

    files.retain(|path| path.exists() && !pipes::is_pipe(path));
    files
}
