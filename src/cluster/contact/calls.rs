//! Only a majority changes the roll.
//!
//! Before a change, this node pings the members, in a *call*. If a majority answers, the missing
//! members lose their seats, and the new ones that have answered get seats. So a cluster can lose
//! any number of members, a minority at a time. This node then tells its peers of the
//! [changes](super::changes).
//!
//! Without a majority, a seat goes only by a farewell, a forced leave, or after `give_up_after`.
//!
//! A node of a large cluster cannot ping all members after each death. It pings [`SAMPLE`] of them
//! for each one that fails. If nearly all answer, the call ends there. Behind a cut, each wave of
//! pings makes the next one larger, until the node has asked everybody, and its count is exact.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use super::{changes::ANNOUNCE_SEAT_AFTER, hearing::REPEAT_AFTER, roll::Voice};
use crate::{
    cluster::{role::AsMember, sync_schedule::SyncCause},
    names::NodeId,
};

/// For this long, a new member loses its seat by silence, without a verdict. Otherwise, the names
/// of a crash loop would take seats faster than they are declared dead.
pub(super) const PROBATION: Duration = Duration::from_secs(10);

/// As many as a node has neighbours, so that one death costs no datagram. On the smaller side of a
/// cut, one call in 256 at most finds only members that answer, and the next failure brings
/// another.
const SAMPLE: usize = 8;

/// The answers to one wave of pings must fit into the buffer of a socket.
const MAX_WAVE: usize = 200;

/// The pause after a call, for each ping beyond [`FREE_PINGS`]. It lets the members of a mass start
/// share calls.
const PAUSE_PER_PING: Duration = Duration::from_millis(5);
const FREE_PINGS: usize = 16;

/// The least time between two calls that only follow up a doubt, and between two attempts to find a
/// majority.
pub(super) const RETRY_AFTER: Duration = Duration::from_secs(4);

/// The changes that take effect once a majority has answered.
#[derive(Debug)]
pub(super) struct Call {
    going: Vec<NodeId>,
    coming: Vec<NodeId>,
    /// The new seats of which the peers hear, if their members still answer.
    staying: Vec<NodeId>,
    pings: usize,
}

#[derive(Debug, Default)]
pub(in crate::cluster) struct Calls {
    pub(super) running: Option<Call>,
    /// The members that have got their seats within [`PROBATION`], each with the end of that time.
    pub(super) probations: BTreeMap<NodeId, Instant>,
    /// The new seats of which the peers have not heard yet, each with the time at which they will.
    pub(super) unannounced: BTreeMap<NodeId, Instant>,
    /// The seats that peers have announced for members that are not listed as living yet, each with
    /// the end of the wait.
    pub(super) awaited: BTreeMap<NodeId, Instant>,
    /// True if distant members may have fallen silent.
    has_doubt: bool,
    /// True if this node has had a majority since it last asked all peers for their rolls.
    has_had_majority: bool,
    pub(super) pauses_until: Option<Instant>,
    retry_at: Option<Instant>,
    /// When the next wave of pings leaves, unless the last one is answered sooner.
    wave_at: Option<Instant>,
}

