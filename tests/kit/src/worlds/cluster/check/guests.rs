//! The rules for guests, which hold while the faults last.
//!
//! 1. Nobody dials a guest, or plans to.
//! 2. A node lists a guest only while it has a link to that process. It forgets the guest before it
//!    reports `Disconnected`.
//! 3. Nothing about a guest is probed, gossiped, synced or saved, and no guest lists another.
//! 4. No guest counts in a majority, or is missed.
//! 5. A node lists at most `max_guests` guests.
//! 6. A guest sends no datagram, holds no gossip key, misses nobody, and tells a member of no third
//!    node.
//! 7. A guest reports a death only on the word of a member, and forgets no member to which it is
//!    connected. It is in contact only while it is connected to a member.
//!
//! `ending::guests` has the opposite errors.

use nodosum::{
    Incomplete, MemberStatus, NoContact, NodeId,
    unversioned::{
        cluster::{Cluster, Event},
        membership::{self, Body, Message, Statement, SyncEntry, Transmit},
        mesh,
        roster::Image,
        wire::record::{Record, SignedRecord},
    },
};

use super::Verdict;
use crate::worlds::cluster::{
    node::{Process, name_of},
    simulation::Simulation,
};

impl Simulation {
    pub(super) fn check_guests(&self, node: usize) -> Verdict {
        let process = self.observed(node);
        let cluster = &process.cluster;
        let guests: Vec<&Record> = listed_guests(cluster).collect();

        for guest in &guests {
            check_guest(cluster, guest)?;
        }
        if cluster.swim.is_guest() {
            return check_as_guest(process, &guests);
        }
        if guests.len() > self.config.mesh.max_guests {
            return Err(format!("lists {} guests", guests.len()));
        }

        if let Some(Incomplete::NoContact(NoContact::Minority {
            reached, members, ..
        })) = process.state.incomplete
        {
            let vanished = cluster.missing().count();
            let all = count_members(cluster, MemberStatus::is_here) + vanished;
            let alive = count_members(cluster, |status| status == MemberStatus::Alive);
            if members > all || reached > alive {
                return Err(format!(
                    "counts {reached} of {members}, and has {alive} of {all} without guests"
                ));
            }
        }
        Ok(())
    }

    pub(super) fn check_death_at_guest(&self, node: usize, member: usize, by: &NodeId) -> Verdict {
        // After a pause, the informant's connection can end later in the same step.
        let process = self.observed(node);
        let is_told =
            !process.cluster.mesh.links(by).is_empty() || process.observer.peers.is_reported(by);
        if !is_told || !self.truth.may_be_listed_dead(member) {
            return Err(format!("is a guest, and judges {}", name_of(member)));
        }
        Ok(())
    }

    pub(super) fn check_guest_event(&self, node: usize, event: &Event) -> Verdict {
        let process = self.observed(node);
        match event {
            Event::Member(
                membership::Event::Suspect { node: name, .. }
                | membership::Event::Dead { node: name, .. },
            ) if process.cluster.swim.lists_guest(name) => {
                Err(format!("judges the guest {name} like a member"))
            }
            Event::Member(membership::Event::Left { node: name, .. })
                if process.cluster.swim.is_guest()
                    && process.cluster.swim.member(name).is_none()
                    && !process.cluster.mesh.links(name).is_empty() =>
            {
                Err(format!("is a guest, and drops the connected {name}"))
            }
            Event::Peer(mesh::Event::Disconnected { node: name, .. })
                if process.observer.guests.contains(name) =>
            {
                Err(format!("disconnects the guest {name} before it forgets it"))
            }
            _ => Ok(()),
        }
    }

    /// Follows which guests a node has reported as up, and not yet as forgotten.
    pub(super) fn note_guest_event(&mut self, node: usize, event: &Event) {
        let process = self.observed_mut(node);
        match event {
            Event::Member(membership::Event::Up { node: name })
                if process.cluster.swim.lists_guest(name) =>
            {
                process.observer.guests.insert(name.clone());
                self.tally.count("guests_admitted");
            }
            Event::Member(membership::Event::Forgotten { node: name }) => {
                let was_guest = process.observer.guests.remove(name);
                if !was_guest && process.cluster.swim.lists_guest(name) {
                    self.tally.count("members_turned_guests");
                }
            }
            _ => {}
        }
    }

