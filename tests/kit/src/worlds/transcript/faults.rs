//! What a transcript can do to the processes and the network, and the gossip that it can forge.

use std::{mem, time::Duration};

use nodosum::{
    NodeId,
    unversioned::membership::{Body, FailureSign, Message, Statement},
};

use super::{Simulation, Verdict, messages::Payload, nodes::Status};
use crate::sim::network::{Effect, Hosts, Links};

/// Forged gossip takes this long, and no fault of the network but a partition stops it.
const FORGERY_LATENCY: Duration = Duration::from_millis(1);

impl Simulation {
    pub(super) fn crash(&mut self, name: &NodeId) {
        let process = &mut self.node(name).process;
        process.status = Status::Crashed;
        process.backlog.clear();
    }

    pub(super) fn restart(&mut self, name: &NodeId) {
        let addr = self.nodes[name].addr();
        self.node(name).process = self.spawn(name, addr);
    }

    pub(super) fn restart_elsewhere(&mut self, name: &NodeId) {
        let addr = self.unused_addr();
        self.node(name).process = self.spawn(name, addr);
    }

    pub(super) fn pause(&mut self, name: &NodeId) {
        let process = &mut self.node(name).process;
        if process.status == Status::Running {
            process.status = Status::Paused;
        }
    }

    pub(super) fn resume(&mut self, name: &NodeId) -> Verdict {
        let process = &mut self.node(name).process;
        if process.status == Status::Paused {
            process.status = Status::Running;
        }
        let backlog = mem::take(&mut process.backlog);

        // After a pause, a process first handles its timers, and then the waiting messages.
        self.handle_timeout(name)?;
        for delivery in backlog {
            self.deliver(delivery)?;
        }
        Ok(())
    }

    pub(super) fn drop_datagrams(&mut self, (from, to): (usize, usize)) {
        let links = Links::OneWay {
            from: Hosts::of([from]),
            to: Hosts::of([to]),
        };
        self.drops
            .entry((from, to))
            .or_insert_with(|| self.datagrams.begin(links, Effect::Block));
    }

    pub(super) fn pass_datagrams(&mut self, link: (usize, usize)) {
        if let Some(fault) = self.drops.remove(&link) {
            self.datagrams.end(fault);
        }
    }

    pub(super) fn set_loss(&mut self, percent: u64) {
        let loss = self.datagrams.begin(Links::All, Effect::Loss { percent });
        if let Some(earlier) = self.loss.replace(loss) {
            self.datagrams.end(earlier);
        }
    }

    pub(super) fn partition(&mut self, one: Vec<usize>, other: Vec<usize>) {
        let links = Links::BothWays(Hosts::of(one), Hosts::of(other));
        self.connections.begin(links, Effect::Block);
    }

    pub(super) fn heal(&mut self) {
        self.datagrams.heal();
        self.connections.heal();
        self.drops.clear();
        self.loss = None;
    }

    /// Lets the connection to `peer` report a sign that the peer may be dead.
    pub(super) fn doubt(&mut self, name: &NodeId, peer: &NodeId, doubt: FailureSign) -> Verdict {
        let now = self.clock.instant();
        self.core(name).handle_peer_doubted(now, peer, doubt);
        self.drive(name)
    }

    /// Sends the record of `member` that the command `remember` has stored.
    pub(super) fn replay(&mut self, member: &NodeId, from: &NodeId, to: &NodeId) -> Verdict {
        let record = self.remembered.get(member).ok_or("not remembered")?;
        let mut message = empty_gossip();
        message.records.push(record.signed.clone());
        self.forge(from, to, &message)
    }

    pub(super) fn say(&mut self, from: &NodeId, to: &NodeId, statement: Statement) -> Verdict {
        let mut message = empty_gossip();
        message.statements.push(statement);
        self.forge(from, to, &message)
    }

    /// Sends gossip in the name of `from`, and waits until it has arrived.
    fn forge(&mut self, from: &NodeId, to: &NodeId, message: &Message) -> Verdict {
        let payload = Payload::Datagram(message.encode());
        self.schedule_delivery(from, self.nodes[to].addr(), payload, FORGERY_LATENCY);
        self.advance(2 * FORGERY_LATENCY)
    }
}

fn empty_gossip() -> Message {
    Message {
        body: Body::Gossip,
        statements: Vec::new(),
        records: Vec::new(),
        events: Vec::new(),
        certificates: Vec::new(),
    }
}
