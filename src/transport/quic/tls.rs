//! The TLS settings of a node.
//!
//! quiche can create a TLS context itself, but that context trusts all CAs of
//! the operating system. It also accepts clients without a certificate. So this module creates its
//! own context. This context allows only TLS 1.3, trusts only the CA of the
//! cluster, and requires a certificate from both nodes.
//!
//! The context creates no *session tickets*. With such a ticket, a client could resume an earlier
//! TLS session, and the server would not check the client's certificate again. Without tickets,
//! clients also cannot send data before the end of the handshake (*early data*).

use std::time::SystemTime;

use boring::{
    ssl::{
        SelectCertError, SslContextBuilder, SslMethod, SslOptions, SslRef, SslVerifyMode,
        SslVersion,
    },
    x509::{X509StoreContext, X509StoreContextRef},
};

use super::{ENROLLMENT_ALPN, Quic};
use crate::{transport::common::config::Config, trust::Identity};

/// Returns true if the connection's key may encrypt only a limited number of packets (the AEAD
/// confidentiality limit). This limit exists for AES-GCM. A ChaCha20 key can encrypt more packets
/// than a connection can send (RFC 9001 §6.6).
///
/// QUIC also limits the number of received packets that fail authentication (the integrity limit).
/// quiche does not count them, so this node does not enforce that limit. An attacker would have to
/// send very many: at a million forged packets per second, an AES-GCM key is safe for 142 years,
/// and a ChaCha20 key for 19 hours.
pub(in crate::transport) fn has_key_limit(quic: &mut Quic) -> bool {
    let tls: &mut SslRef = quic.as_mut();
    let cipher = tls.current_cipher();
    cipher.is_none_or(|cipher| !cipher.name().contains("CHACHA20"))
}

/// Creates settings for an incoming connection that this node will close at once. The callback
/// below pauses TLS at the ClientHello, so the connection costs no key exchange or signature.
/// `RETRY` is BoringSSL's name for this pause, and has nothing to do with a QUIC Retry.
pub(in crate::transport) fn closing_config() -> Result<quiche::Config, quiche::Error> {
    let tls = SslContextBuilder::new(SslMethod::tls());
    let mut tls = tls.map_err(|_| quiche::Error::TlsFail)?;
    tls.set_select_certificate_callback(|_| Err(SelectCertError::RETRY));
    quiche::Config::with_boring_ssl_ctx_builder(quiche::PROTOCOL_VERSION, tls)
}

/// Returns true if this node is the server of a connection on which the client asks for a
/// certificate.
fn is_enrollment(context: &X509StoreContextRef) -> bool {
    let tls = X509StoreContext::ssl_idx()
        .ok()
        .and_then(|index| context.ex_data(index));
    tls.is_some_and(|tls| tls.is_server() && tls.selected_alpn_protocol() == Some(ENROLLMENT_ALPN))
}

#[expect(clippy::disallowed_methods, reason = "handshakes need the time")]
pub(in crate::transport) fn tls_context(
    identity: &Identity,
    config: &Config,
) -> Result<SslContextBuilder, boring::error::ErrorStack> {
    let mut tls = SslContextBuilder::new(SslMethod::tls())?;
    tls.set_min_proto_version(Some(SslVersion::TLS1_3))?;
    tls.set_max_proto_version(Some(SslVersion::TLS1_3))?;
    tls.set_options(SslOptions::NO_TICKET);
    tls.set_curves_list(if config.post_quantum {
        "X25519MLKEM768:X25519"
    } else {
        "X25519"
    })?;
    tls.set_verify(SslVerifyMode::PEER | SslVerifyMode::FAIL_IF_NO_PEER_CERT);
    let own = identity.clone();
    tls.set_cert_verify_callback(move |context| {
        if is_enrollment(context) {
            own.verify_enrollee(context)
        } else {
            own.verify(context, SystemTime::now())
        }
    });
    let presented = identity.presented();
    let [leaf, intermediates @ ..] = presented.as_slice() else {
        // This branch never runs, because an `Identity` always contains a certificate.
        return Ok(tls);
    };

    tls.set_certificate(leaf)?;
    for intermediate in intermediates {
        tls.add_extra_chain_cert(intermediate.clone())?;
    }

    tls.set_private_key(identity.private_key())?;
    tls.check_private_key()?;
    Ok(tls)
}

#[cfg(test)]
#[cfg(feature = "ca")]
mod tests {
    use std::{net::SocketAddr, time::Duration};