    pub(super) fn check_gossip_for_guests(&self, node: usize, transmit: &Transmit) -> Verdict {
        let swim = &self.observed(node).cluster.swim;
        if swim.is_guest() {
            return Err("is a guest, and sends a datagram".to_owned());
        }
        let Ok(message) = Message::decode(&swim.me().record.node, &transmit.payload) else {
            return Err("sends a datagram that cannot be decoded".to_owned());
        };

        if swim.lists_guest(&transmit.to) && matches!(message.body, Body::Ping { .. }) {
            return Err(format!("probes the guest {}", transmit.to));
        }
        if let Some(guest) = message.records.iter().find_map(|it| self.guest_of(it))
            && *guest != transmit.to
        {
            return Err(format!("gossips the record of the guest {guest}"));
        }

        for statement in &message.statements {
            let (Statement::Suspect(accusation) | Statement::Dead(accusation)) = statement else {
                continue;
            };
            let accused = &accusation.node;
            if swim.lists_guest(accused) {
                return Err(format!("gossips about the guest {accused}"));
            }
        }
        Ok(())
    }

    /// Checks the entries that the first of the `ends` of a connection sends to the second.
    pub(crate) fn check_sync_for_guests(&mut self, ends: [usize; 2], entries: &[SyncEntry]) {
        for entry in entries {
            let record = &entry.record.record;
            if ends.iter().any(|end| self.nodes[*end].name == record.node) {
                continue;
            }
            if record.guest {
                self.violate(ends[0], &format!("syncs the guest {}", record.node));
            } else if self.runs_as_guest(ends[0]) {
                self.violate(
                    ends[0],
                    &format!("is a guest, and tells of {}", record.node),
                );
            }
        }
    }

    pub(crate) fn check_roster_for_guests(&mut self, node: usize, roster: &Image) {
        if let Some(guest) = roster
            .entries
            .iter()
            .find_map(|it| self.guest_of(&it.record))
        {
            self.violate(node, &format!("saves the guest {guest}"));
        }
    }

    /// Returns the name in a record, if it is that of a guest.
    fn guest_of(&self, signed: &SignedRecord) -> Option<&NodeId> {
        let record = &self.registry.find(signed)?.record;
        record.guest.then_some(&record.node)
    }
}

/// Returns the guests that a node lists besides itself.
pub(crate) fn listed_guests(cluster: &Cluster) -> impl Iterator<Item = &Record> {
    let me = &cluster.swim.me().record.node;
    cluster
        .swim
        .members()
        .map(|member| &member.record.record)
        .filter(move |record| record.guest && record.node != *me)
}

/// Checks a node that is a guest. `guests` are the others that it lists.
fn check_as_guest(process: &Process, guests: &[&Record]) -> Verdict {
    let cluster = &process.cluster;
    if let Some(other) = guests.first() {
        return Err(format!("is a guest, and lists {}", other.node));
    }
    if process.keys != 0 {
        return Err("is a guest, and holds a gossip key".to_owned());
    }
    if let Some(member) = cluster.missing().next() {
        return Err(format!("is a guest, and misses {}", member.node));
    }

    let has_contact = !matches!(process.state.incomplete, Some(Incomplete::NoContact(_)));
    if has_contact && cluster.mesh.connected().next().is_none() {
        return Err("is a guest, and in contact without a connection".to_owned());
    }
    Ok(())
}

fn check_guest(cluster: &Cluster, guest: &Record) -> Verdict {
    let name = &guest.node;
    if cluster.mesh.links(name).is_empty() || cluster.mesh.life(name) != Some(guest.boot) {
        return Err(format!("lists the guest {name} without a link to it"));
    }
    if cluster
        .mesh
        .peer(name)
        .is_some_and(|it| it.next_dial.is_some())
    {
        return Err(format!("plans to dial the guest {name}"));
    }
    if cluster.missing().any(|it| it.node == *name) {
        return Err(format!("misses the guest {name}"));
    }
    Ok(())
}

fn count_members(cluster: &Cluster, counts: fn(MemberStatus) -> bool) -> usize {
    cluster
        .swim
        .members()
        .filter(|member| !member.record.record.guest && counts(member.status))
        .count()
}
