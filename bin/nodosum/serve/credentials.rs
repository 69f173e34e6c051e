//! Finds the identity of a node from its settings. The first of these that exists gives it:
//!
//! 1. a certificate, in `tls_dir` or in the folder `tls` of `state_dir`
//! 2. a join token, with which the node asks an issuer
//! 3. a shared secret
//! 4. the CA, if the node is an issuer
//!
//! The node also trusts every secret that it has, and the CAs in `tls_dir`. That is how a cluster changes its secret, or
//! moves to a CA, while it runs.
//!
//! Secrets and tokens are no settings, because settings are shown and logged. Only the paths of their files are.

use std::{
    collections::BTreeSet,
    env,
    os::unix::ffi::OsStringExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use nodosum::{
    Builder, CredentialError, EnrollError, Enrollment, Identity, IdentityError, IssuerRefusal,
    JoinToken, NodeId, Secret, StartError, program::read_file,
};
use rustix::fs::{Access, access};

use crate::{
    args::Run,
    local::{credentials::expiry, tls::load_authority},
    print::{Failure, clock::Deadline, until},
    serve::{
        configure::{NEW_CERTIFICATE, identity_hint, start_failure},
        signals::Signals,
    },
};

/// The time for one attempt to get a certificate. Between two attempts, the program looks for a signal.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a node that waits for a certificate says so.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Where a secret or a token can come from.
struct Source<'a> {
    variable: &'static str,
    flag: &'static str,
    file: Option<&'a Path>,
}

impl<'a> Source<'a> {
    fn of_secret(run: &'a Run) -> Self {
        Self {
            variable: "NODOSUM_SECRET",
            flag: "--secret-file",
            file: run.secret_file.as_deref(),
        }
    }

    fn of_token(run: &'a Run) -> Self {
        Self {
            variable: "NODOSUM_TOKEN",
            flag: "--token-file",
            file: run.token_file.as_deref(),
        }
    }

    fn in_environment(&self) -> Option<Vec<u8>> {
        let text = env::var_os(self.variable)?.into_vec();
        (!text.trim_ascii().is_empty()).then_some(text)
    }

    fn is_set(&self) -> bool {
        self.file.is_some() || self.in_environment().is_some()
    }

    fn read<T>(
        &self,
        parse: impl Fn(&[u8]) -> Result<T, CredentialError>,
    ) -> Result<Option<T>, Failure> {
        let (text, origin) = match (self.file, self.in_environment()) {
            (None, None) => return Ok(None),
            (None, Some(text)) => (text, self.variable.to_owned()),
            (Some(path), None) => (
                read_file(path, true).map_err(Failure::configuration)?,
                path.display().to_string(),
            ),
            (Some(_), Some(_)) => {
                let why = format!("both {} and {} are set", self.flag, self.variable);
                return Err(Failure::configuration(why).hint("remove one of them"));
            }
        };
        parse(&text)
            .map(Some)
            .map_err(|error| Failure::configuration(format!("{origin}: {error}")))
    }
}

fn token(run: &Run) -> Result<Option<JoinToken>, Failure> {
    let token = Source::of_token(run).read(JoinToken::from_bytes)?;
    if let (Some(token), Some(cluster)) = (&token, &run.cluster)
        && token.cluster() != cluster
    {
        return Err(other_cluster("token", token.cluster(), cluster));
    }
    Ok(token)
}

fn secrets(run: &Run) -> Result<Vec<Secret>, Failure> {
    let secrets = Source::of_secret(run)
        .read(Secret::parse_list)?
        .unwrap_or_default();
    if let (Some(secret), Some(cluster)) = (secrets.first(), &run.cluster)
        && secret.cluster() != cluster
    {
        return Err(other_cluster("secret", secret.cluster(), cluster));
    }
    Ok(secrets)
}

fn other_cluster(what: &'static str, found: &impl ToString, expected: &impl ToString) -> Failure {
    Failure::configuration(IdentityError::OtherCluster {
        what,
        found: found.to_string(),
        expected: expected.to_string(),
    })
}

/// Returns whether any setting says where the identity comes from.
pub(crate) fn is_configured(run: &Run) -> bool {
    run.tls_dir.is_some()
        || run.ca.is_some()
        || certificate_dir(run).is_some()
        || Source::of_secret(run).is_set()
        || Source::of_token(run).is_set()
}

fn dir_in_state(run: &Run) -> Option<PathBuf> {
    run.state_dir.as_ref().map(|dir| dir.join("tls"))
}

/// Returns the directory that has the node's certificate.
pub(crate) fn certificate_dir(run: &Run) -> Option<PathBuf> {
    // If `tls_dir` is unreadable, the error about that is more useful than a node with another identity.
    if let Some(dir) = &run.tls_dir
        && dir.join("node.pem").try_exists().unwrap_or(true)
    {
        return Some(dir.clone());
    }
    dir_in_state(run).filter(|dir| dir.join("node.pem").exists())
}

