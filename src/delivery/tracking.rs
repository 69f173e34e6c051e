//! Follows a request that this node sends from its call to its outcome, for the stats and for the
//! choice of replicas.

use std::{sync::Arc, time::Instant};

use parking_lot::Mutex;

use super::inbox::{Inbox, Registry};
use crate::{
    error::RequestError,
    names::NodeId,
    observe::counts::{Flight, RequestOutcome},
    schedule::{CallEnd, Replicas},
    sys::clock::now,
};

/// Travels with a request. If it is dropped without [`end`](Self::end), the request counts as
/// abandoned. It is empty, and costs nothing, unless the node measures requests or the application
/// orders replicas.
#[derive(Default)]
pub(crate) struct Tracking(Option<Box<Observers>>);

struct Observers {
    flight: Option<Flight>,
    replica: Option<ReplicaCall>,
}

struct ReplicaCall {
    replicas: Arc<Mutex<Replicas>>,
    node: NodeId,
    started_at: Instant,
    end: CallEnd,
}

impl Tracking {
    pub(crate) fn begin(registry: &Registry, app: &Inbox, to: &NodeId, now: Instant) -> Self {
        let replicas = app.replicas.get();
        if replicas.is_none() && !registry.is_measured() {
            return Self(None);
        }

        let flight = registry.flight(app, now);
        let replica = replicas.map(|replicas| {
            replicas.lock().begin(now, to);
            ReplicaCall {
                replicas: Arc::clone(replicas),
                node: to.clone(),
                started_at: now,
                end: CallEnd::Abandoned,
            }
        });
        Self(Some(Box::new(Observers { flight, replica })))
    }

    /// Records the outcome: a reply, or this error.
    pub(crate) fn end(self, error: Option<&RequestError>, now: Instant) {
        if self.0.is_some() {
            self.record(outcome_of(error), call_end_of(error), now);
        }
    }

    pub(crate) fn time_out(self, now: Instant) {
        self.record(RequestOutcome::Timeout, CallEnd::Failure, now);
    }

    fn record(self, outcome: RequestOutcome, end: CallEnd, now: Instant) {
        let Some(mut observers) = self.0 else {
            return;
        };

        if let Some(flight) = observers.flight.take() {
            flight.end(outcome, now);
        }
        if let Some(replica) = &mut observers.replica {
            replica.end = end;
        }
    }
}

impl Drop for ReplicaCall {
    fn drop(&mut self) {
        let mut replicas = self.replicas.lock();
        replicas.end(now(), &self.node, self.started_at, self.end);
    }
}

fn outcome_of(error: Option<&RequestError>) -> RequestOutcome {
    match error {
        None => RequestOutcome::Ok,
        Some(RequestError::Timeout { .. }) => RequestOutcome::Timeout,
        Some(RequestError::Disconnected { .. } | RequestError::NotConnected(_)) => {
            RequestOutcome::Disconnected
        }
        Some(_) => RequestOutcome::Error,
    }
}

fn call_end_of(error: Option<&RequestError>) -> CallEnd {
    match error {
        None => CallEnd::Reply,
        Some(RequestError::Remote { .. }) => CallEnd::HandlerError,
        // The replica is not to blame for these.
        Some(RequestError::TooLarge { .. } | RequestError::WouldDeadlock(_)) => CallEnd::Abandoned,
        Some(_) => CallEnd::Failure,
    }
}
