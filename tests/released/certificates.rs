//! Identities, CAs, tokens and gossip keys.

mod ca_error {
    use crate::*;

    fn shape() {
        let _ = CaError::Malformed {
            what: any::<&'static str>(),
            why: any::<String>(),
        };
        let _ = CaError::NotAnAuthority(any::<String>());
        let _ = CaError::Validity(any::<String>());
        let _ = CaError::PrefixTooLong(any::<usize>());
        let _ = CaError::Crypto(any::<String>());
    }
}

mod ca_expiry {
    use crate::*;

    fn shape(value: &CaExpiry) {
        let _: &SystemTime = &value.expires_at;
        let _: &SystemTime = &value.due_at;
    }
}

mod ca_id {
    use crate::*;

    fn shape(value: CaId) -> CaId {
        let bytes: [u8; 8] = value.0;
        CaId(bytes)
    }
}

mod certificate_authority {
    use crate::*;

    fn new(cluster: &ClusterName, valid_for: Duration) -> Result<CertificateAuthority, CaError> {
        CertificateAuthority::new(cluster, valid_for)
    }

    fn from_pem(certificate_pem: &str, key_pem: &str) -> Result<CertificateAuthority, CaError> {
        CertificateAuthority::from_pem(certificate_pem, key_pem)
    }

    fn cluster(this: &CertificateAuthority) -> &ClusterName {
        CertificateAuthority::cluster(this)
    }

    fn certificate_pem(this: &CertificateAuthority) -> String {
        CertificateAuthority::certificate_pem(this)
    }

    fn key_pem(this: &CertificateAuthority) -> String {
        CertificateAuthority::key_pem(this)
    }

    fn identity(
        this: &CertificateAuthority,
        node: &NodeId,
        valid_for: Duration,
    ) -> Result<Identity, CaError> {
        CertificateAuthority::identity(this, node, valid_for)
    }

    fn issue(
        this: &CertificateAuthority,
        node: &NodeId,
        valid_for: Duration,
    ) -> Result<Issued, CaError> {
        CertificateAuthority::issue(this, node, valid_for)
    }

    fn join_token(
        this: &CertificateAuthority,
        scope: &TokenScope,
        valid_for: Duration,
    ) -> Result<JoinToken, CaError> {
        CertificateAuthority::join_token(this, scope, valid_for)
    }
}

mod certificate_source {
    use crate::*;

    fn as_str(this: CertificateSource) -> &'static str {
        this.as_str()
    }

    fn shape() {
        let _ = CertificateSource::Manual;
        let _ = CertificateSource::Secret;
        let _ = CertificateSource::Issuer;
    }
}

mod certificate_status {
    use crate::*;

    fn shape(value: &CertificateStatus) {
        let _: &CertificateSource = &value.source;
        let _: &bool = &value.trusts_secret;
        let _: &Vec<NodeId> = &value.issuers;
        let _: &u64 = &value.renewals;
        let _: &u64 = &value.renewal_failures;
        let _: &Option<String> = &value.renewal_error;
        let _: &u64 = &value.issued;
        let _: &BTreeMap<IssuerRefusal, u64> = &value.refused;
        let _: &bool = &value.is_renewal_requested;
        let _: &Option<String> = &value.request_error;
        let _: &Option<String> = &value.save_error;
        let _: &Option<String> = &value.issuer_error;
        let _: &Vec<CaId> = &value.chain;
        let _: &Option<CaExpiry> = &value.ca_expiry;
        let _: &Vec<CaId> = &value.trusted;
        let _: &Option<CaId> = &value.signs_with;
    }
}

mod credential_error {
    use crate::*;

    fn shape() {
        let _ = CredentialError::Empty {
            what: any::<&'static str>(),
        };
        let _ = CredentialError::Unrecognized {
            what: any::<&'static str>(),
        };
        let _ = CredentialError::WrongKind {
            what: any::<&'static str>(),
            found: any::<&'static str>(),
        };
        let _ = CredentialError::Damaged {
            what: any::<&'static str>(),
        };
        let _ = CredentialError::UnknownVersion {
            what: any::<&'static str>(),
        };
        let _ = CredentialError::Several {
            what: any::<&'static str>(),
        };
        let _ = |error: CredentialError| {
            matches!(error, CredentialError::NotText { what: "secret", .. })
        };
    }
}

mod enroll_error {
    use crate::*;

    fn shape() {
        let _ = EnrollError::TokenExpired {
            on: any::<String>(),
        };
        let _ = EnrollError::NoSeed;
        let _ = EnrollError::OtherCluster {
            seed: any::<SocketAddr>(),
        };
        let _ = EnrollError::Refused(any::<IssuerRefusal>());
        let _ = EnrollError::Unavailable {
            reasons: any::<Vec<String>>(),
        };
        let _ = EnrollError::Identity(any::<IdentityError>());
        let _ = EnrollError::Save {
            path: any::<PathBuf>(),
            source: any::<io::Error>(),
        };
    }
}

