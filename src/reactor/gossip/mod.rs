//! Reads and writes gossip datagrams, and reads the datagrams that arrive at the QUIC listener.

pub(super) mod census;
pub(super) mod keys;

use std::{
    error::Error,
    io,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use super::{Reactor, rate_limit::Rate};
use crate::{
    membership,
    names::NodeId,
    sys::backoff::back_off_after,
    transport::Datagram,
    trust::{self, Header, OpenError, Verdict},
    wire::record::{Signed, SignedRecord, VerifiedRecord},
};

/// The maximum number of gossip datagrams that the reactor reads in one cycle of its loop.
const GOSSIP_BUDGET: usize = 256;
/// The maximum number of datagrams that the reactor reads from the QUIC listener in one cycle of
/// its loop.
const LISTENER_BUDGET: usize = 64;

/// The maximum size of a gossip datagram that this node can read. Nodes of this version send at
/// most 1,200 bytes.
const MAX_GOSSIP_BYTES: usize = 2_048;

/// The maximum time for gossip in one cycle of the reactor's loop. Verifying a signature is slow.
/// So without this limit, a member could block the reactor by sending many signed records or
/// events.
const GOSSIP_TIME: Duration = Duration::from_millis(10);

/// The maximum number of forced leaves that this node verifies from one datagram. A *forced leave*
/// is a signed statement that removes a dead member. A normal datagram has room for about eight.
const MAX_FORCED_LEAVES: usize = 8;

/// Limits the syncs that this node starts because a member's gossip uses an unknown key. Within
/// 10 s, it starts at most one such sync per member, and eight in total. One sync usually fetches
/// the key, because all members have the same keys.
pub(super) const KEY_SYNCS: Rate = Rate {
    max: 8,
    period: Duration::from_secs(10),
};

impl Reactor {
    /// Reads the waiting gossip datagrams, within the limits [`GOSSIP_BUDGET`] and [`GOSSIP_TIME`].
    /// Returns `true` if it has reached a limit. More datagrams may then be waiting.
    pub(super) fn read_gossip(&mut self, now: Instant) -> bool {
        let mut buffer = [0; MAX_GOSSIP_BYTES];
        for _ in 0..GOSSIP_BUDGET {
            let Some(gossip) = &self.gossip else {
                return false;
            };
            match gossip.recv(&mut buffer) {
                Ok(received) => {
                    self.shared.counts.lock().received_bytes += received.bytes as u64;
                    self.handle_gossip(now, received.from, &buffer[..received.bytes]);
                    if now.elapsed() >= GOSSIP_TIME {
                        break;
                    }
                }
                Err(error) if is_transient("swim", &error) => {}
                Err(_) => return false,
            }
        }
        true
    }

    pub(super) fn handle_gossip(&mut self, now: Instant, from: SocketAddr, datagram: &[u8]) {
        match self.open_gossip(now, from, datagram) {
            Ok((sender, message)) => {
                log::trace!(target: "nodosum::swim", from:% = sender; "{} bytes", datagram.len());
                let mut records: Vec<_> = message
                    .certificates
                    .iter()
                    .flat_map(|der| self.learn(now, der))
                    .collect();
                records.extend(self.verify(now, &message.records));
                let forced: Vec<_> = message.forced_leaves().cloned().collect();
                let events = message.events.clone();
                self.cluster
                    .swim
                    .handle_message(now, &sender, message, records);
                self.handle_forced_leaves(now, forced, MAX_FORCED_LEAVES);
                for event in events {
                    self.handle_event(now, event);
                }
                self.execute_all(now);
            }
            Err(why) => {
                self.shared.counts.lock().refused.gossip += 1;
                log::trace!(target: "nodosum::swim", addr:% = from, error:% = why; "gossip refused");
            }
        }
    }

    /// Handles forced leaves, which are signed statements that remove dead members. Verifying a
    /// signature is slow, so this function first skips every statement that would change nothing.
    /// Verifies at most `most` of the other statements, and refuses the rest.
    pub(super) fn handle_forced_leaves(
        &mut self,
        now: Instant,
        forced: Vec<membership::ForcedLeave>,
        most: usize,
    ) {
        let mut verified = 0;
        for leave in forced {
            if !self.cluster.swim.wants_forced_leave(&leave) {
                continue;
            }
            verified += 1;
            let signed = Signed {
                payload: leave.signed_bytes(),
                signature: leave.signature.clone(),
            };
            if verified <= most
                && self
                    .verifier
                    .verify_statement(&leave.issuer, &signed)
                    .is_ok()
            {
                self.cluster.swim.handle_forced_leave(now, leave);
            } else {
                self.shared.counts.lock().refused.statements += 1;
            }
        }
    }

    /// Accepts an event of an application if the event is new and its signature is valid. Most
    /// events are copies of known events. So this function looks for copies first, and verifies the
    /// signature last.
    pub(super) fn handle_event(&mut self, now: Instant, signed: membership::SignedEvent) {
        let cluster = &mut self.cluster;
        let refusal = match membership::UserEvent::decode(&signed.payload) {
            Ok(event) if !cluster.swim.is_new_event(&event) => return,
            Ok(event) => match self.verifier.verify_event(&event.origin, &signed) {
                Ok(()) => {
                    let event = membership::VerifiedEvent { event, signed };
                    cluster.handle_user_event(now, event);
                    return;
                }
                Err(refusal) => {
                    // The origin may have renewed its certificate.
                    self.hold_event(now, event.origin, signed);
                    refusal.to_string()
                }
            },
            Err(error) => error.to_string(),
        };
        self.shared.counts.lock().refused.events += 1;
        log::debug!(target: "nodosum::swim", error = refusal.as_str(); "event refused");
    }

    fn open_gossip(
        &mut self,
        now: Instant,
        from: SocketAddr,
        datagram: &[u8],
    ) -> Result<(NodeId, membership::Message), Box<dyn Error>> {
        let header = Header::parse(datagram)?;
        let sender = NodeId::new(header.node)?;
        if sender == self.shared.node {
            return Err("datagram in this node's own name".into());
        }

        // Decrypts only datagrams from members. So strangers cannot keep this node busy.
        let Some(member) = self.cluster.swim.member(&sender) else {
            return Err("sender is not a member".into());
        };

        let record = &member.record.record;
        let gossip_addr = record.gossip_addr;
        let payload = self
            .opener
            .open(&self.keyring, &header, datagram, record.boot);
        if matches!(payload, Err(OpenError::UnknownKey(_)))
            && from == gossip_addr
            && self.limiters.key_syncs.try_acquire_for(now, &sender)
        {
            // This node lacks the key of the datagram. A sync fetches it, because a sync also
            // carries the gossip keys.
            self.cluster.sync_with(now, &sender);
        }
        let message = membership::Message::decode(&sender, &payload?)?;
        Ok((sender, message))
    }

    /// Stores a certificate that another node has passed on. Then verifies the records that were
    /// waiting for this certificate, and returns the valid ones.
    pub(super) fn learn(&mut self, now: Instant, certificate: &[u8]) -> Vec<Arc<VerifiedRecord>> {
        let is_new = self.is_new_certificate(certificate);
        let fingerprint = match self
            .verifier
            .certificates
            .insert_claimed(certificate, SystemTime::now())
        {
            Ok(fingerprint) => fingerprint,
            Err(error) => {
                self.log_refused_certificate(now, certificate, &error);
                return Vec::new();
            }
        };

        if is_new && let Some(node) = self.verifier.certificates.owner(&fingerprint) {
            self.fetches.handle_certificate(now, node);
        }
        self.verifier.take_verified(&fingerprint)
    }

    /// Stores the certificate with which `peer` has proved its name.
    pub(super) fn learn_from_handshake(&mut self, now: Instant, peer: &NodeId, certificate: &[u8]) {
        let is_new = self.is_new_certificate(certificate);
        match self.verifier.certificates.insert_proven(certificate) {
            Ok(_) if is_new => self.fetches.handle_certificate(now, peer),
            Ok(_) => {}
            Err(error) => {
                log::warn!(target: "nodosum::swim", peer:%, error:%; "certificate not remembered")
            }
        }
    }

    fn is_new_certificate(&self, der: &[u8]) -> bool {
        self.verifier
            .certificates
            .der(&trust::fingerprint(der))
            .is_none()
    }

    /// Verifies the records of members, and returns the valid ones. A record is a node's signed
    /// description of itself.
    ///
    /// This node can verify a record only with the certificate of the record's node. If the
    /// certificate is missing, this node fetches it for a member. For a new node, it dials the
    /// address in the record, because the handshake brings the certificate.
    pub(super) fn verify(
        &mut self,
        now: Instant,
        records: &[SignedRecord],
    ) -> Vec<Arc<VerifiedRecord>> {
        let mut verified = Vec::new();
        for signed in records {
            match self.verifier.verify(signed) {
                Verdict::Verified(record) => verified.push(record),
                Verdict::Waiting(record) => {
                    self.shared.counts.lock().refused.unproven_records += 1;
                    let is_news = self
                        .cluster
                        .swim
                        .member(&record.node)
                        .is_some_and(|it| it.record.record.incarnation < record.incarnation);
                    if is_news && record.node != self.shared.node {
                        self.fetches.start(now, &record.node);
                    }
                    if !record.left && !record.guest {
                        self.cluster
                            .mesh
                            .handle_hint(now, &record.node, record.quic_addr);
                    }
                }
                Verdict::Refused(why) => {
                    self.shared.counts.lock().refused.records += 1;
                    log::debug!(target: "nodosum::swim", error:% = why; "record refused");
                }
            }
        }
        verified
    }

    pub(super) fn send_gossip(&mut self, transmit: &membership::Transmit) {
        // Drops the datagram if this node has no gossip key to encrypt it, or if the receiver is no
        // longer in the list of members.
        let member = self.cluster.swim.member(&transmit.to);
        let (Some(key), Some(member), Some(gossip)) =
            (self.keyring.send_key(), member, &self.gossip)
        else {
            self.shared.counts.lock().lost.gossip += 1;
            return;
        };

        if !self.shared.context.gate.lets_pass(transmit.destination) {
            return;
        }

        let to = (&transmit.to, member.record.record.boot);
        let datagram = self.sealer.seal(key, to, &transmit.payload);
        match gossip.send_to(&datagram, transmit.destination) {
            Ok(length) => self.shared.counts.lock().sent_bytes += length as u64,
            Err(error) => {
                self.shared.counts.lock().lost.gossip += 1;
                log::trace!(target: "nodosum::swim", to:% = transmit.to, error:%; "gossip not sent");
            }
        }
    }

    /// Reads the waiting datagrams from the QUIC listener, but at most [`LISTENER_BUDGET`]. Returns
    /// `true` if it has reached this limit. More datagrams may then be waiting.
    pub(super) fn read_listener(&mut self, now: Instant) -> bool {
        for _ in 0..LISTENER_BUDGET {
            match self.endpoint.socket().recv(&mut self.listened) {
                Ok(received) => {
                    let datagram = Datagram {
                        from: received.from,
                        asked: received.asked,
                        bytes: self.listened[..received.bytes].to_vec(),
                    };
                    self.handle_datagram(now, datagram);
                }
                Err(error) if is_transient("transport", &error) => {}
                Err(_) => return false,
            }
        }
        true
    }

    pub(super) fn handle_datagram(&mut self, now: Instant, datagram: Datagram) {
        let mut accepted = None;
        let allocate = || *accepted.insert(self.cluster.mesh.allocate());
        self.endpoint.handle_datagram(now, datagram, allocate);
        if let Some(link) = accepted.and_then(|id| self.endpoint.connection(id)) {
            self.shared.snapshot.add_link(link);
        }
    }
}

/// Returns true if the caller can retry the read at once. That is the case if a signal interrupted
/// the read, or if an earlier datagram caused an ICMP "port unreachable". Logs all other errors
/// except `WouldBlock`.
fn is_transient(target: &str, error: &io::Error) -> bool {
    match error.kind() {
        io::ErrorKind::Interrupted | io::ErrorKind::ConnectionRefused => return true,
        io::ErrorKind::WouldBlock => {}
        _ => {
            back_off_after(error);
            log::trace!(target: target, error:%; "cannot read a socket");
        }
    }
    false
}
