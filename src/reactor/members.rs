//! Handles events about members, and saves the list of members that this node remembers after a restart.

use std::{sync::atomic::Ordering::Relaxed, time::Instant};

use crate::{
    apps::{
        events::EventKind,
        queries::{Query, Question},
    },
    membership,
    names::NodeId,
    observe::rows::MemberStatus,
    reactor::Reactor,
    roster::Image,
    transport::millis,
    wire::record::Record,
};

/// The maximum number of members from the roster file whose signatures the reactor verifies in one turn of its loop.
/// Verifying 16 members takes a few milliseconds.
const SAVED_BUDGET: usize = 16;

impl Reactor {
    /// Prepares to dial the members in the roster file, which this node saved before its restart. Their signatures are
    /// verified later, a few at a time, because verifying all of them together would take too long.
    pub(super) fn remember(&mut self, now: Instant, image: Image) {
        log::info!(target: "node", members = image.entries.len(),
            incarnation = image.incarnation; "members remembered from an earlier life");
        for entry in image.entries {
            match Record::decode(&entry.record.payload) {
                Ok(record) if self.verifier.certificates.is_denied(&record.certificate) => {
                    log::debug!(target: "swim", node:% = record.node; "saved member is denied");
                }
                Ok(record) => {
                    self.cluster.remember(now, &record, &entry);
                    self.unverified.push_back(entry);
                }
                Err(error) => log::debug!(target: "swim", error:%; "saved record refused"),
            }
        }
    }

    /// Verifies the records of the next few members from the roster file. Keeps their certificates, so that this node
    /// can immediately verify gossip from these members. Returns `false` if no saved member remains.
    ///
    /// If a valid record says that a member has left the cluster, this node remembers that.
    pub(super) fn verify_saved(&mut self, now: Instant) -> bool {
        for _ in 0..SAVED_BUDGET {
            let Some(entry) = self.unverified.pop_front() else {
                return false;
            };
            // The roster file has no certificate for a member that has been dead for a long time.
            if entry.certificate.is_empty() {
                continue;
            }
            let mut records = self.learn(&entry.certificate);
            let record = self.verifier.verify(&entry.record).into_verified();
            records.extend(record.filter(|record| record.record.left));
            for record in records {
                self.cluster
                    .swim
                    .handle_heard(now, &self.shared.node, record);
            }
            self.carry_out_all(now);
        }
        true
    }

    /// Deletes the certificates of nodes that are neither members nor connected.
    ///
    /// Does nothing while a sync is arriving, because a sync brings certificates of nodes that will soon be members.
    pub(super) fn forget_strangers(&mut self) {
        let cluster = &self.cluster;
        if self.syncs.is_empty() && std::mem::take(&mut self.has_strangers) {
            self.verifier.retain(|node| {
                cluster.swim.member(node).is_some() || cluster.mesh.life(node).is_some()
            });
        }
    }

    /// Passes the list of known members to the thread that writes it to the disk.
    pub(super) fn save_roster(&mut self, now: Instant) {
        let Some(writer) = &self.shared.writer else {
            return;
        };
        let certificates = &self.verifier.certificates;
        writer.save(self.cluster.image(now, |fingerprint| {
            certificates.der(fingerprint).unwrap_or_default().into()
        }));
    }

