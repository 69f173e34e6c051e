//! Lets a guest take the word of the members, instead of judging them.
//!
//! An *informant* is a member that has sent its [`View`], and that answers on its connection. The
//! guest is in contact while an informant is, and its list is complete if that informant's is.
//!
//! The first of these rules that applies gives a member its status:
//!
//! 1. It is alive if it answers, or if an informant lists it as living.
//! 2. It keeps its status until the guest has tried it, because a record can overtake a view.
//! 3. It is dead if an informant lists it so.
//! 4. It keeps its status while its connection lasts. The informant may have restarted alone.
//! 5. It is gone, and forgotten, if the list of an informant is complete.
//! 6. It is suspect, because nobody can tell.
//!
//! A view has no records. Each member pushes its own, and the guest syncs for those that it lacks.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use crate::{
    cluster::{Cluster, Standing, role::OwnRole, sync_schedule::SyncCause},
    membership::Swim,
    names::{ConnectionId, NodeId},
    observe::{
        contact::{NoContact, SomeNodes},
        rows::MemberStatus,
    },
    wire::{
        control::{View, ViewStanding},
        record::Record,
    },
};

/// What the members have told this guest.
#[derive(Debug, Default)]
pub(in crate::cluster) struct ViewsReceived {
    views: BTreeMap<ConnectionId, HeardView>,
    /// False if nothing has happened that could change a status. The check looks at all members.
    needs_review: bool,
}

#[derive(Debug, Default)]
struct HeardView {
    living: BTreeSet<u64>,
    dead: BTreeSet<u64>,
    /// `None` until the first view is whole.
    standing: Option<ViewStanding>,
    /// True once the guest has had the records of the living processes, or a sync.
    has_records: bool,
    /// True if a sync may bring the record of a living process that the last one has not brought.
    may_have_news: bool,
}

impl HeardView {
    fn is_lone(&self) -> bool {
        self.living.len() <= 1
    }

    fn is_in_contact(&self) -> bool {
        self.standing.as_ref().is_some_and(|it| it.is_in_contact)
    }

    fn is_complete(&self) -> bool {
        self.standing
            .as_ref()
            .is_some_and(|it| it.is_in_contact && it.missing == 0)
    }
}

/// What a guest's own connections show about a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reach {
    Untried,
    Answering,
    /// It is connected, but has not answered a ping in time.
    Silent,
    /// Its connection was lost, or a dial has failed.
    Failing,
}

impl ViewsReceived {
    pub(in crate::cluster) fn note_change(&mut self) {
        self.needs_review = true;
    }

    pub(super) fn remove(&mut self, connection: ConnectionId) {
        self.views.remove(&connection);
        self.needs_review = true;
    }

    /// Notes that the peer has sent all records that this node lacked.
    pub(in crate::cluster) fn note_synced(&mut self, connection: ConnectionId) {
        if let Some(view) = self.views.get_mut(&connection) {
            view.has_records = true;
        }
        self.needs_review = true;
    }
}

impl Cluster {
    pub(in crate::cluster) fn take_view(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        view: View,
    ) {
        let OwnRole::Guest(received) = &mut self.role else {
            return;
        };
        let max_members = self.swim.config().max_members;
        let heard = received.views.entry(connection).or_default();
        for process in view.gone.iter().chain(&view.dead).chain(&view.living) {
            heard.living.remove(process);
            heard.dead.remove(process);
        }
        if heard.living.len() + heard.dead.len() <= max_members {
            heard.living.extend(&view.living);
            heard.dead.extend(&view.dead);
        }
        if !view.living.is_empty() {
            heard.may_have_news = true;
        }
        if view.standing.is_none() {
            return;
        }
        heard.standing = view.standing;
        received.needs_review = true;

        // An idle connection may have failed long ago. So this node pings the members that the view
        // contradicts, and all of them if its sender has lost contact.
        let doubted: Vec<NodeId> = self
            .swim
            .members()
            .map(|member| &member.record.record)
            .filter(|it| !heard.is_in_contact() || !heard.living.contains(&View::process(it.boot)))
            .map(|record| record.node.clone())
            .collect();
        for node in doubted {
            self.check_path(now, &node);
        }
    }

