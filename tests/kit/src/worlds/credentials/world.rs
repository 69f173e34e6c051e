//! The hosts of one run: how they start, reload and renew, and whom they reach.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "a broken invariant fails the run, and virtual time needs one real instant to count from"
)]

use std::{
    collections::BTreeMap,
    rc::Rc,
    time::{Duration, Instant, SystemTime},
};

use nodosum::{
    CaId, Identity, IssuerRefusal, JoinToken, Secret, TokenScope,
    credentials::{
        Action, Counter, Credentials, Denials, Plan, Renewal, Roster, Step, Warning, ask_in_turn,
        decide,
    },
    trust::{Applicant, Policy, Setback, Unsaved},
    unversioned::Rng,
    wire::enrollment::Reply,
};

use super::{
    check::Outsider,
    host::{Disk, Host, List, Process, Stop, Storage},
    pki::{self, Ca, CaDir, DAY},
    rotation::Rotation,
};

/// A run covers this time, which is several lifetimes of a certificate.
const LENGTH: Duration = Duration::from_secs(730 * 86_400);

/// The longest step of time. Nodes look at their clock only that often, and still renew well before a warning is due.
pub(super) const MAX_STEP: Duration = Duration::from_secs(45 * 86_400);

/// How often a starting node asks. With two wrong issuers of three, all attempts miss the third once in 10^14 starts.
const MAX_ATTEMPTS: usize = 80;

/// What a cluster's certificates come from.
#[derive(Clone)]
pub(super) enum Root {
    Secret(Secret),
    Ca(Rc<Ca>),
}

impl Root {
    pub(super) fn id(&self) -> CaId {
        match self {
            Self::Secret(secret) => secret.ca().unwrap().ids()[0],
            Self::Ca(ca) => ca.id,
        }
    }
}

/// Why a node has not started.
#[derive(Debug)]
pub(super) enum Refusal {
    Conflict(String),
    /// It needs a certificate for a proof of this CA, and has got none.
    NoCertificate(CaId, Setback),
}

pub(super) struct World {
    pub(super) rng: Rng,
    pub(super) tally: BTreeMap<&'static str, u64>,
    pub(super) now: SystemTime,
    pub(super) instant: Instant,
    pub(super) policy: Policy,
    pub(super) hosts: Vec<Host>,
    pub(super) root: Root,
    pub(super) rotation: Option<Rotation>,
    pub(super) list: List,
    /// The directory from which the operator makes tokens, and the token that new hosts get.
    pub(super) token_dir: Option<CaDir>,
    pub(super) token: Option<JoinToken>,
    pub(super) outsiders: Vec<Outsider>,
    /// The CAs and secrets whose round 3 is complete.
    pub(super) removed: Vec<CaId>,
    names: usize,
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let now = SystemTime::UNIX_EPOCH + 22_000 * DAY;
        let policy = Policy {
            lifetime: DAY * (240 + rng.below(125) as u32),
            grace: DAY * (100 + rng.below(265) as u32),
        };
        let root = if rng.below(5) == 0 {
            Root::Secret(Secret::generate(&pki::cluster()).unwrap())
        } else {
            Root::Ca(Ca::new(now - DAY, DAY * (400 + rng.below(3_000) as u32)))
        };

