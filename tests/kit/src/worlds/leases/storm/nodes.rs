//! Runs the processes: their timers, their messages, and the users of their leases.

use std::time::Duration;

use nodosum::unversioned::lease::Config;

use super::{
    Event, Message, Phase, Simulation,
    host::{Claim, ClaimState},
};
use crate::{
    sim::network::{Jitter, Transit},
    worlds::{
        leases::{
            LOOPBACK_LATENCY, host_of,
            process::{ClaimStatus, Clocks, Process},
        },
        random::Draw as _,
    },
};

impl Simulation {
    fn clocks(&self, host: usize) -> Clocks {
        self.hosts[host].clocks(self.clock.now())
    }

    fn process(&mut self, host: usize) -> &mut Process {
        self.hosts[host].process.as_mut().expect("it runs")
    }

    pub(super) fn start(&mut self, host: usize) {
        let now = self.clocks(host);
        let machine = &mut self.hosts[host];
        if machine.generation > 0 && machine.voters.contains(&machine.node) {
            self.has_voter_restarted = true;
        }

        let config = Config {
            node: machine.node.clone(),
            voters: machine.voters.clone(),
            lease_time: machine.lease_time,
            process: self.rng.u64(),
        };
        machine.process = Some(Process::new(now, config));

        machine.generation += 1;
        let generation = machine.generation;
        self.clock
            .schedule_after(Duration::ZERO, Event::Timer { host, generation });
        self.log(format_args!("n{host} starts"));
    }

    pub(super) fn crash(&mut self, host: usize) {
        if self.hosts[host].process.is_some() {
            self.hosts[host].crash();
            self.outcome.tally.count("crashes");
            self.log(format_args!("n{host} crashes"));
        }
    }

    pub(super) fn fire_timer(&mut self, host: usize, generation: u32) {
        let timer = Event::Timer { host, generation };
        let machine = &mut self.hosts[host];
        if machine.is_paused(self.clock.now()) {
            self.clock.schedule_at(machine.paused_until, timer);
            return;
        }
        machine.thaw(self.clock.now());
        if machine.process.is_none() || machine.generation != generation {
            return;
        }

        let now = self.clocks(host);
        let interval = self.process(host).handle_timeout(now);
        let scheduling_lag = self.rng.up_to(self.lease_time / 40);
        self.clock.schedule_after(interval + scheduling_lag, timer);
        self.drive(host);
    }

    pub(super) fn deliver(&mut self, message: Message) {
        // The calm promises messages in order, so it drops the stragglers of the storm.
        if message.sent_in != self.phase {
            return;
        }

        let machine = &mut self.hosts[message.to];
        if machine.is_paused(self.clock.now()) {
            self.clock
                .schedule_at(machine.paused_until, Event::Arrival(message));
            return;
        }
        machine.thaw(self.clock.now());
        if machine.process.is_none() {
            return;
        }

        let now = self.clocks(message.to);
        let sender = self.hosts[message.from].node.clone();
        self.process(message.to)
            .handle_message(now, &sender, &message.bytes);
        self.drive(message.to);
    }

    /// Sends what a host wants to send, and does what the users of its leases do.
    pub(super) fn drive(&mut self, host: usize) {
        loop {
            while let Some((to, bytes)) = self.process(host).poll_transmit() {
                self.send(Message {
                    from: host,
                    to: host_of(&to),
                    bytes,
                    sent_in: self.phase,
                });
            }

            let claims = self.hosts[host].claims.len();
            let has_changed = (0..claims).any(|position| self.observe_claim(host, position));
            if !has_changed {
                break;
            }
        }
        self.check_exclusion(host);
    }

    fn send(&mut self, message: Message) {
        let Message { from, to, .. } = message;
        if from == to {
            self.clock
                .schedule_after(LOOPBACK_LATENCY, Event::Arrival(message));
            return;
        }

        // Here, distance widens the jitter instead of adding a fixed time. So it also reorders
        // messages.
        let max = self.max_delay + self.hosts[from].distance + self.hosts[to].distance;
        self.network.set_jitter(Jitter::Uniform { max });

        let Transit::Arrives { after, .. } = self.network.transmit(&mut self.rng, from, to) else {
            self.lose(from, to);
            return;
        };
        // The duplicates of the network come up to a fixed time later, but these must scale with
        // the lease time.
        if self.rng.one_in(20) {
            let after = self.network.latency(&mut self.rng, from, to);
            self.clock
                .schedule_after(after, Event::Arrival(message.clone()));
        }
        self.clock.schedule_after(after, Event::Arrival(message));
        self.outcome.tally.count("sent");
    }

    fn lose(&mut self, from: usize, to: usize) {
        self.outcome.tally.count("lost");

        // Sometimes, the sender notices that it has no connection.
        if self.network.is_blocked(from, to) && self.rng.one_in(2) {
            let now = self.clocks(from);
            let receiver = self.hosts[to].node.clone();
            self.process(from).handle_unreachable(now, &receiver);
        }
    }

    /// Lets a user look at its claim. Returns true if it has gained or lost the lease.
    fn observe_claim(&mut self, host: usize, position: usize) -> bool {
        let uptime = self.clocks(host).uptime;
        let Claim {
            index,
            lease,
            state,
            ..
        } = self.hosts[host].claims[position];

        match (self.process(host).status(index), state) {
            (ClaimStatus::Lost, _) => {
                self.hosts[host].claims.remove(position);
                self.outcome.tally.count("lost_leases");
                self.log(format_args!("n{host} loses {lease}"));
                return true;
            }
            (ClaimStatus::Held { fence, until }, ClaimState::Waiting) if until > uptime => {
                self.gain(host, position, fence);
                return true;
            }
            (ClaimStatus::Held { until, .. }, ClaimState::Held) if until <= uptime => {
                self.hosts[host].claims[position].state = ClaimState::Expired;
            }
            (ClaimStatus::Held { until, .. }, ClaimState::Expired) => {
                self.check_stays_expired(lease, until, uptime);
            }
            (ClaimStatus::Held { .. } | ClaimStatus::Waiting, _) => {}
        }
        false
    }

    fn gain(&mut self, host: usize, position: usize, fence: u64) {
        let claim = &mut self.hosts[host].claims[position];
        claim.state = ClaimState::Held;
        let Claim {
            lease, is_excused, ..
        } = *claim;

        self.outcome.tally.count("held");
        self.log(format_args!("n{host} gains {lease} with fence {fence}"));
        self.check_fence(lease, fence, is_excused);

        if self.phase == Phase::Calm {
            self.granted_since_calm.insert(lease);
            self.release(host, position);
        }
    }

    /// Lets a user of the host ask for a lease.
    pub(super) fn claim(&mut self, host: usize, lease: &'static str) {
        self.log(format_args!("n{host} claims {lease}"));

        let now = self.clocks(host);
        let index = self.process(host).claim(now, lease);
        self.hosts[host].claims.push(Claim {
            index,
            lease,
            state: ClaimState::Waiting,
            is_excused: false,
        });
        self.drive(host);
    }

    pub(super) fn release(&mut self, host: usize, position: usize) {
        let now = self.clocks(host);
        let claim = self.hosts[host].claims.remove(position);
        self.process(host).release(now, claim.index);
        self.log(format_args!("n{host} releases {}", claim.lease));
    }
}
