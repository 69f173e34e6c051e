//! Creates the parts of the page about denials, and about the replacement of a CA.
//!
//! Both show what the peers have told this node anyway. `nodosum deny --list` and `nodosum tls
//! status` ask every member, which would open connections in a large cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use maud::{Html, html};

use super::{
    page::{Page, section},
    tables::{Heading::Text, MAX_ALIKE, member_pill},
    text::{natural, plural},
};
use crate::{
    names::{CaId, NodeId},
    observe::{
        certificates::ShortList,
        rows::{MemberInfo, MemberStatus},
    },
    reactor::shared::Shared,
    wire::orders::Denied,
};

/// The members of 0.3.0 announce an earlier protocol. They take no orders, and compare no lists.
const FIRST_PROTOCOL_WITH_ORDERS: u32 = 7;

/// What a node knows about orders and deny-lists.
#[derive(Default)]
pub(super) struct Trust {
    /// The denials that orders have made, with their signers, the oldest first.
    ordered: Arc<[(Denied, CaId)]>,
    /// The number of entries in the node's own deny-list. The library has only their hashes.
    listed: usize,
    short_lists: BTreeMap<NodeId, ShortList>,
    /// Each CA that is on its way out, with its successor.
    replacements: Vec<(CaId, CaId)>,
}

impl Trust {
    pub(super) fn of(shared: &Shared) -> Self {
        let listed = shared.denials.lock().listed().len();
        let short_lists = shared.short_lists.lock().clone();
        let orders = shared.orders.lock();
        Self {
            ordered: Arc::clone(&orders.denials),
            listed,
            short_lists,
            replacements: orders.replacements.clone(),
        }
    }
}

