//! Fetches the certificate of a member whose signatures this node cannot verify.
//!
//! After a renewal, a member signs with a new key, and its records and events can arrive before its
//! certificate. This node then holds them back, and asks for the certificate with exponential
//! backoff. It asks by a sync, which peers of every version answer. If the first syncs do not help,
//! it also dials the member, because a handshake brings the certificate together with its
//! intermediates.
//!
//! Anybody with the gossip key can forge the signs that start a fetch. So everything here has a
//! limit, and a failed fetch is followed by a pause.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use super::Certificates;
use crate::{
    cluster::Cluster,
    membership::SignedEvent,
    names::NodeId,
    observe::rows::MemberStatus,
    reactor::rate_limit::{Rate, RateLimiter},
    trust,
};

/// The maximum number of members whose certificates this node fetches at the same time. Others need
/// no fetch of their own, because a sync brings all missing certificates.
const MAX_FETCHES: usize = 64;

/// The pause after the first attempt. It doubles with each attempt.
const FIRST_PAUSE: Duration = Duration::from_millis(500);

/// The number of attempts, which take 15 s together. Afterwards, only the regular syncs can bring
/// the certificate.
const ATTEMPTS: u32 = 5;

/// The number of attempts before this node also dials the member. Without this delay, every renewal
/// in a large cluster would make hundreds of nodes dial one member.
const ATTEMPTS_WITHOUT_DIAL: u32 = 2;

/// The pause between a failed fetch and the next fetch for the same member.
const COOLDOWN: Duration = Duration::from_secs(30);

/// The maximum number of events that wait for a certificate, at most 256 KiB. If more arrive, this
/// node refuses the oldest. A later sync can bring those again.
const MAX_HELD_EVENTS: usize = 256;

/// Limits the warnings about certificates of members: one a minute for each member, and 16 in
/// total.
const CERTIFICATE_LINES: Rate = Rate {
    max: 16,
    period: Duration::from_secs(60),
};

pub(in crate::reactor) struct Fetches {
    by_member: BTreeMap<NodeId, Fetch>,
    /// The events whose signature matches no known certificate, each with its origin, the oldest
    /// first.
    held_events: VecDeque<(NodeId, SignedEvent)>,
    lines: RateLimiter<NodeId>,
}

#[derive(Clone, Copy)]
struct Fetch {
    phase: Phase,
    due_at: Instant,
}

#[derive(Clone, Copy)]
enum Phase {
    Asking {
        attempts: u32,
    },
    /// The certificate has arrived. The reactor has yet to verify the held events.
    Arrived,
    CoolingDown,
}

impl Fetches {
    pub(super) fn new() -> Self {
        Self {
            by_member: BTreeMap::new(),
            held_events: VecDeque::new(),
            lines: RateLimiter::new(CERTIFICATE_LINES),
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.by_member.values().map(|fetch| fetch.due_at).min()
    }

    /// Starts to fetch the certificate of `member`. Returns whether a fetch is in progress
    /// afterwards.
    pub(super) fn start(&mut self, now: Instant, member: &NodeId) -> bool {
        if let Some(fetch) = self.by_member.get(member) {
            return !matches!(fetch.phase, Phase::CoolingDown);
        }
        if self.by_member.len() >= MAX_FETCHES {
            return false;
        }

        let fetch = Fetch {
            phase: Phase::Asking { attempts: 0 },
            due_at: now,
        };
        self.by_member.insert(member.clone(), fetch);
        true
    }

    /// Holds back an event whose signature matches no known certificate of `origin`, and fetches
    /// the certificate.
    pub(in crate::reactor) fn hold_event(
        &mut self,
        now: Instant,
        origin: NodeId,
        event: SignedEvent,
    ) {
        if !self.start(now, &origin) {
            return;
        }

        let held = &mut self.held_events;
        if held.iter().any(|(_, other)| *other == event) {
            return;
        }
        if held.len() >= MAX_HELD_EVENTS {
            held.pop_front();
        }
        held.push_back((origin, event));
    }

    /// Notes that this node has stored a certificate of `member` that it did not have before.
    pub(super) fn handle_certificate(&mut self, now: Instant, member: &NodeId) {
        if let Some(fetch) = self.by_member.get_mut(member) {
            fetch.phase = Phase::Arrived;
            fetch.due_at = now;
        }
    }

    /// Returns the number of fetches and the number of held events.
    #[cfg(all(test, feature = "ca"))]
    pub(in crate::reactor) fn sizes(&self) -> (usize, usize) {
        (self.by_member.len(), self.held_events.len())
    }

    fn take_events_of(&mut self, member: &NodeId) -> Vec<SignedEvent> {
        let (taken, kept) = self
            .held_events
            .drain(..)
            .partition::<VecDeque<_>, _>(|(origin, _)| origin == member);
        self.held_events = kept;
        taken.into_iter().map(|(_, event)| event).collect()
    }
}

impl Certificates {
    /// Fetches the certificate of a member that has signed something with an unknown one.
    pub(in crate::reactor) fn fetch(&mut self, now: Instant, member: &NodeId) {
        self.fetches.start(now, member);
    }

