//! Connects the claims in the core with the [`Campaign`](super::Campaign)s and [`Lease`]s of the
//! program.
//!
//! A campaign has one claim at a time. That claim waits, then belongs to a `Lease`, and only when
//! the program drops the `Lease` does the campaign make the next one.
//!
//! All this runs under the lock of [`Leases`]. Dropping a `Lease` takes that lock, so none may be
//! dropped here.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{Arc, OnceLock},
    time::Duration,
};

use crossbeam_channel::{Receiver, Sender};

use super::{CampaignEvent, Lease, Leases, journal::Entry};
use crate::{
    lease::{ClaimId, Core, Fence, LeaseLoss, MAX_CLAIMS, Now, Uptime},
    names::NodeId,
};

/// A campaign has at most three unread events: the loss of its last lease, the next gain, and its
/// loss. To cause more, the program would have to take that gain out of the channel and drop it.
const MAX_EVENTS: usize = 3;

/// A campaign is identified by its first claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CampaignId(ClaimId);

#[derive(Debug)]
struct Candidate {
    name: Arc<str>,
    events: Sender<CampaignEvent>,
    /// The other end of `events`. It is never the last receiver, so dropping it drops no `Lease`.
    unread: Receiver<CampaignEvent>,
    claim: ClaimId,
    /// When a thread first blocked for this lease. `None` if the campaign only runs in the
    /// background.
    awaited_since: Option<Uptime>,
}

/// A lease that is held.
#[derive(Debug)]
struct Term {
    name: Arc<str>,
    fence: Fence,
    campaign: CampaignId,
    loss: Arc<OnceLock<LeaseLoss>>,
    /// Dropping this sender disconnects [`Lease::lost`].
    _is_held: Sender<Infallible>,
}

#[derive(Debug, Default)]
pub(super) struct Claims {
    campaigns: BTreeMap<CampaignId, Candidate>,
    waiting: BTreeMap<ClaimId, CampaignId>,
    held: BTreeMap<ClaimId, Term>,
    /// The number of held leases whose campaigns have ended.
    held_without_campaign: usize,
    /// The holder at which the latest attempt without a timeout has failed. A program that polls
    /// waits for it.
    pub(super) polled_holder: Option<NodeId>,
}

impl Claims {
    /// Returns true if the voters would store no further claim. A campaign counts even while it has
    /// no claim, because it can queue again at any time.
    pub(super) fn is_full(&self) -> bool {
        self.campaigns.len() + self.held_without_campaign >= MAX_CLAIMS
    }

    /// The caller must keep the receiver until it has called [`end_campaign`](Self::end_campaign).
    pub(super) fn begin_campaign(
        &mut self,
        core: &mut Core,
        now: Now,
        name: &str,
    ) -> (CampaignId, Receiver<CampaignEvent>) {
        let claim = core.claim(now, name);
        let id = CampaignId(claim);
        let (events, receiver) = crossbeam_channel::bounded(MAX_EVENTS);
        let name = name.into();
        self.campaigns.insert(
            id,
            Candidate {
                name,
                events,
                unread: receiver.clone(),
                claim,
                awaited_since: None,
            },
        );
        self.waiting.insert(claim, id);
        (id, receiver)
    }

    pub(super) fn end_campaign(&mut self, core: &mut Core, now: Now, id: CampaignId) {
        let Some(candidate) = self.campaigns.remove(&id) else {
            return;
        };
        if self.waiting.remove(&candidate.claim).is_some() {
            core.release(now, candidate.claim);
        } else if self.held.contains_key(&candidate.claim) {
            self.held_without_campaign += 1;
        }
    }

    /// Returns the latest claim of a campaign, or `None` if the node has ended the campaign.
    pub(super) fn claim_of(&self, id: CampaignId) -> Option<ClaimId> {
        Some(self.campaigns.get(&id)?.claim)
    }

    #[cfg(any(feature = "http", feature = "testing"))]
    pub(super) fn held_count(&self) -> usize {
        self.held.len()
    }