    /// Returns the number of living and dead members in the view that this guest has got on a
    /// connection, once that is whole.
    pub(crate) fn view_size(&self, connection: ConnectionId) -> Option<usize> {
        let OwnRole::Guest(received) = &self.role else {
            return None;
        };
        let view = received.views.get(&connection)?;
        view.standing.as_ref()?;
        Some(view.living.len() + view.dead.len())
    }

    /// Lets the table of members follow the views. Returns false if nothing can have changed.
    pub(in crate::cluster) fn follow_views(&mut self, now: Instant) -> bool {
        let OwnRole::Guest(received) = &mut self.role else {
            return false;
        };
        if !std::mem::take(&mut received.needs_review) {
            return false;
        }

        let me = &self.swim.me().record.node;
        let mut changes = Vec::new();
        for member in self.swim.members() {
            let record = &member.record.record;
            if record.node != *me
                && member.status != MemberStatus::Left
                && let Some((status, by)) = self.word_on(record, member.status)
                && status != member.status
            {
                changes.push((record.node.clone(), status, by.clone()));
            }
        }

        // The record of a process may have kept out that of the next one.
        let has_lost_any = changes.iter().any(|(_, status, _)| !status.is_here());
        for (node, status, by) in changes {
            match status {
                MemberStatus::Alive => self.swim.follow_life(now, &node),
                MemberStatus::Suspect => self.swim.follow_doubt(now, &node),
                MemberStatus::Dead => self.swim.follow_death(now, &node, by),
                MemberStatus::Left => {
                    self.roster.forget(&node);
                    self.swim.dismiss(now, &node);
                }
            }
        }
        self.fetch_records(now, has_lost_any);
        true
    }

    /// Returns the status of a process and who says so, or `None` if it keeps the status `current`.
    /// The top of this file has the rules.
    fn word_on(&self, record: &Record, current: MemberStatus) -> Option<(MemberStatus, &NodeId)> {
        let me = &self.swim.me().record.node;
        let process = View::process(record.boot);
        let reach = self.reach(&record.node);

        if reach == Reach::Answering {
            // Another process of this name has yet to outbid the record.
            let is_same = self.mesh.life(&record.node) == Some(record.boot);
            return is_same.then_some((MemberStatus::Alive, me));
        }
        if let Some(by) = self.informant_with(|view| view.living.contains(&process)) {
            return Some((MemberStatus::Alive, by));
        }
        if reach == Reach::Untried && current != MemberStatus::Dead {
            return None;
        }
        if let Some(by) = self.informant_with(|view| view.dead.contains(&process)) {
            return Some((MemberStatus::Dead, by));
        }
        if !self.mesh.links(&record.node).is_empty() {
            return None;
        }
        if let Some(by) = self.informant_with(HeardView::is_complete) {
            return Some((MemberStatus::Left, by));
        }
        (current == MemberStatus::Alive).then_some((MemberStatus::Suspect, me))
    }

    fn reach(&self, node: &NodeId) -> Reach {
        if self.mesh.keeps_in_vain(node) {
            return Reach::Failing;
        }
        if self.mesh.links(node).is_empty() {
            return Reach::Untried;
        }
        match self.hearing.answers(node) {
            Some(true) => Reach::Answering,
            Some(false) => Reach::Silent,
            None => Reach::Untried,
        }
    }

    /// A member that knows only itself may have just restarted, so its word comes last.
    fn informants(&self) -> impl Iterator<Item = (&NodeId, &HeardView)> {
        self.answering_views()
            .filter(|(_, view)| !view.is_lone() || self.has_nobody_else_to_ask())
    }

    fn has_nobody_else_to_ask(&self) -> bool {
        let lone = self.answering_views().filter(|(_, view)| view.is_lone());
        let lone: BTreeSet<&NodeId> = lone.map(|(node, _)| node).collect();
        let mut members = self.mesh.connected_members();
        !self.mesh.has_untried_seeds()
            && members.all(|(node, _)| lone.contains(node) || self.reach(node) == Reach::Silent)
    }