mod enrollment {
    use crate::*;

    fn new(token: JoinToken) -> Enrollment {
        Enrollment::new(token)
    }

    fn seeds(this: Enrollment, seeds: impl IntoIterator<Item = impl Into<String>>) -> Enrollment {
        Enrollment::seeds(this, seeds)
    }

    fn dir(this: Enrollment, path: impl Into<PathBuf>) -> Enrollment {
        Enrollment::dir(this, path)
    }

    fn expect_node(this: Enrollment, node: NodeId) -> Enrollment {
        Enrollment::expect_node(this, node)
    }

    fn identity(this: &Enrollment, timeout: Duration) -> Result<Identity, EnrollError> {
        Enrollment::identity(this, timeout)
    }
}

mod fingerprint {
    use crate::*;

    fn of_node(node: &NodeId) -> Fingerprint {
        Fingerprint::of_node(node)
    }

    fn shape(value: Fingerprint) -> Fingerprint {
        let bytes: [u8; 32] = value.0;
        Fingerprint(bytes)
    }
}

mod identity {
    use crate::*;

    fn from_pem(
        certificate: &[u8],
        key: &[u8],
        authority: &[u8],
    ) -> Result<Identity, IdentityError> {
        Identity::from_pem(certificate, key, authority)
    }

    fn from_files(
        certificate: impl AsRef<Path>,
        key: impl AsRef<Path>,
        authority: impl AsRef<Path>,
    ) -> Result<Identity, IdentityError> {
        Identity::from_files(certificate, key, authority)
    }

    fn from_dir(dir: impl AsRef<Path>) -> Result<Identity, IdentityError> {
        Identity::from_dir(dir)
    }

    fn trusting_ca(this: &Identity, pem: &[u8]) -> Result<Identity, IdentityError> {
        Identity::trusting_ca(this, pem)
    }

    fn source(this: &Identity) -> CertificateSource {
        Identity::source(this)
    }

    fn node(this: &Identity) -> &NodeId {
        Identity::node(this)
    }

    fn cluster(this: &Identity) -> &ClusterName {
        Identity::cluster(this)
    }

    fn certificate_name(this: &Identity) -> String {
        Identity::certificate_name(this)
    }

    fn not_before(this: &Identity) -> SystemTime {
        Identity::not_before(this)
    }

    fn not_after(this: &Identity) -> SystemTime {
        Identity::not_after(this)
    }

    fn renewal_due(this: &Identity) -> SystemTime {
        Identity::renewal_due(this)
    }

    fn check(this: &Identity, now: SystemTime) -> Result<(), IdentityError> {
        Identity::check(this, now)
    }

    fn derive_key(this: &Identity, label: &str) -> [u8; 32] {
        Identity::derive_key(this, label)
    }

    fn from_secret(secret: &Secret, node: &NodeId) -> Result<Identity, IdentityError> {
        Identity::from_secret(secret, node)
    }

    fn trusting_secret(this: &Identity, secret: &Secret) -> Result<Identity, IdentityError> {
        Identity::trusting_secret(this, secret)
    }

    fn key_fingerprint(this: &Identity) -> Fingerprint {
        Identity::key_fingerprint(this)
    }

    fn certificate_fingerprint(this: &Identity) -> Fingerprint {
        Identity::certificate_fingerprint(this)
    }
}

mod identity_error {
    use crate::*;

    fn shape() {
        let _ = IdentityError::Read {
            path: any::<String>(),
            source: any::<io::Error>(),
        };
        let _ = IdentityError::KeyReadable {
            path: any::<String>(),
            mode: any::<u32>(),
        };
        let _ = IdentityError::Malformed {
            what: any::<&'static str>(),
            why: any::<String>(),
        };
        let _ = IdentityError::Name(any::<String>());
        let _ = IdentityError::Validity {
            name: any::<String>(),
            problem: any::<String>(),
        };
        let _ = IdentityError::KeyMismatch {
            name: any::<String>(),
        };
        let _ = IdentityError::Denied {
            name: any::<String>(),
        };
        let _ = IdentityError::Untrusted {
            name: any::<String>(),
            why: any::<String>(),
        };
        let _ = IdentityError::Contradiction {
            what: any::<&'static str>(),
            configured: any::<String>(),
            certified: any::<String>(),
        };
        let _ = IdentityError::OtherCluster {
            what: any::<&'static str>(),
            found: any::<String>(),
            expected: any::<String>(),
        };
        let _ = |error: IdentityError| {
            matches!(
                error,
                IdentityError::ForeignOwner {
                    path: _,
                    owner: 0,
                    ..
                }
            )
        };
    }
}

