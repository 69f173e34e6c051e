//! The three rounds of the manual. The operator reaches only some hosts at a time, and goes on when
//! the real check of the round names nobody.

use std::{collections::BTreeMap, mem, rc::Rc, slice};

use nodosum::{
    Secret,
    unversioned::{
        Silence,
        credentials::{Round, Target, laggards},
    },
};

use super::{
    Root, Simulation, Verdict, draw_ca_lifetime,
    host::{Disk, Storage, WallClock},
    invariants::Outsider,
    pki::{self, Ca, CaDir, DAY},
};
use crate::worlds::random::Draw as _;

#[derive(Clone)]
pub(super) struct Rotation {
    pub(super) new: Root,
    round: Round,
    /// True if the old key is stolen, so that the issuers must not accept it in round 2.
    is_stolen: bool,
    /// The operator stops for ever before this round.
    gives_up_at: Option<Round>,
}

impl Simulation {
    pub(super) fn begin_rotation(&mut self) {
        if self.rotation.is_some() {
            return;
        }
        let new = if matches!(self.root, Root::Secret(_)) && self.rng.one_in(2) {
            Root::Secret(Secret::generate(&pki::cluster()).unwrap())
        } else {
            let valid_for = draw_ca_lifetime(&mut self.rng);
            Root::Ca(Ca::new(self.time.now() - DAY, valid_for))
        };

        if let (Root::Ca(old), Root::Ca(new)) = (&self.root, &new) {
            self.hand_out_token(CaDir::new(&[old.clone(), new.clone()]));
        }
        self.rotation = Some(Rotation {
            new,
            round: Round::Trust,
            is_stolen: self.rng.one_in(3),
            gives_up_at: match self.rng.below(12) {
                0 => Some(Round::Switch),
                1 => Some(Round::Remove),
                _ => None,
            },
        });
    }

    fn hand_out_token(&mut self, dir: CaDir) {
        self.token_dir = Some(dir);
        self.token = None;
    }

    pub(super) fn advance_rotation(&mut self) -> Verdict {
        let Some(rotation) = self.rotation.clone() else {
            return Ok(());
        };
        if rotation.gives_up_at == Some(rotation.round) {
            return Ok(());
        }

        let mut reached = self.lagging(&rotation);
        reached.retain(|_| !self.rng.one_in(5));
        // From the end, because a host may be given up.
        for index in reached.into_iter().rev() {
            self.do_round(index, &rotation)?;
        }
        if !self.lagging(&rotation).is_empty() {
            self.count("lags");
            return Ok(());
        }

        let round = match rotation.round {
            Round::Trust => Round::Switch,
            Round::Switch => Round::Remove,
            Round::Remove => return self.end_rotation(rotation),
        };
        if round == Round::Remove
            && let Root::Ca(new) = &rotation.new
        {
            self.hand_out_token(CaDir::new(slice::from_ref(new)));
        }
        self.rotation = Some(Rotation { round, ..rotation });
        Ok(())
    }

    /// Returns the hosts that `nodosum tls status` names.
    fn lagging(&self, rotation: &Rotation) -> Vec<usize> {
        let mut reports = BTreeMap::new();
        for host in &self.hosts {
            let report = match &host.process {
                Some(it) => {
                    Ok(it
                        .renewal
                        .report(&it.own, it.reload_error.clone(), it.save_error.clone()))
                }
                None => Err(Silence::Dead),
            };
            reports.insert(host.name.clone(), report);
        }

        let target = Target {
            cas: vec![rotation.new.id()],
            ..Target::default()
        };
        let lags = laggards(&reports, rotation.round, &target);
        (0..self.hosts.len())
            .filter(|index| lags.contains_key(&self.hosts[*index].name))
            .collect()
    }

