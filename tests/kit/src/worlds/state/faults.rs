//! The writes and the faults of a run.

use std::{mem, sync::Arc, time::Duration};

use nodosum::{
    Bytes,
    unversioned::{
        ConnectionId, Rng,
        state::{self, Changes, Replica},
        wire::record::Signed,
    },
};

use super::{Event, Simulation, Topology, Verdict, connections::Owner, nodes::signature};
use crate::{
    sim::network::{Effect, Hosts, Links},
    worlds::random::Draw as _,
};

/// Few keys, so that the same ones are often removed and set again.
const KEYS: u64 = 6;

/// The longest duration of a fault. It is longer than the timeout of a fetch.
const FAULT: Duration = Duration::from_secs(6);

/// A node looks at a map once more when it becomes stale. Only a longer fault shows whether it
/// keeps trying.
const LONG_WITHOUT_CERTIFICATE: Duration = Duration::from_secs(30);

/// What happens to a host. A number is another host.
#[derive(Debug, Clone, Copy)]
enum Act {
    Write,
    Crash,
    Restart,
    Partition,
    Freeze,
    BreakConnection,
    StallConnection,
    DeclareDead(usize),
    Forget(usize),
    LoseCertificate(usize),
    ConnectAgain(usize),
    ConnectLiar,
}

impl Simulation {
    /// Lets one random thing happen, which `rng` chooses.
    pub(super) fn inject(&mut self, number: usize, rng: Rng) -> Verdict {
        let background = mem::replace(&mut self.rng, rng);
        let host = self.rng.index(self.hosts.len());
        if self.hosts[host].process.is_some() {
            let act = self.draw_act(host);
            self.log(format_args!("fault {number}: {act:?} at n{host}"));
            self.act(host, act)?;
        }
        self.rng = background;
        Ok(())
    }

    fn draw_act(&mut self, host: usize) -> Act {
        let other = (host + 1 + self.rng.index(self.hosts.len() - 1)) % self.hosts.len();
        let can_connect = self.topology != Topology::Holes && self.reaches(host, other);

        match self.rng.below(48) {
            0 => Act::Crash,
            1 => Act::Restart,
            2 => Act::Partition,
            3 => Act::Freeze,
            4..=6 => Act::BreakConnection,
            7..=9 => Act::StallConnection,
            10..=13 => Act::DeclareDead(other),
            14 => Act::Forget(other),
            15 => Act::LoseCertificate(other),
            16 | 17 if can_connect => Act::ConnectAgain(other),
            18 | 19 if self.has_liars => Act::ConnectLiar,
            _ => Act::Write,
        }
    }

    fn act(&mut self, host: usize, act: Act) -> Verdict {
        match act {
            Act::Write => self.write(host)?,
            Act::Crash => self.crash(host),
            Act::Restart => self.restart(host),
            Act::Partition => self.partition(),
            Act::Freeze => self.freeze(host),
            Act::BreakConnection => self.break_one(),
            Act::StallConnection => self.stall_one(),
            Act::DeclareDead(other) => self.declare_dead(host, other)?,
            Act::Forget(other) => self.forget(host, other)?,
            Act::LoseCertificate(other) => self.lose_certificate(host, other),
            Act::ConnectAgain(other) => self.connect_again(host, other),
            Act::ConnectLiar => self.connect([self.owner(host), Owner::Liar], true),
        }
        Ok(())
    }

    /// Ends all faults. The liars stay.
    pub(super) fn calm_down(&mut self) {
        self.log(format_args!("all faults end"));
        self.heal();
        for host in 0..self.hosts.len() {
            self.start(host);
        }
    }

    fn write(&mut self, host: usize) -> Verdict {
        let changes = self.draw_changes();
        let name = self.hosts[host].name.clone();
        let process = self.hosts[host].running_mut();
        let edit = process
            .own
            .prepare(changes)
            .map_err(|error| error.to_string())?;
        if edit.is_empty() {
            return Ok(());
        }
        process.own.commit(edit);

        let payload = state::head(&name, process.boot, &process.own);
        let replica = Replica {
            boot: process.boot,
            map: Arc::new(process.own.clone()),
            head: Signed {
                signature: signature(&payload),
                payload,
            },
        };
        process.core.publish(replica.clone());

        self.log(format_args!(
            "{name} publishes version {}",
            replica.map.version()
        ));
        self.outcome.tally.count("updates");
        self.published
            .entry(replica.boot)
            .or_default()
            .push(replica);
        self.drive(host)
    }