impl AsMember<'_> {
    /// Handles a sign that a member has failed. In a full mesh, the regular pings show whether
    /// others have too.
    pub(in crate::cluster) fn note_doubt(&mut self) {
        if self.swim.is_large() {
            self.contact.calls.has_doubt = true;
        }
    }

    /// Takes the next step of a node with a majority. Returns true if another may follow.
    pub(super) fn advance_call(&mut self, now: Instant) -> bool {
        self.contact.calls.has_had_majority = true;
        let Some(mut call) = self.contact.calls.running.take() else {
            return self.begin_call(now);
        };

        let roll = &self.contact.roll;
        let is_confirmed = roll.is_majority(roll.votes(&[Voice::Heard]));
        let is_answered = roll.votes(&[Voice::Pinged]).total() == 0;
        if is_confirmed {
            self.unseat_going(now, &mut call);
        }

        let mut is_over = is_confirmed && call.coming.is_empty() && call.staying.is_empty();
        if !is_over && self.swim.is_large() {
            let pings = self.ping_sample(now, &call);
            call.pings += pings;
            is_over = is_answered && pings == 0;
        } else if is_confirmed && is_answered {
            is_over = true;
        }
        if !is_over {
            self.contact.calls.running = Some(call);
            return false;
        }

        self.unseat_going(now, &mut call);
        self.announce_seated(call.staying);
        self.seat_coming(now, &call.coming);
        let pause = PAUSE_PER_PING * call.pings.saturating_sub(FREE_PINGS) as u32;
        self.contact.calls.pauses_until = Some(now + self.swim.lag().longer(pause));
        true
    }

    fn begin_call(&mut self, now: Instant) -> bool {
        let announce_at = self.contact.calls.unannounced.values().min().copied();
        let has_news = announce_at.is_some() && self.contact.has_reached(now, announce_at);

        let voices = self.voices_to_seat();
        let roll = &self.contact.roll;
        let has_change = roll.votes(voices).unseated > 0 || self.going(now).next().is_some();

        let calls = &self.contact.calls;
        let begins_at = match (has_change || has_news, calls.has_doubt) {
            (true, _) => calls.pauses_until,
            (false, true) => calls.pauses_until.max(calls.retry_at),
            (false, false) => return false,
        };
        if !self.contact.has_reached(now, begins_at) {
            return false;
        }

        self.forget_distant_answers();
        let roll = &self.contact.roll;
        let coming = roll.with_voice(voices).filter(|node| !roll.has_seat(node));
        let coming = coming.cloned().collect();
        let going = self.going(now).cloned().collect();
        let pings = self.ping_connected(now);

        let calls = &mut self.contact.calls;
        calls.probations.retain(|_, until| now < *until);
        if std::mem::take(&mut calls.has_doubt) {
            calls.retry_at = Some(now + RETRY_AFTER);
        }
        let due = calls.unannounced.iter().filter(|(_, at)| **at <= now);
        let staying = due.map(|(node, _)| node.clone()).collect();
        calls.wave_at = None;
        calls.running = Some(Call {
            going,
            coming,
            staying,
            pings,
        });
        true
    }

    /// Returns the voices of the members that a call may give seats.
    fn voices_to_seat(&self) -> &'static [Voice] {
        let roll = &self.contact.roll;
        // A member that breaks a tie waits until the missing ones have lost their seats. If it
        // crashed before that, no further member could break the tie.
        let is_tie = 2 * roll.answering().seated <= roll.seat_count();
        if is_tie && !roll.recovery.is_zero() {
            return &[];
        }
        if self.swim.is_large() {
            return &[Voice::Heard, Voice::Unasked];
        }
        &[Voice::Heard]
    }

    /// Returns the members that lose their seats if a majority answers.
    fn going(&self, now: Instant) -> impl Iterator<Item = &NodeId> {
        let roll = &self.contact.roll;
        let missing = roll.missing().iter();
        missing
            .take_while(|_| roll.recovery.is_zero())
            .chain(self.failing_probation(now))
    }

    fn failing_probation(&self, now: Instant) -> impl Iterator<Item = &NodeId> {
        let roll = &self.contact.roll;
        let has_any = roll.votes(&[Voice::Silent, Voice::Suspect]).seated > 0;
        let probations = self.contact.calls.probations.iter();
        probations
            .take_while(move |_| has_any)
            .filter(move |(node, until)| now < **until && roll.has_seat(node))
            .map(|(node, _)| node)
            .filter(|node| matches!(roll.voice(node), Some(Voice::Silent | Voice::Suspect)))
    }

    fn unseat_going(&mut self, now: Instant, call: &mut Call) {
        let mut going = std::mem::take(&mut call.going);
        going.retain(|node| self.contact.roll.voice(node) != Some(Voice::Heard));
        let unseated = self.unseat(now, going);
        self.note_lost_seats(unseated.len());
        self.announce_unseated(&unseated);
    }

    fn seat_coming(&mut self, now: Instant, coming: &[NodeId]) {
        // New members get their seats only if they run together.
        if self.failing_probation(now).next().is_some() {
            return;
        }

        for node in coming {
            if self.contact.roll.voice(node) != Some(Voice::Heard) {
                continue;
            }
            self.seat(node);

            let calls = &mut self.contact.calls;
            calls.probations.insert(node.clone(), now + PROBATION);
            // In a large cluster, only the neighbours of a member announce it.
            if self.mesh.connection_to(node).is_some() {
                calls
                    .unannounced
                    .insert(node.clone(), now + ANNOUNCE_SEAT_AFTER);
            }
        }
    }

    /// Pings the distant members that the call still lacks, and returns their number.
    fn ping_sample(&mut self, now: Instant, call: &Call) -> usize {
        let is_first = self.contact.calls.wave_at.is_none();
        if !self.begin_wave(now) {
            return 0;
        }

        let roll = &self.contact.roll;
        let mut failures = roll.missing().len();
        failures += roll.votes(&[Voice::Silent, Voice::Suspect]).seated;
        if !is_first {
            failures += roll.votes(&[Voice::Pinged]).seated;
        }
        let wanted = SAMPLE * failures.max(1) + call.coming.len();

        let mut wave = call.coming.clone();
        wave.retain(|node| roll.voice(node) == Some(Voice::Unasked));
        let more = wanted.saturating_sub(call.pings + wave.len());
        wave.extend(self.draw_unasked(more));
        self.ping_wave(now, wave)
    }

    /// Returns false if the last wave of pings still has time to be answered.
    fn begin_wave(&mut self, now: Instant) -> bool {
        let is_answered = self.contact.roll.votes(&[Voice::Pinged]).total() == 0;
        if !is_answered && !self.contact.has_reached(now, self.contact.calls.wave_at) {
            return false;
        }

        self.repeat_distant_pings(now);
        let next = now + self.swim.lag().longer(REPEAT_AFTER);
        self.contact.calls.wave_at = Some(next);
        true
    }

    fn draw_unasked(&mut self, count: usize) -> Vec<NodeId> {
        let roll = &self.contact.roll;
        if count == 0 || roll.votes(&[Voice::Unasked]).seated == 0 {
            return Vec::new();
        }

        let unasked = roll.with_voice(&[Voice::Unasked]);
        let mut drawn: Vec<NodeId> = unasked.filter(|it| roll.has_seat(it)).cloned().collect();
        self.contact.rng.shuffle(&mut drawn);
        drawn.truncate(count);
        drawn
    }

    fn ping_wave(&mut self, now: Instant, mut wave: Vec<NodeId>) -> usize {
        wave.truncate(MAX_WAVE);
        for node in &wave {
            self.ping_distant(now, node);
        }
        if self.contact.roll.votes(&[Voice::Pinged]).total() > 0 {
            self.contact.plan_review(now, self.contact.calls.wave_at);
        }
        wave.len()
    }

    /// Takes the next step of a node without a majority. Returns true if another may follow.
    pub(super) fn seek_majority(&mut self, now: Instant) -> bool {
        self.contact.calls.running = None;
        if let Some(remaining) = self.contact.time_to_give_up(self.mesh)
            && let Some(at) = now.checked_add(remaining)
            && self.contact.has_reached(now, Some(at))
        {
            let missing = self.contact.roll.missing().clone();
            self.contact.search.add(now, &missing);
            self.unseat(now, missing);
            return true;
        }

        // The peers may count on a majority of an outdated roll, and would not ask by themselves.
        if std::mem::take(&mut self.contact.calls.has_had_majority) {
            self.sync_with_peers(now, usize::MAX);
        }

        let pause = RETRY_AFTER + PAUSE_PER_PING * self.contact.roll.seat_count() as u32;
        let next = now + self.swim.lag().longer(pause);
        let retry_at = *self.contact.calls.retry_at.get_or_insert(next);
        if self.contact.has_reached(now, Some(retry_at)) {
            self.contact.calls.retry_at = Some(next);
            self.contact.plan_review(now, Some(next));
            self.forget_distant_answers();
            self.sync_with_peers(now, 1);
        }

        let roll = &self.contact.roll;
        let is_open = roll.votes(&[Voice::Unasked, Voice::Pinged]).seated > 0;
        if is_open && self.swim.is_large() && self.begin_wave(now) {
            let wave = self.draw_unasked(MAX_WAVE);
            self.ping_wave(now, wave);
        }
        false
    }

    /// Compares rolls with at most `count` of the peers that answer.
    fn sync_with_peers(&mut self, now: Instant, count: usize) {
        let mut peers: Vec<_> = self.mesh.connected_members().collect();
        peers.retain(|(node, _)| self.contact.roll.voice(node) == Some(Voice::Heard));
        self.contact.rng.shuffle(&mut peers);
        for (_, connection) in peers.into_iter().take(count) {
            self.syncs.plan(now, connection, SyncCause::Own);
        }
    }

    pub(in crate::cluster) fn seat(&mut self, node: &NodeId) {
        let voice = self.voice_of(node);
        self.contact.roll.seat(node, voice);
        self.roster.handle_changed();
    }

    /// Takes the seats of members, which this node may then forget. Returns those that had one.
    pub(in crate::cluster) fn unseat(
        &mut self,
        now: Instant,
        nodes: impl IntoIterator<Item = NodeId>,
    ) -> Vec<NodeId> {
        let mut unseated = Vec::new();
        for node in nodes {
            if self.contact.roll.unseat(&node) {
                self.swim.handle_given_up(now, &node);
                self.roster.handle_given_up(&node);
                self.roster.handle_lost_seat(now);
                unseated.push(node);
            }
        }
        unseated
    }
}
