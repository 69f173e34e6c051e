//! What a member lets through on the connection of a guest certificate, in both directions.
//!
//! Every match here names each variant. So the compiler asks for a verdict on a new frame or
//! internal application. Some checks need more than a frame shows:
//!
//! | check | where |
//! |---|---|
//! | what a guest certificate may sign | `trust::Verifier` |
//! | the messages about leases | `lease::Core::handle_guest_message` |
//! | the names of members and voters | `GuestPlaces` in `transport` |
//! | the host and the application of a relayed stream | `apps::relay` |
//! | the answers to queries | `apps::queries` |

#![deny(clippy::wildcard_enum_match_arm)]

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use parking_lot::Mutex;

use crate::{
    grants::{EVERYTHING, Grants, MAX_QUOTED_CHARS, NotGranted, Right, tag},
    names::NodeId,
    observe::rows::{MemberStatus, MissingGrant},
    sys::{clock::now, waker::Waker},
    wire::{
        control::{Control, Entry, SyncFrame},
        event::EventHead,
        internal::InternalApp,
        record::{Record, Signed},
    },
};

/// What a guest lacks if no grant would help.
const MEMBERSHIP: &str = "the certificate of a member";

/// The most refusals that wait for the log. Further ones are only counted.
const MAX_UNLOGGED: usize = 64;

/// How many missing grants the status page can show. A new one replaces the one that was tried
/// longest ago.
const MAX_REMEMBERED: usize = 128;

/// A guest can invent names without end, and must not push the other guests out with them.
const MAX_REMEMBERED_PER_GUEST: usize = 8;

/// Counts what a node has refused its guests. The reactor writes the log, because a connection must
/// not do that under its lock.
pub(crate) struct Refusals {
    count: AtomicU64,
    unlogged: Mutex<Vec<(NodeId, String)>>,
    /// The latest last.
    remembered: Mutex<Vec<MissingGrant>>,
    reactor: Arc<Waker>,
}

impl Refusals {
    pub(crate) fn new(reactor: Arc<Waker>) -> Self {
        Self {
            count: AtomicU64::new(0),
            unlogged: Mutex::default(),
            remembered: Mutex::default(),
            reactor,
        }
    }

    pub(crate) fn count(&self) -> u64 {
        self.count.load(Relaxed)
    }

    /// Returns each guest that was refused since the last call, and what it has lacked.
    pub(crate) fn take_unlogged(&self) -> Vec<(NodeId, String)> {
        std::mem::take(&mut *self.unlogged.lock())
    }

    /// Returns the grants that guests have lacked most recently, the latest last.
    #[cfg_attr(
        not(feature = "http"),
        expect(dead_code, reason = "only the status page asks")
    )]
    pub(crate) fn missing_grants(&self) -> Vec<MissingGrant> {
        self.remembered.lock().clone()
    }

    fn note(&self, guest: &NodeId, needs: &str) {
        let needs: String = needs.chars().take(MAX_QUOTED_CHARS).collect();
        remember(&mut self.remembered.lock(), guest, &needs);
        self.count.fetch_add(1, Relaxed);

        let mut unlogged = self.unlogged.lock();
        if unlogged.len() < MAX_UNLOGGED {
            unlogged.push((guest.clone(), needs));
            self.reactor.wake();
        }
    }
}

/// Counts an attempt, and moves its row to the end.
fn remember(rows: &mut Vec<MissingGrant>, guest: &NodeId, needs: &str) {
    let mut attempts = 1;
    if let Some(same) = rows
        .iter()
        .rposition(|row| row.guest == *guest && row.needs == needs)
    {
        attempts += rows.remove(same).attempts;
    } else if rows.iter().filter(|row| row.guest == *guest).count() == MAX_REMEMBERED_PER_GUEST {
        let oldest = rows.iter().position(|row| row.guest == *guest);
        rows.remove(oldest.expect("the guest has rows"));
    } else if rows.len() == MAX_REMEMBERED {
        rows.remove(0);
    }

    rows.push(MissingGrant {
        guest: guest.clone(),
        needs: needs.to_owned(),
        attempts,
        last_at: now(),
    });
}

/// The grants that a peer has shown in the handshake of one connection.
pub(crate) struct GuestFilter {
    /// The name of this node.
    member: NodeId,
    guest: NodeId,
    grants: Grants,
    refusals: Arc<Refusals>,
}

impl fmt::Debug for GuestFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("GuestFilter").field(&self.grants).finish()
    }
}

impl GuestFilter {
    pub(crate) fn new(
        member: NodeId,
        guest: NodeId,
        grants: Grants,
        refusals: Arc<Refusals>,
    ) -> Self {
        Self {
            member,
            guest,
            grants,
            refusals,
        }
    }

