//! Gives the current lease core and that of commit 052320a one interface.

use std::time::Duration;

use nodosum::{
    NodeId,
    unversioned::lease::{ClaimId, Config, Core, Event, Now, Uptime},
};

use super::first_version;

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

impl From<Clocks> for first_version::Now {
    fn from(clocks: Clocks) -> Self {
        Self {
            uptime: micros(clocks.uptime),
            wall: micros(clocks.wall),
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

pub(super) struct CurrentClaim {
    id: ClaimId,
    /// `None` while the claim waits.
    fence: Option<u64>,
}

pub(super) struct FirstClaim {
    name: String,
    /// The first version identifies a claim by its fence, which changes with each attempt.
    fence: u64,
    is_waiting: bool,
}

pub(super) enum Process {
    Current(Box<Core>, Vec<CurrentClaim>),
    First(Box<first_version::Core>, Vec<FirstClaim>),
}

impl Process {
    pub(super) fn new(now: Clocks, config: Config) -> Self {
        Self::Current(Box::new(Core::new(now.into(), config)), Vec::new())
    }

    pub(super) fn first_version(now: Clocks, config: Config) -> Self {
        let lease_time = micros(config.lease_time);
        let core = first_version::Core::new(now.into(), config.voters, lease_time, config.process);
        Self::First(Box::new(core), Vec::new())
    }

    pub(super) fn is_first_version(&self) -> bool {
        matches!(self, Self::First(..))
    }

    pub(super) fn claim(&mut self, now: Clocks, name: &str) -> ClaimIndex {
        match self {
            Self::Current(core, claims) => {
                let id = core.claim(now.into(), name);
                claims.push(CurrentClaim { id, fence: None });
                ClaimIndex(claims.len() - 1)
            }
            Self::First(core, claims) => {
                claims.push(FirstClaim {
                    name: name.to_owned(),
                    fence: core.claim(now.into(), name),
                    is_waiting: true,
                });
                ClaimIndex(claims.len() - 1)
            }
        }
    }

    pub(super) fn release(&mut self, now: Clocks, claim: ClaimIndex) {
        match self {
            Self::Current(core, claims) => core.release(now.into(), claims[claim.0].id),
            Self::First(core, claims) => {
                claims[claim.0].is_waiting = false;
                core.release(now.into(), claims[claim.0].fence);
            }
        }
    }

    /// Returns the uptime at which the claim loses its lease, or `None` if it has none.
    pub(super) fn held_until(&self, claim: ClaimIndex) -> Option<Duration> {
        match self {
            Self::Current(core, claims) => {
                let until = core.held_until(claims[claim.0].id)?;
                Some(Duration::from_micros(until.as_micros()))
            }
            Self::First(core, claims) => match core.claims.get(&claims[claim.0].fence)?.until {
                0 => None,
                until => Some(Duration::from_micros(until)),
            },
        }
    }

    /// Is up to date once [`poll_transmit`](Self::poll_transmit) has returned `None`.
    pub(super) fn status(&self, claim: ClaimIndex) -> ClaimStatus {
        let fence = match self {
            Self::Current(_, claims) => claims[claim.0].fence,
            Self::First(_, claims) if claims[claim.0].is_waiting => None,
            Self::First(_, claims) => Some(claims[claim.0].fence),
        };
        let Some(fence) = fence else {
            return ClaimStatus::Waiting;
        };

        match self.held_until(claim) {
            Some(until) => ClaimStatus::Held { fence, until },
            None => ClaimStatus::Lost,
        }
    }

    pub(super) fn handle_message(&mut self, now: Clocks, from: &NodeId, bytes: &[u8]) {
        match self {
            Self::Current(core, _) => core.handle_message(now.into(), from, bytes),
            Self::First(core, _) => core.handle_message(now.into(), from, bytes),
        }
    }

    pub(super) fn handle_unreachable(&mut self, now: Clocks, to: &NodeId) {
        let why = "cut off".to_owned();
        match self {
            Self::Current(core, _) => core.handle_unreachable(now.into(), to, why),
            Self::First(core, _) => core.handle_unsent(now.into(), to, why),
        }
    }

    /// Returns the time until the next call.
    pub(super) fn handle_timeout(&mut self, now: Clocks) -> Duration {
        match self {
            Self::Current(core, _) => core.handle_timeout(now.into()),
            Self::First(core, _) => Duration::from_micros(core.handle_timeout(now.into())),
        }
    }

    /// Does what the node around the core does, and returns the next message.
    pub(super) fn poll_transmit(&mut self, now: Clocks) -> Option<(NodeId, Vec<u8>)> {
        match self {
            Self::Current(core, claims) => {
                note_gains(core, claims);
                core.poll_transmit()
            }
            Self::First(core, claims) => {
                follow_waiting_claims(now, core, claims);
                core.poll_transmit()
            }
        }
    }
}

fn note_gains(core: &mut Core, claims: &mut [CurrentClaim]) {
    while let Some(event) = core.poll_event() {
        if let Event::Gained(id, fence) = event {
            let claim = claims.iter_mut().rfind(|claim| claim.id == id);
            claim.expect("a claim of this process").fence = Some(fence.0);
        }
    }
}

/// The first version has no events, and leaves it to its caller to repeat a claim that cannot win.
fn follow_waiting_claims(now: Clocks, core: &mut first_version::Core, claims: &mut [FirstClaim]) {
    for claim in claims.iter_mut().filter(|claim| claim.is_waiting) {
        match core.claims.get(&claim.fence) {
            Some(claimed) => claim.is_waiting = claimed.until == 0,
            None => claim.fence = core.claim(now.into(), &claim.name),
        }
    }
}
