//! Says what a person should change in the credentials of a node that can run with them.

use std::{fs, os::unix::fs::MetadataExt as _, path::PathBuf};

use nodosum::{
    EnrollError, Problem, ProblemKind,
    unversioned::{
        credentials::{Decision, Idle, Plan, Warning},
        trust::identity::IdentityFiles,
    },
};

use crate::{
    admin::{process::Concern, socket::shared_group},
    args::Run,
    print::{clock::date, until},
    serve::{credentials::certificate_dir, hints::REPLACE_CA},
};

/// Returns the warnings of a decision, and those about the node's files.
pub(crate) fn of_decision(run: &Run, decision: &Decision) -> Vec<Concern> {
    let mut concerns: Vec<Concern> = decision.warnings.iter().map(concern).collect();

    if matches!(decision.plan, Plan::Join(_) | Plan::Rejoin(..))
        && run.seeds.is_empty()
        && run.seeds_file.is_none()
    {
        let hint = "set seeds, or start the node with --seed HOST:PORT";
        concerns.push(Concern::new("token", EnrollError::NoSeed, hint));
    }
    for path in readable_by_clients(run) {
        let path = path.display();
        concerns.push(Concern::new(
            "permissions",
            format!("every user of the admin socket can read {path}, because both have one group"),
            format!("give it to the node's user alone: chown USER {path} && chmod 600 {path}"),
        ));
    }
    concerns
}

/// Returns the concerns of a running node as problems, without the expiry dates, which the library
/// knows by itself.
pub(crate) fn problems(run: &Run, mut decision: Decision) -> Vec<Problem> {
    decision
        .warnings
        .retain(|warning| !matches!(warning, Warning::CaExpires(_) | Warning::NeedsRenewal(_)));

    let mut problems = Vec::new();
    for concern in of_decision(run, &decision) {
        let kind = if concern.is_mistake {
            ProblemKind::IssuerIdle
        } else {
            ProblemKind::Settings
        };
        let mut problem = Problem::new(kind, concern.message);
        problem.subject = concern.subject;
        problem.remedy = concern.hint;
        problems.push(problem);
    }
    problems
}

fn concern(warning: &Warning) -> Concern {
    match warning {
        Warning::Idle(idle) => {
            let hint = match idle {
                Idle::Untrusted(_) => {
                    "add that CA to the node's ca.pem; or, if it has been replaced, put the new one into the directory of --ca"
                }
                Idle::Expired(_) => {
                    "put a valid CA into the directory of --ca, or remove that setting"
                }
                Idle::OtherCertificate(_) => {
                    "put the certificate's CA into the directory of --ca, or give the node a certificate of the CA there"
                }
            };
            Concern {
                is_mistake: true,
                ..Concern::new("issuer", warning, hint)
            }
        }
        Warning::Leftover(_) => Concern::new(
            "issuer",
            warning,
            "take it out of ca.pem in the directory of --ca; the node would trust it again after the loss of its other files",
        ),
        Warning::NeedsRenewal(_) => Concern::new(
            "renewal",
            warning,
            "check the clock; an issuer renews an expired certificate only within its renewal_grace, by default not at all, so the node may need a new certificate or token",
        ),
        Warning::UnusedToken(_) => Concern::new(
            "token",
            warning,
            "to join with the token, stop the node and empty tls_dir and state_dir; otherwise remove the token",
        ),
        Warning::OverrulingToken => Concern::new(
            "token",
            warning,
            "restart the node while the token is valid; to keep the certificate, remove the token",
        ),
        Warning::UnreadableToken(_) => {
            Concern::new("token", warning, "correct the token, or remove it")
        }
        Warning::BareFingerprints(_) => Concern::new(
            "deny-list",
            warning,
            "write 'key KEY' as in 'nodosum members -o wide', 'node NAME', or a line of 'nodosum token inspect'",
        ),
        Warning::FlawedCa(..) => Concern::new(
            "CA",
            warning,
            "if no member has a certificate of that CA, take it out of ca.pem",
        ),
        Warning::CaExpires(expiry) => {
            let verb = if until(expiry.expires_at).is_zero() {
                "expired"
            } else {
                "expires"
            };
            let on = date(expiry.expires_at);
            let message = format!("a CA above the certificate {verb} on {on}");
            Concern::new("CA", message, REPLACE_CA)
        }
    }
}

/// Returns the secret files that the group of the admin socket can read.
fn readable_by_clients(run: &Run) -> Vec<PathBuf> {
    const GROUP_MAY_READ: u32 = 0o040;
    let Some(group) = shared_group(run.admin.path.as_deref()) else {
        return Vec::new();
    };

    let files = [
        run.secret_file.clone(),
        run.token_file.clone(),
        run.ca.as_ref().map(|dir| dir.join("ca.key")),
        certificate_dir(run).map(|dir| IdentityFiles::in_dir(&dir).key),
    ];
    let mut files: Vec<PathBuf> = files.into_iter().flatten().collect();
    files.retain(|path| {
        fs::metadata(path)
            .is_ok_and(|file| file.gid() == group && file.mode() & GROUP_MAY_READ != 0)
    });
    files
}
