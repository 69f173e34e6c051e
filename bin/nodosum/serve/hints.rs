//! Adds hints to the errors that can occur when a node starts.

use std::io::ErrorKind;

use jiff::Timestamp;
use nodosum::{
    EnrollError, Grants, Identity, IdentityError, IssuerRefusal, StartError,
    unversioned::new_certificate_advice,
};
use rustix::process::geteuid;

use crate::print::Failure;

pub(crate) const NEW_CERTIFICATE: &str = "create one with 'nodosum tls cert create --ca DIR --node NODE --out DIR' \
                                          (a guest needs --guest and --allow; 'nodosum tls ca create' creates the CA), and put it there";

pub(crate) const REPLACE_CA: &str = "docs/IDENTITIES.md has the steps, under 'Replacing the CA'";

/// Returns a hint that tells the user how to fix `error`, a problem with the node's certificate or
/// key.
pub(crate) fn identity_hint(error: &IdentityError) -> &'static str {
    match error {
        IdentityError::Read { path, source }
            if source.kind() == ErrorKind::NotFound && path.ends_with("ca.crt") =>
        {
            "not every issuer of cert-manager fills ca.crt; add the CA's certificate under that name, or as ca.pem"
        }
        IdentityError::KeyReadable { path, .. } if path.ends_with("tls.key") => {
            "in Kubernetes, give the secret's volume 'defaultMode: 0440', and the pod an 'fsGroup'"
        }
        IdentityError::Name(_) => {
            "docs/IDENTITIES.md lists the requirements, under 'Certificates of another CA', with the commands for OpenSSL; \
             cert-manager needs 'privateKey: {algorithm: ECDSA, size: 256}'"
        }
        IdentityError::DeniedCa(_) => {
            "take that CA out of ca.pem, and give the node a certificate of another one; or remove the line"
        }
        IdentityError::Read { source, .. } if source.kind() == ErrorKind::NotFound => {
            NEW_CERTIFICATE
        }
        IdentityError::Read { .. } | IdentityError::KeyReadable { .. } => {
            "give the files to the node's user, and node.key the mode 0600"
        }
        IdentityError::ForeignOwner { .. } => {
            "keep state_dir where no other user can write, neither to it nor to a directory above it"
        }
        IdentityError::Validity { .. } => "set the clock, or renew the certificate",
        IdentityError::Untrusted { .. } => {
            "'nodosum tls inspect FILE' shows the chain, which must lead from node.pem through its intermediate certificates to a \
             CA in ca.pem, and meet the requirements in docs/IDENTITIES.md; if the CA has been replaced, the node needs a new certificate"
        }
        IdentityError::Denied { .. } => {
            "remove its line from denied_file, or give the node a new certificate with a new key"
        }
        IdentityError::Contradiction { .. } | IdentityError::OtherCluster { .. } => {
            "correct the setting; or, to make this host another node, stop it and empty tls_dir and state_dir"
        }
        _ => "docs/IDENTITIES.md lists the requirements, under 'Certificates of another CA'",
    }
}

pub(crate) fn start_failure(error: StartError) -> Failure {
    let message = error.to_string();
    match error {
        // The certificate has expired or is not valid yet, or the clock of this machine is wrong.
        // The hint shows the time of the clock, so that the user can find the reason.
        StartError::Identity(IdentityError::Validity { .. }) => {
            let now = Timestamp::now();
            let hint = format!(
                "the clock here says {now:.3}: set it if that is wrong"
            );
            Failure::configuration(message).hint(hint)
        }
        StartError::StateDir { .. } => Failure::configuration(message).hint(format!(
            "each node needs a --state-dir DIR of its own, where user {} can write; if this node has run with this one, keep \
             it, because it may hold the node's identity",
            geteuid().as_raw()
        )),
        StartError::Identity(_)
        | StartError::Enroll(_)
        | StartError::Config(_)
        | StartError::Tls(_) => Failure::configuration(message),
        StartError::Bind {
            purpose, source, ..
        } => {
            let flag = match purpose {
                "gossip" => "--gossip-bind",
                "HTTP" => "--http",
                _ => "--bind",
            };
            let why = match source.kind() {
                ErrorKind::AddrInUse => "is another node running?",
                ErrorKind::AddrNotAvailable => {
                    "no interface of this host has this address (yet); 'ip address' lists them;"
                }
                ErrorKind::PermissionDenied => "ports below 1024 are for root;",
                _ => "see 'nodosum doctor', or",
            };
            Failure::failed(message).hint(format!("{why} choose another {flag} IP:PORT"))
        }
        // The arm `_` also handles variants that later versions of the library add.
        _ => Failure::failed(message),
    }
}

pub(super) fn unusable(error: IdentityError) -> Failure {
    Failure::configuration(&error).hint(identity_hint(&error))
}

