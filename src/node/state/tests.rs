//! Plays random lives of a few owners against real watches, in virtual time.
//!
//! Each watch feeds a mirror. The mirror must equal `scan`, plus the entries that a model says are
//! kept. The model knows nothing of chunks or remnants, and judges each entry by itself.

#![expect(clippy::disallowed_methods, reason = "virtual time begins somewhere")]

use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::{names::BootId, observe::contact::Fate, rng::Rng, snapshot::state::Change};

const GRACE: Duration = Duration::from_secs(5);

/// Enough for several chunks, also under one prefix.
const KEYS: usize = 400;

type Place = (NodeId, String);

struct Owner {
    boot: BootId,
    map: Map,
    fate: Fate,
}

struct KeptEntry {
    value: Bytes,
    boot: Option<BootId>,
    grace_since: Option<Instant>,
}

struct Mirror {
    watch: StateWatch,
    prefix: &'static str,
    grace: Duration,
    keeps_missing: bool,
    entries: BTreeMap<Place, StateEntry>,
    /// What the watch should keep.
    kept: BTreeMap<Place, KeptEntry>,
}

impl Mirror {
    fn new(state: &State, rng: &mut Rng) -> Self {
        let prefix = ["", "1", "2", "25"][rng.index(4)];
        let grace = [Duration::ZERO, GRACE][rng.index(2)];
        let keeps_missing = rng.index(2) == 0;

        let mut watch = state.watch(prefix).with_grace(grace);
        if keeps_missing {
            watch = watch.keep_missing();
        }
        Self {
            watch,
            prefix,
            grace,
            keeps_missing,
            entries: BTreeMap::new(),
            kept: BTreeMap::new(),
        }
    }

    fn keep(&mut self, node: &NodeId, boot: Option<BootId>, key: &str, value: &Bytes) {
        if key.starts_with(self.prefix) {
            let entry = KeptEntry {
                value: value.clone(),
                boot,
                grace_since: None,
            };
            self.kept.insert((node.clone(), key.to_owned()), entry);
        }
    }

    fn review(&mut self, now: Instant, state: &State, owners: &BTreeMap<NodeId, Owner>) {
        let mut of_the_dead = Vec::new();
        self.kept.retain(|place @ (node, key), entry| {
            if state.get(node, key).is_some() {
                return false;
            }

            let fate = owners[node].fate;
            let is_retired = match fate {
                Fate::Living(boot) | Fate::Unheard(boot) => entry.boot != Some(boot),
                Fate::Left => true,
                Fate::Unknown => entry.boot.is_none(),
                Fate::Missing | Fate::Dead => false,
            };
            if is_retired {
                entry.grace_since.get_or_insert(now);
            }
            if entry.grace_since.is_some_and(|at| now < at + self.grace) {
                return true;
            }

            if self.keeps_missing && fate == Fate::Dead {
                of_the_dead.push(place.clone());
            }
            self.keeps_missing && matches!(fate, Fate::Missing | Fate::Unheard(_) | Fate::Dead)
        });

        if of_the_dead.len() < self.kept.len() || !state.scan(self.prefix).is_empty() {
            for place in of_the_dead {
                self.kept.remove(&place);
            }
        }
    }

    fn read(&mut self, seed: u64) {
        let is_signalled = !self.watch.receiver().is_empty();
        let changes = self.watch.try_recv().unwrap_or_default();
        assert!(is_signalled || changes.is_empty(), "seed {seed}: no signal");
        assert!(changes.is_sorted_by_key(|change| matches!(change, StateChange::Set(_))));

        for change in changes {
            let has_effect = match change {
                StateChange::Set(entry) => {
                    let place = (entry.node.clone(), entry.key.clone());
                    self.entries.insert(place, entry.clone()) != Some(entry)
                }
                StateChange::Removed { node, key } => self.entries.remove(&(node, key)).is_some(),
            };
            assert!(has_effect, "seed {seed}: a change changes nothing");
        }
    }

    fn expected(&self, state: &State) -> Vec<StateEntry> {
        let mut entries = state.scan(self.prefix);
        for ((node, key), kept) in &self.kept {
            entries.push(StateEntry {
                is_kept: self.keeps_missing,
                ..StateEntry::new(node, key, &kept.value)
            });
        }
        entries.sort_by(|one, other| (&one.node, &one.key).cmp(&(&other.node, &other.key)));
        entries
    }
}

/// Sets or removes a few keys, or many. Values repeat, so that changes also undo each other.
fn random_changes(rng: &mut Rng) -> Changes {
    let count = [1, 1, 5, KEYS][rng.index(4)];
    let removes_of_ten = [0, 3, 9][rng.index(3)];
    let mut changes = Changes::new();
    for _ in 0..count {
        let value = Bytes::from(rng.index(3).to_string());
        let is_set = rng.index(10) >= removes_of_ten;
        changes.insert(rng.index(KEYS).to_string(), is_set.then_some(value));
    }
    changes
}

