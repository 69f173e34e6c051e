//! What happens to the hosts, and what the operator does outside a rotation.

use std::{mem, slice};

use nodosum::{CertificateSource, Fingerprint, Identity, Secret, unversioned::Rng};

use super::{
    Root, Simulation, Verdict,
    host::{Disk, Host, Storage, WallClock},
    invariants::Outsider,
    pki::{self, Ca, CaDir, DAY},
};
use crate::worlds::random::Draw as _;

/// More hosts would only take longer.
const MAX_HOSTS: usize = 5;

#[derive(Debug, Clone, Copy)]
enum Act {
    Restart,
    Stop,
    SetClock,
    AddMember,
    AddIssuer,
    Join,
    LoseVolume,
    Deny,
    CloseToken,
    LendSecret,
    MisplaceCa,
    RenewByHand,
    BeginRotation,
}

impl Act {
    fn draw(rng: &mut Rng) -> Self {
        match rng.below(20) {
            0..=3 => Self::Restart,
            4 => Self::Stop,
            5 | 6 => Self::SetClock,
            7 => Self::AddMember,
            8 => Self::AddIssuer,
            9 | 10 => Self::Join,
            11 => Self::LoseVolume,
            12 => Self::Deny,
            13 => Self::CloseToken,
            14 => Self::LendSecret,
            15 => Self::MisplaceCa,
            16 | 17 => Self::RenewByHand,
            _ => Self::BeginRotation,
        }
    }
}

impl Simulation {
    /// Lets one random thing happen, which `rng` chooses.
    pub(super) fn inject(&mut self, number: usize, rng: Rng) -> Verdict {
        let background = mem::replace(&mut self.rng, rng);
        let verdict = self.act(number);
        self.rng = background;
        verdict
    }

    fn act(&mut self, number: usize) -> Verdict {
        if self.hosts.len() < 2 {
            self.log(format_args!("fault {number}: AddMember"));
            return self.add_member();
        }

        let index = self.rng.index(self.hosts.len());
        let name = &self.hosts[index].name;
        if self.hosts[index].process.is_none() && self.rng.one_in(2) {
            self.log(format_args!("fault {number}: Start at {name}"));
            return self.start_or_replace(index);
        }

        let act = Act::draw(&mut self.rng);
        self.log(format_args!("fault {number}: {act:?} at {name}"));
        match act {
            Act::Restart => self.restart(index)?,
            Act::Stop => self.stop(index),
            Act::SetClock => self.set_clock(index),
            Act::AddMember => self.add_member()?,
            Act::AddIssuer => self.add_issuer()?,
            Act::Join => self.join()?,
            Act::LoseVolume => self.lose_volume(index)?,
            Act::Deny => self.deny(index),
            Act::CloseToken => self.close_token(),
            Act::LendSecret => self.lend_secret(index)?,
            Act::MisplaceCa => self.misplace_ca(index)?,
            Act::RenewByHand => self.renew_by_hand(),
            Act::BeginRotation => self.begin_rotation(),
        }
        self.try_outsider()
    }

    fn restart(&mut self, index: usize) -> Verdict {
        self.count("restarts");
        self.reload(index);
        self.check_warnings(index)?;
        self.stop(index);
        if !self.start(index)? {
            self.hosts.remove(index);
            return Ok(());
        }

        // What an issuer has learned about denied keys must survive its restart.
        for outsider in 0..self.outsiders.len() {
            if let Outsider::Key {
                witnesses: Some(_), ..
            } = self.outsiders[outsider]
            {
                self.check_outsider(outsider, index)?;
            }
        }
        Ok(())
    }

    /// Starts a host. The operator gives up one that does not start.
    pub(super) fn start_or_replace(&mut self, index: usize) -> Verdict {
        if !self.start(index)? {
            self.hosts.remove(index);
        }
        Ok(())
    }

    /// Returns whether the operator adds a host by hand now. During a rotation, only tokens do.
    fn may_add(&self) -> bool {
        self.hosts.len() < MAX_HOSTS && self.rotation.is_none()
    }

    pub(super) fn add_member(&mut self) -> Verdict {
        if !self.may_add() {
            return Ok(());
        }
        let index = self.add_host(Disk::default());
        match self.root.clone() {
            Root::Secret(secret) => self.hosts[index].disk.secrets = vec![secret],
            Root::Ca(ca) => self.certify(index, &ca),
        }
        self.start_or_replace(index)
    }

    pub(super) fn certify(&mut self, index: usize, ca: &Ca) {
        let host = &mut self.hosts[index];
        let name = &host
            .own()
            .map_or(&host.name, |own| own.identity().node())
            .clone();
        let key = pki::new_key();
        // Some tools renew a certificate for the same key.
        let lifetime = self.policy.lifetime;
        host.earlier = Some(ca.certify(name, &key, self.time.now() - lifetime, lifetime));
        let mut identity = ca.certify(name, &key, self.time.now(), lifetime);

        // The host keeps the CAs that it trusts.
        let running = host.own().map(|own| own.identity());
        if let Some(before) = host.disk.stored.as_ref().or(running) {
            identity = identity.trusting_only(before.trusted());
        }
        host.store(&identity);
    }

    pub(super) fn add_issuer(&mut self) -> Verdict {
        let Root::Ca(ca) = &self.root else {
            return Ok(());
        };
        if !self.may_add() {
            return Ok(());
        }
        let index = self.add_host(Disk {
            ca: Some(CaDir::new(slice::from_ref(ca))),
            ..Disk::default()
        });
        self.start_or_replace(index)
    }