/// Explains an error about `identity`, which the node could read but cannot start with.
pub(crate) fn refused_identity(error: IdentityError, identity: Option<&Identity>) -> Failure {
    let failure = match error {
        IdentityError::Validity { .. } => start_failure(error.into()),
        IdentityError::Untrusted { .. }
        | IdentityError::Denied { .. }
        | IdentityError::DeniedCa(_) => unusable(error),
        // A new certificate would not help.
        _ => return unusable(error),
    };
    match identity {
        Some(identity) => or_new_certificate(failure, identity),
        None => failure,
    }
}

/// Returns the advice to make a certificate with the name and the rights of `identity`.
pub(crate) fn new_certificate(identity: &Identity) -> String {
    let grants = identity.grants().map(Grants::iter);
    new_certificate_advice(identity.node().as_str(), grants)
}

pub(super) fn or_new_certificate(failure: Failure, identity: &Identity) -> Failure {
    with_alternative(failure, &new_certificate(identity))
}

pub(super) fn or_keep_certificate(failure: Failure) -> Failure {
    with_alternative(
        failure,
        "remove the token, if the node shall keep its certificate",
    )
}

fn with_alternative(failure: Failure, alternative: &str) -> Failure {
    let hint = match &failure.hint {
        Some(first) => format!("{first}; or {alternative}"),
        None => alternative.to_owned(),
    };
    failure.hint(hint)
}

pub(crate) fn enroll_failure(error: EnrollError) -> Failure {
    let hint = match &error {
        EnrollError::Identity(error) => identity_hint(error),
        EnrollError::TokenExpired { .. } => {
            "make a new one with 'nodosum token create'; no token outlasts its CA"
        }
        EnrollError::NoSeed => {
            "add --seed HOST:PORT with the address of any member, such as 10.0.0.1:7946"
        }
        EnrollError::OtherCluster { .. } => {
            "check --seed, and compare the CAs in 'nodosum token inspect' or 'nodosum tls inspect' with 'nodosum tls status'"
        }
        EnrollError::Save { .. } => "choose a writable --tls-dir DIR or --state-dir DIR",
        EnrollError::Refused(IssuerRefusal::Name) => {
            "leave out --node, or make a token for this name with 'nodosum token create --node'"
        }
        EnrollError::Refused(IssuerRefusal::Denied) => {
            "the members' denied_file locks it out; if this host may join again, give it a new token and empty directories"
        }
        EnrollError::Refused(IssuerRefusal::Expired) => {
            "a token with the same rights counts only with empty directories; docs/IDENTITIES.md has the steps, under 'A host that was off for too long'"
        }
        EnrollError::Refused(IssuerRefusal::CaExpiring) => REPLACE_CA,
        _ => {
            "check --ca and the clocks; or give the node a new certificate, or a new token and empty directories"
        }
    };
    Failure::configuration(&error).hint(hint)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::print::Exit;

    #[test]
    fn a_taken_port_is_answered_with_the_flag_that_chose_it() {
        for (purpose, flag) in [
            ("QUIC", "--bind"),
            ("gossip", "--gossip-bind"),
            ("HTTP", "--http"),
        ] {
            let addr = ([127, 0, 0, 1], 7_946).into();
            for (kind, why) in [
                (ErrorKind::AddrInUse, "is another node running? "),
                (ErrorKind::AddrNotAvailable, "no interface of this host"),
            ] {
                let failure = start_failure(StartError::Bind {
                    purpose,
                    addr,
                    source: kind.into(),
                });
                let hint = failure.hint.unwrap();
                assert!(hint.starts_with(why), "{hint}");
                assert!(hint.contains(&format!(" {flag} IP:PORT")), "{hint}");
            }
        }
    }

    #[test]
    fn only_a_certificate_that_is_missing_has_to_be_made() {
        let hint = |kind: ErrorKind| {
            let path = "node.key".to_owned();
            identity_hint(&IdentityError::Read {
                path,
                source: kind.into(),
            })
        };
        assert!(hint(ErrorKind::NotFound).starts_with("create one"));
        assert!(hint(ErrorKind::PermissionDenied).starts_with("give the files"));
    }

    #[test]
    fn a_clock_that_is_behind_is_told_and_the_unit_tries_again() {
        let failure = start_failure(StartError::Identity(IdentityError::Validity {
            name: "n1".to_owned(),
            problem: "is not valid before noon".to_owned(),
        }));
        assert_eq!(failure.exit, Exit::Configuration);
        let hint = failure.hint.unwrap();
        assert!(hint.starts_with("the clock here says 20"), "{hint}");
        let unit = include_str!("../../../docs/deployment/nodosum.service");
        assert!(unit.contains("\nRestart=on-failure\n"));
        assert!(unit.contains("\nRestartPreventExitStatus=6\n"));
        assert_eq!(unit.matches("RestartPrevent").count(), 1);
    }
}
