//! Keeps messages about leases in order until there is a connection for them.
//!
//! In a large cluster, a node dials a voter only when it has something to say. The messages must
//! survive that wait.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use crate::{lease::Uptime, names::NodeId};

/// The maximum memory for the messages to one node, apart from the newest. At this limit, the
/// oldest ones are dropped. That is safe, because requests are repeated, and a vote that is not
/// released expires.
const MAX_BYTES: usize = 1 << 20;

/// The memory that a message needs beside its bytes, rounded up.
const OVERHEAD_BYTES: usize = 64;

#[derive(Debug)]
pub(super) struct Letter {
    pub(super) bytes: Vec<u8>,
    pub(super) queued_at: Uptime,
}

#[derive(Debug, Default)]
struct Queue {
    letters: VecDeque<Letter>,
    bytes: usize,
}

impl Queue {
    fn pop(&mut self) -> Option<Letter> {
        let letter = self.letters.pop_front()?;
        self.bytes -= letter.bytes.len() + OVERHEAD_BYTES;
        Some(letter)
    }
}

/// A node is in at most one of the two tables, and only while it has letters.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    ready: BTreeMap<NodeId, Queue>,
    /// The nodes to which the last send has failed.
    blocked: BTreeMap<NodeId, Queue>,
    /// True if no node was blocked at the last [`unblock`](Self::unblock), or since.
    is_calm: bool,
}

impl Outbox {
    pub(super) fn push(&mut self, to: NodeId, letter: Letter) {
        let queue = match self.blocked.get_mut(&to) {
            Some(queue) => queue,
            None => self.ready.entry(to).or_default(),
        };
        while queue.bytes > MAX_BYTES {
            queue.pop();
        }
        queue.bytes += letter.bytes.len() + OVERHEAD_BYTES;
        queue.letters.push_back(letter);
    }

    /// Returns the next letter to a node that is not blocked.
    pub(super) fn pop(&mut self) -> Option<(NodeId, Letter)> {
        let mut first = self.ready.first_entry()?;
        let letter = first.get_mut().pop().expect("empty queues are removed");
        let to = first.key().clone();
        if first.get().letters.is_empty() {
            first.remove();
        }
        Some((to, letter))
    }

    /// Puts back the letter from [`pop`](Self::pop), and blocks its node. Returns true if that
    /// begins a backlog.
    pub(super) fn put_back(&mut self, to: &NodeId, letter: Letter) -> bool {
        let mut queue = self.ready.remove(to).unwrap_or_default();
        queue.bytes += letter.bytes.len() + OVERHEAD_BYTES;
        queue.letters.push_front(letter);
        self.blocked.insert(to.clone(), queue);
        std::mem::take(&mut self.is_calm)
    }

    /// Makes all nodes ready for another try. Returns true if there is a backlog.
    pub(super) fn unblock(&mut self) -> bool {
        self.is_calm = self.blocked.is_empty();
        self.ready.append(&mut self.blocked);
        !self.is_calm
    }

    pub(super) fn has_letters_for(&self, to: &NodeId) -> bool {
        self.ready.contains_key(to) || self.blocked.contains_key(to)
    }

    /// Drops the letters that have waited for `lifetime`, and returns their nodes.
    pub(super) fn expire(&mut self, now: Uptime, lifetime: Duration) -> Vec<NodeId> {
        let mut nodes = Vec::new();
        for (to, queue) in &mut self.blocked {
            let before = queue.letters.len();
            while queue
                .letters
                .front()
                .is_some_and(|it| now.since(it.queued_at) >= lifetime)
            {
                queue.pop();
            }
            if queue.letters.len() < before {
                nodes.push(to.clone());
            }
        }
        self.blocked.retain(|_, queue| !queue.letters.is_empty());
        nodes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn letter(bytes: impl Into<Vec<u8>>) -> Letter {
        Letter {
            bytes: bytes.into(),
            queued_at: Uptime::default(),
        }
    }

    fn drain(outbox: &mut Outbox) -> Vec<Vec<u8>> {
        std::iter::from_fn(|| outbox.pop())
            .map(|(_, letter)| letter.bytes)
            .collect()
    }

    #[test]
    fn letters_to_a_blocked_node_keep_their_order_and_hold_up_no_other() {
        let far = NodeId::new("far").unwrap();
        let mut outbox = Outbox::default();
        outbox.push(far.clone(), letter("claim"));
        let (_, claim) = outbox.pop().unwrap();
        outbox.push(far.clone(), letter("renewal"));
        outbox.put_back(&far, claim);
        outbox.push(far, letter("release"));
        outbox.push(NodeId::new("near").unwrap(), letter("other"));

        assert_eq!(drain(&mut outbox), [b"other"]);
        assert!(outbox.unblock());
        assert_eq!(drain(&mut outbox), [&b"claim"[..], b"renewal", b"release"]);
    }

    #[test]
    fn a_backlog_is_limited_in_size_and_age() {
        let far = NodeId::new("far").unwrap();
        let mut outbox = Outbox::default();
        outbox.put_back(&far, letter("first"));
        for _ in 0..100 {
            outbox.push(far.clone(), letter(vec![0; 100_000]));
        }
        assert!(outbox.blocked[&far].bytes < MAX_BYTES + 200_000);

        let lifetime = Duration::from_secs(1);
        assert_eq!(
            outbox.expire(Uptime::default() + lifetime, lifetime).len(),
            1
        );
        assert!(!outbox.has_letters_for(&far));
    }
}
