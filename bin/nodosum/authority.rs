//! Loads a CA from its directory, for the commands that sign with it and for a node that is an
//! issuer.

use std::path::Path;

use nodosum::{
    ca::{CaError, CertificateAuthority},
    unversioned::trust::{Issuer, pem},
};

use crate::{pipes, print::Failure};

pub(crate) fn load_authority(dir: &Path) -> Result<CertificateAuthority, Failure> {
    load(dir, CertificateAuthority::from_pem)
}

/// Also loads a CA that has expired, so that its node can run as an ordinary member.
pub(crate) fn load_issuer(dir: &Path) -> Result<Issuer, Failure> {
    load(dir, CertificateAuthority::issuer_from_pem)
}

fn load<T>(dir: &Path, parse: fn(&str, &str) -> Result<T, CaError>) -> Result<T, Failure> {
    let key_path = dir.join("ca.key");
    let certificate_path = dir.join("ca.pem");
    let key = read_pem(&key_path, true)?;
    let certificate = read_pem(&certificate_path, false)?;

    parse(&certificate, &key).map_err(|error| {
        let path = match error {
            CaError::Malformed { what: "key", .. } => &key_path,
            CaError::Malformed { .. } => &certificate_path,
            _ => dir,
        };
        Failure::configuration(format!("{}: {error}", path.display()))
            .hint("'nodosum tls inspect DIR' shows the CA; docs/IDENTITIES.md says what it needs, and how to replace it")
    })
}

/// Reads a PEM file, and returns it in the strict form, which every version of nodosum reads
/// completely.
fn read_pem(path: &Path, is_key: bool) -> Result<String, Failure> {
    let bytes = pipes::read_credential(path, is_key).map_err(Failure::configuration)?;
    pem::normalize(&bytes)
        .map_err(|why| Failure::configuration(format!("{}: {why}", path.display())))
}