    fn answering_views(&self) -> impl Iterator<Item = (&NodeId, &HeardView)> {
        let views = match &self.role {
            OwnRole::Member { .. } => None,
            OwnRole::Guest(received) => Some(&received.views),
        };
        views
            .into_iter()
            .flatten()
            .filter(|(_, view)| view.standing.is_some())
            .filter_map(|(connection, view)| Some((self.peer_of(*connection)?, view)))
            .filter(|(node, _)| self.reach(node) == Reach::Answering)
    }

    fn informant_with(&self, holds: impl Fn(&HeardView) -> bool) -> Option<&NodeId> {
        let (node, _) = self.informants().find(|(_, view)| holds(view))?;
        Some(node)
    }

    /// Syncs with a member whose view has living processes that this node does not know.
    fn fetch_records(&mut self, now: Instant, has_lost_any: bool) {
        let OwnRole::Guest(received) = &mut self.role else {
            return;
        };
        if !has_lost_any && !received.views.values().any(|it| it.may_have_news) {
            return;
        }

        let known = known_processes(&self.swim);
        for (connection, view) in &mut received.views {
            if has_lost_any {
                view.may_have_news = true;
            }
            if view.standing.is_none() || !view.may_have_news {
                continue;
            }

            // One sync at a time, because it usually brings what all the other views name too.
            if view.living.is_subset(&known) {
                view.has_records = true;
                view.may_have_news = false;
            } else if self.syncs.is_idle() {
                view.may_have_news = false;
                self.syncs.plan(now, *connection, SyncCause::Own);
            }
        }
    }

    /// Returns true if this node knows each living member, and each is an informant, which pushes
    /// its records and events.
    pub(super) fn hears_all_members(&self) -> bool {
        let known = known_processes(&self.swim);
        if !self.informants().all(|(_, it)| it.living.is_subset(&known)) {
            return false;
        }

        let informants: BTreeSet<&NodeId> = self.informants().map(|(node, _)| node).collect();
        let me = &self.swim.me().record.node;
        self.swim
            .members()
            .filter(|member| member.status.is_here())
            .map(|member| &member.record.record.node)
            .all(|node| node == me || informants.contains(node))
    }

    pub(super) fn has_complete_view(&self) -> bool {
        self.informant_with(|view| view.has_records && view.is_complete())
            .is_some()
    }

    pub(super) fn standing_by_views(&mut self) -> Standing {
        let best = self
            .informants()
            .filter(|(_, view)| view.has_records && view.is_in_contact())
            .filter_map(|(_, view)| view.standing.as_ref())
            .min_by_key(|standing| (standing.missing, !standing.has_majority));
        let Some(best) = best else {
            return Standing {
                has_joined: self.has_synced,
                ..Standing::without_contact(self.why_no_view_has_contact())
            };
        };

        let count = best.missing as usize;
        let first = best.first_missing.parse().ok();
        let standing = Standing {
            contact: Ok(()),
            has_joined: true,
            has_majority: best.has_majority,
            unaccounted: first.map(|first| SomeNodes { first, count }),
        };
        self.has_synced = true;
        self.hearing.is_superseded = false;
        standing
    }

    fn why_no_view_has_contact(&self) -> NoContact {
        if self.hearing.is_superseded {
            return NoContact::Displaced;
        }
        if !self.hearing.has_met_a_member() {
            return NoContact::NoSeedReached;
        }
        let is_awaiting = self.informant_with(HeardView::is_in_contact).is_some();
        if !self.has_synced || is_awaiting || self.mesh.has_untried_seeds() {
            return NoContact::Joining;
        }

        let reached: BTreeSet<&NodeId> = self.informants().map(|(node, _)| node).collect();
        let listed = self
            .swim
            .members()
            .filter(|member| member.status != MemberStatus::Left)
            .count();
        NoContact::Minority {
            reached: reached.len(),
            members: listed.saturating_sub(1),
            is_guest: true,
        }
    }
}

fn known_processes(swim: &Swim) -> BTreeSet<u64> {
    swim.members()
        .map(|member| View::process(member.record.record.boot))
        .collect()
}
