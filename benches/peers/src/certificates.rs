//! The certificates of all runs, in a temporary directory.
//!
//! nodosum has a CA of its own, from which each node gets a certificate. For the other candidates,
//! the server and the client share one certificate.

use std::{
    env, fs,
    path::{Path, PathBuf},
    time::Duration,
};

use nodosum::ca::CertificateAuthority;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};

use crate::Result;

/// The name in the shared certificate.
pub(crate) const NAME: &str = "peers.test";

pub(crate) const CA_FILE: &str = "ca.pem";
pub(crate) const CERTIFICATE_FILE: &str = "end.pem";
pub(crate) const KEY_FILE: &str = "end.key";

const NODOSUM_CA_FILE: &str = "nodosum-ca.pem";
const NODOSUM_CA_KEY_FILE: &str = "nodosum-ca.key";

/// How long nodosum's certificates are valid. This is longer than any run.
pub(crate) const VALID_FOR: Duration = Duration::from_secs(86_400);

/// The directory is deleted when this value is dropped.
pub(crate) struct Certificates {
    pub(crate) dir: PathBuf,
}

impl Certificates {
    pub(crate) fn create() -> Result<Self> {
        let dir = env::temp_dir().join(format!("nodosum-peers-{}", std::process::id()));
        fs::create_dir_all(&dir)?;

        let certificates = Self { dir };
        certificates.write_shared()?;
        certificates.write_nodosum_ca()?;
        Ok(certificates)
    }

    fn write_shared(&self) -> Result<()> {
        let mut ca = CertificateParams::default();
        ca.distinguished_name
            .push(DnType::CommonName, "peers authority");
        ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        ca.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let ca_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        fs::write(self.dir.join(CA_FILE), ca.self_signed(&ca_key)?.pem())?;

        let mut leaf = CertificateParams::new([NAME.to_owned()])?;
        leaf.is_ca = IsCa::ExplicitNoCa;
        leaf.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        leaf.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let certificate = leaf.signed_by(&key, &Issuer::from_params(&ca, &ca_key))?;

        fs::write(self.dir.join(CERTIFICATE_FILE), certificate.pem())?;
        fs::write(self.dir.join(KEY_FILE), key.serialize_pem())?;
        Ok(())
    }

    fn write_nodosum_ca(&self) -> Result<()> {
        let ca = CertificateAuthority::new(&"peers".parse()?, VALID_FOR)?;
        fs::write(self.dir.join(NODOSUM_CA_FILE), ca.certificate_pem())?;
        fs::write(self.dir.join(NODOSUM_CA_KEY_FILE), ca.key_pem())?;
        Ok(())
    }
}

impl Drop for Certificates {
    fn drop(&mut self) {
        // Ignores errors, because a few leftover test certificates do no harm.
        let _ = fs::remove_dir_all(&self.dir);
    }
}

pub(crate) fn read_nodosum_ca(dir: &Path) -> Result<CertificateAuthority> {
    let certificate = fs::read_to_string(dir.join(NODOSUM_CA_FILE))?;
    let key = fs::read_to_string(dir.join(NODOSUM_CA_KEY_FILE))?;
    Ok(CertificateAuthority::from_pem(&certificate, &key)?)
}
