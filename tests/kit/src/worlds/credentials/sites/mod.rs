//! Simulates a few minutes of a company whose sites have CAs of their own, with the real tables,
//! keyrings and timers.
//!
//! Hosts crash at any moment, and their disks fill up or hang. The operator denies nodes and
//! intermediate CAs, and replaces the root by cross-signing. Denied nodes keep running and
//! dialling. Some clusters have hundreds of rotations behind them, and some hosts start before
//! their network does, and so make a key of their own. What must hold:
//!
//! - A denial is refused, or the denied nodes end up without connections, and without the key that
//!   encrypts gossip.
//! - No member closes the connection to another one, and in the end all are connected and have
//!   replaced the root.
//! - A node has the keys of a peer within [`KEYS_WITHIN`], and in the end all members encrypt with
//!   the same key.
//! - Rotations end, and there are no more of them than starts and reloads can explain.
//! - A save that is late is reported, and is made up for when the disk works again.
//!
//! `hierarchy` makes the certificates, `process` and `disk` are a host, and `operator` has the
//! faults.

mod disk;
mod hierarchy;
mod operator;
mod process;

use std::{
    collections::BTreeSet,
    fmt,
    time::{Duration, Instant},
};

use nodosum::{
    NodeId,
    unversioned::{
        Rng,
        trust::{GroupKey, Keyring, denies_chain},
    },
};

use self::{
    disk::Disk,
    hierarchy::{Hierarchy, Stage},
    process::{Host, Process},
};
use super::Verdict;
use crate::{
    sim::{self, Outcome, Seeded},
    worlds::random::Draw as _,
};

pub(super) const FAULTS: usize = 6;

const SALT: u64 = 0x517e_5c47_a11c_e5ed;

/// The delay of a frame.
const TICK: Duration = Duration::from_millis(200);

/// How long the run goes on after its last fault. No key may be made in the last [`QUIET`] of that.
const SETTLING: Duration = Duration::from_secs(130);
const QUIET: Duration = Duration::from_secs(50);

const KEYS_WITHIN: Duration = Duration::from_secs(2);

/// In each tick, two hosts that need a handshake have one with a chance of one in so many.
const TICKS_PER_DIAL: u64 = 8;

pub(super) struct Sites<'a> {
    rng: Rng,
    began: Instant,
    now: Instant,
    hierarchy: Hierarchy,
    /// The first ones are the first hosts of the sites, in their order.
    hosts: Vec<Host>,
    /// The files that the operator has handed out last.
    stage: Stage,
    crashes: Vec<(Instant, usize)>,
    /// The pairs that need a handshake, the lower index first.
    dials: BTreeSet<(usize, usize)>,
    /// True if a report may have changed since the operator has last looked.
    has_news: bool,
    /// The starts and reloads that may each cause a rotation.
    causes: u64,
    rotations: u64,
    /// The rotations from before the run, until the first host to start has made up for them.
    past_rotations: u64,
    rotated_at: Instant,
    outcome: &'a mut Outcome,
    verbose: bool,
}

impl<'a> Sites<'a> {
    pub(super) fn new(seed: u64, outcome: &'a mut Outcome, verbose: bool) -> Self {
        let mut rng = Rng::new(seed ^ SALT);
        let now = Instant::now();
        let hierarchy = Hierarchy::draw(&mut rng);
        let sites = hierarchy.sites.len();

        let mut hosts = Vec::new();
        for index in 0..4 + rng.index(2) {
            let name: NodeId = format!("s{}", index + 1).parse().unwrap();
            let leaf = hierarchy.certify(&name, index % sites, index < sites);
            hosts.push(Host {
                name,
                identity: hierarchy.identity(&leaf, Stage::OldRoot),
                leaf,
                stage: Stage::OldRoot,
                list: BTreeSet::new(),
                disk: Disk::new(now),
                has_state_dir: !rng.one_in(3),
                process: None,
                starts_at: now + rng.millis(0..8_000),
                reloads_at: None,
                is_outsider: false,
                known_keys: BTreeSet::new(),
            });
        }

        Self {
            past_rotations: rng.pick(&[0, 0, 150, 600]),
            rng,
            began: now,
            now,
            hierarchy,
            hosts,
            stage: Stage::OldRoot,
            crashes: Vec::new(),
            dials: BTreeSet::new(),
            has_news: false,
            causes: 0,
            rotations: 0,
            rotated_at: now,
            outcome,
            verbose,
        }
    }

    /// The faults of the script from `first_fault` on are those of the sites.
    pub(super) fn run(&mut self, script: &Seeded, first_fault: usize) -> Verdict {
        let mut pauses = Rng::new(!script.seed ^ SALT);
        for number in first_fault..first_fault + FAULTS {
            self.run_for(pauses.millis(0..16_000))?;
            if let Some(rng) = script.fault_rng(number) {
                self.inject(rng);
                self.has_news = true;
            }
        }

        self.run_for(SETTLING)?;
        self.check_end()
    }

