//! Decides on a member whether a caller gets its stream, and opens the leg to the host.

use std::{sync::Arc, time::Duration};

use super::{
    Place, Service,
    accounts::Account,
    legs::{Leg, forward},
};
use crate::{
    delivery::stream::{MAX_STREAMS, Pipe as _},
    error::SendErrorKind,
    grants::Right,
    names::NodeId,
    schedule::FairPlaces,
    sys::clock::now,
    wire::relay::{Header, RELAY_LOST, Verdict},
};

/// All callers share the places of one application on the connection to a host. This reserve leaves
/// one caller more than 1,000 of them.
const RESERVE_OF_HOST: usize = 16;

/// How long a member waits for such a place, which an earlier leg may just be giving back.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);

/// The places of one relayed stream. Dropping it frees them.
struct Places {
    of_member: Place,
    host: NodeId,
}

impl Places {
    fn take(of_member: Place, host: &NodeId) -> Option<Self> {
        let is_taken = of_member
            .service
            .places_of_hosts
            .lock()
            .entry(host.clone())
            .or_insert_with(|| FairPlaces::with_reserve(MAX_STREAMS, RESERVE_OF_HOST))
            .take(&of_member.peer);
        if !is_taken {
            return None;
        }
        let host = host.clone();
        Some(Self { of_member, host })
    }
}

impl Drop for Places {
    fn drop(&mut self) {
        let mut hosts = self.of_member.service.places_of_hosts.lock();
        let places = hosts.get_mut(&self.host).expect("a place is taken");
        places.give_back(&self.of_member.peer);
        if places.is_unused() {
            hosts.remove(&self.host);
        }
    }
}

impl Service {
    /// Relays the stream that `header` asks for until it ends, or tells the caller why not.
    pub(super) fn join(&self, mut caller: Leg, header: &Header, place: Place) {
        if let Err(verdict) = self.check(&caller, header) {
            return caller.tell(verdict);
        }
        let Some(places) = Places::take(place, &header.guest) else {
            return self.refuse_as_full(&caller);
        };
        let host = match self.open(&caller, header) {
            Ok(host) => host,
            Err(Verdict::Full) => return self.refuse_as_full(&caller),
            Err(verdict) => return caller.tell(verdict),
        };

        log::debug!(target: "nodosum::node", from:% = caller.stream.peer(), to:% = header.guest, app = header.app.as_str();
            "relaying a stream");
        caller.tell(Verdict::Opened);
        caller.own_bytes_written = 1;
        let account = self
            .accounts
            .open(caller.stream.peer(), header, &self.inbox.stats);
        self.run(&caller, &host, Arc::new(places), &account);
    }

    /// The caller's grants come first, so that it learns nothing about hosts that it may not reach.
    fn check(&self, caller: &Leg, header: &Header) -> Result<(), Verdict> {
        if let Some(filter) = caller.pipe.guest_filter() {
            if !filter.admits(Right::Reach, header.guest.as_str()) {
                return Err(Verdict::NoReach);
            }
            if !filter.admits(Right::Call, &header.app) {
                return Err(Verdict::NoCall);
            }
        }

        let snapshot = &self.context.snapshot;
        let host = snapshot.member(&header.guest);
        let is_host_here = host.is_some_and(|it| it.guest && it.can_take_work());
        if !is_host_here
            || !snapshot.is_guest(caller.stream.peer())
            || snapshot.registry.is_stopping()
        {
            return Err(Verdict::NotConnected);
        }
        Ok(())
    }

    fn open(&self, caller: &Leg, header: &Header) -> Result<Leg, Verdict> {
        let for_host = Header {
            guest: caller.stream.peer().clone(),
            ..header.clone()
        };
        let snapshot = &self.context.snapshot;
        let deadline = now() + OPEN_TIMEOUT;
        Leg::open(snapshot, &header.guest, &for_host, None, deadline).map_err(|error| match error {
            SendErrorKind::NotGranted(_) => Verdict::NoServe,
            SendErrorKind::TooManyStreams { .. } | SendErrorKind::Timeout(_) => Verdict::Full,
            _ => Verdict::NotConnected,
        })
    }

    fn run(&self, caller: &Leg, host: &Leg, places: Arc<Places>, account: &Arc<Account>) {
        let started = self.context.workers.start({
            let source = host.clone();
            let sink = caller.clone();
            let places = Arc::clone(&places);
            let account = Arc::clone(account);
            move || {
                let budgets = &places.of_member.service.budgets;
                forward(&source, &sink, budgets, |bytes| {
                    account.note_to_caller(bytes)
                });
            }
        });
        if started.is_err() {
            caller.pipe.reset(RELAY_LOST);
            host.pipe.reset(RELAY_LOST);
            return;
        }
        forward(caller, host, &self.budgets, |bytes| {
            account.note_to_host(bytes)
        });
    }
}