    /// Takes the next step of each fetch that is due.
    pub(in crate::reactor) fn continue_fetches(&mut self, now: Instant, cluster: &mut Cluster) {
        let due: Vec<(NodeId, Fetch)> = self
            .fetches
            .by_member
            .iter()
            .filter(|(_, fetch)| fetch.due_at <= now)
            .map(|(member, fetch)| (member.clone(), *fetch))
            .collect();

        for (member, fetch) in due {
            self.fetches.by_member.remove(&member);
            match fetch.phase {
                Phase::Asking { attempts } if attempts < ATTEMPTS => {
                    self.ask_for_certificate(now, cluster, member, attempts);
                }
                Phase::Asking { .. } => self.give_up_fetch(now, cluster, member),
                Phase::Arrived => {
                    for event in self.fetches.take_events_of(&member) {
                        self.handle_event(now, cluster, event);
                    }
                }
                Phase::CoolingDown => {}
            }
        }
    }

    fn ask_for_certificate(
        &mut self,
        now: Instant,
        cluster: &mut Cluster,
        member: NodeId,
        attempts: u32,
    ) {
        log::debug!(target: "nodosum::swim", node:% = member, attempts; "fetching a certificate");
        let due_at = now + FIRST_PAUSE * 2_u32.pow(attempts);

        cluster.sync_with(now, &member);
        if attempts >= ATTEMPTS_WITHOUT_DIAL {
            cluster.mesh.ask(now, &member, due_at);
        }

        let phase = Phase::Asking {
            attempts: attempts + 1,
        };
        self.fetches
            .by_member
            .insert(member, Fetch { phase, due_at });
    }

    fn give_up_fetch(&mut self, now: Instant, cluster: &Cluster, member: NodeId) {
        let events = self.fetches.take_events_of(&member).len();
        if self.is_living(cluster, &member) && self.fetches.lines.try_acquire_for(now, &member) {
            log::warn!(target: "nodosum::swim", node:% = member, events;
                "no known certificate matches what arrives in the name of a member; it is ignored");
        }

        let fetch = Fetch {
            phase: Phase::CoolingDown,
            due_at: now + COOLDOWN,
        };
        self.fetches.by_member.insert(member, fetch);
    }

    /// Logs that this node has refused a certificate that another node passed on. The line is a
    /// warning if the refusal mutes a living member.
    pub(super) fn log_refused_certificate(
        &mut self,
        now: Instant,
        cluster: &Cluster,
        der: &[u8],
        error: &str,
    ) {
        let certificates = &self.verifier.certificates;
        let fingerprint = trust::fingerprint(der);
        // A stored certificate is refused only because it has expired, and its signatures still
        // count.
        let is_expected =
            certificates.is_denied(&fingerprint) || certificates.der(&fingerprint).is_some();

        if !is_expected
            && let Ok((node, _)) = trust::certified_names(der)
            && self.is_living(cluster, &node)
            && self.fetches.lines.try_acquire_for(now, &node)
        {
            log::warn!(target: "nodosum::swim", node:%, error;
                "certificate of a member refused; the tags, events and queries that it signs are ignored");
            return;
        }
        log::debug!(target: "nodosum::swim", error; "certificate refused");
    }

    fn is_living(&self, cluster: &Cluster, node: &NodeId) -> bool {
        *node != self.shared.node && cluster.swim.status(node).is_some_and(MemberStatus::is_here)
    }
}
