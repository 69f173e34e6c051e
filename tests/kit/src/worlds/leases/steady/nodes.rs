//! Runs the processes: their timers, their messages, and the users of their leases.

use std::time::Duration;

use nodosum::{NodeId, unversioned::lease::Config};

use super::{CLIENTS, Event, Simulation};
use crate::{
    sim::network::Transit,
    worlds::{
        leases::{
            LOOPBACK_LATENCY, host_of, node_name,
            process::{ClaimIndex, ClaimStatus, Clocks, Process},
        },
        random::Draw as _,
    },
};

pub(super) const LEADER_LEASE: &str = "leader";
const HOT_LEASE: &str = "hot";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Lead,
    /// Takes a lease that nobody else wants, and releases it.
    Free,
    /// Takes the hot lease, and releases it.
    Hot,
    /// Takes the hot lease, and keeps it until the next job.
    BusyHot,
}

pub(super) struct Claim {
    index: ClaimIndex,
    pub(super) lease: String,
    pub(super) purpose: Purpose,
    /// The claim must hold its lease by this time.
    pub(super) deadline: Option<Duration>,
    pub(super) is_held: bool,
}

pub(super) struct Host {
    pub(super) node: NodeId,
    /// `None` while the host is down.
    pub(super) process: Option<Process>,
    process_id: u64,
    pub(super) claims: Vec<Claim>,
    /// What the wall clock would have shown at the beginning of the run.
    pub(super) epoch: Duration,
}

impl Host {
    pub(super) fn new(node: NodeId, epoch: Duration) -> Self {
        Self {
            node,
            process: None,
            process_id: 0,
            claims: Vec::new(),
            epoch,
        }
    }
}

impl Simulation {
    fn clocks(&self, host: usize) -> Clocks {
        Clocks {
            uptime: self.clock.now(),
            wall: self.hosts[host].epoch + self.clock.now(),
        }
    }

    fn process(&mut self, host: usize) -> &mut Process {
        self.hosts[host].process.as_mut().expect("it runs")
    }

    pub(super) fn start(&mut self, host: usize, process_id: u64) {
        let config = Config {
            node: self.hosts[host].node.clone(),
            voters: (0..self.voter_count).map(node_name).collect(),
            lease_time: self.lease_time,
            process: process_id,
        };
        self.hosts[host].process = Some(Process::new(self.clocks(host), config));
        self.hosts[host].process_id = process_id;
        self.clock
            .schedule_after(Duration::ZERO, Event::Timer { host, process_id });
    }

    pub(super) fn fire_timer(&mut self, host: usize, process_id: u64) {
        if self.hosts[host].process.is_none() || self.hosts[host].process_id != process_id {
            return;
        }

        let now = self.clocks(host);
        let interval = self.process(host).handle_timeout(now);
        self.clock
            .schedule_after(interval, Event::Timer { host, process_id });
        self.drive(host);
    }

    pub(super) fn deliver(&mut self, from: usize, to: usize, bytes: &[u8]) {
        let now = self.clocks(to);
        let sender = self.hosts[from].node.clone();
        if let Some(process) = &mut self.hosts[to].process {
            process.handle_message(now, &sender, bytes);
            self.drive(to);
        }
    }

    /// Sends what a host wants to send, and does what the users of its leases do.
    fn drive(&mut self, host: usize) {
        self.transmit(host);
        // From the end, because a claim may be released.
        for position in (0..self.hosts[host].claims.len()).rev() {
            self.observe_claim(host, position);
        }
        self.transmit(host);
    }

    fn transmit(&mut self, from: usize) {
        while let Some((to, bytes)) = self.process(from).poll_transmit() {
            let to = host_of(&to);
            let arrival = Event::Arrival { from, to, bytes };
            if from == to {
                self.clock.schedule_after(LOOPBACK_LATENCY, arrival);
            } else if let Transit::Arrives { after, .. } =
                self.network.transmit(&mut self.rng, from, to)
            {
                self.clock.schedule_after(after, arrival);
            }
        }
    }

    fn observe_claim(&mut self, host: usize, position: usize) {
        let Claim { index, is_held, .. } = self.hosts[host].claims[position];
        match self.process(host).status(index) {
            ClaimStatus::Held { fence, .. } if !is_held => self.gain(host, position, fence),
            status => self.check_claim(host, position, status),
        }
    }

    fn gain(&mut self, host: usize, position: usize, fence: u64) {
        let lease = self.hosts[host].claims[position].lease.clone();
        self.log(format_args!("n{host} gains {lease} with fence {fence}"));
        self.check_grant(&lease, fence);

        let claim = &mut self.hosts[host].claims[position];
        claim.is_held = true;
        if matches!(claim.purpose, Purpose::Free | Purpose::Hot) {
            self.release(host, position);
        }
    }

    pub(super) fn claim(&mut self, host: usize, purpose: Purpose) {
        let lease = match purpose {
            Purpose::Lead => LEADER_LEASE.to_owned(),
            Purpose::Free => format!("job {}", self.rng.u64()),
            Purpose::Hot | Purpose::BusyHot => HOT_LEASE.to_owned(),
        };
        self.log(format_args!("n{host} claims {lease}"));

        let now = self.clocks(host);
        let claim = Claim {
            index: self.process(host).claim(now, &lease),
            lease,
            purpose,
            deadline: self.deadline(host, purpose),
            is_held: false,
        };
        self.hosts[host].claims.push(claim);
        self.drive(host);
    }

    fn release(&mut self, host: usize, position: usize) {
        let now = self.clocks(host);
        let claim = self.hosts[host].claims.remove(position);
        self.process(host).release(now, claim.index);
    }

    pub(super) fn begin_job(&mut self) {
        let busy = self.hosts.len() - 1;
        let claims = &self.hosts[busy].claims;
        match claims
            .iter()
            .position(|claim| claim.purpose == Purpose::BusyHot)
        {
            Some(position) if claims[position].is_held => {
                self.release(busy, position);
                self.claim(busy, Purpose::BusyHot);
            }
            Some(_) => {}
            None => self.claim(busy, Purpose::BusyHot),
        }

        self.claim(busy, Purpose::Free);
        self.outcome.tally.count("steady_busy_leases");
        self.clock.schedule_after(self.lease_time / 60, Event::Job);
    }

    pub(super) fn probe(&mut self) {
        let host = self.leader() + self.rng.index(CLIENTS - 1);
        if self.rng.one_in(4) {
            self.claim(host, Purpose::Hot);
            self.outcome.tally.count("steady_hot_leases");
        } else {
            self.claim(host, Purpose::Free);
            self.outcome.tally.count("steady_free_leases");
        }

        let interval = self.rng.up_to(self.lease_time / 2);
        self.clock.schedule_after(interval, Event::Probe);
    }
}