    use super::*;
    use crate::{
        transport::{quic::token::ID_BYTES, quic_config},
        trust::testing::Authority,
    };

    fn carry(from: &mut Quic, into: &mut Quic, to: SocketAddr) {
        let mut datagram = [0; 2_048];
        while let Ok((len, info)) = from.send(&mut datagram) {
            let from = info.from;
            into.recv(&mut datagram[..len], quiche::RecvInfo { from, to })
                .unwrap();
        }
    }

    /// Returns the client's and the server's connection after the handshake. `client_wants` and
    /// `server_wants` say whether the client and the server want to use X25519MLKEM768.
    fn connected(client_wants: bool, server_wants: bool) -> (Quic, Quic) {
        let authority = Authority::new();
        let config = |name: &str, post_quantum| {
            let config = Config {
                post_quantum,
                ..Config::default()
            };
            quic_config(&authority.identity(name), &config).unwrap()
        };
        shaken(config("n1", client_wants), config("n2", server_wants))
    }

    fn shaken(mut client: quiche::Config, mut server: quiche::Config) -> (Quic, Quic) {
        let [here, there]: [SocketAddr; 2] =
            ["127.0.0.1:1", "127.0.0.1:2"].map(|addr| addr.parse().unwrap());
        let id = quiche::ConnectionId::from_ref(&[7; 16]);
        let mut client: Quic = quiche::connect_with_buffer_factory(
            Some("n2.test.nodosum"),
            &id,
            here,
            there,
            &mut client,
        )
        .unwrap();
        let mut server: Quic =
            quiche::accept_with_buf_factory(&id, None, there, here, &mut server).unwrap();
        // A handshake needs far fewer than ten round trips.
        for _ in 0..10 {
            carry(&mut client, &mut server, there);
            carry(&mut server, &mut client, here);
        }
        assert!(client.is_established() && server.is_established());
        (client, server)
    }

    /// Returns the name of the key exchange on which the client and the server agreed.
    fn agreed(client_wants: bool, server_wants: bool) -> Option<&'static str> {
        let (_, mut server) = connected(client_wants, server_wants);
        let ssl: &mut SslRef = server.as_mut();
        ssl.curve_name()
    }

    /// quiche encodes a node's QUIC transport parameters into a buffer of only 128 bytes. They are
    /// longest after a Retry packet, because they then contain three connection ids.
    #[test]
    fn with_the_largest_settings_a_connection_is_accepted_after_a_retry() {
        let largest = (1 << 30) - 1;
        let config = Config {
            idle_timeout: Duration::from_millis(largest),
            stream_window: largest,
            connection_window: (1 << 62) - 1,
            max_bidi_streams: largest,
            max_uni_streams: largest,
            ..Config::default()
        };
        let mut config = quic_config(&Authority::new().identity("n1"), &config).unwrap();
        config.set_stateless_reset_token(Some(7));
        let own = quiche::ConnectionId::from_ref(&[1; ID_BYTES]);
        let original = quiche::ConnectionId::from_ref(&[2; quiche::MAX_CONN_ID_LEN]);
        let [here, there]: [SocketAddr; 2] =
            ["127.0.0.1:1", "127.0.0.1:2"].map(|addr| addr.parse().unwrap());
        let accepted: Result<Quic, _> =
            quiche::accept_with_buf_factory(&own, Some(&original), here, there, &mut config);
        accepted.unwrap();
    }

    #[test]
    fn nodes_of_two_authorities_with_one_name_accept_each_other() {
        let authorities = [Authority::new(), Authority::new()];
        let [old, new] = authorities.each_ref();
        for [client, server] in [[old, new], [new, old]] {
            let config = |authority: &Authority, name| {
                let identity = authority.identity_that_trusts(name, [old, new]);
                quic_config(&identity, &Config::default()).unwrap()
            };
            shaken(config(client, "n1"), config(server, "n2"));
        }
    }

    #[test]
    fn no_session_can_be_resumed() {
        let (client, server) = connected(true, true);
        // Without a session ticket, resumed sessions and early data are not possible.
        assert!(client.session().is_none() && server.session().is_none());
        assert!(!client.is_resumed() && !server.is_resumed());
    }

    #[test]
    fn keys_are_agreed_by_the_hybrid_where_both_ends_want_it() {
        assert_eq!(agreed(true, true), Some("X25519MLKEM768"));
        for (client, server) in [(true, false), (false, true), (false, false)] {
            assert_eq!(agreed(client, server), Some("X25519"));
        }
    }
}
