//! Simulates years of certificates: the real decisions and real signatures, with modelled disks and
//! connections.
//!
//! Hosts restart, stay off, lose volumes and have wrong clocks. An operator renews, denies, hands
//! out tokens and replaces CAs and secrets by the manual, one host at a time, with mistakes, and at
//! times never finishes. Thieves try all that was locked out.
//!
//! - `pki` makes CAs and hand-made certificates at any date, and `time` is the calendar.
//! - `host` is a disk and a process. `startup` and `nodes` do what the program and the reactor do
//!   around the core.
//! - `faults` is what happens to the hosts, and `rotation` has the three rounds.
//! - `invariants` is what must hold.
//! - `sites` is the second part of each run: intermediate CAs, the gossip key and the state
//!   directory, second by second.
//! - `orders` is the third part: denials and new CAs that nodes pass on to each other.
//!
//! Keys are random, but no decision depends on their bits. So a seed repeats its run.

mod faults;
mod host;
mod invariants;
mod nodes;
mod orders;
mod pki;
mod rotation;
mod sites;
mod startup;
mod time;

use std::{fmt, rc::Rc, slice, time::Duration};

use nodosum::{
    CaId, JoinToken, Secret, TokenScope,
    unversioned::{Rng, trust::Policy},
};

use self::{
    host::{Disk, Host, List, Storage},
    invariants::Outsider,
    orders::Orderly,
    pki::{Ca, CaDir, DAY},
    rotation::Rotation,
    sites::Sites,
    time::{MAX_STEP, Step, Time},
};
use super::random::Draw as _;
use crate::sim::{self, Coverage, Group, Outcome, Seeded, World};

const REQUIRED_COUNTS: &[&str] = &[
    "added_cas",
    "ca_warnings",
    "closed_tokens",
    "cross_signings",
    "denials",
    "denied_cas",
    "denied_oversized_cas",
    "failed_saves",
    "hand_renewals",
    "idle_issuers",
    "joins",
    "lags",
    "lifts",
    "lost_orders",
    "lost_volumes",
    "mass_restarts",
    "moves_to_a_ca",
    "new_cas",
    "new_secrets",
    "ordered_denials",
    "refused_lists",
    "refused_outsiders",
    "refused_starts",
    "renewals",
    "renewals_at_start",
    "reported_saves",
    "restarts",
    "retired_cas",
    "retired_keys_tried",
    "rotations",
    "starts_alone",
    "stolen_cas",
    "unsaved",
    "unusable_replies",
    "wrong_clocks",
];

pub struct CredentialsWorld;

impl World for CredentialsWorld {
    type Script = Seeded;

    const NAME: &'static str = "credentials";
    const COVERAGE: Coverage = Coverage {
        min_seeds: 100,
        required: &[(Group::Counts, REQUIRED_COUNTS)],
    };

    /// Each step of time has one fault, and the other two parts have some more.
    fn generate(&self, seed: u64) -> Seeded {
        Seeded::new(
            seed,
            time::steps(seed).len() + sites::FAULTS + orders::FAULTS,
        )
    }

    fn run(&self, script: &Seeded, verbose: bool) -> Outcome {
        let mut simulation = Simulation::new(script.seed, verbose);
        if let Err(why) = simulation.run(script) {
            let day = simulation.time.day();
            simulation.outcome.violate(format!("day {day}: {why}"));
            return simulation.outcome;
        }

        let mut outcome = simulation.outcome;
        let first_fault = time::steps(script.seed).len();
        if let Err(why) = Sites::new(script.seed, &mut outcome, verbose).run(script, first_fault) {
            outcome.violate(format!("sites: {why}"));
            return outcome;
        }

        if let Err(why) =
            Orderly::new(script.seed, &mut outcome).run(script, first_fault + sites::FAULTS)
        {
            outcome.violate(format!("orders: {why}"));
        }
        outcome
    }
}

/// The error names the invariant that is broken.
type Verdict = Result<(), String>;

/// What a cluster's certificates come from.
#[derive(Clone)]
enum Root {
    Secret(Secret),
    Ca(Rc<Ca>),
}

impl Root {
    fn id(&self) -> CaId {
        match self {
            Self::Secret(secret) => secret.ca().unwrap().ids()[0],
            Self::Ca(ca) => ca.id,
        }
    }
}