    pub(super) fn gain(
        &mut self,
        leases: &Arc<Leases>,
        claim: ClaimId,
        fence: Fence,
        journal: &mut Vec<Entry>,
    ) {
        let Some(campaign) = self.waiting.remove(&claim) else {
            return;
        };
        let candidate = &self.campaigns[&campaign];
        journal.push(Entry::Gained(Arc::clone(&candidate.name), fence));

        let (is_held, lost) = crossbeam_channel::bounded(0);
        let term = Term {
            name: Arc::clone(&candidate.name),
            fence,
            campaign,
            loss: Arc::default(),
            _is_held: is_held,
        };
        let lease = Lease {
            leases: Arc::clone(leases),
            name: Arc::clone(&term.name),
            claim,
            campaign,
            fence,
            loss: Arc::clone(&term.loss),
            lost: lost.into(),
        };
        self.held.insert(claim, term);
        candidate.tell(CampaignEvent::Gained(lease));
    }

    pub(super) fn lose(&mut self, claim: ClaimId, loss: LeaseLoss, journal: &mut Vec<Entry>) {
        let Some(term) = self.end_term(claim) else {
            return;
        };
        term.loss.get_or_init(|| loss.clone());
        if let Some(candidate) = self.campaigns.get(&term.campaign) {
            candidate.tell(CampaignEvent::Lost(loss.clone()));
        }
        journal.push(Entry::Lost(term.name, term.fence, loss));
    }

    /// Gives a lease back if it is still held.
    pub(super) fn release(
        &mut self,
        core: &mut Core,
        now: Now,
        claim: ClaimId,
        journal: &mut Vec<Entry>,
    ) {
        core.release(now, claim);
        if let Some(term) = self.end_term(claim) {
            journal.push(Entry::Released(term.name, term.fence));
        }
    }

    fn end_term(&mut self, claim: ClaimId) -> Option<Term> {
        let term = self.held.remove(&claim)?;
        if !self.campaigns.contains_key(&term.campaign) {
            self.held_without_campaign -= 1;
        }
        Some(term)
    }

    /// Puts a campaign at the end of the queue, after the program has dropped its lease.
    pub(super) fn queue_again(&mut self, core: &mut Core, now: Now, id: CampaignId) {
        if let Some(candidate) = self.campaigns.get_mut(&id) {
            candidate.claim = core.claim(now, &candidate.name);
            self.waiting.insert(candidate.claim, id);
        }
    }

    pub(super) fn note_awaited(&mut self, now: Now, id: CampaignId) {
        if let Some(candidate) = self.campaigns.get_mut(&id) {
            candidate.awaited_since.get_or_insert(now.uptime);
        }
    }

    /// Returns the longest time for which a thread has been waiting for a lease.
    pub(super) fn longest_wait(&self, now: Now) -> Option<Duration> {
        self.waiting
            .values()
            .filter_map(|id| self.campaigns[id].awaited_for(now))
            .max()
    }

    /// Returns the holders of the leases for which the program waits or polls.
    pub(super) fn awaited_holders(&self, core: &Core, now: Now) -> Vec<NodeId> {
        self.waiting
            .keys()
            .filter_map(|claim| core.certain_holder(now, *claim))
            .chain(self.polled_holder.clone())
            .collect()
    }

    /// Ends the campaigns that wait, except those for which a thread has blocked for less than
    /// `max_wait`.
    pub(super) fn withdraw_waiting(&mut self, core: &mut Core, now: Now, max_wait: Duration) {
        self.polled_holder = None;
        let waiting: Vec<CampaignId> = self.waiting.values().copied().collect();
        for id in waiting {
            if self.campaigns[&id]
                .awaited_for(now)
                .is_none_or(|it| it >= max_wait)
            {
                self.end_campaign(core, now, id);
            }
        }
    }

    /// Takes back the leases that the program has not taken out of their campaigns. The caller must
    /// drop the result without the lock.
    pub(super) fn take_unread(&self) -> Vec<CampaignEvent> {
        self.campaigns
            .values()
            .filter(|candidate| self.held.contains_key(&candidate.claim))
            .flat_map(|holder| holder.unread.try_iter())
            .collect()
    }

    pub(super) fn stop(&mut self, journal: &mut Vec<Entry>) {
        let held: Vec<ClaimId> = self.held.keys().copied().collect();
        for claim in held {
            self.lose(claim, LeaseLoss::Stopped, journal);
        }
        self.waiting.clear();
        self.campaigns.clear();
    }
}

impl Candidate {
    fn awaited_for(&self, now: Now) -> Option<Duration> {
        Some(now.uptime.since(self.awaited_since?))
    }

    fn tell(&self, event: CampaignEvent) {
        let sent = self.events.try_send(event);
        assert!(
            sent.is_ok(),
            "the channel has room, and its campaign keeps it open"
        );
    }
}
