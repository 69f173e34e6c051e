//! Opens and closes connections, and handles what they report to the reactor. A report is a
//! [`Notice`]. It can contain a control frame ([`Control`]) from a peer.

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use crate::{
    apps::events::EventKind,
    mesh,
    names::{ConnectionId, Fingerprint, KeyId, NodeId, full_name},
    observe::{
        certificates::IssuerRefusal,
        rows::{ClosedConnection, MemberStatus, NAME_TAKEN, Side},
    },
    reactor::{Reactor, rate_limit::Rate, sync::SyncKey},
    transport::{Command as WorkerCommand, History, Notice},
    trust,
    wire::{
        close::{CloseCode, CloseReason},
        control::{Control, Handshake},
        record::NodeRole,
    },
};

/// A history is dropped when its member is forgotten. That never happens for a peer that has not
/// become a member, so all such histories are dropped when there are this many.
const MAX_PASTS_OF_STRANGERS: usize = 1_024;

/// Limits the warnings about handshakes in which a certificate was refused, so that strangers
/// cannot fill the log. In one minute, this node logs at most one warning for each remote address,
/// and at most 1,024 in total.
pub(super) const REFUSAL_LINES: Rate = Rate {
    max: 1_024,
    period: Duration::from_secs(60),
};

/// The rate limit for the warning that two running processes use the same node id: once a minute
/// for each id.
pub(super) const SUPERSEDED_LINES: Rate = Rate {
    max: 1_024,
    period: Duration::from_secs(60),
};

impl Reactor {
    pub(super) fn handle_notice(&mut self, now: Instant, connection: ConnectionId, notice: Notice) {
        match notice {
            Notice::Up {
                handshake,
                certificate,
                intermediates,
                keyring_digest,
            } => {
                let Handshake {
                    boot, side, addr, ..
                } = handshake;
                let peer = handshake.node.clone();
                self.end_race_with_winner(connection);
                let fingerprint = Fingerprint(trust::fingerprint(&certificate));
                self.endpoint.handle_up(connection, fingerprint);
                self.learn_intermediates(&intermediates);
                let denied = Arc::clone(&self.shared.context.denied.lock());
                let chain = [vec![certificate.to_vec()], intermediates].concat();
                if trust::denies_chain(&chain, &denied)
                    || !self.admit_certificate(connection, chain)
                {
                    // The certificate passed the handshake, but an operator has denied it or
                    // removed its CA since then.
                    let close = WorkerCommand::Close(CloseCode::Denied);
                    self.endpoint.command(connection, close);
                    return;
                }

                self.settle_address(now, connection, addr);
                self.count_up(side);
                if let Some(link) = self.endpoint.connection(connection) {
                    self.shared.snapshot.count(link, &peer);
                }

                self.learn_from_handshake(now, &peer, &certificate);
                self.watch_expiry(connection, &peer, boot, &certificate);
                let rings_differ = self.gossip.is_some()
                    && handshake.role == NodeRole::Member
                    && self.keyring.digest().as_slice() != keyring_digest;
                if self.cluster.mesh.is_asked_for(now, &peer) {
                    self.endpoint.command(connection, WorkerCommand::Reserve);
                }

                if self.cluster.mesh.life(&peer) == Some(boot)
                    && let Some(in_use) = self.cluster.mesh.connection_to(&peer)
                    && let Some(in_use) = self.endpoint.connection(in_use)
                    && let Some(new) = self.endpoint.connection(connection)
                {
                    new.inherit_apps(in_use);
                }

                let is_seed = self.cluster.mesh.seed_of(connection).is_some();
                let cluster = &mut self.cluster;
                let is_kept = cluster.handle_up(now, connection, &handshake, rings_differ);

                // Handles the peer's records that arrived before this handshake. They had to wait
                // for the peer's certificate, which this node needs to verify them.
                for record in self.verifier.take_verified(&fingerprint.0) {
                    cluster.swim.handle_heard(now, &peer, record);
                }

                if is_kept {
                    self.endpoint.command(connection, WorkerCommand::Accept);
                    self.end_streams_of_other_processes(&peer, boot);
                    self.on_up(connection, &peer);
                    if is_seed {
                        self.seed_links.add(now, connection);
                    }
                    self.on_state_link(connection, &peer);
                }
            }
            Notice::Used => self.cluster.mesh.handle_used(now, connection),
            Notice::Answered { at } => self.cluster.handle_answered(now, connection, at),
            Notice::Doubted(doubt) => self.cluster.handle_doubted(now, connection, doubt),
            Notice::Overtaken => self.on_overtaken(connection),
            Notice::StreamsLost {
                app,
                streams,
                cause,
            } => {
                self.on_streams_lost(now, connection, &app, streams, &cause);
            }
            Notice::Worn => self.cluster.mesh.replace(now, connection),
            Notice::Abandoned => self.cluster.mesh.handle_abandoned(now, connection),
            Notice::OnLan => {
                self.endpoint.handle_on_lan(connection);
                self.cluster.mesh.try_replace(connection);
            }
            Notice::Eviction { is_agreed } => self.on_eviction(now, connection, is_agreed),
            Notice::Pinged(pong) => self.tell(connection, vec![Control::Pong(pong)]),
            Notice::Enroll { request } => self.handle_enrollment(connection, request),
            Notice::Control(frame) => self.handle_control(now, connection, frame),
            Notice::Sync { .. } | Notice::SyncEnd { .. }
                if self.overloading.contains(&connection) => {}
            Notice::Sync { stream, frame } => {
                self.handle_sync_frame(now, SyncKey { connection, stream }, frame);
            }
            Notice::SyncEnd { stream, is_whole } => {
                self.handle_sync_end(now, SyncKey { connection, stream }, is_whole);
            }
            Notice::EnrollmentDenied => self.shared.issuing.note_refusal(IssuerRefusal::Denied),
            Notice::SyncRefused => self.cluster.handle_sync_broken(connection),
            Notice::Stray { datagram } => self.handle_datagram(now, datagram),
            Notice::Parked {
                boot,
                reason,
                unacknowledged,
                may_have_missed,
            } => {
                self.on_parked(now, connection, boot, &reason);
                self.handle_down(now, connection, &reason, unacknowledged, may_have_missed);
            }
            Notice::Down {
                reason,
                unacknowledged,
                may_have_missed,
            } => {
                let reason = self.explain_refusal(connection, reason);
                self.end_race_with_failure(connection, &reason);
                self.on_down(now, connection, &reason, unacknowledged);
                if self.parked.remove(&connection).is_none() {
                    self.handle_down(now, connection, &reason, unacknowledged, may_have_missed);
                }
                self.shared.context.guest_places.lock().free(connection);
            }
            Notice::Gone => {
                self.endpoint.handle_gone(connection);
                self.shared.snapshot.remove_link(connection);
            }
        }
    }

