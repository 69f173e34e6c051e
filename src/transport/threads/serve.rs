//! What a worker does for one of its connections each time that it wakes.

use std::{io, sync::atomic::Ordering::Relaxed};

use crate::{
    sys::{
        AsFd, clock,
        udp::RECEIVE_TIMEOUT,
        waker::{PollSet, Poller, Woken},
        yielding::try_yield,
    },
    transport::{
        connection::{Connection, reader::Reader},
        session::commands::Command,
        socket::buffers,
    },
    wire::close::{CloseCode, CloseReason},
};

/// What a connection needs from its worker after a cycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterCycle {
    /// Nothing, until its socket or its waker has news.
    Sleeps,
    /// A program now uses the connection, so it must leave the `nd-idle` thread.
    NeedsThread,
    /// The peer seems to send requests in a loop. A worker that serves only this connection waits
    /// for the next one in [`Connection::read_requests`].
    ExpectsRequests,
    Ended,
}

impl Connection {
    /// Runs one cycle on the worker thread. `woken` says what woke the thread. `on_idle_thread` is
    /// true on an `nd-idle` thread, which must run no code of the program.
    pub(super) fn serve(&self, woken: Woken, on_idle_thread: bool) -> AfterCycle {
        let next = self
            .contain(|| self.work(woken, on_idle_thread))
            .unwrap_or(AfterCycle::Ended);
        if next == AfterCycle::Ended {
            // Usually `work` has already ended the connection. But after a panic or the command
            // `Abandon`, the connection is still open.
            self.end(CloseReason::Local(CloseCode::Internal));
        }
        next
    }

    fn work(&self, woken: Woken, on_idle_thread: bool) -> AfterCycle {
        // Without an idle CPU, the kernel lets the worker preempt the threads that make a burst,
        // and it would find only one call each time. So it lets them finish. With an idle CPU, this
        // returns at once.
        if woken.by_waker && self.burst_calls.load(Relaxed) > 0 {
            try_yield(|| self.burst_calls.load(Relaxed));
            self.burst_calls.store(0, Relaxed);
        }

        let now = clock::now();
        let mut state = self.state.lock();
        if state.is_over() {
            return AfterCycle::Ended;
        }

        let was_asked = state.dispatch.is_asked(RECEIVE_TIMEOUT, now);
        let buffer = &mut buffers::take().0;
        if woken.by_socket && !matches!(state.reading.by, Reader::Caller { .. }) {
            state.reading.by = Reader::Worker;
            self.receive(&mut state, None, buffer, now);
        }

        let commands = if woken.by_waker {
            self.commands.take()
        } else {
            Vec::new()
        };
        if commands.iter().any(|it| matches!(it, Command::Abandon)) {
            return AfterCycle::Ended;
        }

        // The peer may answer the reactor's frames, and no caller would read that.
        if commands.iter().any(|it| matches!(it, Command::Controls(_))) {
            state.reading.reclaim(now, true);
        }

        self.react(&mut state, buffer, now, commands);
        // Another thread can add work of the program between two effects of the library.
        let may_stay = || !on_idle_thread || !self.needs_own_thread.load(Relaxed);
        state = self.run_effects_while(state, buffer, now, may_stay);
        self.finish_cycle(&mut state, buffer, now);

        // Even a closed connection needs its thread, because `end` runs the callbacks of unanswered
        // requests.
        if !may_stay() {
            return AfterCycle::NeedsThread;
        }

        // The connection must not end while another thread is sending (`state.sender` is `None`).
        // That thread sends the closing datagram, and then wakes this worker for another cycle.
        if state.session.is_over() && state.sender.is_some() {
            let reason = state.session.close_reason(&self.context.node);
            drop(state);
            self.end(reason);
            return AfterCycle::Ended;
        }

        // A burst is left to the worker, and nobody can wake a worker that blocks in a receive
        // call.
        if was_asked && state.dispatch.asked_at == Some(now) && !state.calls.expects_bursts(now) {
            return AfterCycle::ExpectsRequests;
        }
        AfterCycle::Sleeps
    }

    /// Moves the connection's socket and waker to the epoll set `set`, which reports them under the
    /// number `key`.
    pub(super) fn move_to(&self, set: PollSet, key: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        let socket = self.path.own().map(AsFd::as_fd);
        // Leaves the old set first, because it may be the same as `set`, and epoll refuses to add a
        // descriptor twice.
        state.poller.leave(&self.waker, socket);
        state.poller = Poller::new(set, key, &self.waker)?;
        self.watch(&mut state);
        Ok(())
    }
}
