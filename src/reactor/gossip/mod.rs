//! A member's gossip: its socket, and the keys that encrypt the datagrams. A guest has neither.
//!
//! - This file reads and writes the datagrams.
//! - `keys` creates, merges and rotates the keys.
//! - `census` finds out which keys the members without a connection have.

mod census;
mod keys;

use std::{
    error::Error,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use self::census::Census;
use super::{
    is_transient,
    rate_limit::{Rate, RateLimiter},
    shared::Shared,
};
use crate::{
    cluster::Cluster,
    credentials::Rekey,
    membership,
    names::NodeId,
    sys::{random_bytes, udp::BoundSocket},
    trust::{Header, Keyring, OpenError, Opener, Sealer},
};

/// The maximum size of a gossip datagram that this node can read. Nodes of this version send at
/// most 1,200 bytes.
const MAX_GOSSIP_BYTES: usize = 2_048;

/// Limits the syncs that this node starts because a member's gossip uses an unknown key. Within
/// 10 s, it starts at most one such sync per member, and eight in total. One sync usually fetches
/// the key, because all members have the same keys.
const KEY_SYNCS: Rate = Rate {
    max: 8,
    period: Duration::from_secs(10),
};

pub(super) struct Gossip {
    shared: Arc<Shared>,
    socket: BoundSocket,
    keyring: Keyring,
    /// True if the keys have changed, and the peers have not been told yet.
    has_new_keys: bool,
    sealer: Sealer,
    opener: Opener,
    rekey: Rekey,
    census: Census,
    key_syncs: RateLimiter<NodeId>,
    ring_changes: RateLimiter,
    ring_answers: RateLimiter,
}

/// The result of one read of the socket.
pub(super) enum Arrival {
    Message(NodeId, membership::Message),
    /// The datagram is refused, or the read must be repeated.
    Skipped,
    /// No datagram waits.
    Nothing,
}

impl Gossip {
    pub(super) fn new(shared: Arc<Shared>, socket: BoundSocket) -> Self {
        let context = &shared.context;
        let [share] = random_bytes().unwrap_or_default();
        let rekey = Rekey::new(share, !context.denied.lock().is_empty());

        Self {
            socket,
            keyring: Keyring::new(),
            has_new_keys: false,
            sealer: Sealer::new(&context.cluster, &context.node, context.boot),
            opener: Opener::new(&context.cluster, &context.node, context.boot),
            rekey,
            census: Census::default(),
            key_syncs: RateLimiter::new(KEY_SYNCS),
            ring_changes: RateLimiter::new(keys::RING_CHANGES),
            ring_answers: RateLimiter::new(keys::RING_ANSWERS),
            shared,
        }
    }

    pub(super) fn socket(&self) -> &BoundSocket {
        &self.socket
    }

    #[cfg(all(test, feature = "ca"))]
    pub(super) fn keyring(&mut self) -> &mut Keyring {
        &mut self.keyring
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let deadlines = [self.rekey.poll_timeout(), self.census.poll_timeout()];
        deadlines.into_iter().flatten().min()
    }

    pub(super) fn handle_timeout(&mut self, now: Instant, cluster: &mut Cluster) {
        self.advance_census(now, cluster);
        self.rekey_if_due(now, cluster);
    }

    /// Handles a member that this node has forgotten.
    pub(super) fn forget(&mut self, node: &NodeId) {
        self.opener.forget(node);
        self.keyring.forget(node);
    }

    pub(super) fn receive(&mut self, now: Instant, cluster: &mut Cluster) -> Arrival {
        let mut buffer = [0; MAX_GOSSIP_BYTES];
        let received = match self.socket.recv(&mut buffer) {
            Ok(received) => received,
            Err(error) if is_transient("swim", &error) => return Arrival::Skipped,
            Err(_) => return Arrival::Nothing,
        };
        self.shared.counts.lock().received_bytes += received.bytes as u64;

        match self.open(now, cluster, received.from, &buffer[..received.bytes]) {
            Ok((sender, message)) => {
                log::trace!(target: "nodosum::swim", from:% = sender; "{} bytes", received.bytes);
                Arrival::Message(sender, message)
            }
            Err(why) => {
                self.shared.counts.lock().refused.gossip += 1;
                log::trace!(target: "nodosum::swim", addr:% = received.from, error:% = why; "gossip refused");
                Arrival::Skipped
            }
        }
    }

    fn open(
        &mut self,
        now: Instant,
        cluster: &mut Cluster,
        from: SocketAddr,
        datagram: &[u8],
    ) -> Result<(NodeId, membership::Message), Box<dyn Error>> {
        let header = Header::parse(datagram)?;
        let sender = NodeId::new(header.node)?;
        if sender == self.shared.node {
            return Err("datagram in this node's own name".into());
        }

        // Decrypts only datagrams from members. So strangers cannot keep this node busy.
        let Some(member) = cluster.swim.member(&sender) else {
            return Err("sender is not a member".into());
        };

        let record = &member.record.record;
        let gossip_addr = record.gossip_addr;
        let payload = self
            .opener
            .open(&self.keyring, &header, datagram, record.boot);
        if matches!(payload, Err(OpenError::UnknownKey(_)))
            && from == gossip_addr
            && self.key_syncs.try_acquire_for(now, &sender)
        {
            // This node lacks the key of the datagram. A sync fetches it, because a sync also
            // carries the gossip keys.
            cluster.sync_with(now, &sender);
        }
        let message = membership::Message::decode(&sender, &payload?)?;
        Ok((sender, message))
    }

    /// Sends the datagrams that the membership has queued.
    pub(super) fn send_all(&mut self, cluster: &mut Cluster) {
        self.select_key(cluster);
        while let Some(transmit) = cluster.swim.poll_transmit() {
            self.send(cluster, &transmit);
        }
    }

    fn send(&mut self, cluster: &Cluster, transmit: &membership::Transmit) {
        // Drops the datagram if this node has no gossip key to encrypt it, or if the receiver is no
        // longer in the list of members.
        let member = cluster.swim.member(&transmit.to);
        let (Some(key), Some(member)) = (self.keyring.send_key(), member) else {
            self.shared.counts.lock().lost.gossip += 1;
            return;
        };

        if !self.shared.context.gate.lets_pass(transmit.destination) {
            return;
        }

        let to = (&transmit.to, member.record.record.boot);
        let datagram = self.sealer.seal(key, to, &transmit.payload);
        match self.socket.send_to(&datagram, transmit.destination) {
            Ok(length) => self.shared.counts.lock().sent_bytes += length as u64,
            Err(error) => {
                self.shared.counts.lock().lost.gossip += 1;
                log::trace!(target: "nodosum::swim", to:% = transmit.to, error:%; "gossip not sent");
            }
        }
    }
}
