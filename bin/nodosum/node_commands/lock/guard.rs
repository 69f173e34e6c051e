//! The guard: the process that watches the lease, and has the job ended before the lease expires or
//! the node stops.

use std::{io, os::fd::AsFd as _};

use rustix::process::{Signal, setsid};

use super::{
    alarm::Alarm,
    cannot_supervise,
    children::Children,
    expiry::Phase,
    helper::{Helper, HelperKind, Order, Parent},
    renewals::Renewals,
    signals::Signals,
};
use crate::print::{Exit, Failure};

/// Why the guard stops watching.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    /// The keeper has exited, or it or `nodosum lock` was killed.
    Finished,
    LeaseLost,
}

struct Guard {
    parent: Parent,
    keeper: Helper,
    children: Children,
    signals: Signals,
    renewals: Renewals,
    alarm: Alarm,
}

pub(super) fn run() -> Result<Exit, Failure> {
    let signals = Signals::catch().map_err(cannot_supervise)?;
    let mut children = Children::adopt_orphans().map_err(cannot_supervise)?;
    let alarm = Alarm::new().map_err(cannot_supervise)?;

    // The keeper inherits the caller's session and process group. It starts nothing until the guard
    // has left both.
    let keeper = Helper::spawn(HelperKind::Keeper, None).map_err(cannot_supervise)?;
    children.set_main(keeper.pid());
    setsid().map_err(cannot_supervise)?;

    let Some((parent, job)) = Parent::take_job().map_err(cannot_supervise)? else {
        return Ok(Exit::CANNOT_RUN);
    };
    let connection = job.connection.try_clone().map_err(cannot_supervise)?;
    let renewals = Renewals::start(connection)?;
    keeper.hand_over(job).map_err(cannot_supervise)?;

    let mut guard = Guard {
        parent,
        keeper,
        children,
        signals,
        renewals,
        alarm,
    };
    let end = guard.watch();
    guard.children.kill_all(&mut guard.signals);

    match end.map_err(cannot_supervise)? {
        End::Finished => {
            guard.renewals.release();
            Ok(guard.children.exit_of_main())
        }
        End::LeaseLost => Err(guard.renewals.failure()),
    }
}

impl Guard {
    /// Returns when the job is over, or must be killed now.
    fn watch(&mut self) -> io::Result<End> {
        let mut end = End::Finished;
        let mut has_got_sigterm = false;
        loop {
            // Signals for the job arrive as orders. Those that reach the guard directly only wake
            // it.
            self.signals.pending();
            self.children.reap();

            let phase = self.renewals.phase();
            let must_terminate = match phase {
                // If the node and `nodosum lock` are stopped together, the job is already on its
                // way out.
                Phase::Safe => self.renewals.is_node_stopping() && !has_got_sigterm,
                Phase::Terminate => true,
                Phase::Kill => return Ok(End::LeaseLost),
            };
            if must_terminate && end == End::Finished {
                self.keeper.send(Order::Terminate);
                end = End::LeaseLost;
            }

            if self.children.running_main().is_none() {
                return Ok(end);
            }
            let Some(orders) = self.parent.orders() else {
                return Ok(end);
            };
            for order in orders {
                if order == Order::Deliver(Signal::TERM) && !has_got_sigterm {
                    has_got_sigterm = true;
                    // The node was stopped first, or the lease is lost. Either way, the job has had
                    // its SIGTERM.
                    if end == End::LeaseLost {
                        continue;
                    }
                }
                self.keeper.send(order);
            }

            self.alarm.set(self.renewals.next_check_at(phase))?;
            let mut sources = vec![self.parent.as_fd(), self.alarm.as_fd()];
            sources.extend(self.renewals.connection());
            self.signals.wait(&sources, None);
        }
    }
}
