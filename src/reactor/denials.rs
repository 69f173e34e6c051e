//! Joins all that this node denies into one list, and compares that with the lists of its peers.
//!
//! Members only report a difference, because a hostile member could otherwise lock others out. A
//! guest follows most of the members, as [`Verdicts`] decides.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use crate::{
    credentials::Verdicts,
    error::CommandError,
    names::{ConnectionId, Fingerprint, NodeId},
    observe::certificates::ShortList,
    reactor::{Reactor, writer::Content},
    trust,
    wire::{
        control::{Control, Handshake},
        denials::{Finding, Inquiry, ListSummary},
        record::NodeRole,
    },
};

/// The deny-lists of the peers.
#[derive(Default)]
pub(crate) struct PeerLists {
    /// The connections that are up, unless the peer's version compares no lists.
    peers: BTreeMap<ConnectionId, Peer>,
    /// Only a guest has any.
    pub(crate) verdicts: Verdicts,
    /// True if a HELLO may have shown another list than the present one.
    has_changed: bool,
    needs_comparison: bool,
}

struct Peer {
    node: NodeId,
    role: NodeRole,
    list: ListSummary,
}

impl Reactor {
    /// Replaces the list that the program has given. Returns the keys that this has newly denied
    /// together with their certificates.
    pub(crate) fn set_denied(
        &mut self,
        now: Instant,
        listed: BTreeSet<Fingerprint>,
    ) -> Result<Vec<Fingerprint>, CommandError> {
        if let Some(ca) = self.certificates.table().denied_above_trusted(&listed) {
            return Err(CommandError::DeniedCa(ca));
        }

        let mut denials = self.shared.denials.lock();
        let learned = denials.replace(listed, self.certificates.known(&self.cluster));
        let notes = (!learned.is_empty()).then(|| denials.notes());
        drop(denials);

        if let Some(notes) = notes {
            self.shared.writer.save(Content::DeniedKeys(notes));
        }
        self.apply_denials(now);
        Ok(learned)
    }

    /// Acts on a change of `Shared::denials`, and tells the peers.
    pub(super) fn apply_denials(&mut self, now: Instant) {
        let denials = self.shared.denials.lock();
        let all = denials.all();
        let list = denials.summary();
        drop(denials);
        self.deny(now, all);

        let before = std::mem::replace(&mut self.shared.context.holdings.lock().list, list);
        if list == before || self.is_guest() {
            return;
        }
        self.peer_lists.has_changed = true;
        self.peer_lists.needs_comparison = true;
        for connection in self.peer_lists.peers.keys() {
            self.connections
                .tell(*connection, vec![Control::DenyList(list)]);
        }
    }

    pub(super) fn is_guest(&self) -> bool {
        self.shared.context.role == NodeRole::Guest
    }

    pub(super) fn on_list_link(
        &mut self,
        connection: ConnectionId,
        handshake: &Handshake,
        chain: &[Vec<u8>],
        list: Option<ListSummary>,
    ) {
        if self.is_guest() {
            self.peer_lists.verdicts.handle_up(connection, chain, list);
            return;
        }
        let Some(list) = list else {
            return;
        };

        let peer = Peer {
            node: handshake.node.clone(),
            role: handshake.role,
            list,
        };
        self.peer_lists.needs_comparison |= peer.role == NodeRole::Member;
        self.peer_lists.peers.insert(connection, peer);
        if self.peer_lists.has_changed {
            let own = self.shared.context.holdings.lock().list;
            self.connections
                .tell(connection, vec![Control::DenyList(own)]);
        }
    }

    pub(super) fn on_list_link_down(&mut self, connection: ConnectionId) {
        let lists = &mut self.peer_lists;
        lists.verdicts.handle_down(connection);
        if let Some(peer) = lists.peers.remove(&connection) {
            lists.needs_comparison |= peer.role == NodeRole::Member;
        }
    }

    pub(super) fn on_peer_list(&mut self, connection: ConnectionId, list: ListSummary) {
        let lists = &mut self.peer_lists;
        lists.verdicts.handle_list(connection, list);
        if let Some(peer) = lists.peers.get_mut(&connection) {
            peer.list = list;
            lists.needs_comparison |= peer.role == NodeRole::Member;
        }
    }

    /// Tells a guest whether this node denies a member. Only a real certificate of a member gets a
    /// yes, so the guest cannot search the list for the names of other guests.
    pub(super) fn answer_inquiry(&self, connection: ConnectionId, Inquiry { chain }: Inquiry) {
        let Some(leaf) = chain.first() else {
            return;
        };
        let certificate = trust::fingerprint(leaf);
        let shown = &chain[..chain.len().min(trust::chain::MAX_PRESENTED)];

        // The table has no denied certificate, so the usual question costs no signature check.
        let is_known = shown.len() == 1 && self.certificates.table().der(&certificate).is_some();
        let mut is_denied = false;
        if !is_known && let Some(chain) = self.certificates.identity().chain_of_member(shown) {
            let denied = self.shared.context.denied.lock().clone();
            is_denied = trust::denies_chain(&chain, &denied);
        }

        let finding = Finding {
            certificate: certificate.to_vec(),
            is_denied,
        };
        self.connections
            .tell(connection, vec![Control::Finding(finding)]);
    }

    /// Draws the conclusions from what the peers have said about their lists.
    pub(super) fn review_lists(&mut self, now: Instant) {
        if std::mem::take(&mut self.peer_lists.needs_comparison) {
            self.compare_lists(now);
        }

        let verdicts = &mut self.peer_lists.verdicts;
        let review = verdicts.review();
        for (connection, inquiry) in review.inquiries {
            self.connections
                .tell(connection, vec![Control::Inquiry(inquiry)]);
        }
        if review.refused.is_empty() && review.admitted.is_empty() {
            return;
        }

        for node in review.refused {
            log::warn!(target: "nodosum::node", node:%; "most of the other members deny this member; refusing it");
        }
        for node in review.admitted {
            log::info!(target: "nodosum::node", node:%; "the members no longer deny this member; admitting it");
        }
        let notes = verdicts.notes();
        self.shared.writer.save(Content::DeniedMembers(notes));
        self.shared.denials.lock().set_followed(verdicts.keys());
        self.apply_denials(now);
        self.execute_all(now);
    }

    /// Of two lists that differ, one that is not longer lacks entries of the other. If the longer
    /// one lacks some too, that shows when the shorter one is mended.
    fn compare_lists(&mut self, now: Instant) {
        let own = self.shared.context.holdings.lock().list;
        let mut short = BTreeMap::new();
        for Peer { node, role, list } in self.peer_lists.peers.values() {
            if *role == NodeRole::Guest || *list == own {
                continue;
            }
            let (lacking, other) = if list.entries <= own.entries {
                ((node, list), (&self.shared.node, &own))
            } else {
                ((&self.shared.node, &own), (node, list))
            };
            let found = ShortList {
                entries: lacking.1.entries,
                other: other.0.clone(),
                other_entries: other.1.entries,
            };
            short.insert(lacking.0.clone(), found);
        }

        let mut published = self.shared.short_lists.lock();
        if *published != short {
            *published = short;
            self.problem_log.note_change(now);
        }
    }
}