    fn do_round(&mut self, index: usize, rotation: &Rotation) -> Verdict {
        self.log(format_args!(
            "round {:?} at {}",
            rotation.round, self.hosts[index].name
        ));

        let host = &mut self.hosts[index];
        let Some(process) = &host.process else {
            return self.start_or_replace(index);
        };

        // The operator mends what the command names.
        if process.reload_error.is_some() {
            host.clock = WallClock::Right;
            self.poll(index);
            self.reload(index);
            let process = self.hosts[index].process.as_ref().unwrap();
            if process.reload_error.is_some() {
                self.hosts.remove(index);
            }
            return Ok(());
        }
        if host.storage == Storage::Nothing && host.disk.stored.is_some() {
            host.storage = Storage::State;
        }

        match rotation.round {
            Round::Trust => self.trust(index, &[self.root.clone(), rotation.new.clone()]),
            Round::Switch => self.switch(index, rotation),
            Round::Remove => {
                // At first, the operator may forget an issuer's directory.
                if let (Some(dir), Root::Ca(new)) = (&mut host.disk.ca, &rotation.new)
                    && !self.rng.one_in(3)
                {
                    *dir = CaDir::new(slice::from_ref(new));
                }
                self.trust(index, slice::from_ref(&rotation.new));
            }
        }
        self.poll(index);
        Ok(())
    }

    /// Gives a host these secrets and this `ca.pem`.
    fn trust(&mut self, index: usize, roots: &[Root]) {
        let disk = &mut self.hosts[index].disk;
        let mut cas = Vec::new();
        disk.secrets.clear();
        for root in roots {
            match root {
                Root::Secret(secret) => disk.secrets.push(secret.clone()),
                Root::Ca(ca) => cas.push(ca.clone()),
            }
        }
        if !cas.is_empty() {
            disk.trusted = Some(pki::bundle(&cas));
        }
        self.reload(index);
    }

    fn switch(&mut self, index: usize, rotation: &Rotation) {
        let Root::Ca(new) = &rotation.new else {
            return self.trust(index, &[rotation.new.clone(), self.root.clone()]);
        };
        let is_issuer = self.hosts[index].disk.ca.is_some();

        // At first, the operator may take an issuer for an ordinary node.
        if is_issuer && !self.rng.one_in(4) {
            let mut cas = vec![new.clone()];
            if !rotation.is_stolen
                && let Root::Ca(old) = &self.root
            {
                cas.push(old.clone());
            }
            self.hosts[index].disk.ca = Some(CaDir::new(&cas));
            self.reload(index);
            if !rotation.is_stolen {
                return;
            }
        }

        if !is_issuer && !rotation.is_stolen && !self.rng.one_in(4) && !self.issuers().is_empty() {
            let process = self.hosts[index].process.as_mut().unwrap();
            process.renewal.handle_request(self.time.instant());
            return;
        }
        self.certify(index, new);
        self.reload(index);
    }

    fn end_rotation(&mut self, rotation: Rotation) -> Verdict {
        self.rotation = None;
        let old = mem::replace(&mut self.root, rotation.new.clone());
        self.removed.push(old.id());

        match (old, rotation.new) {
            (Root::Ca(old), Root::Ca(new)) => {
                self.count(if rotation.is_stolen {
                    "stolen_cas"
                } else {
                    "new_cas"
                });
                self.misuse_old_ca(old, new)?;
            }
            (Root::Secret(_), Root::Ca(_)) => self.count("moves_to_a_ca"),
            (_, Root::Secret(_)) => self.count("new_secrets"),
        }
        Ok(())
    }

    /// Tries the ways in which a removed CA could come back.
    fn misuse_old_ca(&mut self, old: Rc<Ca>, new: Rc<Ca>) -> Verdict {
        let thief = "thief".parse().unwrap();
        self.outsiders.push(Outsider::Key {
            proof: old.certify(&thief, &pki::new_key(), self.time.now(), 1_000 * DAY),
            witnesses: None,
        });
        let of_old = self.token_from(&CaDir::new(&[old.clone(), new.clone()]));
        self.outsiders.push(Outsider::Token(of_old));

        // For a moment, a tool puts the old CA back into an issuer's directory. Somebody makes a
        // token from that.
        let both = CaDir::new(&[new, old]);
        if let Some(&issuer) = self.issuers().first() {
            let right = self.hosts[issuer].disk.ca.replace(both.clone());
            self.reload(issuer);
            self.check_outsider(self.outsiders.len() - 1, issuer)?;
            self.hosts[issuer].disk.ca = right;
            self.reload(issuer);
        }

        self.token = Some(self.token_from(&both));
        let index = self.add_host(Disk {
            token: self.token.clone(),
            ..Disk::default()
        });
        self.start_or_replace(index)
    }
}
