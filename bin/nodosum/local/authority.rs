//! Loads a CA from its directory, for the commands that sign with it and for a node that is an issuer.

use std::path::Path;

use nodosum::{
    ca::{CaError, CertificateAuthority},
    program::{pem, read_file},
};

use crate::print::Failure;

pub(crate) fn load_authority(dir: &Path) -> Result<CertificateAuthority, Failure> {
    let key_path = dir.join("ca.key");
    let certificate_path = dir.join("ca.pem");
    let key = read_pem(&key_path, true)?;
    let certificate = read_pem(&certificate_path, false)?;

    CertificateAuthority::from_pem(&certificate, &key).map_err(|error| {
        let path = match error {
            CaError::Malformed { what: "key", .. } => &key_path,
            CaError::Malformed { .. } => &certificate_path,
            _ => dir,
        };
        Failure::configuration(format!("{}: {error}", path.display()))
            .hint("'nodosum tls inspect DIR' shows the CA; docs/IDENTITIES.md says what it needs, and how to replace it")
    })
}

/// Reads a PEM file, and returns it in the strict form, which every version of nodosum reads completely.
fn read_pem(path: &Path, is_key: bool) -> Result<String, Failure> {
    let bytes = read_file(path, is_key).map_err(Failure::configuration)?;
    pem::normalize(&bytes)
        .map_err(|why| Failure::configuration(format!("{}: {why}", path.display())))
}