    /// Returns the cause if a peer has refused this node because both have the same name. The peer
    /// sends only a code, but its certificate has shown the name. A node that has dialled itself
    /// gets another code.
    fn explain_refusal(&self, connection: ConnectionId, reason: CloseReason) -> CloseReason {
        let link = self.endpoint.connection(connection);
        let is_namesake = link.is_some_and(|link| link.peer() == Some(&self.shared.node));
        if is_namesake && reason == CloseReason::Peer(CloseCode::Identity) {
            return CloseReason::WrongIdentity(NAME_TAKEN.to_owned());
        }
        reason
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
            let link = self.endpoint.connection(connection);
            peer = link.and_then(|link| link.peer().cloned());
        }

        self.cluster.handle_down(now, connection, reason);
        let unreported = self.execute_all_after_close(now, unacknowledged);
        let Some(peer) = peer else {
            return;
        };

        if unreported > 0 {
            self.emit(EventKind::Unacknowledged {
                node: peer.clone(),
                messages: unreported,
            });
        }

        self.report_giving_up(now, &peer);
        if may_have_missed && self.shutdown.is_none() {
            self.on_broken(peer, reason);
        }
    }

    fn on_up(&mut self, connection: ConnectionId, peer: &NodeId) {
        let member = self.cluster.swim.member(peer);
        if member.is_some_and(|member| member.status == MemberStatus::Dead) {
            // This node considers the member dead. The handshake does not disprove that, because it
            // can succeed while other threads of the member hang. `doubt` makes the new connection
            // close as soon as the member stops answering.
            self.doubt(peer, true);
        }
        if self.cluster.mesh.links(peer) == [connection] {
            // There was no other connection to the peer, so the peer may have restarted and lost
            // its gossip keys. This node forgets which keys the peer had. The peer reports its keys
            // on every new connection.
            self.keyring.forget(peer);
        }

        let mut frames = self.missed_announcements(connection);
        frames.push(self.keys_held());
        self.tell(connection, frames);
    }

    /// Tells each connection to `node` whether `node` is considered dead. A connection to such a
    /// node closes as soon as the node stops answering, so that requests fail before the idle
    /// timeout.
    pub(super) fn doubt(&self, node: &NodeId, is_dead: bool) {
        for connection in self.cluster.mesh.links(node) {
            let doubt = WorkerCommand::Doubt(is_dead);
            self.endpoint.command(*connection, doubt);
        }
    }

    fn on_down(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        reason: &CloseReason,
        unacknowledged: u64,
    ) {
        self.drop_syncs_of(connection);
        self.on_state_link_down(now, connection);
        self.trust.handle_down(connection);
        self.overloading.remove(&connection);
        let Some(link) = self.endpoint.connection(connection) else {
            return;
        };

        let info = link.info();
        if let Some(peer) = &info.peer {
            self.expiries.handle_down(peer, connection);
        }

        let addr = link.addr;
        let side = link.side;
        let was_up =
            self.cluster.peer_of(connection).is_some() || self.parked.contains_key(&connection);
        let peer = info.peer.as_ref().map_or("unknown", NodeId::as_str);
        let what = if was_up {
            "connection closed"
        } else {
            "handshake ended"
        };
        log::debug!(target: "nodosum::transport", peer, addr:%, side = side.as_str(), reason:%; "{what}");
        self.shared.snapshot.fold(link);

        // Another node may use the last known address of a dead or former member now, so a wrong
        // certificate is normal there.
        let is_refusal = matches!(reason.kind(), "tls" | "identity" | "denied");
        let is_expected = is_refusal && self.cluster.mesh.is_long_shot(connection);
        // A late packet of an abandoned handshake looks like the first of a new one, which then
        // cannot be decrypted.
        let is_stray = side == Side::Accepted
            && info.received_bytes == 0
            && matches!(reason, CloseReason::Transport { .. });
        self.count_down(side, was_up, reason);
        if !is_expected && !is_stray {
            self.count_fault(reason);
        }

        self.shared.snapshot.note_closed(ClosedConnection {
            peer: info.peer.clone(),
            addr,
            side,
            at: SystemTime::now(),
            kind: reason.kind(),
            reason: reason.to_string(),
            up: if was_up { info.up } else { None },
            sent_bytes: info.sent_bytes,
            received_bytes: info.received_bytes,
            unacknowledged,
            count: 1,
        });

        if reason.outdated().is_some() || (is_refusal && !is_expected) {
            self.log_refused_handshake(now, addr, side, reason);
        }
        self.log_refused_guest(now, info.peer.as_ref(), addr, reason);

        if *reason == CloseReason::Local(CloseCode::NAME_OF_MEMBER)
            && let Some(peer) = &info.peer
        {
            self.cluster.mesh.handle_namesake(now, peer);
        }
    }

    /// Warns if a member has refused a guest, and this node is one of the two. A member that is
    /// full reports a problem instead.
    fn log_refused_guest(
        &mut self,
        now: Instant,
        peer: Option<&NodeId>,
        addr: SocketAddr,
        why: &CloseReason,
    ) {
        let message = match *why {
            CloseReason::Peer(CloseCode::TOO_MANY_GUESTS) => {
                "a member has no room for this guest; raise its max_guests"
            }
            CloseReason::Peer(CloseCode::NAME_OF_MEMBER) => {
                "refused, because a member has the name of this guest; give the guest its own with --node"
            }
            CloseReason::Local(CloseCode::NAME_OF_MEMBER) => {
                "refused a guest that has the name of a member; give the guest its own with --node"
            }
            CloseReason::Peer(CloseCode::HOLDS_TOO_MUCH) => {
                "a member has closed the connection, because this guest made it hold too much memory"
            }
            CloseReason::Local(CloseCode::HOLDS_TOO_MUCH) => {
                "closed the connection of a guest that made this node hold too much memory"
            }
            _ => return,
        };

        // A guest dials from a new port each time.
        let host = SocketAddr::new(addr.ip(), 0);
        if self.limiters.refusal_lines.try_acquire_for(now, &host) {
            let peer = peer.map_or("unknown", NodeId::as_str);
            log::warn!(target: "nodosum::transport", peer, addr:%; "{message}");
        }
    }

    fn count_up(&self, side: Side) {
        let mut stats = self.shared.connections.lock();
        match side {
            Side::Dialed => {
                stats.opened_dialed += 1;
                *stats.dials.entry("ok").or_default() += 1;
            }
            Side::Accepted => stats.opened_accepted += 1,
        }
    }

    pub(super) fn count_down(&self, side: Side, was_up: bool, reason: &CloseReason) {
        let mut stats = self.shared.connections.lock();
        let kind = reason.kind();
        if was_up {
            *stats.closed.entry(kind).or_default() += 1;
        } else if side == Side::Dialed {
            *stats.dials.entry(kind).or_default() += 1;
        }
    }

    pub(super) fn count_fault(&self, reason: &CloseReason) {
        if reason.is_fault() {
            let mut stats = self.shared.connections.lock();
            *stats.errors.entry(reason.kind()).or_default() += 1;
        }
    }

    /// Logs a warning that this node and a peer do not accept each other's certificate or protocol.
    /// Each address causes at most one such warning in a minute.
    fn log_refused_handshake(
        &mut self,
        now: Instant,
        addr: SocketAddr,
        side: Side,
        why: &CloseReason,
    ) {
        // Incoming connections come from a new port each time. So the rate limit ignores their
        // port.
        let key = match side {
            Side::Dialed => addr,
            Side::Accepted => SocketAddr::new(addr.ip(), 0),
        };
        if !self.limiters.refusal_lines.try_acquire_for(now, &key) {
            return;
        }

        if matches!(why, CloseReason::WrongIdentity(cause) if cause == NAME_TAKEN) {
            log::warn!(target: "nodosum::transport", addr:%, node:% = self.shared.node;
                "two processes use one node name: the one at this address refuses this node");
        } else if let Some(outdated) = why.outdated() {
            log::warn!(target: "nodosum::transport", addr:%, side = side.as_str();
                "{}: {}", outdated.cause(), outdated.remedy());
        } else if self.identity.trusts_secret() && why.kind() == "tls" {
            log::warn!(target: "nodosum::transport", addr:%, side = side.as_str(), error:% = why;
                "peer and this node do not accept each other: the secret is of another cluster, or not the same");
        } else {
            log::warn!(target: "nodosum::transport", addr:%, side = side.as_str(), error:% = why;
                "peer and this node do not accept each other");
        }
    }

    pub(super) fn tell(&self, connection: ConnectionId, mut frames: Vec<Control>) {
        if !self.shares_keys(connection) {
            frames.retain(|it| !matches!(it, Control::Keyring(_) | Control::KeysHeld(_)));
        }
        let command = WorkerCommand::Controls(frames);
        if !self.endpoint.command(connection, command) {
            log::debug!(target: "nodosum::reactor", connection:%; "control frames not queued");
        }
    }

    fn handle_control(&mut self, now: Instant, connection: ConnectionId, frame: Control) {
        let Some(peer) = self.cluster.peer_of(connection).cloned() else {
            return;
        };

        match frame {
            Control::Record(signed) => {
                for record in self.verify(now, &[signed]) {
                    self.cluster.handle_record(now, connection, record);
                }
            }
            Control::Join(join) => {
                let mut records = self.learn(now, &join.certificate);
                records.extend(self.verify(now, &[join.record]));
                for record in records {
                    self.cluster.swim.handle_heard(now, &peer, record);
                }
            }
            Control::Intermediate(der) => self.learn_intermediates(&[der]),
            Control::Keyring(bytes) => self.merge_keyring(now, connection, &peer, &bytes),
            Control::KeysHeld(bytes) => {
                let (ids, _) = bytes.as_chunks();
                let ids: Vec<_> = ids.iter().copied().map(KeyId).collect();
                self.keyring.confirm(&peer, &ids);
            }
            Control::GaveUp(boot) => self.on_gave_up(connection, peer, &boot),
            Control::GaveUpAck(_) => self.on_gave_up_ack(connection, &peer),
            Control::UserEvent(signed) => self.handle_event(now, signed),
            Control::State(frame) => self.on_state_frame(now, connection, *frame),
            frame => self.cluster.handle_frame(now, connection, frame),
        }
    }

    pub(super) fn execute_for_mesh(&mut self, now: Instant, action: mesh::Action) {
        let (connection, command) = match action {
            mesh::Action::Resolve { seed } => {
                self.publish_seeds();
                self.resolver.resolve(seed);
                return;
            }
            mesh::Action::Dial {
                connection,
                node,
                addr,
            } => {
                let seed = self.cluster.mesh.seed_of(connection);
                log::debug!(target: "nodosum::mesh", connection:%, addr:%,
                    node = node.as_ref().map_or("unknown", NodeId::as_str),
                    seed = seed.as_deref().unwrap_or("none"); "dialling");
                self.dial(now, connection, node, addr);
                return;
            }
            mesh::Action::MakeRoom => {
                self.make_room();
                return;
            }
            mesh::Action::Use { connection } => (connection, WorkerCommand::Use),
            mesh::Action::Drain { connection } => (connection, WorkerCommand::Drain),
            mesh::Action::Close { connection, code } => {
                self.cancel_fallback(connection);
                (connection, WorkerCommand::Close(code))
            }
        };
        self.endpoint.command(connection, command);
    }

    /// Keeps the history of the last connection to `node` for the next one.
    fn keep_past(&mut self, node: &NodeId, past: History) {
        let swim = &self.cluster.swim;
        if swim.member(node).is_some() {
            self.pasts.insert(node.clone(), past);
            return;
        }

        // Applications can send on a connection before its peer's record has arrived.
        if past.is_empty() {
            return;
        }
        let strangers = self.pasts.keys().filter(|it| swim.member(it).is_none());
        if strangers.count() >= MAX_PASTS_OF_STRANGERS {
            self.pasts.retain(|it, _| swim.member(it).is_some());
        }
        self.pasts.insert(node.clone(), past);
    }

    /// Handles an event of the mesh. `Disconnected` takes and reports the count `unacknowledged`.
    pub(super) fn on_peer(&mut self, now: Instant, event: mesh::Event, unacknowledged: &mut u64) {
        self.publish_seeds();
        self.publish_limits();
        match event {
            mesh::Event::Connected { node, connection }
            | mesh::Event::Replaced { node, connection } => {
                let Some(link) = self.endpoint.connection(connection).cloned() else {
                    return;
                };

                let old = self.shared.snapshot.peer(&node).map(|old| old.history());
                let name = full_name(&node, &self.shared.cluster);
                // Uses INFO only for a peer that this node keeps connected, and only if it was not
                // connected already. On-demand connections come and go all the time.
                let is_kept = self.cluster.mesh.peer(&node).is_some_and(|it| it.is_kept);
                let level = if is_kept && old.is_none() {
                    log::Level::Info
                } else {
                    log::Level::Debug
                };
                log::log!(target: "nodosum::transport", level, peer:% = node, addr:% = link.addr,
                    side = link.side.as_str(), certificate = name.as_str(), again = old.is_some();
                    "connected");
                self.gone.remove(&node);
                let past = old.or_else(|| self.pasts.remove(&node));
                // An unannounced connection has taken over already.
                if !link.was_chosen() {
                    link.take_over(past.unwrap_or_default());
                }
                self.shared.snapshot.set_peer(&node, Some(link));
                self.report_giving_up(now, &node);
            }
            mesh::Event::Unannounced { node, connection } => {
                if let Some(link) = self.endpoint.connection(connection) {
                    link.take_over(self.pasts.remove(&node).unwrap_or_default());
                    self.pasts.insert(node, link.history());
                }
            }
            mesh::Event::Disconnected { node, reason } => {
                let level = match reason.kind() {
                    "duplicate" | "evicted" => log::Level::Debug,
                    _ => self.departure_level(&node),
                };
                log::log!(target: "nodosum::transport", level, peer:% = node, reason:%; "disconnected");
                if let Some(old) = self.shared.snapshot.peer(&node) {
                    self.keep_past(&node, old.history());
                }

                self.shared.snapshot.set_peer(&node, None);
                if self.cluster.swim.member(&node).is_none() {
                    self.shared.snapshot.dismiss(&node);
                }
                self.end_queries_if_gone(&node);
                let unacknowledged = std::mem::take(unacknowledged);
                let reason = reason.to_string();
                self.emit(EventKind::Disconnected {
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
            mesh::Event::SupersededBoot { node } => {
                if self.limiters.superseded_lines.try_acquire_for(now, &node) {
                    log::warn!(target: "nodosum::mesh", node:%;
                        "an earlier process of this member has reconnected: two processes share one identity");
                }
            }
        }
    }

    pub(crate) fn close_all(&self, silently: bool) {
        for link in self.endpoint.connections() {
            link.command(if silently {
                WorkerCommand::Abandon
            } else {
                WorkerCommand::Close(CloseCode::Shutdown)
            });
        }
    }
}
