//! The TLS settings of all candidates that use rustls: TLS 1.3, AES-128-GCM, X25519, no resumption.
//! The client and the server check each other's certificate.

use std::{path::Path, sync::Arc};

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::{
    CipherSuite, ClientConfig, NamedGroup, RootCertStore, ServerConfig,
    client::Resumption,
    crypto::{CryptoProvider, aws_lc_rs, ring},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _},
    server::WebPkiClientVerifier,
    version::TLS13,
};

use crate::{
    Result,
    certificates::{CA_FILE, CERTIFICATE_FILE, KEY_FILE, NAME},
};

pub(crate) const ALPN: &[u8] = b"peers";

pub(crate) struct Rustls {
    provider: Arc<CryptoProvider>,
    roots: Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl Rustls {
    pub(crate) fn with_aws_lc(dir: &Path) -> Result<Self> {
        Self::read(dir, aws_lc_rs::default_provider())
    }

    /// ring is the default of quinn.
    #[expect(deprecated, reason = "no candidate uses a post-quantum key exchange")]
    pub(crate) fn with_ring(dir: &Path) -> Result<Self> {
        Self::read(dir, ring::default_provider())
    }

    fn read(dir: &Path, mut provider: CryptoProvider) -> Result<Self> {
        provider
            .cipher_suites
            .retain(|suite| suite.suite() == CipherSuite::TLS13_AES_128_GCM_SHA256);
        provider
            .kx_groups
            .retain(|group| group.name() == NamedGroup::X25519);
        if provider.cipher_suites.is_empty() || provider.kx_groups.is_empty() {
            return Err("no AES-128-GCM or no X25519 to choose".into());
        }

        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(dir.join(CA_FILE))?)?;
        Ok(Self {
            provider: Arc::new(provider),
            roots: Arc::new(roots),
            chain: vec![CertificateDer::from_pem_file(dir.join(CERTIFICATE_FILE))?],
            key: PrivateKeyDer::from_pem_file(dir.join(KEY_FILE))?,
        })
    }

    pub(crate) fn server(self) -> Result<ServerConfig> {
        let verifier =
            WebPkiClientVerifier::builder_with_provider(self.roots, Arc::clone(&self.provider))
                .build()?;
        let mut config = ServerConfig::builder_with_provider(self.provider)
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier)
            .with_single_cert(self.chain, self.key)?;
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    pub(crate) fn client(self) -> Result<ClientConfig> {
        let mut config = ClientConfig::builder_with_provider(self.provider)
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(self.roots)
            .with_client_auth_cert(self.chain, self.key)?;
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.resumption = Resumption::disabled();
        Ok(config)
    }

    pub(crate) fn quinn_server(self) -> Result<quinn::ServerConfig> {
        let crypto = QuicServerConfig::try_from(self.server()?)?;
        Ok(quinn::ServerConfig::with_crypto(Arc::new(crypto)))
    }

    pub(crate) fn quinn_client(self) -> Result<quinn::ClientConfig> {
        let crypto = QuicClientConfig::try_from(self.client()?)?;
        Ok(quinn::ClientConfig::new(Arc::new(crypto)))
    }
}

pub(crate) fn server_name() -> ServerName<'static> {
    ServerName::try_from(NAME).expect("the name is a DNS name")
}
