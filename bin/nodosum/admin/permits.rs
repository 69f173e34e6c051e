//! Limits the number of admin clients. Each client costs a thread and a file descriptor.
//!
//! Clients that stay for long have limits of their own, so that they never shut out a command such
//! as `status`. Each client begins as a [`Kind::Command`], and changes its permit when the server
//! has read its request.
//!
//! Peers decide how many streams there are to take. So those have limits of their own too, and no
//! peer gets their last places.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use nodosum::{NodeId, unversioned::FairPlaces};
use parking_lot::{Condvar, Mutex};
use rustix::process::{Resource, getrlimit};

use crate::{args::script_commands::MAX_TUNNELS, print::Failure};

/// How long a new client waits for a permit. When many clients connect at once, most of them soon
/// leave or change permits.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The file descriptors that tunnels leave to the rest of the node.
const SPARED_FILES: u64 = 512;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// A command that ends within its timeout.
    Command,
    /// A client that follows events or a lease, perhaps for days.
    Follower,
    /// A `nodosum lock` that waits for a lease or holds one.
    Lock,
    /// A client that has registered an application, or holds an entry of the shared state.
    Provider,
    /// A client that has opened a stream.
    Stream,
    /// A client that has taken the stream of a peer.
    TakenStream,
    /// A connection to a `nodosum stream --listen`.
    Tunnel,
    /// A connection of a `nodosum accept --connect`.
    TakenTunnel,
}

impl Kind {
    fn limit(self) -> usize {
        match self {
            // Only people and scripts connect to the admin socket.
            Self::Command => 64,
            Self::Follower => 48,
            // A quarter of the claims that a voter keeps for one node.
            Self::Lock => 1_024,
            // Each is a process on this host, usually one for each of its services.
            Self::Provider => 256,
            // Each has two threads, and a chunk for each: 64 MiB for all of them.
            Self::Stream | Self::TakenStream => 256,
            Self::Tunnel | Self::TakenTunnel => {
                let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
                (files.saturating_sub(SPARED_FILES) / 2).clamp(1, MAX_TUNNELS as u64) as usize
            }
        }
    }

    fn places(self) -> FairPlaces<Option<NodeId>> {
        match self {
            Self::TakenStream | Self::TakenTunnel => FairPlaces::new(self.limit()),
            _ => FairPlaces::with_reserve(self.limit(), 0),
        }
    }

    fn refusal(self) -> Failure {
        let limit = self.limit();
        Failure::failed(match self {
            Self::Command => format!("the node serves {limit} admin clients already"),
            Self::Follower => format!("too many clients follow the node; the limit is {limit}"),
            Self::Lock => format!("too many locks are held or waiting; the limit is {limit}"),
            Self::Provider => {
                format!("too many clients are applications or hold state; the limit is {limit}")
            }
            Self::Stream => format!("too many clients have a stream; the limit is {limit}"),
            Self::Tunnel => {
                format!("the node has too many connections of --listen; the limit is {limit}")
            }
            Self::TakenStream | Self::TakenTunnel => format!(
                "the node has no place for another stream of this sender; the limit is {limit} for all senders"
            ),
        })
    }
}

#[derive(Default)]
struct Taken {
    /// The places of each kind, by the peer whose streams have them.
    places: BTreeMap<Kind, FairPlaces<Option<NodeId>>>,
    /// True if a client has waited in vain, and no command has ended since. Further clients are
    /// refused at once.
    is_jammed: bool,
}

impl Taken {
    fn places(&mut self, kind: Kind) -> &mut FairPlaces<Option<NodeId>> {
        self.places.entry(kind).or_insert_with(|| kind.places())
    }
}

#[derive(Default)]
pub(super) struct Permits {
    taken: Mutex<Taken>,
    freed: Condvar,
}

impl Permits {
    /// Returns a permit for a client that has just connected.
    pub(super) fn admit(self: &Arc<Self>) -> Result<Permit, Failure> {
        let mut taken = self.taken.lock();
        let is_full = |taken: &mut Taken| !taken.places(Kind::Command).admits(&None);
        if !taken.is_jammed {
            let wait = self
                .freed
                .wait_while_for(&mut taken, is_full, PERMIT_TIMEOUT);
            taken.is_jammed = wait.timed_out();
        }
        self.take(&mut taken, Kind::Command, None)
    }

    fn take(
        self: &Arc<Self>,
        taken: &mut Taken,
        kind: Kind,
        sender: Option<NodeId>,
    ) -> Result<Permit, Failure> {
        if !taken.places(kind).take(&sender) {
            return Err(kind.refusal());
        }
        Ok(Permit {
            permits: Arc::clone(self),
            kind,
            sender,
        })
    }
}

/// The place of one client. Dropping it frees the place.
pub(super) struct Permit {
    permits: Arc<Permits>,
    kind: Kind,
    sender: Option<NodeId>,
}

impl Permit {
    /// `sender` is the peer whose stream the client takes.
    pub(super) fn change_to(self, kind: Kind, sender: Option<NodeId>) -> Result<Self, Failure> {
        if kind == self.kind {
            return Ok(self);
        }
        let mut taken = self.permits.taken.lock();
        let permit = self.permits.take(&mut taken, kind, sender);
        // Dropping the old permit takes the lock again.
        drop(taken);
        permit
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut taken = self.permits.taken.lock();
        taken.places(self.kind).give_back(&self.sender);
        if self.kind == Kind::Command {
            taken.is_jammed = false;
            self.permits.freed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_client_has_a_limit_of_its_own() {
        let permits = Arc::new(Permits::default());
        let mut admitted = Vec::new();
        for kind in [
            Kind::Lock,
            Kind::Provider,
            Kind::Stream,
            Kind::Tunnel,
            Kind::Follower,
            Kind::Command,
        ] {
            for _ in 0..kind.limit() {
                admitted.push(permits.admit().unwrap().change_to(kind, None).unwrap());
            }
            let refused = permits
                .admit()
                .and_then(|permit| permit.change_to(kind, None));
            assert_eq!(refused.err(), Some(kind.refusal()));
        }

        admitted.pop();
        assert!(permits.admit().is_ok());
    }

    #[test]
    fn the_streams_of_one_peer_leave_places_for_other_peers_and_for_outgoing_ones() {
        let permits = Arc::new(Permits::default());
        let take = |peer: &str| {
            permits
                .admit()?
                .change_to(Kind::TakenStream, peer.parse().ok())
        };

        let hanging = Vec::from_iter(std::iter::from_fn(|| take("edge-1").ok()));
        assert_eq!(hanging.len(), 224);
        assert!(take("edge-2").is_ok());
        let outgoing = permits.admit().unwrap().change_to(Kind::Stream, None);
        assert!(outgoing.is_ok());
    }
}
