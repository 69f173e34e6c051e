//! Follows the *late* messages of an inbox, which have arrived during a stop, until the program
//! takes them.
//!
//! [The rule of a stop](super::stop_rule) says when such a message is confirmed. Until then, its
//! connection holds a [`Ticket`], and can *recall* it. If the inbox then withdraws the message, the
//! connection tells the sender that it has not arrived.
//!
//! The program reads a plain channel, which reports nothing. But late messages are the newest in
//! it, so its length tells which of them are taken.
//!
//! A handler thread claims each ticket before it runs, so a mark is enough to withdraw a message
//! from it. For any other reader, the inbox must empty the channel and put the rest back. A reader
//! that comes in between would get a message out of order. So the inbox does that only if nothing
//! is to be put back, or if the caller knows that nobody reads.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use crossbeam_channel::{Receiver, Sender};
use parking_lot::Mutex;

use super::inbox::Message;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    Waiting,
    /// It still waits, but its connection wants it back.
    Recalled,
    Taken,
    /// The program never gets it.
    Withdrawn,
}

/// Tells what has become of one late message.
#[derive(Debug, Clone)]
pub(crate) struct Ticket(Arc<Mutex<Fate>>);

impl Ticket {
    pub(crate) fn fate(&self) -> Fate {
        *self.0.lock()
    }

    pub(crate) fn recall(&self) {
        self.change(Fate::Waiting, Fate::Recalled);
    }

    /// Marks the message as taken. Returns false if it was withdrawn before.
    pub(super) fn claim(&self) -> bool {
        let mut fate = self.0.lock();
        if *fate == Fate::Withdrawn {
            return false;
        }
        *fate = Fate::Taken;
        true
    }

    /// Returns the fate afterwards.
    fn change(&self, from: Fate, to: Fate) -> Fate {
        let mut fate = self.0.lock();
        if *fate == from {
            *fate = to;
        }
        *fate
    }

    fn is_of(&self, message: &Message) -> bool {
        message
            .ticket
            .as_ref()
            .is_some_and(|it| Arc::ptr_eq(&it.0, &self.0))
    }
}

/// The receiving end of an inbox's channel, and the tickets of the late messages in it.
pub(super) struct Channel {
    pub(super) receiver: Receiver<Message>,
    /// In the order of the channel. The inbox's budget limits their number.
    tickets: VecDeque<Ticket>,
    /// The length of the channel if the program has taken nothing since `moved_at`.
    length: usize,
    /// `None` until the first look at the late messages that wait now.
    moved_at: Option<Instant>,
}

impl Channel {
    pub(super) fn new(receiver: Receiver<Message>) -> Self {
        Self {
            receiver,
            tickets: VecDeque::new(),
            length: 0,
            moved_at: None,
        }
    }

    pub(super) fn push(&mut self, mut message: Message, sender: &Sender<Message>) -> Ticket {
        self.note_taken();

        let ticket = Ticket(Arc::new(Mutex::new(Fate::Waiting)));
        message.ticket = Some(ticket.clone());
        self.tickets.push_back(ticket.clone());
        self.length += 1;
        // The send cannot fail, because `receiver` is alive.
        let _ = sender.send(message);
        ticket
    }

    /// Brings the tickets up to date, and returns for how long late messages have waited while the
    /// program took nothing.
    pub(super) fn standstill(&mut self, now: Instant) -> Duration {
        self.note_taken();
        if self.tickets.is_empty() {
            return Duration::ZERO;
        }
        now.saturating_duration_since(*self.moved_at.get_or_insert(now))
    }

    /// Marks the tickets of the messages that have left the channel.
    pub(super) fn note_taken(&mut self) {
        let length = self.receiver.len();
        if length < self.length {
            self.moved_at = None;
        }
        self.length = length;

        let taken = self.tickets.len().saturating_sub(length);
        for ticket in self.tickets.drain(..taken) {
            ticket.claim();
        }
    }

    /// Withdraws the recalled messages from handler threads, and returns their number. A sender's
    /// messages can only be refused from some point on, so those before a claimed one stay.
    pub(super) fn mark_recalled(&self) -> u64 {
        let mut count = 0;
        for ticket in self.tickets.iter().rev() {
            let was_recalled = ticket.fate() == Fate::Recalled;
            match ticket.change(Fate::Recalled, Fate::Withdrawn) {
                Fate::Taken => break,
                Fate::Withdrawn if was_recalled => count += 1,
                Fate::Waiting | Fate::Recalled | Fate::Withdrawn => {}
            }
        }
        count
    }

    /// Removes the recalled and the marked messages from the channel, and returns the number of the
    /// former. `sender` is `None` if the inbox is closed.
    pub(super) fn remove_recalled(
        &mut self,
        sender: Option<&Sender<Message>>,
        is_at_rest: bool,
    ) -> u64 {
        self.note_taken();
        let unwanted = self
            .tickets
            .iter()
            .filter(|it| matches!(it.fate(), Fate::Recalled | Fate::Withdrawn))
            .count();
        let may_put_back = is_at_rest && sender.is_some();
        if unwanted == 0 || (unwanted < self.length && !may_put_back) {
            return 0;
        }

        let messages = self.empty();
        let mut count = 0;
        for message in messages {
            if let Some(ticket) = &message.ticket {
                if ticket.fate() == Fate::Recalled {
                    ticket.change(Fate::Recalled, Fate::Withdrawn);
                    count += 1;
                }
                if ticket.fate() == Fate::Withdrawn {
                    continue;
                }
            }
            if let Some(sender) = sender {
                self.tickets.extend(message.ticket.clone());
                let _ = sender.send(message);
            }
        }
        self.length = self.receiver.len();
        count
    }

    /// Drops all messages, and returns the number of those that were not withdrawn before.
    pub(super) fn discard(&mut self) -> usize {
        let mut count = 0;
        for message in self.empty() {
            if let Some(ticket) = &message.ticket {
                if ticket.fate() == Fate::Withdrawn {
                    continue;
                }
                ticket.change(Fate::Waiting, Fate::Withdrawn);
                ticket.change(Fate::Recalled, Fate::Withdrawn);
            }
            count += 1;
        }
        count
    }

    /// Takes all messages and tickets out. If a reader gets one meanwhile, those before it are no
    /// longer recalled.
    fn empty(&mut self) -> Vec<Message> {
        let messages: Vec<Message> = self.receiver.try_iter().collect();

        let mut late = messages
            .iter()
            .rev()
            .filter(|it| it.ticket.is_some())
            .peekable();
        let mut is_overtaken = false;
        for ticket in self.tickets.drain(..).rev() {
            if late.next_if(|message| ticket.is_of(message)).is_none() {
                if ticket.claim() {
                    is_overtaken = true;
                }
            } else if is_overtaken {
                ticket.change(Fate::Recalled, Fate::Waiting);
            }
        }
        messages
    }
}
