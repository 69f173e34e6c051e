//! CAs and hand-made certificates, at any date.

use std::{
    rc::Rc,
    time::{Duration, SystemTime},
};

use nodosum::{
    CaId, ClusterName, Identity, NodeId,
    unversioned::trust::{Bundle, Issuer},
};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

pub(super) const DAY: Duration = Duration::from_secs(86_400);

pub(super) fn cluster() -> ClusterName {
    "sim".parse().unwrap()
}

pub(super) struct Ca {
    pub(super) id: CaId,
    pub(super) not_after: SystemTime,
    signer: CertifiedIssuer<'static, KeyPair>,
}

impl Ca {
    pub(super) fn new(now: SystemTime, valid_for: Duration) -> Rc<Self> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "sim");
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.not_before = now.into();
        params.not_after = (now + valid_for).into();

        let signer = CertifiedIssuer::self_signed(
            params,
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        )
        .unwrap();
        Rc::new(Self {
            id: Bundle::from_pem(signer.pem().as_bytes()).unwrap().ids()[0],
            not_after: now + valid_for,
            signer,
        })
    }

    /// Returns a certificate for `key`, as `nodosum tls cert create` or another tool makes it.
    pub(super) fn certify(
        &self,
        node: &NodeId,
        key: &KeyPair,
        now: SystemTime,
        valid_for: Duration,
    ) -> Identity {
        let mut params = CertificateParams::new([format!("{node}.sim.nodosum")]).unwrap();
        params.not_before = now.into();
        params.not_after = (now + valid_for).into();
        params.use_authority_key_identifier_extension = true;

        let certificate = params.signed_by(key, &self.signer).unwrap().pem();
        let key = key.serialize_pem();
        Identity::from_pem(
            certificate.as_bytes(),
            key.as_bytes(),
            self.signer.pem().as_bytes(),
        )
        .unwrap()
    }
}

pub(super) fn new_key() -> KeyPair {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()
}

fn pem(cas: &[Rc<Ca>]) -> String {
    cas.iter().map(|ca| ca.signer.pem()).collect()
}

/// Returns a node's `ca.pem`.
pub(super) fn bundle(cas: &[Rc<Ca>]) -> Bundle {
    Bundle::from_pem(pem(cas).as_bytes()).unwrap()
}

/// The directory of an issuer, or the one from which the operator makes tokens.
#[derive(Clone)]
pub(super) struct CaDir {
    pub(super) issuer: Issuer,
    /// The directory has the key of the first one.
    pub(super) cas: Vec<Rc<Ca>>,
}

impl CaDir {
    pub(super) fn new(cas: &[Rc<Ca>]) -> Self {
        let key = cas[0].signer.key().serialize_pem();
        Self {
            issuer: Issuer::from_pem(&cluster(), &pem(cas), &key).unwrap(),
            cas: cas.to_vec(),
        }
    }

    pub(super) fn has(&self, id: CaId) -> bool {
        self.cas.iter().any(|ca| ca.id == id)
    }
}
