//! Answers questions about the events that the hosts have reported.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::{Duration, Instant},
};

use serde_json::Value;

use super::{Cluster, view::text};
use crate::chaos::{Outcome, network::name_of_host, time::retry};

pub(super) struct Event {
    /// When this test received the event.
    at: Instant,
    kind: String,
    /// The node that the event is about.
    node: String,
}

impl Event {
    pub(super) fn parse(line: &str) -> Option<Self> {
        let event: Value = serde_json::from_str(line).ok()?;
        Some(Self {
            at: Instant::now(),
            kind: text(&event["event"]).to_owned(),
            node: text(&event["node"]).to_owned(),
        })
    }

    fn is(&self, kind: &str, since: Instant) -> bool {
        self.at >= since && self.kind == kind
    }
}

/// A host has declared a member dead.
pub(in crate::chaos) struct Death {
    member: String,
    pub(in crate::chaos) reporter: usize,
}

impl Death {
    pub(in crate::chaos) fn is_of(&self, host: usize) -> bool {
        self.member == name_of_host(host)
    }
}

impl fmt::Display for Death {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} by {}", self.member, name_of_host(self.reporter))
    }
}

impl Cluster {
    /// Waits until each of `hosts` has reported an event of this kind about the host `about`.
    /// Returns the time from `since` to the last of these reports. The wait for each host may take
    /// what remains of `limit` at the call.
    pub(in crate::chaos) fn await_reports(
        &self,
        hosts: &[usize],
        kind: &str,
        about: usize,
        since: Instant,
        limit: Duration,
    ) -> Outcome<Duration> {
        let about = name_of_host(about);
        let remaining = limit.saturating_sub(since.elapsed());

        let mut last = since;
        for &host in hosts {
            let at = retry(remaining, || {
                let events = self.hosts[host].events.lock();
                match events
                    .iter()
                    .find(|it| it.is(kind, since) && it.node == about)
                {
                    Some(event) => Ok(event.at),
                    None => Err(format!("{} told no {kind} of {about}", name_of_host(host))),
                }
            })?;
            last = last.max(at);
        }
        Ok(last - since)
    }

    /// Returns how many connections the hosts have reported after `since`. Each host counts each
    /// peer once.
    pub(in crate::chaos) fn reported_connections(&self, since: Instant) -> usize {
        let mut count = 0;
        for host in &self.hosts {
            let events = host.events.lock();
            let peers: BTreeSet<&str> = events
                .iter()
                .filter(|event| event.is("connected", since))
                .map(|event| event.node.as_str())
                .collect();
            count += peers.len();
        }
        count
    }

    pub(in crate::chaos) fn deaths(&self, since: Instant) -> Vec<Death> {
        let mut deaths = Vec::new();
        for (reporter, host) in self.hosts.iter().enumerate() {
            for event in host.events.lock().iter() {
                if event.is("member_dead", since) {
                    let member = event.node.clone();
                    deaths.push(Death { member, reporter });
                }
            }
        }
        deaths
    }

    /// Counts how often each host has reported the same kind of event about the same node after
    /// `since`. Returns the largest of these counts.
    pub(in crate::chaos) fn most_repeats(&self, kinds: &[&str], since: Instant) -> usize {
        let mut most = 0;
        for host in &self.hosts {
            let events = host.events.lock();
            let mut counts = BTreeMap::new();
            for event in events.iter() {
                if kinds.iter().any(|kind| event.is(kind, since)) {
                    let count = counts.entry((&event.kind, &event.node)).or_insert(0);
                    *count += 1;
                    most = most.max(*count);
                }
            }
        }
        most
    }
}
