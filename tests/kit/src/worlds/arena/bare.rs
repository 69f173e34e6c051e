//! Carries between bare nodes what real nodes send over connections. Such a call takes as long as
//! it would on a new connection, and is repeated after a loss.

use std::{sync::Arc, time::Duration};

use nodosum::unversioned::membership::SyncEntry;

use super::{
    Arena,
    connection::{FIRST_PTO, backoff},
    event::Event,
};

/// These take about 8 s. After that, the answer to a ping would be too late, and a later sync
/// replaces a lost one.
const MAX_RETRIES: u8 = 6;

/// What a sync needs for each member besides its record.
const ENTRY_OVERHEAD_BYTES: usize = 8;

pub(super) struct Call {
    from: usize,
    pub(super) to: usize,
    body: CallBody,
    retries: u8,
}

enum CallBody {
    SyncRequest(Vec<SyncEntry>),
    SyncResponse(Vec<SyncEntry>),
    Ping {
        seq: u32,
    },
    Pong {
        seq: u32,
    },
    /// Stands for the record that the sender has when the call arrives.
    Record,
}

impl CallBody {
    /// Returns the number of one-way trips. A request needs two more, which set up the connection.
    fn flights(&self) -> usize {
        match self {
            Self::SyncRequest(_) | Self::Ping { .. } => 3,
            Self::SyncResponse(_) | Self::Pong { .. } | Self::Record => 1,
        }
    }
}

impl Arena {
    /// Sends a bare node's record to all others, as a real node does over its connections when it
    /// leaves.
    pub(crate) fn push_record(&mut self, from: usize) {
        for to in 0..self.nodes.len() {
            if to != from && self.is_running(to) {
                self.call(from, to, CallBody::Record);
            }
        }
    }

    pub(super) fn request_sync(&mut self, from: usize, to: usize) {
        let entries = self.sync_entries(from);
        self.call(from, to, CallBody::SyncRequest(entries));
    }

    pub(super) fn request_pong(&mut self, from: usize, to: usize, seq: u32) {
        self.call(from, to, CallBody::Ping { seq });
    }

    fn call(&mut self, from: usize, to: usize, body: CallBody) {
        let delay: Duration = (0..body.flights()).map(|_| self.latency(from, to)).sum();
        let call = Call {
            from,
            to,
            body,
            retries: 0,
        };
        self.schedule_after(delay, Event::Call(Box::new(call)));
    }

    pub(super) fn handle_call(&mut self, mut call: Box<Call>) {
        if self.is_lost(call.from, call.to) || self.is_lost(call.to, call.from) {
            if call.retries < MAX_RETRIES {
                let delay = backoff(FIRST_PTO, call.retries);
                call.retries += 1;
                self.schedule_after(delay, Event::Call(call));
            }
            return;
        }

        let Call { from, to, body, .. } = *call;
        if !self.is_running(to) {
            return;
        }

        match body {
            CallBody::SyncRequest(entries) => {
                let response = self.sync_entries(to);
                self.merge_entries(from, to, entries);
                self.call(to, from, CallBody::SyncResponse(response));
            }
            CallBody::SyncResponse(entries) => self.merge_entries(from, to, entries),
            CallBody::Ping { seq } => self.call(to, from, CallBody::Pong { seq }),
            CallBody::Pong { seq } => self.deliver_pong(from, to, seq),
            CallBody::Record => self.deliver_record(from, to),
        }
        self.settle(to);
    }

    fn sync_entries(&self, node: usize) -> Vec<SyncEntry> {
        let swim = self.swim(node).expect("the node runs");
        swim.sync_entries(self.clock.instant(), None)
    }

    fn merge_entries(&mut self, from: usize, to: usize, entries: Vec<SyncEntry>) {
        for entry in &entries {
            self.nodes[from].usage.sync_bytes +=
                entry.record.signed.payload.len() + ENTRY_OVERHEAD_BYTES;
        }

        let sender = self.nodes[from].name.clone();
        if let Some(swim) = self.nodes[to].swim_mut() {
            swim.handle_sync(self.clock.instant(), &sender, entries);
        }
    }

    fn deliver_pong(&mut self, from: usize, to: usize, seq: u32) {
        let sender = self.nodes[from].name.clone();
        if let Some(swim) = self.nodes[to].swim_mut() {
            swim.handle_connection_ack(self.clock.instant(), &sender, seq);
        }
    }

    fn deliver_record(&mut self, from: usize, to: usize) {
        if let Some(record) = self.swim(from).map(|sender| Arc::clone(sender.me()))
            && let Some(swim) = self.nodes[to].swim_mut()
        {
            swim.handle_record(self.clock.instant(), record);
        }
    }
}