    fn run_for(&mut self, time: Duration) -> Verdict {
        let end = self.now + time;
        while self.now < end {
            self.now += TICK;
            self.crash_those_due();
            for index in 0..self.hosts.len() {
                self.step_host(index)?;
            }
            self.dial();
            self.exchange_keys()?;
            self.advance_rotation();
        }
        Ok(())
    }

    fn step_host(&mut self, index: usize) -> Verdict {
        let now = self.now;
        if self.hosts[index].process.is_none() && self.hosts[index].starts_at <= now {
            self.start(index);
        }
        if self.hosts[index].reloads_at.is_some_and(|at| at <= now) {
            self.reload(index)?;
        }

        let host = &mut self.hosts[index];
        let Some(process) = &mut host.process else {
            return Ok(());
        };
        let is_rotation_due = process.rekey.poll(now, &process.keyring);
        if is_rotation_due {
            process.rotate(now, &mut self.rng);
        }

        let has_failed = process.writer.step(now, &mut host.disk);
        let is_reported = process
            .writer
            .check(now, &host.disk)
            .map_err(|why| format!("{} {why}", host.name))?;
        if has_failed {
            self.count("failed_saves");
        } else if is_reported {
            self.outcome.tally.count("reported_saves");
        }

        if is_rotation_due && !self.hosts[index].is_outsider {
            self.log(format_args!("{} makes a key", self.hosts[index].name));
            self.count("rotations");
            self.rotations += 1;
            self.rotated_at = now;
        }
        Ok(())
    }

    fn start(&mut self, index: usize) {
        self.log(format_args!("{} starts", self.hosts[index].name));
        let host = &mut self.hosts[index];
        let mut process = Process::start(host, &mut self.rng);
        for _ in 0..std::mem::take(&mut self.past_rotations) {
            process.rotate(self.now, &mut self.rng);
        }
        if self.rng.one_in(4) {
            process.rotate(self.now, &mut self.rng);
            self.outcome.tally.count("starts_alone");
        }
        process.keyring.select(std::iter::empty());

        host.process = Some(process);
        host.reloads_at = None;
        if !host.list.is_empty() {
            self.causes += 1;
        }

        self.has_news = true;
        for peer in 0..self.hosts.len() {
            self.plan_dial(index, peer);
        }
    }

    fn reload(&mut self, index: usize) -> Verdict {
        self.log(format_args!("{} reloads", self.hosts[index].name));
        self.has_news = true;
        let host = &mut self.hosts[index];
        host.reloads_at = None;
        let Some(process) = &mut host.process else {
            return Ok(());
        };

        let mut closed = Vec::new();
        if process.list != host.list {
            closed.extend(process.deny(self.now, &host.list));
            // The second rotation is for the CA that the list removes.
            self.causes += 2;
        }
        let is_news = host.identity.is_news_after(&process.identity);
        if process.stage != host.stage {
            closed.extend(process.renew(self.now, &host.identity, host.stage));
            if host.stage == Stage::NewRoot {
                self.causes += 1;
            }
        }

        if is_news {
            for peer in 0..self.hosts.len() {
                self.plan_dial(index, peer);
            }
        }
        for peer in closed {
            self.check_closed(index, peer)?;
            self.disconnect(index, peer);
            self.plan_dial(index, peer);
        }
        Ok(())
    }

    fn plan_dial(&mut self, a: usize, b: usize) {
        if a != b {
            self.dials.insert((a.min(b), a.max(b)));
        }
    }

    fn disconnect(&mut self, a: usize, b: usize) {
        for (host, peer) in [(a, b), (b, a)] {
            let name = self.hosts[peer].name.clone();
            if let Some(process) = &mut self.hosts[host].process {
                process.links.remove(&peer);
                process.keyring.forget(&name);
            }
        }
    }

    /// A dial that fails is planned again when one of its hosts starts, or has new certificates.
    fn dial(&mut self) {
        for (a, b) in self.dials.clone() {
            if !self.rng.one_in(TICKS_PER_DIAL) {
                continue;
            }
            self.dials.remove(&(a, b));

            let (Some(first), Some(second)) = (&self.hosts[a].process, &self.hosts[b].process)
            else {
                continue;
            };
            if !accepts(first, second) || !accepts(second, first) {
                self.count("refused_handshakes");
                continue;
            }

            let ends = [
                (a, b, second.presented.clone()),
                (b, a, first.presented.clone()),
            ];
            let is_founding = first.keyring.is_empty() && second.keyring.is_empty();
            for (host, peer, chain) in ends {
                let process = self.hosts[host].process.as_mut().unwrap();
                process.on_handshake(self.now, peer, chain);
                if is_founding && host == a {
                    process.rotate(self.now, &mut self.rng);
                }
            }
            self.has_news = true;
        }
    }