    pub(crate) fn grants(&self) -> &Grants {
        &self.grants
    }

    /// Returns whether the guest has this grant, and counts a refusal if not.
    pub(crate) fn admits(&self, right: Right, name: &str) -> bool {
        let Err(NotGranted { grant }) = self.grants.check(right, name) else {
            return true;
        };
        self.refusals.note(&self.guest, &grant);
        false
    }

    /// Counts something that only a member may do, and returns false.
    pub(crate) fn refuse(&self) -> bool {
        self.refusals.note(&self.guest, MEMBERSHIP);
        false
    }

    // ---- applications

    /// Returns whether the guest's messages, requests, streams and datagrams reach `app`.
    pub(crate) fn may_call(&self, app: &str) -> bool {
        match InternalApp::named(app) {
            None => self.grants.allows(Right::Call, app),
            // Each of these judges a call by its content.
            Some(InternalApp::Certificates | InternalApp::Queries | InternalApp::Leases) => true,
            Some(InternalApp::Relay) => self.grants.has_any(Right::Reach),
            Some(InternalApp::Trust | InternalApp::Rtts | InternalApp::Versions) => false,
        }
    }

    /// Does the same as [`may_call`](Self::may_call), and counts a refusal.
    pub(crate) fn admits_call(&self, app: &str) -> bool {
        match InternalApp::named(app) {
            None => self.admits(Right::Call, app),
            Some(InternalApp::Relay) => self.may_call(app) || self.admits(Right::Reach, EVERYTHING),
            Some(_) => self.may_call(app) || self.refuse(),
        }
    }

    /// Returns whether this node may send messages, requests, streams and datagrams of `app` to the
    /// guest.
    pub(crate) fn may_serve(&self, app: &str) -> bool {
        match InternalApp::named(app) {
            None => self.grants.allows(Right::Serve, app),
            // These two carry the answers to what the guest has asked.
            Some(InternalApp::Queries | InternalApp::Leases) => true,
            // These two only ask the guest about itself.
            Some(InternalApp::Trust | InternalApp::Rtts) => true,
            Some(InternalApp::Versions) => self.grants.allows(Right::State, EVERYTHING),
            // The relay checks each stream by its application.
            Some(InternalApp::Relay) => self.grants.has_any(Right::Serve),
            Some(InternalApp::Certificates) => false,
        }
    }

    // ---- frames from the guest

    /// Returns whether this node takes a frame of the guest. Removes the parts that it does not
    /// take.
    pub(crate) fn takes(&self, frame: &mut Control) -> bool {
        use Control::*;
        match frame {
            // These concern only the guest's own connection.
            Hello(_) | Ready(_) | Use(_) | Ping(_) | Pong(_) | MessageAck(_) | Drained(_)
            | LeaveAck(_) | Probe(_) | ProbeAck(_) | Refused(_) | Withdrawn(_) | Unanswered(_)
            | GivesWay(_) | Aborted(_) | Evict(_) | EvictReply(_) | GaveUp(_) | GaveUpAck(_)
            | Throttle(_) | Window(_) | Narrow(_) | Done(_) | Parked(_) | DelayAcks(_)
            | Allowance(_) | Stopping(_) | Flushed(_) | Recall(_) => true,
            // A trusted CA must have signed it.
            Intermediate(_) => true,
            // The answer concerns only members.
            Inquiry(_) => true,
            // A CA must have signed an order, and the guest gets only those that it was offered.
            Offer(_) | Want(_) | Order(_) | OfferAgain(_) => true,
            DenyList(_) | Finding(_) => self.refuse(),
            Record(signed) => self.takes_own_record(signed),
            Apps(apps) => {
                apps.names.retain(|app| self.admits(Right::Serve, app));
                let queries = &mut apps.queries.get_or_insert_default().names;
                queries.retain(|query| self.admits(Right::Serve, query));
                true
            }
            EventClock(_) => self.grants.has_any(Right::Emit) || self.grants.has_any(Right::Call),
            UserEvent(signed) => self.takes_event(signed),
            State(frame) => {
                // The guest only fetches. A withdrawn offer keeps the frame in its window.
                frame.offers.truncate(1);
                if let Some(offer) = frame.offers.first_mut() {
                    offer.version = 0;
                }
                self.admits(Right::State, EVERYTHING)
            }
            // An honest guest may pass on what it has heard, so this counts as no refusal.
            Join(_) => false,
            Keyring(_) | KeysHeld(_) | Unseated(_) | Seated(_) | View(_) | Enroll(_)
            | Enrolled(_) => self.refuse(),
        }
    }