/// Returns the directory for the node's first certificate. systemd makes the package's `tls_dir` read-only.
fn dir_for_new(run: &Run) -> Option<PathBuf> {
    let Some(dir) = &run.tls_dir else {
        return dir_in_state(run);
    };
    let is_read_only = dir.exists() && access(dir, Access::WRITE_OK).is_err();
    match dir_in_state(run) {
        Some(fallback) if is_read_only => Some(fallback),
        Some(_) | None => Some(dir.clone()),
    }
}

/// Loads the identity without the network, and writes nothing. Returns `None` if a token or the CA has yet to give it.
/// `running` is the name of the node if it has started.
pub(crate) fn load(run: &Run, running: Option<&NodeId>) -> Result<Option<Identity>, Failure> {
    let secrets = secrets(run)?;
    let identity = if let Some(dir) = certificate_dir(run) {
        from_dir(&dir, run)?
    } else if Source::of_token(run).is_set() {
        return Ok(None);
    } else if let Some(secret) = secrets.first() {
        from_secret(secret, run, running)?
    } else if run.ca.is_some() {
        return Ok(None);
    } else if let Some(dir) = &run.tls_dir {
        from_dir(dir, run)?
    } else {
        let why = "a node needs a certificate: --tls-dir DIR, or --secret-file FILE, or --token-file FILE";
        return Err(Failure::configuration(why).hint(format!(
            "'nodosum secret create --cluster NAME' makes a secret for all nodes; for a certificate, {NEW_CERTIFICATE}"
        )));
    };
    trusting(identity, &secrets).map(Some)
}

/// Returns the operator's file of trusted CAs. It overrides the copy that came with a token.
pub(crate) fn authority_file(run: &Run) -> Option<PathBuf> {
    let path = run.tls_dir.as_ref()?.join("ca.pem");
    path.exists().then_some(path)
}

fn from_dir(dir: &Path, run: &Run) -> Result<Identity, Failure> {
    let authority = authority_file(run).unwrap_or_else(|| dir.join("ca.pem"));
    let identity = Identity::from_files(dir.join("node.pem"), dir.join("node.key"), authority)
        .map_err(unusable)?;
    Ok(match &run.state_dir {
        Some(state_dir) => identity.or_saved_in(state_dir),
        None => identity,
    })
}

fn from_secret(secret: &Secret, run: &Run, running: Option<&NodeId>) -> Result<Identity, Failure> {
    let node = match running {
        Some(node) => node.clone(),
        None => name(run)?,
    };
    let identity = Identity::from_secret(secret, &node).map_err(Failure::configuration)?;

    match authority_file(run) {
        Some(path) => read_file(&path, false)
            .and_then(|pem| identity.trusting_ca(&pem))
            .map_err(unusable),
        None => Ok(identity),
    }
}

fn trusting(mut identity: Identity, secrets: &[Secret]) -> Result<Identity, Failure> {
    for secret in secrets {
        identity = identity
            .trusting_secret(secret)
            .map_err(Failure::configuration)?;
    }
    Ok(identity)
}

fn unusable(error: IdentityError) -> Failure {
    Failure::configuration(&error).hint(identity_hint(&error))
}

/// Returns the configured name of the node, or else that of the host.
fn name(run: &Run) -> Result<NodeId, Failure> {
    if let Some(node) = &run.node {
        return Ok(node.clone());
    }
    let system = rustix::system::uname();
    let host = system.nodename().to_string_lossy();
    name_of_host(&host).ok_or_else(|| {
        Failure::configuration(format!("the host's name {host:?} cannot name a node"))
            .hint("add --node NAME, with another name on each host")
    })
}

fn name_of_host(host: &str) -> Option<NodeId> {
    let label = host.split('.').next()?.to_ascii_lowercase();
    // Every host without a name would be this node, and a host that is called by its address would be `10`.
    if label == "localhost" || host.parse::<std::net::IpAddr>().is_ok() {
        return None;
    }
    label.replace('_', "-").parse().ok()
}

/// Checks how a node without a certificate would get one, and describes that.
pub(crate) fn describe_first_start(run: &Run) -> Result<String, Failure> {
    let Some(token) = token(run)? else {
        return Ok(format!(
            "the issuer {} makes its own certificate",
            name(run)?
        ));
    };
    let on = expiry(&token);
    if until(token.expires()).is_zero() {
        return Err(enroll_failure(EnrollError::TokenExpired { on }));
    }
    Ok(format!(
        "a token for cluster {}, valid until {on}",
        token.cluster()
    ))
}