impl Page<'_> {
    /// Returns the section with the denials, unless neither this node nor a peer has any.
    pub(super) fn denials(&self) -> Option<Html> {
        let trust = &self.trust;
        if trust.ordered.is_empty() && trust.listed == 0 && trust.short_lists.is_empty() {
            return None;
        }

        let rows = trust.ordered.iter().rev().map(|(denied, signer)| {
            html! {
                th scope="row" class="full" { (entry(denied)) }
                td class="full" data-l="Ordered by the CA" { (signer) }
            }
        });
        let columns = [Text("Denied"), Text("Ordered by the CA")];

        let content = html! {
            (self.table_of_at_most(MAX_ALIKE, &columns, rows, "No order denies anybody."))
            @if trust.listed > 0 {
                p class="none" { "This node's own deny-list has " (trust.listed) " more." }
            }
            // A guest gets only a part of the orders, and compares nothing.
            @if !self.status.is_guest { (self.comparison()) }
        };
        let remark = format!("{} by order, the latest first", trust.ordered.len());
        Some(section("denials", "Denials", &remark, &content))
    }

    /// Lists the members that lack denials or may do so, and counts the others.
    fn comparison(&self) -> Html {
        let mut doubts = Vec::new();
        let mut same = 0;
        let mut unasked = 0;
        for member in &self.peers.members {
            if member.status == MemberStatus::Left {
                continue;
            }
            match self.doubt_about(member) {
                Some(doubt) => doubts.push((member, doubt)),
                None if member.is_self => {}
                // Its list is the longer one.
                None if self.trust.short_lists.contains_key(&self.status.node) => unasked += 1,
                None if member.connected => same += 1,
                None => unasked += 1,
            }
        }
        doubts.sort_by_cached_key(|(member, _)| {
            let is_certain = self.trust.short_lists.contains_key(&member.node);
            (!is_certain, natural(member.node.as_str()))
        });

        let has_doubts = !doubts.is_empty();
        let rows = doubts.into_iter().map(|(member, doubt)| {
            html! {
                th scope="row" { (member.node) @if member.is_self { " " small { "this node" } } }
                td class="wrap" { (doubt) }
            }
        });
        let columns = [Text("Member"), Text("Why")];

        html! {
            @if has_doubts {
                p class="none" { "These members may still admit somebody who is denied:" }
                (self.table_of_at_most(MAX_ALIKE, &columns, rows, ""))
            }
            p class="none" {
                @if same > 0 {
                    (plural(same, "connected member"))
                    (if same == 1 { " has" } else { " have" }) " the same denials. "
                }
                @if unasked > 0 { "This node cannot tell about " (plural(unasked, "member")) ". " }
                "'nodosum deny --list' names all entries, and asks every living member."
            }
        }
    }

    /// Returns why a member lacks denials, or may do so.
    fn doubt_about(&self, member: &MemberInfo) -> Option<Html> {
        if let Some(list) = self.trust.short_lists.get(&member.node) {
            return Some(html! { span class="warn" { "It lacks denials of " (list.other) "." } });
        }
        if member.protocol < FIRST_PROTOCOL_WITH_ORDERS {
            return Some(html! {
                span class="warn" {
                    "Its version " (member.version) " takes no orders, and shows no deny-list."
                }
            });
        }
        if member.status == MemberStatus::Dead
            || !(member.is_self || member.connected || member.on_demand)
        {
            return Some(html! { "It is not connected, and gets the orders when it returns." });
        }
        None
    }

    /// Returns the section about the replacement of a CA, from its start until the old CA is
    /// retired.
    pub(super) fn replacement(&self) -> Option<Html> {
        let replacements = &self.trust.replacements;
        if replacements.is_empty() {
            return None;
        }
        let old: BTreeSet<CaId> = replacements.iter().map(|(old, _)| *old).collect();
        let mut new: BTreeSet<CaId> = replacements.iter().map(|(_, new)| *new).collect();
        new.retain(|ca| !old.contains(ca));

        let guests = self.peers.guests.values().map(|guest| &guest.info);
        let mut nodes: Vec<&MemberInfo> = self.peers.members.iter().chain(guests).collect();
        nodes.retain(|node| node.status != MemberStatus::Left);
        let all = nodes.len();
        nodes.retain(|node| node.ca.is_none_or(|ca| !new.contains(&ca)));
        let remark = format!(
            "{} of {all} nodes have a new certificate",
            all - nodes.len()
        );

        // All others wait for the issuers.
        let issuers = &self.status.certificate.issuers;
        nodes.sort_by_cached_key(|node| {
            (
                !issuers.contains(&node.node),
                node.guest,
                natural(node.node.as_str()),
            )
        });
        let rows = nodes.into_iter().map(|node| {
            html! {
                th scope="row" { (node.node) @if node.guest { " " small { "guest" } } }
                td { (member_pill(node)) }
                td class="full" data-l="CA" { @match node.ca { Some(ca) => (ca), None => "unknown" } }
                td class="wrap" {
                    @if issuers.contains(&node.node) {
                        "It is an issuer, and needs the new key."
                    } @else {
                        "It needs a certificate of the new CA."
                    }
                }
            }
        });

        let columns = [Text("Node"), Text("Status"), Text("CA"), Text("Next step")];
        let done = if self.status.is_guest {
            "The members and this guest have new certificates. A member's page has the other guests."
        } else {
            "All nodes that this one lists have new certificates. When the hosts that are off have \
             returned too, run 'nodosum tls ca retire'."
        };
        let content = html! {
            @for (old, new) in replacements {
                p class="none" { "The CA " (new) " replaces " (old) ", which is still trusted." }
            }
            (self.table_of_at_most(MAX_ALIKE, &columns, rows, done))
        };
        Some(section(
            "replacement",
            "Replacement of the CA",
            &remark,
            &content,
        ))
    }
}

/// Returns a denial in the words of `nodosum deny --list`.
fn entry(denied: &Denied) -> String {
    match denied {
        Denied::Node(node) => format!("node {node}"),
        Denied::Key(hash) => format!("key {hash}"),
        Denied::Token(hash) => format!("token {hash}"),
        Denied::Joins(hash) => format!("joins with token {hash}"),
    }
}