struct Simulation {
    rng: Rng,
    time: Time,
    policy: Policy,
    hosts: Vec<Host>,
    /// Also counts those that were given up, so that no name is used twice.
    hosts_added: usize,
    root: Root,
    rotation: Option<Rotation>,
    list: List,
    /// The directory from which the operator makes tokens.
    token_dir: Option<CaDir>,
    /// The token that new hosts get.
    token: Option<JoinToken>,
    outsiders: Vec<Outsider>,
    /// The CAs and secrets whose round 3 is complete.
    removed: Vec<CaId>,
    outcome: Outcome,
    verbose: bool,
}

impl Simulation {
    fn new(seed: u64, verbose: bool) -> Self {
        let mut rng = Rng::new(seed);
        let time = Time::new(seed);
        let mut policy = Policy {
            lifetime: DAY * (240 + rng.below(125) as u32),
            grace: DAY * (100 + rng.below(265) as u32),
        };
        if seed.is_multiple_of(4) {
            policy.grace = Policy::default().grace;
        }

        let root = if rng.one_in(5) {
            Root::Secret(Secret::generate(&pki::cluster()).unwrap())
        } else {
            Root::Ca(Ca::new(time.now() - DAY, draw_ca_lifetime(&mut rng)))
        };
        let token_dir = match &root {
            Root::Ca(ca) => Some(CaDir::new(slice::from_ref(ca))),
            Root::Secret(_) => None,
        };

        Self {
            rng,
            time,
            policy,
            hosts: Vec::new(),
            hosts_added: 0,
            root,
            rotation: None,
            list: List::default(),
            token_dir,
            token: None,
            outsiders: Vec::new(),
            removed: Vec::new(),
            outcome: Outcome::default(),
            verbose,
        }
    }

    fn run(&mut self, script: &Seeded) -> Verdict {
        for _ in 0..self.rng.below(3) {
            self.add_issuer()?;
        }
        while self.hosts.len() < 3 {
            self.add_member()?;
        }

        while let Some(step) = self.time.advance() {
            self.outcome.events += 1;
            self.outcome.node_time += step.length * self.running().len() as u32;
            self.step(script, step)?;
        }
        Ok(())
    }

    fn step(&mut self, script: &Seeded, step: Step) -> Verdict {
        self.rng = step.rng;
        for index in 0..self.hosts.len() {
            self.poll(index);
        }
        self.check_renewals()?;

        if matches!(&self.root, Root::Ca(ca) if ca.not_after < self.time.now() + MAX_STEP) {
            for index in self.running() {
                self.reload(index);
                self.check_warnings(index)?;
            }
        }

        if let Some(rng) = script.fault_rng(step.number) {
            self.inject(step.number, rng)?;
        }
        self.advance_rotation()?;
        self.check_members()
    }

    /// So little happens in this world that a verbose run can show all of it.
    fn count(&mut self, name: &'static str) {
        self.outcome.tally.count(name);
        self.log(format_args!("  {name}"));
    }

    fn log(&self, line: fmt::Arguments<'_>) {
        if self.verbose {
            sim::log(
                self.time.elapsed(),
                &format!("day {}: {line}", self.time.day()),
            );
        }
    }

    /// Adds a host, and returns its index.
    fn add_host(&mut self, disk: Disk) -> usize {
        self.hosts_added += 1;
        let storages = [
            Storage::Both,
            Storage::Both,
            Storage::State,
            Storage::Nothing,
        ];
        let storage = self.rng.pick(&storages);
        let name = format!("n{}", self.hosts_added).parse().unwrap();
        self.hosts.push(Host::new(name, storage, disk));
        self.hosts.len() - 1
    }

    /// Returns the token for new hosts, and makes one if the last has expired or is withdrawn.
    fn current_token(&mut self) -> Option<JoinToken> {
        if self
            .token
            .as_ref()
            .is_none_or(|it| it.expires() <= self.time.now())
        {
            self.token = self.token_dir.as_ref().map(|dir| self.token_from(dir));
        }
        self.token.clone()
    }

    fn token_from(&self, dir: &CaDir) -> JoinToken {
        let scope = TokenScope::Prefix("web".parse().unwrap());
        dir.issuer
            .join_token(&scope, 200 * DAY, self.time.now())
            .unwrap()
    }

    fn running(&self) -> Vec<usize> {
        (0..self.hosts.len())
            .filter(|index| self.hosts[*index].process.is_some())
            .collect()
    }

    /// Returns the running issuers, in random order.
    fn issuers(&mut self) -> Vec<usize> {
        let mut indices = self.running();
        indices.retain(|index| self.hosts[*index].own().unwrap().issuer().is_some());
        self.rng.shuffle(&mut indices);
        indices
    }
}

fn draw_ca_lifetime(rng: &mut Rng) -> Duration {
    DAY * (400 + rng.below(3_000) as u32)
}