/// Returns the identity, and gets the first certificate if necessary. Returns `None` if a signal ends the wait for it.
pub(crate) fn obtain(
    run: &Run,
    seeds: &BTreeSet<String>,
    signals: &Signals,
) -> Result<Option<Identity>, Failure> {
    if let Some(identity) = load(run, None)? {
        return Ok(Some(identity));
    }

    let identity = match (token(run)?, &run.ca) {
        (Some(token), _) => enroll(token, run, seeds, signals)?,
        (None, Some(ca)) => Some(issue_own(ca, run)?),
        (None, None) => unreachable!("`load` has found a token or a CA"),
    };
    let secrets = secrets(run)?;
    identity
        .map(|identity| trusting(identity, &secrets))
        .transpose()
}

fn issue_own(ca: &Path, run: &Run) -> Result<Identity, Failure> {
    let identity = load_authority(ca)?
        .identity(&name(run)?, run.cert_lifetime)
        .map_err(Failure::configuration)?;
    let Some(dir) = dir_for_new(run) else {
        return Ok(identity);
    };
    identity
        .save_in(&dir)
        .map_err(|source| enroll_failure(EnrollError::Save { path: dir, source }))
}

fn enroll(
    token: JoinToken,
    run: &Run,
    seeds: &BTreeSet<String>,
    signals: &Signals,
) -> Result<Option<Identity>, Failure> {
    let mut enrollment = Enrollment::new(token).seeds(seeds);
    if let Some(dir) = dir_for_new(run) {
        enrollment = enrollment.dir(dir);
    }
    if let Some(node) = &run.node {
        enrollment = enrollment.expect_node(node.clone());
    }

    let mut wait = Wait::default();
    loop {
        match enrollment.identity(ATTEMPT_TIMEOUT) {
            Ok(identity) => return Ok(Some(identity)),
            Err(error @ EnrollError::Unavailable { .. }) => wait.report(&error),
            Err(error) => return Err(enroll_failure(error)),
        }
        if signals.stop.try_recv().is_ok() {
            return Ok(None);
        }
    }
}

/// Waits until the node's certificate is valid, if issuers renew it. Returns `false` if a signal ends the wait.
pub(crate) fn await_renewal(builder: &mut Builder, signals: &Signals) -> Result<bool, Failure> {
    let mut wait = Wait::default();
    loop {
        match builder.renew_if_expired(ATTEMPT_TIMEOUT) {
            Ok(()) => return Ok(true),
            Err(StartError::Enroll(error @ EnrollError::Unavailable { .. })) => wait.report(&error),
            Err(StartError::Enroll(error)) => {
                let failure = enroll_failure(error);
                let message = format!("cannot renew the certificate: {}", failure.message);
                return Err(Failure { message, ..failure });
            }
            Err(error) => return Err(start_failure(error)),
        }
        if signals.stop.try_recv().is_ok() {
            return Ok(false);
        }
    }
}

#[derive(Default)]
struct Wait {
    next_warning: Option<Deadline>,
}

impl Wait {
    fn report(&mut self, error: &EnrollError) {
        if self.next_warning.is_none_or(Deadline::is_over) {
            log::warn!(target: "node", error:%; "waiting for a certificate; is an issuer running?");
            self.next_warning = Some(Deadline::after(WARNING_INTERVAL));
        }
    }
}

fn enroll_failure(error: EnrollError) -> Failure {
    let hint = match &error {
        EnrollError::Identity(error) => identity_hint(error),
        EnrollError::TokenExpired { .. } => "make a new one with 'nodosum token create'",
        EnrollError::NoSeed => "add --seed HOST:PORT with the address of any member",
        EnrollError::OtherCluster { .. } => "check --seed, and which CA has made it",
        EnrollError::Save { .. } => "choose a writable --tls-dir DIR or --state-dir DIR",
        EnrollError::Refused(IssuerRefusal::Name) => {
            "leave out --node, or make a token for this name with 'nodosum token create --node'"
        }
        EnrollError::Refused(IssuerRefusal::Denied) => {
            "remove its line from the members' denied_file, or give the node a new token and empty directories"
        }
        EnrollError::Refused(IssuerRefusal::CaExpiring) => {
            "docs/OPERATING.md has the steps, under 'Replacing the authority'"
        }
        _ => {
            "check --ca and the clocks; or give the node a new certificate, or a new token and empty directories"
        }
    };
    Failure::configuration(&error).hint(hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_named_after_the_first_label_of_its_host() {
        for (host, name) in [
            ("Web1.example.org", Some("web1")),
            ("db_2", Some("db-2")),
            ("localhost.localdomain", None),
            ("10.0.0.1", None),
            ("", None),
        ] {
            assert_eq!(name_of_host(host).as_ref().map(NodeId::as_str), name);
        }
    }
}
