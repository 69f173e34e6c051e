//! A host of a site, and what its reactor does around the cores.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Instant,
};

use nodosum::{
    Fingerprint, Identity, KeyId, NodeId,
    unversioned::{
        Rng,
        credentials::Rekey,
        trust::{Certificates, Keyring, denies_chain},
    },
};

use super::{
    disk::{Disk, Writer},
    hierarchy::{Leaf, Stage},
};

pub(super) struct Host {
    pub(super) name: NodeId,
    pub(super) leaf: Leaf,
    pub(super) stage: Stage,
    pub(super) identity: Identity,
    pub(super) list: BTreeSet<Fingerprint>,
    pub(super) disk: Disk,
    pub(super) has_state_dir: bool,
    pub(super) process: Option<Process>,
    pub(super) starts_at: Instant,
    /// When the process reads its files next.
    pub(super) reloads_at: Option<Instant>,
    /// True if the operator has denied it. It then keeps all keys that it gets, and gets no more
    /// files.
    pub(super) is_outsider: bool,
    pub(super) known_keys: BTreeSet<KeyId>,
}

pub(super) struct Process {
    pub(super) stage: Stage,
    pub(super) identity: Identity,
    pub(super) presented: Vec<Vec<u8>>,
    pub(super) list: BTreeSet<Fingerprint>,
    pub(super) table: Certificates,
    pub(super) keyring: Keyring,
    /// How often the keyring has changed.
    pub(super) version: u64,
    pub(super) rekey: Rekey,
    pub(super) writer: Writer,
    /// By the index of the peer's host.
    pub(super) links: BTreeMap<usize, Link>,
}

pub(super) struct Link {
    /// What the peer has shown in the handshake.
    pub(super) chain: Vec<Vec<u8>>,
    /// The version of the peer's keyring that has arrived.
    pub(super) received: u64,
    /// Since when this process refuses the peer's newest key.
    pub(super) lags_since: Option<Instant>,
}

impl Process {
    pub(super) fn start(host: &Host, rng: &mut Rng) -> Self {
        let mut table = Certificates::new(&host.identity);
        table.deny(&Arc::new(host.list.clone()));
        if host.has_state_dir {
            table.learn_intermediates(&host.disk.intermediates);
        }

        Self {
            stage: host.stage,
            identity: host.identity.clone(),
            presented: host.identity.presented_der(),
            list: host.list.clone(),
            table,
            keyring: Keyring::new(),
            version: 0,
            rekey: Rekey::new(rng.u64() as u8, !host.list.is_empty()),
            writer: Writer::default(),
            links: BTreeMap::new(),
        }
    }

    pub(super) fn on_handshake(&mut self, now: Instant, peer: usize, chain: Vec<Vec<u8>>) {
        if !self.table.learn_intermediates(&chain[1..]).is_empty() {
            self.writer.save(now, self.table.intermediates());
        }
        self.links.insert(
            peer,
            Link {
                chain,
                received: 0,
                lags_since: None,
            },
        );
    }

    #[expect(deprecated, reason = "ring has no other generator that a seed repeats")]
    pub(super) fn rotate(&mut self, now: Instant, rng: &mut Rng) {
        let secret: Vec<u8> = (0..4).flat_map(|_| rng.u64().to_le_bytes()).collect();
        let random = ring::test::rand::FixedSliceRandom { bytes: &secret };
        self.keyring.rotate(&random).unwrap();
        self.on_keyring_changed(now);
    }

    /// Returns false if the offer is so far ahead that the peer must repeat it.
    pub(super) fn merge(&mut self, now: Instant, offer: &Keyring) -> bool {
        let newest_before = self.keyring.newest();
        let merged = self.keyring.merge(offer);
        if merged.changed {
            self.on_keyring_changed(now);
        }
        if !merged.ahead {
            self.rekey
                .handle_caught_up(now, &self.keyring, offer, newest_before);
        }
        !merged.ahead
    }

    fn on_keyring_changed(&mut self, now: Instant) {
        self.version += 1;
        self.rekey.handle_changed(now, &self.keyring);
    }

    /// Applies a deny-list, and returns the peers whose connections that closes.
    pub(super) fn deny(&mut self, now: Instant, list: &BTreeSet<Fingerprint>) -> Vec<usize> {
        let before = self.table.intermediates().len();
        self.table.deny(&Arc::new(list.clone()));
        self.list.clone_from(list);

        let mut closed = Vec::new();
        for (peer, link) in &self.links {
            if denies_chain(&link.chain, list) {
                closed.push(*peer);
            }
        }
        if self.table.intermediates().len() < before {
            self.writer.save(now, self.table.intermediates());
            closed.extend(self.on_ca_removed(now));
        }

        self.rekey.request(now, &self.keyring);
        closed
    }

    /// Applies new files, and returns the peers whose connections that closes.
    pub(super) fn renew(&mut self, now: Instant, identity: &Identity, stage: Stage) -> Vec<usize> {
        self.table.renew(identity);
        self.stage = stage;
        self.identity = identity.clone();
        self.presented = identity.presented_der();
        self.writer.save(now, self.table.intermediates());

        if stage == Stage::NewRoot {
            return self.on_ca_removed(now);
        }
        Vec::new()
    }

    fn on_ca_removed(&mut self, now: Instant) -> Vec<usize> {
        self.rekey.request(now, &self.keyring);

        let links = self.links.iter();
        let stale = links.filter(|(_, link)| !self.table.trusts_issuer_of(&link.chain[0]));
        stale.map(|(peer, _)| *peer).collect()
    }
}