        Self {
            rng,
            tally: BTreeMap::new(),
            now,
            instant: Instant::now(),
            policy,
            hosts: Vec::new(),
            token_dir: match &root {
                Root::Ca(ca) => Some(CaDir::new(std::slice::from_ref(ca))),
                Root::Secret(_) => None,
            },
            root,
            rotation: None,
            list: List::default(),
            token: None,
            outsiders: Vec::new(),
            removed: Vec::new(),
            names: 0,
        }
    }

    pub(super) fn play(&mut self) -> Result<(), String> {
        let began_at = self.now;
        let day = |world: &Self| world.now.duration_since(began_at).unwrap().as_secs() / 86_400;

        self.found().map_err(|why| format!("day 0: {why}"))?;
        while self.now < began_at + LENGTH {
            self.step()
                .map_err(|why| format!("day {}: {why}", day(self)))?;
        }
        Ok(())
    }

    fn found(&mut self) -> Result<(), String> {
        for _ in 0..self.rng.below(3) {
            self.add_issuer()?;
        }
        while self.hosts.len() < 3 {
            self.add_member()?;
        }
        Ok(())
    }

    fn step(&mut self) -> Result<(), String> {
        let step = Duration::from_secs(self.rng.between(DAY, MAX_STEP).as_secs());
        self.now += step;
        self.instant += step;

        for index in 0..self.hosts.len() {
            self.poll(index);
        }
        self.check_renewals()?;
        if matches!(&self.root, Root::Ca(ca) if ca.not_after < self.now + MAX_STEP) {
            for index in self.running() {
                self.reload(index);
                self.check_warnings(index)?;
            }
        }

        self.happen()?;
        self.advance_rotation()?;
        self.check_members()
    }

    pub(super) fn count(&mut self, what: &'static str) {
        *self.tally.entry(what).or_default() += 1;
    }

    /// Adds a host, and returns its index.
    pub(super) fn add_host(&mut self, disk: Disk) -> usize {
        self.names += 1;
        let storages = [
            Storage::Both,
            Storage::Both,
            Storage::State,
            Storage::Nothing,
        ];
        let storage = storages[self.rng.index(storages.len())];
        let name = format!("n{}", self.names).parse().unwrap();
        self.hosts.push(Host::new(name, storage, disk));
        self.hosts.len() - 1
    }

    /// Returns the token for new hosts, and makes one if the last has expired or is withdrawn.
    pub(super) fn current_token(&mut self) -> Option<JoinToken> {
        if self
            .token
            .as_ref()
            .is_none_or(|it| it.expires() <= self.now)
        {
            self.token = self.token_dir.as_ref().map(|dir| self.token_from(dir));
        }
        self.token.clone()
    }

    pub(super) fn token_from(&self, dir: &CaDir) -> JoinToken {
        let scope = TokenScope::Prefix("web".parse().unwrap());
        dir.issuer.join_token(&scope, 200 * DAY, self.now).unwrap()
    }

    pub(super) fn running(&self) -> Vec<usize> {
        let mut indices: Vec<usize> = (0..self.hosts.len()).collect();
        indices.retain(|index| self.hosts[*index].process.is_some());
        indices
    }

    /// Returns the running issuers, in random order.
    pub(super) fn issuers(&mut self) -> Vec<usize> {
        let mut indices = self.running();
        indices.retain(|index| self.hosts[*index].own().unwrap().issuer().is_some());
        self.rng.shuffle(&mut indices);
        indices
    }

    /// Starts a host, and checks that it has a reason if it fails. Returns whether it runs.
    pub(super) fn start(&mut self, index: usize) -> Result<bool, String> {
        let had_identity = self.hosts[index].disk.stored.is_some();
        if !had_identity && self.hosts[index].disk.token.is_some() {
            self.hosts[index].disk.token = self.current_token();
        }

        match self.try_start(index) {
            Ok(()) => {
                self.hosts[index].stop = None;
                Ok(true)
            }
            Err(refusal) => {
                self.count("refused_starts");
                self.check_refusal(index, had_identity, &refusal)?;
                Ok(false)
            }
        }
    }

    fn try_start(&mut self, index: usize) -> Result<(), Refusal> {
        let wall = self.hosts[index].wall(self.now);
        let mut in_memory = None;
        loop {
            let mut inputs = self.hosts[index].inputs(&self.list, self.policy);
            inputs.stored = inputs.stored.or(in_memory);
            let decision =
                decide(&inputs, wall).map_err(|why| Refusal::Conflict(why.to_string()))?;

            let first = match decision.plan {
                Plan::Start(own, step) => return self.run(index, *own, step, decision.warnings),
                Plan::Found(identity) => identity,
                Plan::Join(token) => {
                    let applicant = Applicant::join(&token, inputs.trusted.as_ref(), None).unwrap();
                    let identity = self.enroll(&applicant, token.cas()[0], wall)?;
                    self.count("joins");
                    identity
                }
            };
            if self.hosts[index].storage != Storage::Nothing {
                self.hosts[index].store(&first);
            }
            in_memory = Some(first);
        }
    }

    fn run(
        &mut self,
        index: usize,
        mut own: Credentials,
        step: Step,
        warnings: Vec<Warning>,
    ) -> Result<(), Refusal> {
        let wall = self.hosts[index].wall(self.now);
        let renewed = match step {
            Step::Ready => None,
            Step::SignOwn => Some(own.sign_own(self.policy, &self.list.entries, wall).unwrap()),
            Step::AwaitRenewal | Step::TryRenewal => {
                let Some(ca) = own.chain().first() else {
                    return Err(Refusal::Conflict("it does not trust itself".to_owned()));
                };
                let applicant = Applicant::renew(own.identity()).unwrap();
                let identity = self.enroll(&applicant, *ca, wall)?;
                self.count("renewals_at_start");
                Some(identity)
            }
        };

        let host = &mut self.hosts[index];
        let mut renewal = Renewal::new(self.instant, self.rng.u64() as u8);
        if let Some(identity) = renewed {
            renewal.handle_saved(self.instant, wall, None, host.save_renewed(&identity));
            own = own.with_identity(identity).unwrap();
        }

        if host.storage != Storage::Nothing {
            host.disk.roster = Some(Roster {
                node: own.identity().node().clone(),
                cluster: pki::cluster(),
                has_issuers: host.disk.roster.as_ref().is_some_and(|it| it.has_issuers),
            });
        }
        host.process = Some(Process {
            own,
            renewal,
            counter: Counter::new(self.policy),
            denials: Denials::from_notes(&host.disk.denied_keys),
            denied: nodosum::trust::DenyList::default(),
            warnings,
            reload_error: None,
            sees_issuers: false,
        });

        // A program that links the library may set its deny-list only after the start.
        host.apply(&List::default(), &[]);
        host.apply(&self.list, &[]);
        Ok(())
    }

    /// Asks members as a node does that is no member yet, or no longer. `ca` has signed its proof.
    fn enroll(
        &mut self,
        applicant: &Applicant,
        ca: CaId,
        wall: SystemTime,
    ) -> Result<Identity, Refusal> {
        let mut last = Setback::Refused(IssuerRefusal::NoIssuer);
        if !self.has_seed(&applicant.trusted().ids(), ca, wall) {
            return Err(Refusal::NoCertificate(ca, last));
        }

        // Only a choice among issuers makes another attempt differ.
        let attempts = if self.healthy_issuer(ca).is_some() {
            MAX_ATTEMPTS
        } else {
            1
        };
        for _ in 0..attempts {
            let reply = ask_in_turn(self.issuers(), |issuer| {
                self.answer(issuer, applicant).map_err(Setback::Refused)
            });
            let reply = reply.map_err(|setback| match setback {
                Setback::Refused(refusal) => refusal,
                other => unreachable!("{other}"),
            });

            last = match applicant.accept(reply, wall) {
                Ok(identity) => return Ok(identity),
                Err(setback) => setback,
            };
            if matches!(last, Setback::Unusable(_)) {
                self.count("unusable_replies");
            }
            if last.final_refusal().is_some() {
                break;
            }
        }
        Err(Refusal::NoCertificate(ca, last))
    }

    /// Returns whether the handshake with some member succeeds, for a stranger who trusts `trusted`.
    fn has_seed(&self, trusted: &[CaId], ca: CaId, wall: SystemTime) -> bool {
        self.hosts.iter().filter_map(Host::own).any(|seed| {
            let identity = seed.identity();
            seed.trusted().contains(&ca)
                && trusted.contains(&seed.chain()[0])
                && (identity.not_before()..identity.not_after()).contains(&wall)
        })
    }

    pub(super) fn answer(&mut self, issuer: usize, applicant: &Applicant) -> Reply {
        let wall = self.hosts[issuer].wall(self.now);
        let process = self.hosts[issuer].process.as_mut().unwrap();
        let request = applicant.request();
        let issued =
            process
                .counter
                .answer(self.instant, wall, &process.own, &process.denied, request)?;
        Ok(issued.grant)
    }

    pub(super) fn stop(&mut self, index: usize) {
        // A node reviews its settings every minute.
        self.reload(index);
        let host = &mut self.hosts[index];
        let wall = host.wall(self.now);
        if let Some(process) = host.process.take() {
            host.stop = Some(Stop {
                at: self.now,
                was_warned: process.warns(wall) || wall != self.now,
            });
        }
    }

    pub(super) fn reload(&mut self, index: usize) {
        let host = &mut self.hosts[index];
        let wall = host.wall(self.now);
        let inputs = host.inputs(&self.list, self.policy);
        let Some(process) = &mut host.process else {
            return;
        };

        process.reload_error = match decide(&inputs, wall) {
            Ok(decision) => {
                let Plan::Start(own, step) = decision.plan else {
                    unreachable!("a running node gets no first identity");
                };
                process.warnings = decision.warnings;
                // The decision has checked a certificate that is ready.
                let error = match step {
                    Step::Ready => None,
                    _ => own.identity().check(wall).err(),
                };
                if error.is_none() {
                    process.install(self.instant, *own);
                }
                error.map(|error| error.to_string())
            }
            Err(conflict) => Some(conflict.to_string()),
        };

        for warning in process.warnings.clone() {
            match warning {
                Warning::Idle(_) => self.count("idle_issuers"),
                Warning::CaExpires(_) => self.count("ca_warnings"),
                Warning::NeedsRenewal(_)
                | Warning::Leftover(_)
                | Warning::UnusedToken(_)
                | Warning::BareFingerprints(_) => {}
            }
        }
    }

    /// Lets a host look at its clock, and do what its core asks for.
    pub(super) fn poll(&mut self, index: usize) {
        let issuers = self.issuers();
        let host = &mut self.hosts[index];
        let wall = host.wall(self.now);
        let Some(process) = &mut host.process else {
            return;
        };
        if !issuers.is_empty() && !process.sees_issuers {
            process.sees_issuers = true;
            process.renewal.handle_issuer(self.instant);
            if let Some(roster) = &mut host.disk.roster {
                roster.has_issuers = true;
            }
        }

        // Timers and quotas have passed by then.
        self.instant += Duration::from_secs(60);
        let own = process.own.clone();
        let obtained = match process.renewal.poll(self.instant, wall, &own, true) {
            None => return,
            Some(Action::Save) => return self.save(index, None),
            Some(Action::SignOwn) => own.sign_own(self.policy, &process.denied, wall),
            Some(Action::Ask) if issuers.is_empty() => {
                Err(Setback::Refused(IssuerRefusal::NoIssuer))
            }
            Some(Action::Ask) => {
                let applicant = Applicant::renew(own.identity()).unwrap();
                ask_in_turn(issuers, |issuer| {
                    applicant.accept(self.answer(issuer, &applicant), wall)
                })
            }
        };

        let host = &mut self.hosts[index];
        let process = host.process.as_mut().unwrap();
        match obtained.and_then(|renewed| own.with_renewed(&renewed, wall)) {
            Ok(renewed) => {
                let identity = renewed.identity().clone();
                process.install(self.instant, renewed);
                host.earlier = Some(own.identity().clone());
                self.count("renewals");
                self.save(index, Some(&identity));
            }
            Err(setback) => {
                process.renewal.handle_failed(self.instant, setback);
            }
        }
    }

    fn save(&mut self, index: usize, renewed: Option<&Identity>) {
        let host = &mut self.hosts[index];
        let wall = host.wall(self.now);
        let identity = host.own().unwrap().identity().clone();
        let saved = host.save_renewed(&identity);
        let is_unsaved = saved == Err(Unsaved::NoPlace);

        let process = host.process.as_mut().unwrap();
        process
            .renewal
            .handle_saved(self.instant, wall, renewed, saved);
        if is_unsaved {
            self.count("unsaved");
        }
    }
}