mod issued {
    use crate::*;

    fn shape(value: &Issued) {
        let _: &String = &value.certificate_pem;
        let _: &String = &value.key_pem;
        let _: &SystemTime = &value.not_after;
    }
}

mod issuer_refusal {
    use crate::*;

    fn as_str(this: IssuerRefusal) -> &'static str {
        this.as_str()
    }

    fn is_final(this: IssuerRefusal) -> bool {
        IssuerRefusal::is_final(this)
    }

    fn shape() {
        let _ = IssuerRefusal::Invalid;
        let _ = IssuerRefusal::Untrusted;
        let _ = IssuerRefusal::Expired;
        let _ = IssuerRefusal::Denied;
        let _ = IssuerRefusal::Name;
        let _ = IssuerRefusal::CaExpiring;
        let _ = IssuerRefusal::Busy;
        let _ = IssuerRefusal::NoIssuer;
    }
}

mod join_token {
    use crate::*;

    fn from_bytes(text: &[u8]) -> Result<JoinToken, CredentialError> {
        JoinToken::from_bytes(text)
    }

    fn cluster(this: &JoinToken) -> &ClusterName {
        JoinToken::cluster(this)
    }

    fn scope(this: &JoinToken) -> &TokenScope {
        JoinToken::scope(this)
    }

    fn expires(this: &JoinToken) -> SystemTime {
        JoinToken::expires(this)
    }

    fn fingerprint(this: &JoinToken) -> Fingerprint {
        JoinToken::fingerprint(this)
    }

    fn expose(this: &JoinToken) -> String {
        JoinToken::expose(this)
    }

    fn key_fingerprint(this: &JoinToken) -> Fingerprint {
        JoinToken::key_fingerprint(this)
    }

    fn cas(this: &JoinToken) -> Vec<CaId> {
        JoinToken::cas(this)
    }
}

mod key_id {
    use crate::*;

    fn shape(value: KeyId) -> KeyId {
        let bytes: [u8; 8] = value.0;
        KeyId(bytes)
    }
}

mod key_info {
    use crate::*;

    fn shape(value: &KeyInfo) {
        let _: &KeyId = &value.id;
        let _: &u32 = &value.generation;
        let _: &bool = &value.seals;
        let _: &usize = &value.confirmed;
        let _: &Vec<NodeId> = &value.missing;
    }
}

mod keys {
    use crate::*;

    fn is_settled(this: &Keys) -> bool {
        Keys::is_settled(this)
    }

    fn shape(value: &Keys) {
        let _: &bool = &value.fixed;
        let _: &usize = &value.members;
        let _: &Vec<KeyInfo> = &value.keys;
        let _: &Vec<NodeId> = &value.removal_unconfirmed;
    }
}

mod renew_error {
    use crate::*;

    fn shape() {
        let _ = RenewError::Identity(any::<IdentityError>());
        let _ = RenewError::Tls(any::<String>());
        let _ = RenewError::Command(any::<CommandError>());
        let _ = RenewError::Issuer(any::<String>());
    }
}

mod secret {
    use crate::*;

    fn generate(cluster: &ClusterName) -> io::Result<Secret> {
        Secret::generate(cluster)
    }

    fn parse_list(text: &[u8]) -> Result<Vec<Secret>, CredentialError> {
        Secret::parse_list(text)
    }

    fn cluster(this: &Secret) -> &ClusterName {
        Secret::cluster(this)
    }

    fn expose(this: &Secret) -> String {
        Secret::expose(this)
    }
}

mod token_scope {
    use crate::*;

    fn shape(value: &TokenScope) {
        let _ = TokenScope::Prefix(any::<NodeId>());
        let _ = TokenScope::Node(any::<NodeId>());

        let (TokenScope::Prefix(..) | TokenScope::Node(..)) = value;
    }
}

mod orders {
    use crate::*;

    fn deny(
        node: &Node,
        ca: &CertificateAuthority,
        denied: Denied,
        timeout: Duration,
    ) -> Result<(), OrderError> {
        Node::deny(node, ca, denied, timeout)
    }

    fn lift(
        node: &Node,
        ca: &CertificateAuthority,
        denied: &Denied,
        timeout: Duration,
    ) -> Result<(), OrderError> {
        Node::lift(node, ca, denied, timeout)
    }

    fn shape() {
        let _ = Denied::Node(any::<NodeId>());
        let _ = Denied::Key(any::<Fingerprint>());
        let _ = Denied::Token(any::<Fingerprint>());
        let _ = Denied::Joins(any::<Fingerprint>());

        let _ = OrderError::Refused(any::<String>());
        let _ = OrderError::Unconfirmed(any::<BTreeMap<NodeId, String>>());
        let _ = OrderError::Command(any::<CommandError>());

        let _ = ProblemKind::DenyListDiffers;
    }
}
