//! Gives the present lease core and that of commit 052320a one interface. All times are in microseconds.

use std::{collections::BTreeSet, time::Duration};

use nodosum::{
    NodeId,
    unversioned::lease::{ClaimId, Config, Core, Event, Now, Uptime},
};

use super::first_version;

#[derive(Debug, Clone, Copy)]
pub(super) struct Clocks {
    pub(super) uptime: u64,
    pub(super) wall: u64,
}

impl Clocks {
    fn present(self) -> Now {
        Now {
            uptime: Uptime::from_micros(self.uptime),
            wall: Duration::from_micros(self.wall),
        }
    }

    fn first(self) -> first_version::Now {
        first_version::Now {
            uptime: self.uptime,
            wall: self.wall,
        }
    }
}

pub(super) struct Settings {
    pub(super) node: NodeId,
    pub(super) voters: BTreeSet<NodeId>,
    pub(super) lease_time: u64,
    pub(super) process: u64,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Standing {
    Waiting,
    /// The time `until` may have passed.
    Held {
        fence: u64,
        until: u64,
    },
    Lost,
}

pub(super) struct PresentClaim {
    id: ClaimId,
    fence: Option<u64>,
}

pub(super) struct FirstClaim {
    name: String,
    fence: u64,
    is_waiting: bool,
}

/// Claims are identified by their positions in the list.
pub(super) enum Process {
    Present(Box<Core>, Vec<PresentClaim>),
    First(Box<first_version::Core>, Vec<FirstClaim>),
}

impl Process {
    pub(super) fn new(now: Clocks, settings: Settings) -> Self {
        let config = Config {
            node: settings.node,
            voters: settings.voters,
            lease_time: Duration::from_micros(settings.lease_time),
            process: settings.process,
        };
        Self::Present(Box::new(Core::new(now.present(), config)), Vec::new())
    }

    pub(super) fn first_version(now: Clocks, settings: Settings) -> Self {
        let core = first_version::Core::new(
            now.first(),
            settings.voters,
            settings.lease_time,
            settings.process,
        );
        Self::First(Box::new(core), Vec::new())
    }

    pub(super) fn is_first_version(&self) -> bool {
        matches!(self, Self::First(..))
    }

    pub(super) fn claim(&mut self, now: Clocks, name: &str) -> usize {
        match self {
            Self::Present(core, claims) => {
                let id = core.claim(now.present(), name);
                claims.push(PresentClaim { id, fence: None });
                claims.len() - 1
            }
            Self::First(core, claims) => {
                claims.push(FirstClaim {
                    name: name.to_owned(),
                    fence: core.claim(now.first(), name),
                    is_waiting: true,
                });
                claims.len() - 1
            }
        }
    }

    pub(super) fn release(&mut self, now: Clocks, claim: usize) {
        match self {
            Self::Present(core, claims) => core.release(now.present(), claims[claim].id),
            Self::First(core, claims) => {
                claims[claim].is_waiting = false;
                core.release(now.first(), claims[claim].fence);
            }
        }
    }

    pub(super) fn held_until(&self, claim: usize) -> Option<u64> {
        match self {
            Self::Present(core, claims) => core.held_until(claims[claim].id).map(Uptime::as_micros),
            Self::First(core, claims) => {
                let until = core.claims.get(&claims[claim].fence)?.until;
                (until > 0).then_some(until)
            }
        }
    }

    /// Is up to date once [`poll_transmit`](Self::poll_transmit) has returned `None`.
    pub(super) fn standing(&self, claim: usize) -> Standing {
        let fence = match self {
            Self::Present(_, claims) => claims[claim].fence,
            Self::First(_, claims) if claims[claim].is_waiting => None,
            Self::First(_, claims) => Some(claims[claim].fence),
        };
        match (fence, self.held_until(claim)) {
            (None, _) => Standing::Waiting,
            (Some(fence), Some(until)) => Standing::Held { fence, until },
            (Some(_), None) => Standing::Lost,
        }
    }

    pub(super) fn handle_message(&mut self, now: Clocks, from: &NodeId, bytes: &[u8]) {
        match self {
            Self::Present(core, _) => core.handle_message(now.present(), from, bytes),
            Self::First(core, _) => core.handle_message(now.first(), from, bytes),
        }
    }

    pub(super) fn handle_unreachable(&mut self, now: Clocks, to: &NodeId) {
        let why = "cut off".to_owned();
        match self {
            Self::Present(core, _) => core.handle_unreachable(now.present(), to, why),
            Self::First(core, _) => core.handle_unsent(now.first(), to, why),
        }
    }

    /// Returns the time until the next call.
    pub(super) fn handle_timeout(&mut self, now: Clocks) -> u64 {
        match self {
            Self::Present(core, _) => core.handle_timeout(now.present()).as_micros() as u64,
            Self::First(core, _) => core.handle_timeout(now.first()),
        }
    }

    /// Does what the node around the core does, and returns the next message.
    pub(super) fn poll_transmit(&mut self, now: Clocks) -> Option<(NodeId, Vec<u8>)> {
        match self {
            Self::Present(core, claims) => {
                while let Some(event) = core.poll_event() {
                    if let Event::Gained(id, fence) = event {
                        let claim = claims.iter_mut().rfind(|claim| claim.id == id);
                        claim.expect("a claim of this process").fence = Some(fence.0);
                    }
                }
                core.poll_transmit()
            }
            Self::First(core, claims) => {
                for claim in claims.iter_mut().filter(|claim| claim.is_waiting) {
                    match core.claims.get(&claim.fence) {
                        Some(claimed) => claim.is_waiting = claimed.until == 0,
                        None => claim.fence = core.claim(now.first(), &claim.name),
                    }
                }
                core.poll_transmit()
            }
        }
    }
}
