//! Passes what arrives from other nodes to the parts that it concerns: gossip datagrams, and the
//! [`Notice`]s of connections, which can contain a peer's control frame.

use std::time::{Duration, Instant};

use crate::{
    apps::events::EventKind,
    credentials::Exchange,
    membership, mesh,
    names::{ConnectionId, Fingerprint, NodeId, full_name},
    observe::{certificates::IssuerRefusal, rows::MemberStatus},
    reactor::{Reactor, gossip::Arrival, sync::SyncKey},
    transport::{Command as WorkerCommand, Notice},
    trust,
    wire::{
        close::{CloseCode, CloseReason},
        control::{Control, Handshake, Holdings},
        record::NodeRole,
    },
};

/// The maximum number of gossip datagrams that the reactor reads in one cycle of its loop.
const GOSSIP_BUDGET: usize = 256;

/// The maximum time for gossip in one cycle of the reactor's loop. Verifying a signature is slow.
/// So without this limit, a member could block the reactor by sending many signed records or
/// events.
const GOSSIP_TIME: Duration = Duration::from_millis(10);

/// The maximum number of forced leaves that this node verifies from one datagram. A *forced leave*
/// is a signed statement that removes a dead member. A normal datagram has room for about eight.
const MAX_FORCED_LEAVES: usize = 8;

impl Reactor {
    /// Reads the waiting gossip datagrams, within the limits [`GOSSIP_BUDGET`] and [`GOSSIP_TIME`].
    /// Returns `true` if it has reached a limit. More datagrams may then be waiting.
    pub(super) fn read_gossip(&mut self, now: Instant) -> bool {
        for _ in 0..GOSSIP_BUDGET {
            let Some(gossip) = &mut self.gossip else {
                return false;
            };
            match gossip.receive(now, &mut self.cluster) {
                Arrival::Message(sender, message) => self.handle_gossip(now, &sender, message),
                Arrival::Skipped => {}
                Arrival::Nothing => return false,
            }
            if now.elapsed() >= GOSSIP_TIME {
                break;
            }
        }
        true
    }

    fn handle_gossip(&mut self, now: Instant, sender: &NodeId, message: membership::Message) {
        let Self {
            cluster,
            certificates,
            ..
        } = self;
        let mut records = Vec::new();
        for der in &message.certificates {
            records.extend(certificates.learn(now, cluster, der));
        }
        records.extend(certificates.verify(now, cluster, &message.records));

        let forced = message.forced_leaves().cloned().collect();
        let events = message.events.clone();
        cluster.swim.handle_message(now, sender, message, records);
        certificates.handle_forced_leaves(now, cluster, forced, MAX_FORCED_LEAVES);
        for event in events {
            certificates.handle_event(now, cluster, event);
        }
        self.execute_all(now);
    }

