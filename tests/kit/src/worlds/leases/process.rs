//! A process: the lease core, and what the node around it remembers of its claims.

use std::time::Duration;

use nodosum::{
    NodeId,
    unversioned::lease::{ClaimId, Config, Core, Event, Now, Uptime},
};

/// What the two clocks of a host show.
#[derive(Debug, Clone, Copy)]
pub(super) struct Clocks {
    pub(super) uptime: Duration,
    /// The time since the Unix epoch.
    pub(super) wall: Duration,
}

impl From<Clocks> for Now {
    fn from(clocks: Clocks) -> Self {
        Self {
            uptime: Uptime::from_micros(micros(clocks.uptime)),
            wall: clocks.wall,
        }
    }
}

fn micros(time: Duration) -> u64 {
    time.as_micros() as u64
}

/// Identifies a claim within its process.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClaimIndex(usize);

#[derive(Debug, Clone, Copy)]
pub(super) enum ClaimStatus {
    Waiting,
    /// The uptime `until` may have passed.
    Held {
        fence: u64,
        until: Duration,
    },
    Lost,
}

struct Claim {
    id: ClaimId,
    /// `None` while the claim waits.
    fence: Option<u64>,
}

pub(super) struct Process {
    core: Core,
    claims: Vec<Claim>,
}

impl Process {
    pub(super) fn new(now: Clocks, config: Config) -> Self {
        Self {
            core: Core::new(now.into(), config),
            claims: Vec::new(),
        }
    }

    pub(super) fn claim(&mut self, now: Clocks, name: &str) -> ClaimIndex {
        let id = self.core.claim(now.into(), name);
        self.claims.push(Claim { id, fence: None });
        ClaimIndex(self.claims.len() - 1)
    }

    pub(super) fn release(&mut self, now: Clocks, claim: ClaimIndex) {
        self.core.release(now.into(), self.claims[claim.0].id);
    }

    /// Returns the uptime at which the claim loses its lease, or `None` if it has none.
    pub(super) fn held_until(&self, claim: ClaimIndex) -> Option<Duration> {
        let until = self.core.held_until(self.claims[claim.0].id)?;
        Some(Duration::from_micros(until.as_micros()))
    }

    /// Is up to date once [`poll_transmit`](Self::poll_transmit) has returned `None`.
    pub(super) fn status(&self, claim: ClaimIndex) -> ClaimStatus {
        let Some(fence) = self.claims[claim.0].fence else {
            return ClaimStatus::Waiting;
        };

        match self.held_until(claim) {
            Some(until) => ClaimStatus::Held { fence, until },
            None => ClaimStatus::Lost,
        }
    }

    pub(super) fn handle_message(&mut self, now: Clocks, from: &NodeId, bytes: &[u8]) {
        self.core.handle_message(now.into(), from, bytes);
    }

    pub(super) fn handle_unreachable(&mut self, now: Clocks, to: &NodeId) {
        let why = "cut off".to_owned();
        self.core.handle_unreachable(now.into(), to, why);
    }

    /// Returns the time until the next call.
    pub(super) fn handle_timeout(&mut self, now: Clocks) -> Duration {
        self.core.handle_timeout(now.into())
    }

    /// Does what the node around the core does, and returns the next message.
    pub(super) fn poll_transmit(&mut self) -> Option<(NodeId, Vec<u8>)> {
        while let Some(event) = self.core.poll_event() {
            if let Event::Gained(id, fence) = event {
                let claim = self.claims.iter_mut().rfind(|claim| claim.id == id);
                claim.expect("a claim of this process").fence = Some(fence.0);
            }
        }
        self.core.poll_transmit()
    }
}
