//! The crossbeam channel on which commands reach the worker of a connection.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use crossbeam_channel::{Receiver, Sender};

use crate::{sys::waker::Waker, transport::session::commands::Command, wire::close::CloseCode};

/// The maximum number of commands that wait for a worker. A connection must not continue after it
/// has lost a command, so one more closes it.
const COMMAND_CAPACITY: usize = 256;
/// The reactor passes datagrams from the listener's socket through the channel too. If so many
/// commands wait, the datagram is dropped. So datagrams cannot crowd out other commands.
const INJECT_CAPACITY: usize = COMMAND_CAPACITY / 2;

/// Both ends of a connection's channel. A bounded one would allocate all its slots, so the senders
/// check the limit.
pub(in crate::transport) struct Commands {
    /// The channel allocates 31 slots at a time, so boxes keep an idle connection small.
    sender: Sender<Box<Command>>,
    receiver: Receiver<Box<Command>>,
    /// True from a wake-up of the worker until it takes the commands. Further ones need no system
    /// call meanwhile.
    is_worker_woken: AtomicBool,
    has_overflowed: AtomicBool,
}

impl Commands {
    /// Begins with the commands in `first`, for which the caller must wake the worker.
    #[expect(clippy::disallowed_methods, reason = "`send` bounds the channel")]
    pub(in crate::transport) fn new(first: Vec<Command>) -> Self {
        let (sender, receiver) = crossbeam_channel::unbounded();
        for command in first {
            let _ = sender.send(Box::new(command));
        }
        Self {
            sender,
            receiver,
            is_worker_woken: AtomicBool::new(false),
            has_overflowed: AtomicBool::new(false),
        }
    }

    /// Returns false, and drops the command, if too many wait. Unless it is a datagram, the worker
    /// then gets `Close`.
    pub(in crate::transport) fn send(&self, command: Command, worker: &Waker) -> bool {
        let waiting = self.sender.len();
        if matches!(command, Command::Inject(_)) && waiting >= INJECT_CAPACITY {
            return false;
        }
        if waiting >= COMMAND_CAPACITY {
            if !self.has_overflowed.swap(true, SeqCst) {
                self.push(Command::Close(CloseCode::Overloaded), worker);
            }
            return false;
        }

        self.push(command, worker);
        true
    }

    fn push(&self, command: Command, worker: &Waker) {
        // This cannot fail, because the receiver lives as long as the sender.
        let _ = self.sender.send(Box::new(command));
        if !self.is_worker_woken.swap(true, SeqCst) {
            worker.wake();
        }
    }

    /// Returns the commands that wait now. Later ones wake the worker again.
    pub(in crate::transport) fn take(&self) -> Vec<Command> {
        self.is_worker_woken.store(false, SeqCst);
        let waiting = self.receiver.try_iter().take(self.receiver.len());
        waiting.map(|command| *command).collect()
    }

    pub(in crate::transport) fn is_empty(&self) -> bool {
        self.receiver.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::waker::{PollSet, Poller};

    fn take_wake_up(worker: &Waker) -> bool {
        // The second waker ends the sleep in any case.
        let set = PollSet::new().unwrap();
        let other = Waker::new().unwrap();
        let _pollers =
            [(0, worker), (1, &other)].map(|(key, it)| Poller::new(set.clone(), key, it).unwrap());
        other.wake();

        let mut is_woken = false;
        set.sleep(|key, _| is_woken |= key == 0).unwrap();
        worker.clear();
        is_woken
    }

    #[test]
    fn a_series_of_commands_wakes_the_worker_once_and_the_next_series_again() {
        let worker = Waker::new().unwrap();
        let commands = Commands::new(vec![Command::Accept]);
        assert!(commands.send(Command::Use, &worker) && take_wake_up(&worker));
        assert!(commands.send(Command::Ping, &worker) && !take_wake_up(&worker));
        assert!(matches!(
            commands.take()[..],
            [Command::Accept, Command::Use, Command::Ping]
        ));

        assert!(commands.is_empty());
        assert!(commands.send(Command::Drain, &worker) && take_wake_up(&worker));
    }

    #[test]
    fn a_full_channel_closes_the_connection_and_grows_no_further() {
        let worker = Waker::new().unwrap();
        let commands = Commands::new(Vec::new());
        for sent in 0..2 * COMMAND_CAPACITY {
            let has_room = commands.send(Command::Ping, &worker);
            assert_eq!(has_room, sent < COMMAND_CAPACITY);
        }

        assert!(matches!(
            commands.take()[COMMAND_CAPACITY - 1..],
            [Command::Ping, Command::Close(CloseCode::Overloaded)]
        ));
    }
}
