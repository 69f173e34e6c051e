//! What must hold after every step, whatever the transcript expects.
//!
//! - A running node sees itself alive until it leaves.
//! - Events come in a possible order, and agree with the node's view.
//! - Incarnations never fall.
//! - Datagrams are neither empty nor too large.

use std::collections::BTreeMap;

use nodosum::{
    MemberStatus, NodeId,
    unversioned::membership::{Config, Event, Swim},
};

use super::Verdict;

/// What one process has reported about the other members.
#[derive(Default)]
pub(super) struct History(BTreeMap<NodeId, MemberHistory>);

#[derive(Default)]
struct MemberHistory {
    /// The events since the last command `events` for this member.
    events: Vec<&'static str>,
    /// According to all events so far.
    is_up: bool,
    incarnation: u64,
}

impl History {
    /// Checks and notes an event of the node `name`. Returns the word for it.
    pub(super) fn record(&mut self, name: &NodeId, event: &Event) -> Result<&'static str, String> {
        let (node, word) = describe(event);
        let member = self.0.entry(node.clone()).or_default();
        if !is_possible(event, member.is_up) {
            return Err(format!(
                "{name} reports {word} of {node} while up is {}",
                member.is_up
            ));
        }

        match event {
            Event::Up { .. } => member.is_up = true,
            Event::Dead { .. } | Event::Left { .. } => member.is_up = false,
            _ => {}
        }
        member.events.push(word);
        Ok(word)
    }

    pub(super) fn take_events(&mut self, member: &NodeId) -> Vec<&'static str> {
        match self.0.get_mut(member) {
            Some(member) => std::mem::take(&mut member.events),
            None => Vec::new(),
        }
    }

    pub(super) fn check_view(&mut self, core: &Swim) -> Verdict {
        let me = &core.me().record;
        let name = &me.node;
        for member in core.members() {
            let record = &member.record.record;
            let node = &record.node;
            let is_live = matches!(member.status, MemberStatus::Alive | MemberStatus::Suspect);

            if node == name {
                let should_live = !me.left;
                if is_live != should_live || member.status == MemberStatus::Suspect {
                    return Err(format!("{name} sees itself {}", member.status));
                }
                continue;
            }

            let history = self.0.entry(node.clone()).or_default();
            if history.is_up != is_live {
                return Err(format!(
                    "the events of {name} contradict its view of {node}"
                ));
            }
            if record.incarnation < history.incarnation {
                return Err(format!("{name} went back in the incarnations of {node}"));
            }
            history.incarnation = record.incarnation;
        }
        Ok(())
    }
}

/// Returns the member that an event is about, and the word for it in a transcript.
fn describe(event: &Event) -> (&NodeId, &'static str) {
    match event {
        Event::Up { node } => (node, "up"),
        Event::Suspect { node, .. } => (node, "suspect"),
        Event::Alive { node } => (node, "alive"),
        Event::Updated {
            node, boot_changed, ..
        } if *boot_changed => (node, "reborn"),
        Event::Updated {
            node, addr_changed, ..
        } if *addr_changed => (node, "moved"),
        Event::Updated { node, .. } => (node, "updated"),
        Event::Dead { node, .. } => (node, "dead"),
        Event::Left { node, .. } => (node, "left"),
        Event::Forgotten { node } => (node, "forgotten"),
        Event::NameConflict { node, .. } => (node, "conflict"),
        Event::AddressConflict { node, .. } => (node, "contested"),
        Event::User(event) => (&event.origin, "event"),
    }
}

fn is_possible(event: &Event, is_up: bool) -> bool {
    match event {
        Event::Up { .. } | Event::Forgotten { .. } => !is_up,
        Event::Suspect { .. }
        | Event::Alive { .. }
        | Event::Updated { .. }
        | Event::Dead { .. } => is_up,
        Event::Left { .. }
        | Event::NameConflict { .. }
        | Event::AddressConflict { .. }
        | Event::User(_) => true,
    }
}

pub(super) fn check_datagram(payload: &[u8], config: &Config) -> Verdict {
    if payload.is_empty() || payload.len() > config.max_payload_bytes {
        return Err(format!("datagram of {} bytes", payload.len()));
    }
    Ok(())
}
