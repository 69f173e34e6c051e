//! Leases, which let only one node at a time do a job. The module [`lease`](crate::lease) decides who holds a lease.
//! This file feeds that module with the current time and the messages of other nodes, and lets threads wait for a
//! lease.
//!
//! An inline handler answers the messages. One more thread handles the time-outs. A node without a list of voters has
//! neither the handler nor the thread.

use std::{convert::Infallible, sync::Arc, time::Duration};

use crossbeam_channel::{Receiver, RecvTimeoutError};
use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::time::{ClockId, clock_gettime};

use crate::{
    apps::{app::App, home::Home},
    error::{RegisterError, SendErrorKind},
    lease::{Core, MAX_NAME_BYTES, Now, error::LeaseError},
    sys::waker::{deadline_after, now},
};

/// The name of the internal application that carries questions to the voters, and their answers.
pub(crate) const APP: &str = "nodosum.lease";

/// A call that asks for a lease waits up to this long for the voters to answer, even if its time-out is shorter.
/// Otherwise, a call with a time-out of zero could never get a lease.
const MOMENT: Duration = Duration::from_secs(1);

/// Reads the clocks of this host.
pub(crate) fn clocks() -> Now {
    let read = |clock| {
        let time = clock_gettime(clock);
        time.tv_sec as u64 * 1_000_000 + time.tv_nsec as u64 / 1_000
    };
    Now {
        // Unlike `Monotonic`, this clock does not stop while the host sleeps.
        uptime: read(ClockId::Boottime),
        wall: read(ClockId::Realtime),
    }
}

/// The leases of a node.
#[derive(Debug)]
pub(crate) struct Leases {
    app: App,
    pub(crate) core: Mutex<Core>,
    changed: Condvar,
}

impl Leases {
    /// Starts the message handler and the timer thread. Until the node stops, they cast this node's votes and ask the
    /// voters for the leases that this node wants.
    pub(crate) fn start(home: &Arc<Home>, core: Core) -> Result<Arc<Self>, RegisterError> {
        let leases = Arc::new(Self {
            app: home.register_internal(APP),
            core: Mutex::new(core),
            changed: Condvar::new(),
        });
        // The handler below holds this `Arc` to `leases`, and the application in `leases` holds the handler. This
        // reference cycle does not leak, because the node drops the handler when it stops.
        let reader = Arc::clone(&leases);
        leases.app.on_message_inline(move |message| {
            let (from, bytes) = (&message.from, &message.payload);
            drop(reader.turn(|core, now| core.handle_message(now, from, bytes)));
        });
        let timer = Arc::clone(&leases);
        home.workers.start(move || {
            let mut pause = Duration::ZERO;
            // The channel serves only as a stop signal. It stays empty because the inline handler takes all messages,
            // and it disconnects when the node stops.
            let stopped = timer.app.messages();
            while let Err(RecvTimeoutError::Timeout) = stopped.recv_timeout(pause) {
                pause = Duration::from_micros(timer.turn(Core::handle_timeout).0);
            }
            // The node has stopped, so it forgets all its leases. Other nodes can get them after they expire.
            drop(timer.turn(|core, _| *core = Core::default()));
        })?;
        Ok(leases)
    }

    /// Calls `act` with the locked lease state machine, and sends the messages that `act` has queued there. Returns the
    /// result of `act` and the lock guard.
    fn turn<T>(&self, act: impl FnOnce(&mut Core, Now) -> T) -> (T, MutexGuard<'_, Core>) {
        let mut core = self.core.lock();
        let outcome = act(&mut core, clocks());
        while let Some((to, message)) = core.poll_transmit() {
            let send = || self.app.send(&to, message, Duration::ZERO);
            if let Err(error) = MutexGuard::unlocked(&mut core, send) {
                let why = match error.kind {
                    SendErrorKind::NoApplication { .. } => "it has no voters, or is old".into(),
                    why => why.to_string(),
                };
                core.handle_unsent(clocks(), &to, why);
            }
        }
        self.changed.notify_all();
        (outcome, core)
    }

