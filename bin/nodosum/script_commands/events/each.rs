//! `nodosum events -- COMMAND` runs a command for each user event that arrives while it is
//! connected.
//!
//! Events wait here for their turn, not in the node. So only those that have passed the filters
//! take up room. A stop works through them until its timeout.
//!
//! Changes of the members run nothing here. An event can be missed, so `nodosum watch` is the tool
//! for those.

use std::{collections::VecDeque, mem};

use nodosum::unversioned::json;

use super::concerns;
use crate::{
    admin::{Command, Reply, replies::bytes_of, unexpected},
    args::Events,
    children::child::{Kind, Origin},
    print::{Exit, Failure, note, plural},
    script_commands::{
        event_loop::{Event, EventLoop, Reading},
        receive::{STOP_TIMEOUT_HINT, for_each, start, warn_if_failed, warn_of_refusal},
        senders,
    },
};

/// The most events that wait for a slow command, which is the largest burst that a node sends.
/// Further ones are dropped.
const MAX_WAITING: usize = 1_024;

pub(super) fn run(args: &Events) -> Result<Exit, Failure> {
    let request = Command::WatchEvents {
        senders: senders(&args.senders)?,
        needs: args.events.clone(),
    };
    let settings = for_each(&args.read.admin, request, &args.each, Reading::Always);
    let mut events = EventLoop::new(settings)?;
    let mut queue = Queue::default();
    let mut cut_short = 0;

    while let Some(event) = events.next(None)? {
        match event {
            Event::Reply(reply, _) => match *reply {
                Reply::Event(event) if concerns(args, &event) => queue.push(event)?,
                Reply::Refused { from } => warn_of_refusal(&from),
                _ => {}
            },
            Event::Finished(origin, outcome) => {
                warn_if_failed(&origin, &outcome);
                if outcome.is_cut_short() {
                    cut_short += 1;
                }
                queue.warn_of_drops();
            }
            Event::Connected => note("ready for user events"),
            Event::Disconnected | Event::Stopping | Event::Abandoned | Event::Idle => {}
        }
        queue.start_waiting(&mut events);
    }

    let unhandled = cut_short + queue.waiting.len();
    if unhandled > 0 {
        let why = format!("stopped with {}", plural(unhandled, "unhandled event"));
        return Err(Failure::failed(why).hint(STOP_TIMEOUT_HINT));
    }
    Ok(Exit::Done)
}

#[derive(Default)]
struct Queue {
    /// The events that wait for their turn, each with its payload.
    waiting: VecDeque<(Origin, Vec<u8>)>,
    /// How many events have found no room since the last warning.
    dropped: usize,
}

impl Queue {
    fn push(&mut self, event: json::Event) -> Result<(), Failure> {
        if let Some(missed) = event.missed {
            let missed = plural(missed, "event");
            note(&format!(
                "warning: this process has fallen behind, so the node has dropped {missed}"
            ));
            return Ok(());
        }
        if self.waiting.len() == MAX_WAITING {
            self.dropped += 1;
            return Ok(());
        }

        let user = event.user.ok_or_else(unexpected)?;
        let origin = Origin {
            kind: Kind::Event,
            name: user.name,
            from: event.node.ok_or_else(unexpected)?,
            relay: None,
        };
        let payload = bytes_of(user.payload).ok_or_else(unexpected)?;
        self.waiting.push_back((origin, payload));
        Ok(())
    }

    fn start_waiting(&mut self, events: &mut EventLoop<Origin>) {
        while events.has_room()
            && let Some((origin, payload)) = self.waiting.pop_front()
        {
            start(events, origin, payload);
        }
    }

    fn warn_of_drops(&mut self) {
        if self.dropped > 0 {
            let dropped = plural(mem::take(&mut self.dropped), "event");
            note(&format!(
                "warning: the command is too slow; dropped {dropped}"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use nodosum::EventKind;

    use super::*;

    #[test]
    fn events_beyond_the_limit_are_counted_and_dropped() {
        let kind = EventKind::UserEvent {
            from: "n2".parse().unwrap(),
            name: "deploy".into(),
            payload: Vec::new(),
            lamport: 1,
        };
        let mut queue = Queue::default();
        for _ in 0..MAX_WAITING + 3 {
            let event = json::event(1, SystemTime::UNIX_EPOCH, &kind);
            queue.push(event).unwrap();
        }
        assert_eq!((queue.waiting.len(), queue.dropped), (MAX_WAITING, 3));
    }
}
