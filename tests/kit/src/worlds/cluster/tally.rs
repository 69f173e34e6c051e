//! Counts what happened in a run or a campaign. A campaign fails if something that it should test
//! never happened.

use std::collections::BTreeMap;

use nodosum::unversioned::{cluster::Event, membership, mesh};

/// The counts by name. Counts that change very often have their own fields.
#[derive(Debug, Clone, Default)]
pub(crate) struct Tally {
    /// The events about members and connections.
    pub(crate) transitions: BTreeMap<&'static str, u64>,
    /// How often each fault really had an effect.
    pub(crate) faults: BTreeMap<&'static str, u64>,
    /// How many acts of each kind began. An act is a step in the script of a run, such as a crash.
    pub(crate) acts: BTreeMap<&'static str, u64>,
    /// All other counts.
    pub(crate) counts: BTreeMap<&'static str, u64>,
    pub(crate) datagrams: u64,
    pub(crate) bytes: u64,
    pub(crate) unopened: u64,
    pub(crate) frames: u64,
    pub(crate) pings: u64,
    pub(crate) dials: u64,
    /// The simulated seconds, added up over all nodes.
    pub(crate) node_seconds: u64,
}

impl Tally {
    pub(crate) fn fault(&mut self, name: &'static str) {
        *self.faults.entry(name).or_default() += 1;
    }

    pub(crate) fn began(&mut self, name: &'static str) {
        *self.acts.entry(name).or_default() += 1;
    }

    pub(crate) fn count(&mut self, name: &'static str) {
        *self.counts.entry(name).or_default() += 1;
    }

    pub(crate) fn add(&mut self, name: &'static str, number: u64) {
        *self.counts.entry(name).or_default() += number;
    }

    pub(crate) fn event(&mut self, event: &Event) {
        let name = match event {
            Event::Started => "started",
            Event::Met { .. } => "met",
            Event::Member(member) => match member {
                membership::Event::Up { .. } => "up",
                membership::Event::Suspect { .. } => "suspect",
                membership::Event::Alive { .. } => "refuted",
                membership::Event::Dead { .. } => "dead",
                membership::Event::Left { by: None, .. } => "left",
                membership::Event::Left { by: Some(_), .. } => "forced_out",
                membership::Event::Updated { .. } => "updated",
                membership::Event::Forgotten { .. } => "forgotten",
                membership::Event::NameConflict { .. } => "name_conflict",
                membership::Event::AddressConflict { .. } => "address_conflict",
                membership::Event::User(_) => "user_event",
            },
            Event::Peer(peer) => match peer {
                mesh::Event::Connected { .. } => "connected",
                mesh::Event::Replaced { .. } => "replaced",
                mesh::Event::Disconnected { .. } => "disconnected",
                mesh::Event::SeedReached { .. } => "seed_reached",
                mesh::Event::SeedFailed { .. } => "seed_failed",
                mesh::Event::JoinRoundOver { .. } => "join_round_over",
                mesh::Event::Alone { .. } => "alone",
                mesh::Event::SupersededBoot { .. } => "superseded_boot",
            },
        };
        *self.transitions.entry(name).or_default() += 1;
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        let tables = [
            (&mut self.transitions, &other.transitions),
            (&mut self.faults, &other.faults),
            (&mut self.acts, &other.acts),
            (&mut self.counts, &other.counts),
        ];
        for (mine, theirs) in tables {
            for (name, count) in theirs {
                *mine.entry(name).or_default() += count;
            }
        }
        self.datagrams += other.datagrams;
        self.bytes += other.bytes;
        self.unopened += other.unopened;
        self.frames += other.frames;
        self.pings += other.pings;
        self.dials += other.dials;
        self.node_seconds += other.node_seconds;
    }
}
