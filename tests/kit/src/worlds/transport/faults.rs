//! What goes wrong with a peer, or with its path to the hub.

use std::{thread, time::Duration};

use nodosum::unversioned::Rng;

use super::{
    kernel::network::{self, Host, Link},
    process::count,
    scene::Scene,
    setup::{HUB, Setup},
};
use crate::{sim::Group, worlds::random::Draw as _};

#[derive(Debug)]
pub(super) struct Fault {
    pub(super) peer: Host,
    pub(super) kind: Kind,
    direction: Direction,
    /// Counted from the start of the programs.
    pub(super) begins_after: Duration,
    pub(super) duration: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Outage,
    HeavyLoss,
    LightLoss,
    Reordering,
    /// A slow bottleneck with a short queue.
    Congestion,
    /// These two are for good.
    RouterMtuShrinks,
    HostMtuShrinks,
    /// After these two, the peer starts again, without its programs.
    Shutdown,
    Crash,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Direction {
    Both,
    ToPeer,
    ToHub,
}

impl Kind {
    /// Returns true if the fault excuses a broken connection.
    pub(super) fn may_disconnect(self) -> bool {
        matches!(self, Self::Outage | Self::HeavyLoss) || self.is_restart()
    }

    pub(super) fn is_restart(self) -> bool {
        matches!(self, Self::Shutdown | Self::Crash)
    }

    fn name(self) -> &'static str {
        match self {
            Self::Outage => "outage",
            Self::HeavyLoss => "heavy loss",
            Self::LightLoss => "light loss",
            Self::Reordering => "reordering",
            Self::Congestion => "congestion",
            Self::RouterMtuShrinks => "router's MTU shrinks",
            Self::HostMtuShrinks => "host's MTU shrinks",
            Self::Shutdown => "shutdown",
            Self::Crash => "crash",
        }
    }

    fn begin(self, link: &mut Link) {
        match self {
            Self::Outage => link.is_down = true,
            Self::HeavyLoss => link.loss_permille = 250,
            Self::LightLoss => link.loss_permille = 15,
            Self::Reordering => link.late_permille = 100,
            Self::Congestion => {
                link.mbit = 10;
                link.queue_bytes = 32 << 10;
            }
            Self::RouterMtuShrinks => link.router_mtu = 1_300,
            Self::HostMtuShrinks => link.host_mtu = 1_360,
            Self::Shutdown | Self::Crash => {}
        }
    }

    fn end(self, link: &mut Link, healthy: Link) {
        match self {
            Self::Outage => link.is_down = false,
            Self::HeavyLoss | Self::LightLoss => link.loss_permille = 0,
            Self::Reordering => link.late_permille = 0,
            Self::Congestion => {
                link.mbit = healthy.mbit;
                link.queue_bytes = healthy.queue_bytes;
            }
            Self::RouterMtuShrinks | Self::HostMtuShrinks | Self::Shutdown | Self::Crash => {}
        }
    }
}

impl Fault {
    pub(super) fn draw(rng: &mut Rng, setup: &Setup) -> Option<Self> {
        if rng.one_in(2) {
            return None;
        }

        let restart = rng.pick(&[Kind::Shutdown, Kind::Crash]);
        let kind = rng.pick(&[
            Kind::Outage,
            Kind::Outage,
            Kind::Outage,
            Kind::HeavyLoss,
            Kind::LightLoss,
            Kind::LightLoss,
            Kind::Reordering,
            Kind::Congestion,
            Kind::RouterMtuShrinks,
            Kind::HostMtuShrinks,
            restart,
        ]);
        let mut longest_ms = 15_000;
        if kind == Kind::Outage {
            longest_ms = rng.pick(&[3_000, 30_000, 60_000, 180_000]);
        }
        Some(Self {
            peer: setup.draw_peer(rng),
            kind,
            direction: rng.pick(&[
                Direction::Both,
                Direction::Both,
                Direction::ToPeer,
                Direction::ToHub,
            ]),
            begins_after: rng.millis(1..5_000),
            duration: rng.millis(100..longest_ms),
        })
    }

    pub(super) fn ends_after(&self) -> Duration {
        self.begins_after + self.duration
    }

    pub(super) fn play(&self, scene: &Scene) {
        thread::sleep(self.begins_after);
        log::info!("begins: {self:?}");
        count(Group::Acts, self.kind.name());

        if self.kind.is_restart() {
            scene.restart(self);
        } else {
            self.change(|link| self.kind.begin(link));
            thread::sleep(self.duration);
            self.change(|link| self.kind.end(link, scene.setup.path_to(self.peer)));
        }
        log::info!("ends: {self:?}");
    }

    fn change(&self, change: impl Fn(&mut Link)) {
        match self.direction {
            Direction::Both => network::change_both(HUB, self.peer, change),
            Direction::ToPeer => network::change(HUB, self.peer, change),
            Direction::ToHub => network::change(self.peer, HUB, change),
        }
    }
}