    /// Does the same as [`takes`](Self::takes) for a frame of a sync.
    pub(crate) fn takes_in_sync(&self, frame: &mut SyncFrame) -> bool {
        match frame {
            SyncFrame::Known(_) | SyncFrame::Intermediate(_) => true,
            SyncFrame::Entry(entry) => self.takes_entry(entry),
            // An honest guest sends these two in every sync.
            SyncFrame::Keyring(_) | SyncFrame::Count(_) => false,
            SyncFrame::Omitted(_) => self.refuse(),
            SyncFrame::Unknown => false,
        }
    }

    /// The guest brings its renewed certificate. It also brings the record of this node's earlier
    /// process, which this one may have to outbid. Its opinion of either does not count.
    fn takes_entry(&self, entry: &mut Entry) -> bool {
        entry.status = MemberStatus::Alive;
        entry.forced = None;
        Record::decode(&entry.record.payload).is_ok_and(|record| record.node == self.member)
            || self.takes_own_record(&entry.record)
    }

    fn takes_own_record(&self, signed: &Signed) -> bool {
        let Ok(record) = Record::decode(&signed.payload) else {
            return false;
        };
        if record.node != self.guest {
            return false;
        }
        if !record.guest {
            return self.refuse();
        }

        // The verifier removes the tags that are refused here.
        for (key, value) in &record.tags {
            self.admits(Right::Tag, &tag(key, value));
        }
        true
    }

    fn takes_event(&self, signed: &Signed) -> bool {
        EventHead::of(signed).is_some_and(|event| {
            event.origin == self.guest.as_str()
                && self.admits(Right::to_create(event.is_query()), &event.name)
        })
    }

    // ---- frames to the guest

    /// Returns whether the reactor may send a frame to the guest.
    pub(crate) fn gives(&self, frame: &Control) -> bool {
        use Control::*;
        match frame {
            // These concern only the guest's own connection.
            Hello(_) | Ready(_) | Use(_) | Ping(_) | Pong(_) | MessageAck(_) | Drained(_)
            | LeaveAck(_) | Probe(_) | ProbeAck(_) | Refused(_) | Withdrawn(_) | Unanswered(_)
            | GivesWay(_) | Aborted(_) | Evict(_) | EvictReply(_) | GaveUp(_) | GaveUpAck(_)
            | Throttle(_) | Window(_) | Narrow(_) | Done(_) | Parked(_) | DelayAcks(_)
            | Allowance(_) | Stopping(_) | Flushed(_) | Recall(_) => true,
            // Every guest knows the members.
            Record(_) | Apps(_) | Join(_) | Intermediate(_) | View(_) | EventClock(_) => true,
            // These name no entry of the list.
            DenyList(_) | Finding(_) => true,
            Inquiry(_) => false,
            // `Exchange` leaves out the orders about other guests.
            Offer(_) | Want(_) | Order(_) | OfferAgain(_) => true,
            UserEvent(signed) => self.gives_event(signed),
            State(_) => self.grants.allows(Right::State, EVERYTHING),
            Keyring(_) | KeysHeld(_) | Unseated(_) | Seated(_) | Enroll(_) | Enrolled(_) => false,
        }
    }

    /// Does the same as [`gives`](Self::gives) for an encoded frame of a sync.
    pub(crate) fn gives_in_sync(frame: &[u8]) -> bool {
        use SyncFrame::*;
        match SyncFrame::decode(frame) {
            Ok(Known(_) | Entry(_) | Intermediate(_) | Omitted(_) | Count(_)) => true,
            Ok(Keyring(_) | Unknown) | Err(_) => false,
        }
    }

    fn gives_event(&self, signed: &Signed) -> bool {
        EventHead::of(signed).is_some_and(|event| {
            let right = if event.is_query() {
                Right::Serve
            } else {
                Right::Hear
            };
            self.grants.allows(right, &event.name)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_grants_are_bounded_and_one_guest_pushes_no_other_out() {
        let [noisy, quiet] = ["noisy", "quiet"].map(|name| NodeId::new(name).unwrap());
        let mut rows = Vec::new();

        remember(&mut rows, &quiet, "call:a");
        for number in 0..1_000 {
            remember(&mut rows, &noisy, &format!("call:{number}"));
        }
        assert_eq!(rows.len(), 1 + MAX_REMEMBERED_PER_GUEST);
        remember(&mut rows, &quiet, "call:a");
        let latest = rows.last().unwrap();
        assert_eq!((&latest.guest, latest.attempts), (&quiet, 2));

        for number in 0..1_000 {
            remember(&mut rows, &format!("g{number}").parse().unwrap(), "call:a");
        }
        assert_eq!(rows.len(), MAX_REMEMBERED);
        assert_eq!(rows.last().unwrap().guest.as_str(), "g999");
    }
}
