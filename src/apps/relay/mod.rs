//! Carries a stream from one guest, the *caller*, to another, the *host*. Guests have no connection
//! to each other, so a member that both are connected to relays it.
//!
//! ```text
//! caller ── header: host, app ──▶ member ── header: caller, app ──▶ host
//!        ◀───── verdict ─────────
//! ```
//!
//! Each of the two *legs* is an ordinary byte stream of the internal application
//! [`InternalApp::Relay`]. So it has the windows, budgets and shares of any stream. A host that
//! lacks this application refuses it, and cannot take the member for the caller.
//!
//! The header also has the caller's *warrant*, so that the host need not take the member's word for
//! who calls.
//!
//! - `calling` finds a member, and `end` hides the header from the applications at both ends.
//! - `joining` is the member's part: it checks the grants, and opens the second leg. `legs` then
//!   copies between the two.
//! - `hosts` tells a caller whom it can reach.
//! - `accounts` counts what a member carries.
//!
//! A header is read on a thread of its own, because it can be late.

mod accounts;
pub(super) mod calling;
mod end;
mod hosts;
mod joining;
mod legs;

use std::{
    collections::BTreeMap,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use self::{accounts::Accounts, legs::Leg};
use super::{app::App, context::AppContext};
use crate::{
    delivery::{
        inbox::{Inbox, Owner},
        memory::Budgets,
        stream::{Pipe as _, Stream},
        work::Admission,
    },
    error::RequestError,
    names::NodeId,
    observe::{
        counts::DropReason,
        rows::{MemberInfo, MemberStatus, RelayedStream},
    },
    schedule::FairPlaces,
    sys::clock::now,
    wire::{
        control::StreamRefusal,
        internal::InternalApp,
        record::NodeRole,
        relay::{Header, MAX_HEADER_BYTES, Route, Verdict},
    },
};

/// The most streams that a member relays. Each has two threads.
const MAX_RELAYED: usize = 2_048;

/// How long a header may take. It leaves with the first packet of its stream.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// The least time between two warnings about warrants, so that no member can flood the log.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps the internal application registered.
pub(crate) struct Relay {
    app: App,
    accounts: Arc<Accounts>,
}

impl Relay {
    pub(crate) fn serve(context: &Arc<AppContext>, role: NodeRole, budgets: &Budgets) -> Self {
        let app = App::register_internal(context, InternalApp::Relay);
        let accounts = Arc::new(Accounts::default());
        let service = Arc::new(Service {
            context: Arc::clone(context),
            inbox: Arc::clone(app.inbox()),
            role,
            budgets: budgets.clone(),
            places: Mutex::new(FairPlaces::new(MAX_RELAYED)),
            places_of_hosts: Mutex::default(),
            warned_at: Mutex::default(),
            accounts: Arc::clone(&accounts),
        });

        // The handlers hold what holds them. The node drops them when it stops.
        app.inbox()
            .set_inline_streams(Arc::new(move |stream| service.admit(stream)));
        if role != NodeRole::Guest {
            let snapshot = Arc::clone(&context.snapshot);
            app.set_inline_requests(move |request| hosts::list(&snapshot, &request.from));
        }
        Self { app, accounts }
    }

    pub(crate) fn hosts(&self, timeout: Duration) -> Result<Vec<MemberInfo>, RequestError> {
        hosts::ask(&self.app, timeout)
    }

    /// Returns the streams that this member relays, the oldest first.
    #[cfg_attr(
        not(feature = "http"),
        expect(dead_code, reason = "only the status page asks")
    )]
    pub(crate) fn streams(&self) -> Vec<RelayedStream> {
        self.accounts.list()
    }
}

/// Takes the legs that peers open.
struct Service {
    context: Arc<AppContext>,
    inbox: Arc<Inbox>,
    role: NodeRole,
    budgets: Budgets,
    /// The legs that have a thread, by the peers that have opened them.
    places: Mutex<FairPlaces<NodeId>>,
    /// On a member, the legs to each host, by their callers.
    places_of_hosts: Mutex<BTreeMap<NodeId, FairPlaces<NodeId>>>,
    /// On a host, when it has last warned of a bad warrant.
    warned_at: Mutex<Option<Instant>>,
    accounts: Arc<Accounts>,
}

/// The place of a leg that a peer has opened. Dropping it frees the place.
struct Place {
    service: Arc<Service>,
    peer: NodeId,
}

