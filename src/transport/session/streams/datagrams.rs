//! Reads the datagrams that the peer's applications send beside the streams.

use crate::transport::{
    quic::DATAGRAM_QUEUE,
    session::{Host, Session},
};

impl Session {
    /// Delivers the received datagrams to the applications.
    pub(crate) fn read_datagrams(&mut self, host: &mut dyn Host) {
        if !self.may_deliver() {
            return;
        }

        let mut count = 0;
        while let Ok(datagram) = self.quic.dgram_recv_buf() {
            count += 1;
            self.path.acks.note_data();
            host.take_datagram(datagram);
        }

        self.inbound.datagrams_seen += count;
        // Counts the datagrams that quiche has dropped. quiche drops datagrams only if its receive
        // queue is full. `quic.stats()` is slow, so this code calls it only in that case.
        if count >= DATAGRAM_QUEUE {
            let received = self.quic.stats().dgram_recv;
            let dropped = received.saturating_sub(self.inbound.datagrams_seen);
            self.inbound.datagrams_seen = received;
            self.count(|counts| counts.datagrams_dropped += dropped as u64);
        }
    }
}
