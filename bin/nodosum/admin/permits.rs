//! Limits the number of admin clients. Each client costs a thread and a file descriptor.
//!
//! Clients that stay for long have limits of their own, so that they never shut out a command such
//! as `status`. Each client begins as a [`Kind::Command`], and changes its permit when the server
//! has read its request.

use std::{sync::Arc, time::Duration};

use parking_lot::{Condvar, Mutex};

use crate::print::Failure;

/// How long a new client waits for a permit. When many clients connect at once, most of them soon
/// leave or change permits.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A command that ends within its timeout.
    Command,
    /// A client that follows events or a lease, perhaps for days.
    Follower,
    /// A `nodosum lock` that waits for a lease or holds one.
    Lock,
    /// A client that has registered an application, or holds an entry of the shared state.
    Provider,
    /// A client that has opened or taken a stream.
    Stream,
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
            Self::Stream => 256,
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
        })
    }
}

#[derive(Default)]
struct Taken {
    commands: usize,
    followers: usize,
    locks: usize,
    providers: usize,
    streams: usize,
    /// True if a client has waited in vain, and no command has ended since. Further clients are
    /// refused at once.
    is_jammed: bool,
}

impl Taken {
    fn count(&mut self, kind: Kind) -> &mut usize {
        match kind {
            Kind::Command => &mut self.commands,
            Kind::Follower => &mut self.followers,
            Kind::Lock => &mut self.locks,
            Kind::Provider => &mut self.providers,
            Kind::Stream => &mut self.streams,
        }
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
        let is_full = |taken: &mut Taken| taken.commands == Kind::Command.limit();
        if !taken.is_jammed {
            let wait = self
                .freed
                .wait_while_for(&mut taken, is_full, PERMIT_TIMEOUT);
            taken.is_jammed = wait.timed_out();
        }
        self.take(&mut taken, Kind::Command)
    }

    fn take(self: &Arc<Self>, taken: &mut Taken, kind: Kind) -> Result<Permit, Failure> {
        let count = taken.count(kind);
        if *count == kind.limit() {
            return Err(kind.refusal());
        }
        *count += 1;
        Ok(Permit {
            permits: Arc::clone(self),
            kind,
        })
    }
}

/// The place of one client. Dropping it frees the place.
pub(super) struct Permit {
    permits: Arc<Permits>,
    kind: Kind,
}

impl Permit {
    pub(super) fn change_to(self, kind: Kind) -> Result<Self, Failure> {
        if kind == self.kind {
            return Ok(self);
        }
        let mut taken = self.permits.taken.lock();
        let permit = self.permits.take(&mut taken, kind);
        // Dropping the old permit takes the lock again.
        drop(taken);
        permit
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut taken = self.permits.taken.lock();
        *taken.count(self.kind) -= 1;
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
            Kind::Follower,
            Kind::Command,
        ] {
            for _ in 0..kind.limit() {
                admitted.push(permits.admit().unwrap().change_to(kind).unwrap());
            }
            let refused = permits.admit().and_then(|permit| permit.change_to(kind));
            assert_eq!(refused.err(), Some(kind.refusal()));
        }

        admitted.pop();
        assert!(permits.admit().is_ok());
    }
}