    fn exchange_keys(&mut self) -> Verdict {
        let mut offers = Vec::new();
        for (index, host) in self.hosts.iter().enumerate() {
            for (peer, link) in host.process.iter().flat_map(|it| &it.links) {
                let sender = self.hosts[*peer].process.as_ref().unwrap();
                if link.received != sender.version {
                    offers.push((index, *peer, sender.version, sender.keyring.encode()));
                }
            }
        }

        for (index, peer, version, offer) in offers {
            let offer = Keyring::decode(&offer).unwrap();
            let sender = self.hosts[peer].name.clone();
            let host = &mut self.hosts[index];
            let process = host.process.as_mut().unwrap();
            let has_caught_up = process.merge(self.now, &offer);
            let link = process.links.get_mut(&peer).unwrap();
            if has_caught_up {
                link.received = version;
                link.lags_since = None;
            } else if self.now > *link.lags_since.get_or_insert(self.now) + KEYS_WITHIN {
                return Err(format!(
                    "{} lacks the keys of {sender} after {KEYS_WITHIN:?}",
                    host.name
                ));
            }
            process.keyring.confirm(&sender, &offer.ids());
            host.known_keys.extend(offer.ids());
            host.known_keys.extend(process.keyring.ids());
        }

        let names: Vec<NodeId> = self.hosts.iter().map(|it| it.name.clone()).collect();
        for process in self.hosts.iter_mut().filter_map(|it| it.process.as_mut()) {
            let connected = process.links.keys().map(|peer| &names[*peer]);
            process.keyring.select(connected);
        }
        Ok(())
    }

    fn check_closed(&mut self, index: usize, peer: usize) -> Verdict {
        let (host, peer) = (&self.hosts[index], &self.hosts[peer]);
        if host.is_outsider || peer.is_outsider {
            return Ok(());
        }

        // A node cannot check such a peer again without a handshake, which follows at once.
        if self.hierarchy.sites[peer.leaf.site].is_oversized {
            self.outcome.tally.excused("members_stay_together");
            return Ok(());
        }
        Err(format!("{} drops the member {}", host.name, peer.name))
    }

    fn check_end(&mut self) -> Verdict {
        if matches!(self.stage, Stage::BothRoots | Stage::CrossSigned) {
            return Err(format!("the root's replacement stops at {:?}", self.stage));
        }
        if self.rotations > self.causes || self.rotated_at + QUIET > self.now {
            let (rotations, causes) = (self.rotations, self.causes);
            let ago = self.now - self.rotated_at;
            return Err(format!(
                "{causes} causes lead to {rotations} rotations, the last one {ago:?} before the end"
            ));
        }

        for index in self.members() {
            let name = &self.hosts[index].name;
            let process = self.hosts[index].process.as_ref().unwrap();
            let send_key = process.keyring.send_key().map(GroupKey::id);

            for (other, peer) in self.hosts.iter().enumerate() {
                let is_connected = other == index || process.links.contains_key(&other);
                if peer.is_outsider == is_connected {
                    let state = if is_connected { "keeps" } else { "lacks" };
                    return Err(format!("{name} {state} its connection to {}", peer.name));
                }
                if peer.is_outsider && send_key.is_some_and(|key| peer.known_keys.contains(&key)) {
                    return Err(format!("the denied {} has the key of {name}", peer.name));
                }
            }
        }

        let send_keys: BTreeSet<_> = self
            .processes()
            .map(|process| process.keyring.send_key().map(GroupKey::id))
            .collect();
        if send_keys.len() > 1 {
            return Err(format!("the members encrypt with {} keys", send_keys.len()));
        }
        self.outcome.tally.applied("members_stay_together");
        Ok(())
    }

    /// Returns the hosts that are not denied.
    fn members(&self) -> Vec<usize> {
        (0..self.hosts.len())
            .filter(|index| !self.hosts[*index].is_outsider)
            .collect()
    }

    fn processes(&self) -> impl Iterator<Item = &Process> {
        let members = self.hosts.iter().filter(|host| !host.is_outsider);
        members.filter_map(|host| host.process.as_ref())
    }

    fn count(&mut self, name: &'static str) {
        self.outcome.tally.count(name);
        self.log(format_args!("  {name}"));
    }

    fn log(&self, line: fmt::Arguments<'_>) {
        if self.verbose {
            sim::log(self.now - self.began, &format!("sites: {line}"));
        }
    }
}

fn accepts(process: &Process, peer: &Process) -> bool {
    !denies_chain(&peer.presented, &process.list) && peer.identity.is_trusted_by(&process.identity)
}