    pub(super) fn handle_notice(&mut self, now: Instant, connection: ConnectionId, notice: Notice) {
        let Self {
            cluster,
            connections,
            ..
        } = self;
        match notice {
            Notice::Up {
                handshake,
                certificate,
                intermediates,
                keyring_digest,
                holdings,
            } => {
                let chain = [vec![certificate], intermediates].concat();
                self.handle_up(
                    now,
                    connection,
                    &handshake,
                    chain,
                    &keyring_digest,
                    holdings,
                );
            }
            Notice::Used => cluster.mesh.handle_used(now, connection),
            Notice::Answered { at } => cluster.handle_answered(now, connection, at),
            Notice::Doubted(doubt) => cluster.handle_doubted(now, connection, doubt),
            Notice::Overtaken => connections.on_overtaken(cluster, connection),
            Notice::StreamsLost {
                app,
                streams,
                cause,
            } => connections.on_streams_lost(now, connection, &app, streams, &cause),
            Notice::Worn => cluster.mesh.replace(now, connection),
            Notice::Abandoned => cluster.mesh.handle_abandoned(now, connection),
            Notice::OnLan => {
                connections.handle_on_lan(connection);
                cluster.mesh.try_replace(connection);
            }
            Notice::Eviction { is_agreed } => {
                connections.on_eviction(now, cluster, connection, is_agreed)
            }
            Notice::Pinged(pong) => connections.tell(connection, vec![Control::Pong(pong)]),
            Notice::Enroll { request } => self.handle_enrollment(now, connection, request),
            Notice::Control(frame) => self.handle_control(now, connection, frame),
            Notice::Sync { stream, frame } => {
                self.handle_sync_frame(now, SyncKey { connection, stream }, frame);
            }
            Notice::SyncEnd { stream, is_whole } => {
                self.handle_sync_end(now, SyncKey { connection, stream }, is_whole);
            }
            Notice::EnrollmentDenied => self.shared.issuing.note_refusal(IssuerRefusal::Denied),
            Notice::SyncRefused => cluster.handle_sync_broken(connection),
            Notice::Stray { datagram } => {
                connections.handle_datagram(now, &mut cluster.mesh, datagram)
            }
            Notice::Parked {
                boot,
                reason,
                unacknowledged,
                may_have_missed,
            } => {
                connections.on_parked(cluster, connection, boot, &reason);
                self.handle_down(now, connection, &reason, unacknowledged, may_have_missed);
            }
            Notice::Down {
                reason,
                unacknowledged,
                may_have_missed,
            } => {
                let peer = connections.get(connection).and_then(|link| link.peer());
                self.certificates.handle_down(connection, peer);
                if let Some(reason) =
                    connections.handle_down(now, cluster, connection, reason, unacknowledged)
                {
                    self.handle_down(now, connection, &reason, unacknowledged, may_have_missed);
                }
                self.shared.context.guest_places.lock().free(connection);
            }
            Notice::Gone => connections.handle_gone(connection),
        }
    }

    /// Handles the end of a handshake. `chain` begins with the peer's own certificate.
    fn handle_up(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        handshake: &Handshake,
        chain: Vec<Vec<u8>>,
        keyring_digest: &[u8],
        holdings: Option<Holdings>,
    ) {
        let peer = &handshake.node;
        let certificate = chain[0].clone();
        let fingerprint = Fingerprint(trust::fingerprint(&certificate));
        self.connections
            .handle_up(&mut self.cluster, connection, fingerprint);
        self.learn_intermediates(&chain[1..]);
        if !self.certificates.admit(connection, chain.clone()) {
            self.connections
                .command(connection, WorkerCommand::Close(CloseCode::Denied));
            return;
        }
        self.settle_address(now, connection, handshake.addr);

        let Self {
            cluster,
            connections,
            ..
        } = self;
        let gossip = match handshake.role {
            NodeRole::Member => self.gossip.as_ref(),
            NodeRole::Guest => None,
        };
        let rings_differ = gossip.is_some_and(|it| it.differs_from(keyring_digest));
        let waiting = self
            .certificates
            .learn_from_handshake(now, peer, &certificate);
        self.certificates
            .watch_expiry(cluster, connection, peer, handshake.boot, &certificate);
        let is_kept = connections.offer(now, cluster, connection, handshake, rings_differ);
        for record in waiting {
            cluster.swim.handle_heard(now, peer, record);
        }
        if !is_kept {
            return;
        }

        if cluster.swim.status(peer) == Some(MemberStatus::Dead) {
            // The handshake does not disprove that, because it can succeed while other threads of
            // the member hang.
            connections.doubt(&cluster.mesh, peer, true);
        }

        // The handshake may have shown what is outdated by now.
        let is_outdated = self
            .announced_before
            .is_some_and(|first| connection < first);
        self.on_order_link(now, connection, handshake, holdings);
        let may_give_keys = self.may_give_keys(connection);
        let mut frames = Vec::new();
        if is_outdated {
            frames = self.certificates.own_intermediates();
        }
        if let Some(gossip) = &mut self.gossip
            && handshake.role == NodeRole::Member
        {
            if self.cluster.mesh.links(peer) == [connection] {
                gossip.forget_confirmations(peer);
            }
            if is_outdated && may_give_keys {
                frames.push(Control::Keyring(gossip.encode_keys()));
            }
            frames.push(gossip.keys_held());
        }
        self.connections.tell(connection, frames);
        self.on_list_link(connection, handshake, &chain, holdings.map(|it| it.list));
        self.on_state_link(connection, peer);
    }