    fn draw_changes(&mut self) -> Changes {
        let mut changes = Changes::new();
        for _ in 0..=self.rng.below(3) {
            let key = format!("k{}", self.rng.below(KEYS));
            let length = match self.rng.below(12) {
                0..=3 => {
                    self.outcome.tally.count("removals");
                    changes.insert(key, None);
                    continue;
                }
                4 => self.large_bytes,
                _ => self.rng.index(20),
            };
            let value = vec![self.rng.u64() as u8; length];
            changes.insert(key, Some(Bytes::from(value)));
        }
        changes
    }

    fn crash(&mut self, host: usize) {
        self.outcome.tally.count("crashes");
        self.kill(host);
        self.gossip_about(host);
        self.schedule_within(FAULT, Event::Start(host));
    }

    fn restart(&mut self, host: usize) {
        self.outcome.tally.count("restarts");
        self.kill(host);
        self.start(host);
    }

    fn kill(&mut self, host: usize) {
        self.hosts[host].process = None;
        for id in self.working_connections() {
            if self.connections[&id].hosts().contains(&Some(host)) {
                self.break_connection(id);
            }
        }
    }

    fn freeze(&mut self, host: usize) {
        self.outcome.tally.count("frozen");
        self.hosts[host].running_mut().frozen_until = self.clock.now() + self.rng.up_to(FAULT);
    }

    /// Replaces the partition that there may be already.
    fn partition(&mut self) {
        self.outcome.tally.count("partitions");
        let (cut_off, rest): (Vec<_>, Vec<_>) =
            (0..self.hosts.len()).partition(|_| self.rng.one_in(2));
        self.log(format_args!("{cut_off:?} are cut off from {rest:?}"));

        self.cut_off = Hosts::of(cut_off);
        self.network.heal();
        self.network.begin(
            Links::BothWays(self.cut_off.clone(), Hosts::of(rest)),
            Effect::Block,
        );
        self.schedule_within(FAULT, Event::Heal);

        for host in 0..self.hosts.len() {
            self.gossip_about(host);
        }
        for id in self.working_connections() {
            if let [Some(one), Some(other)] = self.connections[&id].hosts()
                && !self.reaches(one, other)
            {
                self.break_connection(id);
            }
        }
    }

    pub(super) fn heal(&mut self) {
        self.log(format_args!("the network is whole"));
        self.network.heal();
        for host in mem::take(&mut self.cut_off).iter() {
            self.gossip_about(host);
        }
    }

    fn working_connections(&self) -> Vec<ConnectionId> {
        self.connections
            .iter()
            .filter(|(_, connection)| !connection.is_broken)
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns a connection that works, preferably one with something in flight.
    fn pick_connection(&mut self) -> Option<ConnectionId> {
        let mut choices = self.working_connections();
        if choices.iter().any(|id| self.connections[id].is_busy()) {
            choices.retain(|id| self.connections[id].is_busy());
        }
        choices.get(self.rng.index(choices.len())).copied()
    }

    fn break_one(&mut self) {
        if let Some(id) = self.pick_connection() {
            self.outcome.tally.count("broken_connections");
            self.break_connection(id);
        }
    }

    fn stall_one(&mut self) {
        if let Some(id) = self.pick_connection() {
            self.outcome.tally.count("stalls");
            let until = self.clock.now() + self.rng.up_to(FAULT);
            self.connection(id).stalled_until = until;
            self.log(format_args!("{id:?} stalls until {until:?}"));
        }
    }

    fn connect_again(&mut self, host: usize, other: usize) {
        self.outcome.tally.count("second_connections");
        let owners = [self.owner(host.min(other)), self.owner(host.max(other))];
        self.connect(owners, false);
    }

    fn declare_dead(&mut self, observer: usize, host: usize) -> Verdict {
        self.outcome.tally.count("false_deaths");
        let name = self.hosts[host].name.clone();
        let process = self.hosts[observer].running_mut();
        process.view.members.insert(name.clone(), None);
        process
            .core
            .handle_member(self.clock.instant(), &process.view, &name);

        let span = self.rng.pick(&[FAULT, FAULT / 100]);
        self.learn_within(span, observer, host);
        self.drive(observer)
    }

    fn forget(&mut self, observer: usize, host: usize) -> Verdict {
        self.declare_dead(observer, host)?;

        self.outcome.tally.count("forgotten");
        let name = self.hosts[host].name.clone();
        let process = self.hosts[observer].running_mut();
        process.view.members.remove(&name);
        process.core.forget(&name);
        // Nothing is promised about a member that a node has forgotten, which takes a day.
        process.seen.remove(&name);
        Ok(())
    }

    fn lose_certificate(&mut self, observer: usize, host: usize) {
        self.outcome.tally.count("unknown_certificates");
        let name = self.hosts[host].name.clone();
        self.hosts[observer]
            .running_mut()
            .view
            .strangers
            .insert(name);

        let span = self.rng.pick(&[FAULT, LONG_WITHOUT_CERTIFICATE]);
        self.learn_within(span, observer, host);
    }
}