    fn join(&mut self) -> Verdict {
        let Some(token) = self.current_token() else {
            return Ok(());
        };
        if self.hosts.len() >= MAX_HOSTS {
            return Ok(());
        }
        let index = self.add_host(Disk {
            token: Some(token),
            ..Disk::default()
        });
        self.start_or_replace(index)
    }

    fn set_clock(&mut self, index: usize) {
        if let Some(wrong) = self
            .hosts
            .iter_mut()
            .find(|it| it.clock != WallClock::Right)
            && self.rng.one_in(2)
        {
            wrong.clock = WallClock::Right;
            return;
        }

        // An issuer's clock matters most.
        let index = self.issuers().first().copied().unwrap_or(index);
        self.count("wrong_clocks");
        self.hosts[index].clock = match self.rng.below(3) {
            0 => WallClock::Behind(self.rng.between(DAY / 24, 20 * DAY)),
            1 => WallClock::Ahead(self.rng.between(DAY / 24, DAY)),
            _ => WallClock::Ahead(self.rng.between(DAY, 500 * DAY)),
        };
    }

    fn lose_volume(&mut self, index: usize) -> Verdict {
        if self.rotation.is_some() {
            return Ok(());
        }
        self.count("lost_volumes");
        self.stop(index);

        let host = &mut self.hosts[index];
        if self.rng.one_in(2) {
            host.disk.stored = None;
            host.disk.trusted = None;
        } else {
            host.disk.renewed = None;
            host.disk.roster = None;
            host.disk.denied_keys.clear();
            host.has_lost_notes = true;
        }
        if let Some(stop) = &mut host.stop {
            stop.was_warned = true;
        }
        self.start_or_replace(index)
    }

    /// A thief has taken a host. The operator denies it, by one of the three kinds of entries.
    fn deny(&mut self, index: usize) {
        let host = &self.hosts[index];
        let Some(identity) = host.own().map(|own| own.identity().clone()) else {
            return;
        };
        // A deny-list does not stop the holder of a CA or a secret.
        if host.disk.ca.is_some() || !host.disk.secrets.is_empty() {
            return;
        }
        self.count("denials");

        let certificate = identity.certificate_fingerprint();
        let entry = match self.rng.below(3) {
            0 => identity.key_fingerprint(),
            1 => Fingerprint::of_node(identity.node()),
            _ => certificate,
        };
        self.list.entries.insert(entry);
        if entry == certificate {
            self.list.bare += 1;
        }
        self.apply_list();

        let stolen = self.hosts.remove(index);
        let mut witnesses = None;
        if entry == certificate {
            let running = self.hosts.iter().filter(|it| it.process.is_some());
            witnesses = Some(running.map(|it| it.name.clone()).collect());
        }
        let proof = stolen
            .earlier
            .filter(|earlier| earlier.key_fingerprint() == identity.key_fingerprint());
        self.outsiders.push(Outsider::Key {
            proof: proof.unwrap_or(identity),
            witnesses,
        });
    }

    fn close_token(&mut self) {
        let Some(token) = self.token.take() else {
            return;
        };
        self.count("closed_tokens");
        self.list.entries.insert(token.key_fingerprint());
        self.apply_list();
        self.outsiders.push(Outsider::Token(token));
    }

    fn apply_list(&mut self) {
        let known: Vec<Identity> = self
            .hosts
            .iter()
            .filter_map(Host::own)
            .map(|own| own.identity().clone())
            .collect();
        for host in &mut self.hosts {
            host.apply(&self.list, &known);
        }
    }

    /// A host trusts a secret for a moment, as after the move to a CA.
    fn lend_secret(&mut self, index: usize) -> Verdict {
        let host = &self.hosts[index];
        if host.process.is_none() || !host.disk.secrets.is_empty() || host.disk.ca.is_some() {
            return Ok(());
        }

        let secret = Secret::generate(&pki::cluster()).unwrap();
        self.removed.push(Root::Secret(secret.clone()).id());
        self.hosts[index].disk.secrets = vec![secret];
        self.reload(index);
        self.hosts[index].disk.secrets.clear();
        self.reload(index);
        self.check_members()
    }

    /// The operator gives an issuer a new CA without round 1, and takes that back after a renewal
    /// and a restart.
    fn misplace_ca(&mut self, index: usize) -> Verdict {
        let host = &mut self.hosts[index];
        let Some(right) = host.disk.ca.clone() else {
            return Ok(());
        };
        // Without a directory, the issuer would start as the first node of another cluster.
        if host.process.is_none() || host.disk.stored.is_none() {
            return Ok(());
        }

        let mut cas = right.cas.clone();
        cas.insert(0, Ca::new(self.time.now(), 3_000 * DAY));
        host.disk.ca = Some(CaDir::new(&cas));
        self.stop(index);
        if !self.start(index)? {
            self.hosts.remove(index);
            return Ok(());
        }
        self.poll(index);
        self.check_members()?;

        self.hosts[index].disk.ca = Some(right);
        self.reload(index);
        Ok(())
    }

    /// The operator acts on warnings: renews hand-made certificates that are due, and adds state
    /// directories.
    fn renew_by_hand(&mut self) {
        let Root::Ca(ca) = self.root.clone() else {
            return;
        };
        for index in self.running() {
            let host = &mut self.hosts[index];
            if host.storage == Storage::Nothing && host.disk.stored.is_some() {
                host.storage = Storage::State;
            }

            let identity = host.own().unwrap().identity();
            let is_due = self.time.now() >= identity.renewal_due();
            if is_due && identity.source() == CertificateSource::Manual && self.rotation.is_none() {
                self.count("hand_renewals");
                self.certify(index, &ca);
                self.reload(index);
            }
        }
    }
}
