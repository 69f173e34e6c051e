//! What happens to the hosts, and what the operator does outside a rotation.

#![allow(clippy::unwrap_used, reason = "a broken invariant fails the run")]

use std::slice;

use nodosum::{CertificateSource, Fingerprint, Identity, Secret};

use super::{
    check::Outsider,
    host::{Clock, Disk, Host, Storage},
    pki::{self, Ca, CaDir, DAY},
    world::{Root, World},
};

/// More hosts would only take longer.
const MAX_HOSTS: usize = 5;

impl World {
    pub(super) fn happen(&mut self) -> Result<(), String> {
        if self.hosts.len() < 2 {
            return self.add_member();
        }
        let index = self.rng.index(self.hosts.len());
        if self.hosts[index].process.is_none() && self.rng.below(2) == 0 {
            return self.start_or_replace(index);
        }

        match self.rng.below(20) {
            0..=3 => {
                self.restart(index)?;
            }
            4 => self.stop(index),
            5 | 6 => self.set_clock(index),
            7 => self.add_member()?,
            8 => self.add_issuer()?,
            9 | 10 => self.join()?,
            11 => self.lose_volume(index)?,
            12 => self.deny(index),
            13 => self.close_token(),
            14 => self.lend_secret(index)?,
            15 => self.misplace_ca(index)?,
            16 | 17 => self.renew_by_hand(),
            _ => self.begin_rotation(),
        }
        self.try_outsider()
    }

    fn restart(&mut self, index: usize) -> Result<(), String> {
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
    pub(super) fn start_or_replace(&mut self, index: usize) -> Result<(), String> {
        if !self.start(index)? {
            self.hosts.remove(index);
        }
        Ok(())
    }

    /// Returns whether the operator adds a host by hand now. During a rotation, only tokens do.
    fn may_add(&self) -> bool {
        self.hosts.len() < MAX_HOSTS && self.rotation.is_none()
    }

    pub(super) fn add_member(&mut self) -> Result<(), String> {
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
        host.earlier = Some(ca.certify(name, &key, self.now - lifetime, lifetime));
        let mut identity = ca.certify(name, &key, self.now, lifetime);

        // The host keeps the CAs that it trusts.
        let running = host.own().map(|own| own.identity());
        if let Some(before) = host.disk.stored.as_ref().or(running) {
            identity = identity.trusting_only(before.trusted());
        }
        host.store(&identity);
    }

    pub(super) fn add_issuer(&mut self) -> Result<(), String> {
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

    pub(super) fn join(&mut self) -> Result<(), String> {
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
        if let Some(wrong) = self.hosts.iter_mut().find(|it| it.clock != Clock::Right)
            && self.rng.below(2) == 0
        {
            wrong.clock = Clock::Right;
            return;
        }

        // An issuer's clock matters most.
        let index = self.issuers().first().copied().unwrap_or(index);
        self.count("wrong_clocks");
        self.hosts[index].clock = match self.rng.below(3) {
            0 => Clock::Behind(self.rng.between(DAY / 24, 20 * DAY)),
            1 => Clock::Ahead(self.rng.between(DAY / 24, DAY)),
            _ => Clock::Ahead(self.rng.between(DAY, 500 * DAY)),
        };
    }

    fn lose_volume(&mut self, index: usize) -> Result<(), String> {
        if self.rotation.is_some() {
            return Ok(());
        }
        self.count("lost_volumes");
        self.stop(index);

        let host = &mut self.hosts[index];
        if self.rng.below(2) == 0 {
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
        let known = self.hosts.iter().filter_map(Host::own);
        let known: Vec<Identity> = known.map(|own| own.identity().clone()).collect();
        for host in &mut self.hosts {
            host.apply(&self.list, &known);
        }
    }

    /// A host trusts a secret for a moment, as after the move to a CA.
    fn lend_secret(&mut self, index: usize) -> Result<(), String> {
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

    /// The operator gives an issuer a new CA without round 1, and takes that back after a renewal and a restart.
    fn misplace_ca(&mut self, index: usize) -> Result<(), String> {
        let host = &mut self.hosts[index];
        let Some(right) = host.disk.ca.clone() else {
            return Ok(());
        };
        // Without a directory, the issuer would start as the first node of another cluster.
        if host.process.is_none() || host.disk.stored.is_none() {
            return Ok(());
        }

        let mut cas = right.cas.clone();
        cas.insert(0, Ca::new(self.now, 3_000 * DAY));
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

    /// The operator acts on warnings: renews hand-made certificates that are due, and adds state directories.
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
            let is_due = self.now >= identity.renewal_due();
            if is_due && identity.source() == CertificateSource::Manual && self.rotation.is_none() {
                self.count("hand_renewals");
                self.certify(index, &ca);
                self.reload(index);
            }
        }
    }
}
