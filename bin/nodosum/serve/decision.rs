//! Lets the library decide what a node is, and puts its answer or its refusal into words.

use nodosum::unversioned::credentials::{self, Conflict, Decision, Inputs, OTHER_RIGHTS, Plan};

use crate::{
    args::Run,
    print::{Failure, clock::date, wall_clock},
    serve::{
        credentials::{hidden_certificate, host_name, stored},
        hints::{NEW_CERTIFICATE, enroll_failure, or_keep_certificate, refused_identity},
    },
};

/// Decides what a node with these inputs does now.
pub(crate) fn decide(run: &Run, inputs: &Inputs) -> Result<Decision, Failure> {
    credentials::decide(inputs, wall_clock()).map_err(|conflict| explain(conflict, run, inputs))
}

/// Says what the node is, or how it becomes one.
pub(crate) fn describe(plan: &Plan) -> String {
    match plan {
        Plan::Start(own, _) => {
            let identity = own.identity();
            format!("node {} of cluster {}", identity.node(), identity.cluster())
        }
        Plan::Join(token) => format!(
            "a token for cluster {}, valid until {}",
            token.cluster(),
            date(token.expires())
        ),
        Plan::Rejoin(_, held) => format!(
            "node {} enrols again at its start, because {OTHER_RIGHTS}",
            held.node()
        ),
        Plan::Found(identity) => {
            format!("the issuer {} makes its own certificate", identity.node())
        }
    }
}

fn explain(conflict: Conflict, run: &Run, inputs: &Inputs) -> Failure {
    // The usual hints for these would give a node that has enrolled another identity.
    if matches!(conflict, Conflict::NoSource | Conflict::Enroll(_))
        && run.tls_dir.is_none()
        && let Some(failure) = hidden_certificate(run)
    {
        return failure;
    }

    let failure = Failure::configuration(&conflict);
    match conflict {
        Conflict::NoSource => match run.tls_dir.as_ref().map(|dir| stored(dir, run, None)) {
            Some(Err(missing)) => missing,
            Some(Ok(_)) | None => failure.hint(format!(
                "'nodosum secret create --cluster NAME' makes a secret for all nodes; for a certificate, {NEW_CERTIFICATE}"
            )),
        },
        Conflict::NoName => {
            Failure::configuration(format!("the host's name {:?} cannot name a node", host_name()))
                .hint("add --node NAME, with another name on each host")
        }
        Conflict::Identity(error) => refused_identity(error, inputs.stored.as_ref()),
        Conflict::Rejoin(cause) => or_keep_certificate(Failure {
            hint: explain(*cause, run, inputs).hint,
            ..failure
        }),
        Conflict::NoMember(_) => failure.hint(
            "a member needs a token without --guest, or a certificate for both serverAuth and clientAuth; for a guest, set --role guest and no --ca",
        ),
        Conflict::UnreadableToken(_) => failure,
        Conflict::Enroll(error) => enroll_failure(error),
        Conflict::SignOwn(_) => failure.hint("check --ca and the clock"),
        Conflict::UntrustedCa(_) => failure.hint("add it to ca.pem in tls_dir, or correct --ca"),
        Conflict::OtherState { .. } => failure.hint(format!(
            "give the node the settings that it had, or empty {} to make it a new one",
            run.state_dir.clone().unwrap_or_default().display()
        )),
        Conflict::NeedsRestart => failure.hint("put its files back, or restart it"),
    }
}