impl Drop for Place {
    fn drop(&mut self) {
        self.service.places.lock().give_back(&self.peer);
    }
}

impl Service {
    /// Starts the thread for a new leg. Never waits.
    fn admit(self: &Arc<Self>, stream: Stream) {
        let Some(leg) = Leg::of(stream) else {
            return;
        };
        let peer = leg.stream.peer().clone();
        if !self.places.lock().take(&peer) {
            return self.refuse_as_full(&leg);
        }

        let place = Place {
            service: Arc::clone(self),
            peer,
        };
        let for_thread = leg.clone();
        let started = self.context.workers.start(move || {
            let service = Arc::clone(&place.service);
            service.serve(for_thread, place);
        });
        if started.is_err() {
            self.refuse_as_full(&leg);
        }
    }

    fn refuse_as_full(&self, leg: &Leg) {
        self.inbox.stats.drop_for(DropReason::Overloaded, 1);
        self.inbox.note_stream_overload();
        if self.role == NodeRole::Guest {
            leg.pipe.refuse(StreamRefusal::Overloaded);
        } else {
            leg.tell(Verdict::Full);
        }
    }

    fn serve(&self, mut leg: Leg, place: Place) {
        let Some(header) = read_header(&mut leg) else {
            return leg.pipe.refuse(StreamRefusal::NoApplication);
        };
        if self.role == NodeRole::Guest {
            self.deliver(leg, header);
        } else {
            self.join(leg, &header, place);
        }
    }

    /// Gives a relayed stream to the host's application, by the rules for any other stream.
    fn deliver(&self, leg: Leg, header: Header) {
        let snapshot = &self.context.snapshot;
        let registry = &snapshot.registry;
        // A member speaks for guests alone, so it cannot pass for another member or for this node.
        let caller = snapshot.member(&header.guest);
        let is_guest = caller.is_none_or(|it| it.status == MemberStatus::Left && !it.is_self);

        let inbox = registry.get(&header.app).filter(|inbox| {
            inbox.owner == Owner::Program && !registry.restricts(inbox, Admission::Messages)
        });
        let (Some(inbox), true) = (inbox, is_guest && self.has_warrant(&leg, &header)) else {
            let stats = registry.stats_of(&header.app);
            stats.drop_for(DropReason::NoApplication, 1);
            return leg.pipe.refuse(StreamRefusal::NoApplication);
        };

        if !inbox.takes_streams_through(&self.inbox) {
            inbox.stats.drop_for(DropReason::InboxFull, 1);
            return leg.pipe.refuse(StreamRefusal::Overloaded);
        }
        inbox.deliver_stream(end::stream(leg, header));
    }

    fn has_warrant(&self, leg: &Leg, header: &Header) -> bool {
        let Some(trust) = self.context.trust() else {
            return false;
        };
        let route = Route {
            caller: header.guest.clone(),
            relay: leg.stream.peer().clone(),
            host: self.context.node.clone(),
            app: header.app.clone(),
        };
        let Err(why) = trust.check_warrant(&route, &header.warrant) else {
            return true;
        };

        let mut warned_at = self.warned_at.lock();
        if warned_at.is_none_or(|at| now() >= at + WARNING_INTERVAL) {
            *warned_at = Some(now());
            drop(warned_at);
            log::warn!(target: "nodosum::node", from:% = route.caller, relay:% = route.relay, error = why.as_str();
                "a relayed stream is refused, because it does not prove its caller");
        }
        false
    }
}

fn read_header(leg: &mut Leg) -> Option<Header> {
    let deadline = now() + HEADER_TIMEOUT;
    let mut length = [0; 2];
    read_exact(leg, &mut length, deadline).ok()?;
    let length = usize::from(u16::from_be_bytes(length));
    if length > MAX_HEADER_BYTES {
        return None;
    }

    let mut bytes = vec![0; length];
    read_exact(leg, &mut bytes, deadline).ok()?;
    Header::decode(&bytes)
}

fn read_exact(leg: &mut Leg, mut buffer: &mut [u8], deadline: Instant) -> io::Result<()> {
    while !buffer.is_empty() {
        let count = leg.pipe.read(buffer, deadline)?;
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        leg.own_bytes_read += count as u64;
        buffer = &mut buffer[count..];
    }
    Ok(())
}
