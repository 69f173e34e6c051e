//! What happens to the sites: restarts, sick disks, denials, and the replacement of the root by
//! cross-signing.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime},
};

use nodosum::{
    Fingerprint,
    unversioned::{
        Rng, Silence, TrustReport,
        credentials::{Credentials, Renewal, Round, Target, laggards, relied_on},
    },
};

use super::{
    Sites,
    disk::Health,
    hierarchy::{Stage, denial_of},
    process::Process,
};
use crate::worlds::random::Draw as _;

/// The manual asks that all nodes get a denial within 5 s.
const RELOAD_SPREAD_MILLIS: u64 = 4_000;

impl Sites<'_> {
    pub(super) fn inject(&mut self, mut rng: Rng) {
        let members = self.members();
        let host = rng.pick(&members);
        match rng.below(12) {
            0..=2 => self.restart(host, rng.millis(0..12_000)),
            3 => {
                self.count("mass_restarts");
                for host in members {
                    self.restart(host, rng.millis(0..3_000));
                }
            }
            4 | 5 => {
                let fault = rng.pick(&[Health::Full, Health::Hanging]);
                let until = self.now + rng.millis(2_000..60_000);
                self.hosts[host].disk.break_until(fault, until);
                self.restart(rng.pick(&members), rng.millis(0..3_000));
            }
            6 => {
                let denial = denial_of(self.hosts[host].identity.certificate_der());
                self.deny(&denial, &[host], &mut rng);
            }
            7..=9 => self.deny_ca_above(host, &mut rng),
            _ => {
                if self.stage == Stage::OldRoot && !self.hierarchy.trusts_sites {
                    self.hand_out(Stage::BothRoots);
                }
            }
        }
    }

    fn restart(&mut self, host: usize, downtime: Duration) {
        self.log(format_args!("{} crashes", self.hosts[host].name));
        for peer in 0..self.hosts.len() {
            self.disconnect(host, peer);
        }
        self.hosts[host].process = None;
        self.hosts[host].starts_at = self.now + downtime;
    }

    fn deny_ca_above(&mut self, host: usize, rng: &mut Rng) {
        let index = self.hosts[host].leaf.site;
        let site = &self.hierarchy.sites[index];
        let mut below = self.members();
        below.retain(|host| self.hosts[*host].leaf.site == index);

        // A CA in `ca.pem` is removed from there, not denied.
        let denial = match &site.region {
            Some(region) if self.hierarchy.trusts_sites || rng.one_in(2) => region.denial(),
            _ => site.ca.denial(),
        };

        if self.hierarchy.trusts_sites {
            // No node can know a CA that nobody has shown it. The first host of each site shows the
            // whole chain.
            let mut processes = self.processes();
            let Some(witness) = processes.find(|it| it.links.contains_key(&index)) else {
                return;
            };
            let is_refused = witness.table.denied_above_trusted(&denial).is_some();
            drop(processes);
            if is_refused {
                self.count("refused_lists");
                return;
            }
        }

        let is_oversized = site.is_oversized;
        if self.deny(&denial, &below, rng) {
            self.count("denied_cas");
            if is_oversized {
                self.count("denied_oversized_cas");
            }
        }
    }

    /// Returns false if too few members would remain.
    fn deny(&mut self, denial: &BTreeSet<Fingerprint>, denied: &[usize], rng: &mut Rng) -> bool {
        if self.members().len() < denied.len() + 2 {
            return false;
        }
        for &host in denied {
            self.log(format_args!("{} is denied", self.hosts[host].name));
            self.hosts[host].is_outsider = true;
        }

        // In half of the cases, all members restart before any of them has made a new key.
        let is_cut_short = rng.one_in(2);
        for host in self.members() {
            self.hosts[host].list.extend(denial);
            let reloads_at = self.now + rng.millis(0..RELOAD_SPREAD_MILLIS);
            self.hosts[host].reloads_at = Some(reloads_at);
            if is_cut_short {
                let crashes_at = self.now + rng.millis(0..5_000);
                self.crashes.push((crashes_at, host));
            }
        }
        true
    }

    pub(super) fn crash_those_due(&mut self) {
        while let Some(next) = self.crashes.iter().position(|(at, _)| *at <= self.now) {
            let (_, host) = self.crashes.remove(next);
            let downtime = self.rng.millis(0..1_500);
            self.restart(host, downtime);
        }
    }

    fn hand_out(&mut self, stage: Stage) {
        self.log(format_args!("the operator hands out {stage:?}"));
        self.stage = stage;
        for index in self.members() {
            let host = &mut self.hosts[index];
            host.identity = self.hierarchy.identity(&host.leaf, stage);
            host.stage = stage;
            host.reloads_at
                .get_or_insert_with(|| self.now + self.rng.millis(0..RELOAD_SPREAD_MILLIS));
        }
    }

    /// Begins the next round as soon as `nodosum tls status` confirms the present one.
    pub(super) fn advance_rotation(&mut self) {
        let (round, next) = match self.stage {
            Stage::BothRoots => (Round::Trust, Stage::CrossSigned),
            Stage::CrossSigned => (Round::Switch, Stage::NewRoot),
            Stage::OldRoot | Stage::NewRoot => return,
        };
        if !std::mem::take(&mut self.has_news) {
            return;
        }

        let mut reports = BTreeMap::new();
        for host in self.members() {
            let host = &self.hosts[host];
            let report = host.process.as_ref().map(|it| self.report_of(it));
            reports.insert(host.name.clone(), report.ok_or(Silence::Dead));
        }

        let target = Target {
            cas: vec![self.hierarchy.new_root.id()],
            ..Target::default()
        };
        if laggards(&reports, round, &target).is_empty() {
            self.hand_out(next);
            if next == Stage::NewRoot {
                self.count("cross_signings");
            }
        }
    }

    fn report_of(&self, process: &Process) -> TrustReport {
        let own = Credentials::new(process.identity.clone(), None, SystemTime::now()).unwrap();
        let sites = process.links.keys().map(|peer| self.hosts[*peer].leaf.site);
        let signers = sites.map(|site| self.hierarchy.sites[site].ca.id());
        TrustReport {
            of_members: relied_on(signers, &process.table.anchors()),
            ..Renewal::new(self.now, 0).report(&own, None, None)
        }
    }
}
