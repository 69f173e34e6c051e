//! Creates Retry tokens and reset tokens for QUIC. With these tokens, the listener can answer
//! unknown senders without storing data about them.
//!
//! A Retry token proves that the sender can receive datagrams at its source address (RFC 9000
//! §8.1.2). The listener sends the token to this address, and the sender returns it. The token
//! contains a connection id and an expiry time. The token is signed with a key, and valid only for
//! this address.
//!
//! A node sends a stateless reset (RFC 9000 §10.3) if it no longer knows a connection, usually
//! after a restart. The reset token proves that the reset comes from that node. The node calculates
//! the token from the connection id and a secret. This secret depends only on the node's private
//! key, so it is the same after a restart.
//!
//! If the node restarts with a new private key, peers cannot verify its resets of earlier
//! connections. A peer that gets an unverifiable reset checks whether the node still answers.

use std::{net::SocketAddr, time::Duration};

use ring::{hmac, rand::SystemRandom};

use crate::wire::record::encode_addr;

/// The length in bytes of the connection ids that this node chooses. In practice, nobody can guess
/// an id of eight bytes. Longer ids would make every packet to this node larger. They might also
/// not fit into the handshake: quiche has only 128 bytes for the transport parameters, which
/// contain three ids after a Retry.
pub const ID_BYTES: usize = 8;

/// The time for which a Retry token is valid.
pub const RETRY_LIFETIME: Duration = Duration::from_secs(10);

/// Creates and checks Retry tokens. The key exists only in memory. So a restarted node refuses old
/// tokens, and the client must start a new handshake.
pub struct RetryTokens(hmac::Key);

impl RetryTokens {
    /// Creates a random key. Returns `None` if the system provides no random numbers.
    pub fn new() -> Option<Self> {
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new());
        key.ok().map(Self)
    }

    /// Returns a token for `addr`. `scid` is the source connection id of this node's Retry packet.
    /// `odcid` is the original destination connection id, from the client's first Initial packet.
    /// `age` is the time since the start of the node. The token's expiry time is `age` plus
    /// `RETRY_LIFETIME`.
    pub fn seal(
        &self,
        addr: SocketAddr,
        scid: &[u8; ID_BYTES],
        odcid: &[u8],
        age: Duration,
    ) -> Vec<u8> {
        let expires = (age + RETRY_LIFETIME).as_millis() as u64;
        let mut token = [&expires.to_be_bytes()[..], odcid].concat();
        let tag = hmac::sign(&self.0, &signed(addr, scid, &token));
        token.extend_from_slice(tag.as_ref());
        token
    }

    /// Checks a token that arrived from `addr` in a packet for the connection id `scid`. Returns
    /// the original destination connection id, which the token contains. Returns `None` if the
    /// token is forged or too old.
    pub fn open(
        &self,
        addr: SocketAddr,
        scid: &[u8; ID_BYTES],
        token: &[u8],
        age: Duration,
    ) -> Option<Vec<u8>> {
        let (body, tag) = token.split_last_chunk::<32>()?;
        hmac::verify(&self.0, &signed(addr, scid, body), tag).ok()?;
        let (expires, odcid) = body.split_first_chunk()?;
        let is_valid = age <= Duration::from_millis(u64::from_be_bytes(*expires));
        is_valid.then(|| odcid.to_vec())
    }
}

/// Returns the bytes that a token's HMAC covers. Both the address and `body` vary in length. The
/// address gets a length prefix, so that no two inputs give the same bytes.
fn signed(addr: SocketAddr, scid: &[u8; ID_BYTES], body: &[u8]) -> Vec<u8> {
    let addr = encode_addr(addr);
    [&[addr.len() as u8], &addr[..], scid, body].concat()
}

/// Calculates the tokens for stateless resets.
pub struct ResetTokens(hmac::Key);

impl ResetTokens {
    /// Creates the tokens of this key.
    pub fn new(key: &[u8; 32]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, key))
    }

    /// Returns the reset token for a connection id.
    pub fn token(&self, id: &[u8]) -> u128 {
        let tag = hmac::sign(&self.0, id);
        let mut token = [0; 16];
        token.copy_from_slice(&tag.as_ref()[..16]);
        u128::from_be_bytes(token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_token_is_good_for_its_address_and_its_time_only() {
        let tokens = RetryTokens::new().unwrap();
        let addr: SocketAddr = "192.0.2.1:5000".parse().unwrap();
        let now = Duration::from_secs(100);
        let (id, original) = ([7; ID_BYTES], b"original".to_vec());
        let token = tokens.seal(addr, &id, &original, now);
        assert_eq!(tokens.open(addr, &id, &token, now), Some(original));
        let late = now + RETRY_LIFETIME + Duration::from_millis(1);
        assert_eq!(tokens.open(addr, &id, &token, late), None);
        let other_port = "192.0.2.1:5001".parse().unwrap();
        assert_eq!(tokens.open(other_port, &id, &token, now), None);
        assert_eq!(tokens.open(addr, &[8; ID_BYTES], &token, now), None);
        for at in 0..token.len() {
            let mut forged = token.clone();
            forged[at] ^= 1;
            assert_eq!(tokens.open(addr, &id, &forged, now), None);
        }
        assert_eq!(tokens.open(addr, &id, b"short", now), None);
    }

    #[test]
    fn reset_tokens_survive_a_restart_and_differ_by_connection_and_node() {
        let tokens = ResetTokens::new(&[1; 32]);
        assert_eq!(tokens.token(b"a"), ResetTokens::new(&[1; 32]).token(b"a"));
        assert_ne!(tokens.token(b"a"), tokens.token(b"b"));
        assert_ne!(tokens.token(b"a"), ResetTokens::new(&[2; 32]).token(b"a"));
    }
}
