//! Asks for a new connection before the keys of this one are worn out.

use crate::{
    transport::{common::notice::Notice, session::Session},
    wire::close::AEAD_LIMIT_REACHED,
};

/// The unit of `Config::max_packets`, which limits how much data one key may encrypt. This many
/// bytes count as one packet, whatever size the real packets have.
const FULL_PACKET_BYTES: u64 = 2_048;

impl Session {
    pub(crate) fn watch_keys(&mut self, stats: &quiche::Stats) {
        let usage = key_usage(stats);
        if self.life.check_key_at.is_some_and(|at| usage >= at) {
            self.check_key_usage(usage);
        }
    }

    /// Keeps the connection's keys from encrypting too much data. `usage` is the number of packets
    /// that the send key or the receive key has encrypted, whichever is more.
    ///
    /// Below `max_packets`, asks the reactor for a new connection, which has new keys. At
    /// `max_packets`, closes this connection.
    ///
    /// While byte streams are open, does not ask before `usage` reaches half of `max_packets`. Such
    /// streams keep a replaced connection open, so frequent replacements would pile up connections.
    #[cold]
    fn check_key_usage(&mut self, usage: u64) {
        let max = self.config.max_packets;
        if usage >= max {
            self.life.check_key_at = None;
            self.path.pace.must_send = true;
            // `close` returns an error if the connection has already ended. Then there is nothing
            // to do.
            let _ = self.quic.close(false, AEAD_LIMIT_REACHED, b"");
            return;
        }
        self.life.check_key_at = Some(max.min(usage + max / 64));
        let may_wait = usage < max / 2 && self.has_byte_streams();
        if self.phase.is_in_use() && !may_wait {
            self.notices.push_back(Notice::Worn);
        }
    }
}

/// Returns how much data the connection has sent or received, whichever is more. The unit is
/// packets of `FULL_PACKET_BYTES`.
///
/// A key may encrypt only a limited amount, and only a new connection brings new keys. Received
/// data counts too, because the peer may be unable to dial that new connection itself.
fn key_usage(stats: &quiche::Stats) -> u64 {
    // AES encrypts blocks of 16 bytes. A packet's last block may be incomplete, so this adds 16
    // bytes to the length of each packet.
    let sealed = |packets: usize, bytes: u64| (16 * packets as u64 + bytes) / FULL_PACKET_BYTES;
    sealed(stats.sent, stats.sent_bytes).max(sealed(stats.recv, stats.recv_bytes))
}