    /// Waits for a lease; see [`Node::lease`](crate::Node::lease).
    pub(crate) fn lease(
        self: &Arc<Self>,
        name: &str,
        patience: Duration,
    ) -> Result<Lease, LeaseError> {
        if !(1..=MAX_NAME_BYTES).contains(&name.len()) {
            return Err(LeaseError::InvalidName);
        }
        let deadlines = [patience.max(MOMENT), patience].map(|it| deadline_after(now(), it));
        let (sender, lost) = crossbeam_channel::bounded(0);
        // `lease` serves as a drop guard until the vote is won. If this function returns an error,
        // dropping `lease` withdraws this node's request for votes.
        let mut lease = Lease {
            leases: Arc::clone(self),
            fence: 0,
            lost,
        };
        let mut core = self.core.lock();
        while core.voters().next().is_some() {
            let Some(claimed) = core.claims.get_mut(&lease.fence) else {
                // This call has not claimed the lease yet, or its last claim could not win the vote.
                drop(core);
                (lease.fence, core) = self.turn(|core, now| core.claim(now, name));
                continue;
            };
            if claimed.until > 0 {
                claimed.token = Some(Box::new(sender));
                return Ok(lease);
            }
            let holder = claimed.holder.clone();
            let deadline = deadlines[usize::from(holder.is_some())];
            if self.changed.wait_until(&mut core, deadline).timed_out() {
                let voters = core.voters().filter(|(_, why)| !why.is_empty());
                let voters = voters.map(|(voter, why)| format!("{voter}: {why}"));
                let mut voters: Vec<String> = voters.collect();
                if voters.is_empty() {
                    voters.push("they do not answer in time".to_owned());
                }
                let missing = LeaseError::NoMajority(voters.join("; "));
                return Err(holder.map_or(missing, LeaseError::Taken));
            }
        }
        Err(LeaseError::Stopped)
    }

    /// Asks all voters which leases are held, and waits at most `timeout` for their answers. Returns the locked state
    /// machine, which contains the answers.
    #[cfg(feature = "http")]
    pub(crate) fn look(&self, timeout: Duration) -> MutexGuard<'_, Core> {
        let deadline = deadline_after(now(), timeout);
        let ((), mut core) = self.turn(Core::look);
        while core.voters().any(|(_, why)| why == crate::lease::NO_ANSWER)
            && !self.changed.wait_until(&mut core, deadline).timed_out()
        {}
        core
    }
}

/// A lease that this node holds; see [`Node::lease`](crate::Node::lease). When you drop this value, the
/// next node gets the lease at once.
#[derive(Debug)]
#[must_use = "dropping it gives the lease back"]
pub struct Lease {
    leases: Arc<Leases>,
    fence: u64,
    lost: Receiver<Infallible>,
}

impl Lease {
    /// Returns true if this node still holds the lease. Call this function before each step of your work: it is cheap,
    /// and does not use the network. After the first `false`, the lease is lost for good.
    ///
    /// While this function returns true, no other node holds the lease. There is one exception: if somebody pauses a
    /// virtual machine together with its clocks, the node does not notice that its lease has expired. The
    /// [`fence`](Self::fence) protects your data in this case.
    pub fn is_held(&self) -> bool {
        !self.remaining().is_zero()
    }

    /// Returns how long the lease stays valid if it is not renewed. The node renews it regularly, so
    /// the result is normally between half and four fifths of the lease's full duration.
    pub fn remaining(&self) -> Duration {
        let core = self.leases.core.lock();
        let until = core.claims.get(&self.fence).map_or(0, |it| it.until);
        Duration::from_micros(until.saturating_sub(clocks().uptime))
    }

    /// Returns a channel that disconnects when the lease is lost. It never contains a value. Use it in
    /// `crossbeam_channel::select!`.
    pub fn lost(&self) -> &Receiver<Infallible> {
        &self.lost
    }

    /// Returns the fencing token: a number that is higher for each later holder of the lease. Send it with each write,
    /// and let your data store refuse a token that is lower than the highest one it has seen. Then a holder that was
    /// paused in the middle of a write cannot damage the work of the next holder.
    pub fn fence(&self) -> u64 {
        self.fence
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        drop(self.leases.turn(|core, now| core.release(now, self.fence)));
    }
}