    /// Tells the cluster and the applications that a connection carries no more messages and
    /// requests.
    fn handle_down(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        reason: &CloseReason,
        unacknowledged: u64,
        may_have_missed: bool,
    ) {
        let mut peer = self.cluster.peer_of(connection).cloned();
        if peer.is_none() && may_have_missed {
            // The connection may have been up at the other end only.
            let link = self.connections.get(connection);
            peer = link.and_then(|link| link.peer().cloned());
        }

        self.syncs.handle_down(connection);
        self.on_list_link_down(connection);
        self.ordering.handle_down(connection);
        self.on_state_link_down(now, connection);
        self.cluster.handle_down(now, connection, reason);
        let unreported = self.execute_all_after_close(now, unacknowledged);
        let Some(peer) = peer else {
            return;
        };

        if unreported > 0 {
            self.shared.emit(EventKind::Unacknowledged {
                node: peer.clone(),
                messages: unreported,
            });
        }

        self.connections
            .report_giving_up(now, &mut self.cluster, &peer);
        if may_have_missed && self.shutdown.is_none() {
            self.connections.on_broken(peer, reason);
        }
    }

    fn handle_control(&mut self, now: Instant, connection: ConnectionId, frame: Control) {
        let Self {
            cluster,
            certificates,
            connections,
            ..
        } = self;
        let Some(peer) = cluster.peer_of(connection).cloned() else {
            return;
        };

        match frame {
            Control::Record(signed) => {
                for record in certificates.verify(now, cluster, &[signed]) {
                    cluster.handle_record(now, connection, record);
                }
            }
            Control::Join(join) => {
                let mut records = certificates.learn(now, cluster, &join.certificate);
                records.extend(certificates.verify(now, cluster, &[join.record]));
                for record in records {
                    cluster.swim.handle_heard(now, &peer, record);
                }
            }
            Control::Intermediate(der) => self.learn_intermediates(&[der]),
            Control::Keyring(bytes) => self.merge_keyring(now, connection, &peer, &bytes),
            Control::KeysHeld(bytes) if let Some(gossip) = &mut self.gossip => {
                gossip.confirm(&peer, &bytes)
            }
            Control::GaveUp(boot) => connections.on_gave_up(connection, peer, &boot),
            Control::GaveUpAck(_) => connections.on_gave_up_ack(connection, &peer),
            Control::UserEvent(signed) => certificates.handle_event(now, cluster, signed),
            Control::State(frame) => self.on_state_frame(now, connection, *frame),
            Control::Order(order) => self.on_order(now, connection, order),
            Control::Offer(offer) => self.on_offer(now, connection, &offer),
            Control::Want(ids) => {
                self.exchange_with(connection, |it, orders| it.handle_want(orders, &ids))
            }
            Control::OfferAgain(_) => self.exchange_with(connection, Exchange::handle_offer_again),
            Control::DenyList(list) => self.on_peer_list(connection, list),
            Control::Inquiry(inquiry) => self.answer_inquiry(connection, inquiry),
            Control::Finding(finding) => self
                .peer_lists
                .verdicts
                .handle_finding(connection, &finding),
            frame @ Control::View(_) => {
                cluster.handle_frame(now, connection, frame);
                if let Some(size) = cluster.view_size(connection) {
                    self.peer_lists.verdicts.handle_view(connection, size);
                }
            }
            frame => cluster.handle_frame(now, connection, frame),
        }
    }

    pub(super) fn learn_intermediates(&mut self, offered: &[Vec<u8>]) {
        let learned = self.certificates.learn_intermediates(offered);

        // In a large cluster, most members hear of a joiner only from others, and need its CA
        // before that.
        if !learned.is_empty() && self.cluster.swim.is_large() {
            let frames: Vec<_> = learned.into_iter().map(Control::Intermediate).collect();
            for (_, connection) in self.cluster.mesh.connected() {
                self.connections.tell(connection, frames.clone());
            }
        }
    }