    pub(super) fn on_member(&mut self, now: Instant, event: membership::Event) {
        match event {
            membership::Event::Up { node } => {
                log::info!(target: "swim", node:%; "member up");
                self.gone.remove(&node);
                self.doubt(&node, false);
                self.emit(EventKind::MemberUp { node });
            }
            membership::Event::Suspect { node, by } => {
                log::debug!(target: "swim", node:%, by:%; "member suspected");
                self.note_moment(now, &node, MemberStatus::Suspect);
                let reason = format!("suspected by {by}");
                self.emit(EventKind::MemberSuspect { node, reason });
            }
            membership::Event::Alive { node } => {
                log::debug!(target: "swim", node:%; "suspicion refuted");
                self.emit(EventKind::MemberAlive { node });
            }
            membership::Event::Dead { node, by } => {
                let level = self.departure_level(&node);
                self.note_moment(now, &node, MemberStatus::Dead);
                let why = self.why_dead(&node);
                log::log!(target: "swim", level, node:%, by:%, why; "member dead");
                self.doubt(&node, true);
                let reason = format!("suspected by {by} and {why}");
                self.emit(EventKind::MemberDead { node, reason });
            }
            membership::Event::Left { node, by } => {
                let level = self.departure_level(&node);
                let reason =
                    by.map_or_else(|| "left".to_owned(), |by| format!("forced out by {by}"));
                log::log!(target: "swim", level, node:%, reason = reason.as_str(); "member left");
                self.emit(EventKind::MemberLeft { node, reason });
            }
            membership::Event::Updated { node, .. } => {
                log::debug!(target: "swim", node:%; "member updated");
                self.emit(EventKind::MemberUpdated { node });
            }
            membership::Event::Forgotten { node } => {
                log::debug!(target: "swim", node:%; "member forgotten");
                self.gone.remove(&node);
                self.pasts.remove(&node);
                self.moments.retain(|(of, _), _| *of != node);
                self.shared.snapshot.dismiss(&node);
                self.opener.forget(&node);
                self.keyring.forget(&node);
                self.has_strangers = true;
            }
            membership::Event::NameConflict { node, boot, addr } => {
                log::warn!(target: "swim", node:%, boot:%, addr:%;
                    "two processes use one node name");
            }
            membership::Event::AddressConflict { node, other, addr } => {
                log::warn!(target: "swim", node:%, other:%, addr:%;
                    "two members give the same gossip address");
            }
            membership::Event::User(event) => self.on_user_event(now, &event),
        }
    }

    fn on_user_event(&self, now: Instant, event: &membership::UserEvent) {
        log::debug!(target: "swim", from:% = event.origin, name = event.name.as_str(),
            lamport = event.lamport, query = event.query.is_some(); "event");
        let Some(query) = &event.query else {
            self.emit(EventKind::UserEvent {
                from: event.origin.clone(),
                name: event.name.clone(),
                payload: event.payload.clone(),
                lamport: event.lamport,
            });
            return;
        };
        let me = &self.cluster.swim.me().record;
        if query.filter.matches(&me.node, &me.tags) {
            self.shared.queries.deliver(Question {
                query: Query {
                    from: event.origin.clone(),
                    name: event.name.clone(),
                    payload: event.payload.clone(),
                    lamport: event.lamport,
                },
                boot: event.boot,
                number: event.number,
                deadline: now + query.timeout,
            });
        }
    }

    /// Returns the log level for a message about the departure of `node`: INFO for the first message,
    /// then DEBUG until the node comes back.
    pub(super) fn departure_level(&mut self, node: &NodeId) -> log::Level {
        // A peer that is not a member always gets INFO. Its departure causes only one log line,
        // "disconnected".
        if self.cluster.swim.member(node).is_some() && !self.gone.insert(node.clone()) {
            log::Level::Debug
        } else {
            log::Level::Info
        }
    }

    /// Adapts pings and handshakes to the load. On a busy host, this node chooses a longer ping interval and accepts
    /// fewer handshakes at the same time. The interval is also longer if the cluster has many live members.
    pub(super) fn pass_on_strain(&mut self) {
        let context = &self.shared.context;
        // Pings keep an idle connection open. So the time between two pings must be shorter than the idle time-out.
        let most = context.config.idle_timeout / 3;
        let mesh = &self.cluster.mesh;
        let interval = mesh.ping_interval(context.config.ping_interval, most);
        context
            .ping_interval_ms
            .store(millis(interval).max(1), Relaxed);
        self.endpoint.handle_strain(self.cluster.swim.strain());
    }
}
