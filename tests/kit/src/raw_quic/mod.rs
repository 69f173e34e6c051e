//! A QUIC connection that does not follow nodosum's rules. It can use any certificate and send any
//! bytes at any time.

mod connection;
mod forger;
mod frames;

use boring::{
    pkey::PKey,
    ssl::{SslContextBuilder, SslMethod, SslVerifyMode, SslVersion},
    x509::X509,
};
use nodosum::ca::Issued;

pub use self::{
    connection::{End, Raw, RawServer},
    forger::{Forger, KeyLog},
    frames::{control, hello, introduction, preamble, record, request, unit},
};

pub const ALPN: &[u8] = b"nodosum/1";

/// The id of the control stream, which the dialling node opens first.
pub const CONTROL: u64 = 0;

/// A certificate and its key, both in PEM format.
#[derive(Debug, Clone)]
pub struct Certificate {
    pub certificate_pem: String,
    pub key_pem: String,
}

impl From<Issued> for Certificate {
    fn from(issued: Issued) -> Self {
        Self {
            certificate_pem: issued.certificate_pem,
            key_pem: issued.key_pem,
        }
    }
}

/// Returns settings that accept every peer.
pub fn config(certificate: Option<&Certificate>, alpn: &[&[u8]]) -> quiche::Config {
    let mut config =
        quiche::Config::with_boring_ssl_ctx_builder(quiche::PROTOCOL_VERSION, tls(certificate))
            .unwrap();
    if !alpn.is_empty() {
        config.set_application_protos(alpn).unwrap();
    }

    config.set_max_idle_timeout(30_000);
    config.set_initial_max_data(1 << 20);
    config.set_initial_max_stream_data_bidi_local(1 << 18);
    config.set_initial_max_stream_data_bidi_remote(1 << 18);
    config.set_initial_max_stream_data_uni(1 << 18);
    config.set_initial_max_streams_bidi(64);
    config.set_initial_max_streams_uni(64);
    config
}

fn tls(certificate: Option<&Certificate>) -> SslContextBuilder {
    let mut tls = SslContextBuilder::new(SslMethod::tls()).unwrap();
    tls.set_min_proto_version(Some(SslVersion::TLS1_3)).unwrap();
    tls.set_verify_callback(SslVerifyMode::PEER, |_, _| true);

    if let Some(certificate) = certificate {
        let leaf = X509::from_pem(certificate.certificate_pem.as_bytes()).unwrap();
        let key = PKey::private_key_from_pem(certificate.key_pem.as_bytes()).unwrap();
        tls.set_certificate(&leaf).unwrap();
        tls.set_private_key(&key).unwrap();
    }
    tls
}