    /// Returns true if this node takes gossip keys from the peer. The peer of a stale connection
    /// could plant a key that it knows.
    fn may_take_keys(&self, connection: ConnectionId) -> bool {
        self.cluster.leads_to_member(connection) && !self.certificates.is_stale(connection)
    }

    /// Returns true if the peer may get gossip keys.
    pub(super) fn may_give_keys(&self, connection: ConnectionId) -> bool {
        self.may_take_keys(connection)
            && self.ordering.is_confirmed(connection)
            && !self.certificates.is_denied(connection)
    }

    pub(super) fn merge_keyring(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        peer: &NodeId,
        bytes: &[u8],
    ) {
        if self.may_take_keys(connection)
            && let Some(gossip) = &mut self.gossip
            && let Some(answer) = gossip.merge(now, peer, bytes)
            && self.may_give_keys(connection)
        {
            self.connections.tell(connection, vec![answer]);
        }
    }

    /// Handles an event of the mesh. `Disconnected` takes and reports the count `unacknowledged`.
    pub(super) fn on_peer(&mut self, now: Instant, event: mesh::Event, unacknowledged: &mut u64) {
        self.publish_seeds();
        self.connections.publish_limits(&self.cluster.mesh);
        match event {
            mesh::Event::Connected { node, connection }
            | mesh::Event::Replaced { node, connection } => {
                let Some(link) = self.connections.get(connection).cloned() else {
                    return;
                };

                let is_again = self.shared.snapshot.peer(&node).is_some();
                let name = full_name(&node, &self.shared.cluster);
                // Uses INFO only for a peer that this node keeps connected, and only if it was not
                // connected already. On-demand connections come and go all the time.
                let is_kept = self.cluster.mesh.peer(&node).is_some_and(|it| it.is_kept);
                let level = if is_kept && !is_again {
                    log::Level::Info
                } else {
                    log::Level::Debug
                };
                log::log!(target: "nodosum::transport", level, peer:% = node, addr:% = link.addr,
                    side = link.side.as_str(), certificate = name.as_str(), again = is_again;
                    "connected");
                self.gone.remove(&node);
                self.connections.publish(&node, link);
                self.connections
                    .report_giving_up(now, &mut self.cluster, &node);
            }
            mesh::Event::Unannounced { node, connection } => {
                self.connections.keep_unannounced(node, connection)
            }
            mesh::Event::Disconnected { node, reason } => {
                let level = match reason.kind() {
                    "duplicate" | "evicted" => log::Level::Debug,
                    _ => self.departure_level(&node),
                };
                log::log!(target: "nodosum::transport", level, peer:% = node, reason:%; "disconnected");
                self.connections.unpublish(&self.cluster.swim, &node);
                if self.cluster.swim.member(&node).is_none() {
                    self.shared.snapshot.dismiss(&node);
                }
                self.end_queries_if_gone(&node);
                let unacknowledged = std::mem::take(unacknowledged);
                let reason = reason.to_string();
                self.shared.emit(EventKind::Disconnected {
                    node,
                    reason,
                    unacknowledged,
                });
            }
            mesh::Event::SeedReached { seed, node, .. } => {
                log::debug!(target: "nodosum::mesh", seed = seed.as_str(), node:%; "seed reached");
            }
            mesh::Event::SeedFailed { seed, reason } => {
                log::debug!(target: "nodosum::mesh", seed = seed.as_str(), error = reason.as_str();
                    "seed not reached");
            }
            mesh::Event::Alone { failed } => {
                log::warn!(target: "nodosum::mesh", seeds = failed.join("; ").as_str();
                    "alone: no seed answers; retrying with backoff");
            }
            mesh::Event::JoinRoundOver {
                round,
                reached,
                failed,
            } => {
                self.on_join_round(round, reached, failed);
            }
            mesh::Event::SupersededBoot { node } => self.connections.log_superseded(now, &node),
        }
    }
}