struct World {
    rng: Rng,
    now: Instant,
    state: State,
    owners: BTreeMap<NodeId, Owner>,
    mirrors: Vec<Mirror>,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let state = State::new(NodeId::new("me").unwrap(), Arc::default());
        let mirrors = (0..4).map(|_| Mirror::new(&state, &mut rng)).collect();

        let mut owners = BTreeMap::new();
        for name in ["a", "b", "z"] {
            let owner = Owner {
                boot: BootId([0; 16]),
                map: Map::default(),
                fate: Fate::Unknown,
            };
            owners.insert(NodeId::new(name).unwrap(), owner);
        }
        Self {
            rng,
            now: Instant::now(),
            state,
            owners,
            mirrors,
        }
    }

    /// Replaces a watch, as a client does that reconnects with the entries that it has.
    fn replace_mirror(&mut self) {
        let index = self.rng.index(self.mirrors.len());
        let mut new = Mirror::new(&self.state, &mut self.rng);
        for ((node, key), entry) in &self.mirrors[index].entries {
            if new.keeps_missing && self.owners.contains_key(node) {
                new.watch
                    .inherit(node.clone(), key.clone(), entry.value.clone());
                new.keep(node, None, key, &entry.value);
            }
        }
        self.mirrors[index] = new;
    }

    fn write_own_map(&mut self) {
        let changes = random_changes(&mut self.rng);
        self.state.update(|own| own.changes = changes).unwrap();
    }

    fn write_map_of(&mut self, node: &NodeId) -> Change {
        let owner = self.owners.get_mut(node).unwrap();
        // A process that has left writes nothing more.
        if owner.fate == Fate::Left {
            owner.boot = BootId(u128::from(self.rng.u64()).to_be_bytes());
            owner.map = Map::default();
        }
        let edit = owner.map.prepare(random_changes(&mut self.rng)).unwrap();
        owner.map.commit(edit);
        owner.fate = Fate::Living(owner.boot);

        let boot = owner.boot;
        let map = Arc::new(owner.map.clone());
        Change::Arrived { boot, map }
    }

    fn drop_map_of(&mut self, node: &NodeId) -> Change {
        let owner = self.owners.get_mut(node).unwrap();
        if let Some(map) = self.state.snapshot().state.map(node) {
            for mirror in &mut self.mirrors {
                for (key, value) in map.scan("") {
                    mirror.keep(node, Some(owner.boot), key, value);
                }
            }
        }

        owner.fate = match self.rng.index(6) {
            0 | 1 => {
                owner.boot = BootId(u128::from(self.rng.u64()).to_be_bytes());
                owner.map = Map::default();
                Fate::Unheard(owner.boot)
            }
            _ if owner.fate == Fate::Left => Fate::Left,
            2 => Fate::Left,
            3 => Fate::Missing,
            4 => Fate::Dead,
            _ => Fate::Unknown,
        };
        Change::Dropped
    }

    fn step(&mut self) {
        let index = self.rng.index(self.owners.len());
        let node = self.owners.keys().nth(index).unwrap().clone();
        let mut changes = Vec::new();
        match self.rng.index(20) {
            0 => self.replace_mirror(),
            1 => self.write_own_map(),
            2..5 => self.now += self.rng.between(Duration::ZERO, GRACE),
            5..11 => changes.push((node.clone(), self.drop_map_of(&node))),
            _ => changes.push((node.clone(), self.write_map_of(&node))),
        }

        let store = &self.state.snapshot().state;
        store.show(self.now, changes, None, &BTreeSet::new(), |node| {
            self.owners[node].fate
        });
        for mirror in &mut self.mirrors {
            mirror.review(self.now, &self.state, &self.owners);
        }
    }
}

#[test]
fn a_mirror_of_a_watch_equals_a_scan_and_the_entries_that_are_kept() {
    let mut reads_with_kept = 0;
    let mut reads_without_kept = 0;
    for seed in 0..16 {
        let mut world = World::new(seed);
        for step in 0..100 {
            world.step();

            for mirror in &mut world.mirrors {
                // A slow reader skips moments.
                if world.rng.index(2) == 0 {
                    continue;
                }
                mirror.read(seed);
                let expected = mirror.expected(&world.state);
                let is_equal = mirror.entries.values().eq(&expected);
                assert!(is_equal, "seed {seed}, step {step}");

                if mirror.kept.is_empty() {
                    reads_without_kept += 1;
                } else {
                    reads_with_kept += 1;
                }
            }
        }
    }
    assert!(reads_with_kept > 500 && reads_without_kept > 500);
}
