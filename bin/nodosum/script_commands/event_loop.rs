//! Gives the main thread one thing at a time: what the node says, a run that has finished, or the
//! order to stop.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use crossbeam_channel::{Receiver, Sender, after, bounded, never, select_biased};
use nodosum::unversioned::spawn_for_app;

use super::{
    link::{self, Connection, Update},
    postponed::Postponed,
    printer::Printer,
    stop::{self, Step},
};
use crate::{
    admin::{Command, Reply, protocol::AppCommand},
    args::Admin,
    children::{
        child::{Flag, Job, Outcome, Program, RunError},
        environment::keep_exit_codes,
    },
    print::{Failure, cannot, duration, is_output_closed, note, plural},
};

/// How often a command that prints looks whether anybody still reads, as after `| head -1`.
const OUTPUT_CHECK_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct Settings<'a> {
    pub(super) admin: &'a Admin,
    pub(super) request: Command,
    pub(super) program: Program,
    pub(super) parallel: u16,
    pub(super) stop_timeout: Duration,
    pub(super) reading: Reading,
    pub(super) unstarted: Unstarted,
    /// If there is one, it gets the messages in place of the caller.
    pub(super) printer: Option<Arc<Printer>>,
}

/// What becomes of a run whose command cannot be started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unstarted {
    Fails,
    /// It is tried again, and no later run starts meanwhile. It fails only in a stop.
    Waits,
}

/// When the loop takes replies from the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reading {
    Always,
    /// Only while another run could start. Meanwhile the replies wait in the node.
    WhileRoom,
}

/// `T` is what the caller has attached to a run.
pub(super) enum Event<T> {
    Connected,
    Reply(Box<Reply>, Vec<u8>),
    Disconnected,
    Finished(T, Outcome),
    /// A signal has arrived. The loop ends when the work that is left is done.
    Stopping,
    /// The stop timeout has passed before the node had delivered all that it had accepted.
    Abandoned,
    /// Nothing has happened that the caller must handle. Its timeout may have passed.
    Idle,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Running,
    /// Nothing new is accepted, and the link delivers the rest.
    Draining,
    /// The link has delivered all, and the caller starts the runs that it has queued.
    Drained,
    /// Only the runs that have begun are left.
    Finishing,
}

/// What the link brings, which decides what a stop has to finish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    Application,
    UserEvents,
    /// Nothing is lost if a view gets no run, because the next start sees the present.
    Views,
}

impl Source {
    fn of(request: &Command) -> Self {
        match request {
            Command::Register(_) => Self::Application,
            Command::WatchEvents { .. } => Self::UserEvents,
            _ => Self::Views,
        }
    }
}

pub(super) struct EventLoop<T> {
    phase: Phase,
    stop_timeout: Duration,
    steps: Receiver<Step>,

    source: Source,
    reading: Reading,
    link: link::Handle,
    updates: Receiver<Update>,
    /// The connection that has brought the last reply. The link may have a newer one.
    connection: Option<Connection>,
    printer: Option<Arc<Printer>>,

    program: Arc<Program>,
    parallel: usize,
    abort: Arc<Flag>,
    /// The runs in flight, by their numbers. That includes the postponed ones.
    running: BTreeMap<u64, (T, Arc<Job>)>,
    unstarted: Unstarted,
    postponed: Postponed,
    started: u64,
    finish: Sender<(u64, Outcome)>,
    finished: Receiver<(u64, Outcome)>,
}

impl<T> EventLoop<T> {
    pub(super) fn new(settings: Settings<'_>) -> Result<Self, Failure> {
        settings.program.check()?;
        let failed = cannot("start");
        keep_exit_codes().map_err(&failed)?;
        let abort = Arc::new(Flag::new().map_err(&failed)?);
        let parallel = usize::from(settings.parallel);
        let (finish, finished) = bounded(parallel);
        let link = link::Handle::default();

        Ok(Self {
            phase: Phase::Running,
            stop_timeout: settings.stop_timeout,
            steps: stop::catch_signals(settings.stop_timeout, Arc::clone(&abort))
                .map_err(&failed)?,
            source: Source::of(&settings.request),
            reading: settings.reading,
            updates: link::open(
                settings.admin,
                settings.request,
                link.clone(),
                settings.printer.clone(),
            )
            .map_err(&failed)?,
            link,
            connection: None,
            printer: settings.printer,
            program: Arc::new(settings.program),
            parallel,
            abort,
            running: BTreeMap::new(),
            unstarted: settings.unstarted,
            postponed: Postponed::default(),
            started: 0,
            finish,
            finished,
        })
    }

    pub(super) fn connection(&self) -> Option<&Connection> {
        self.connection.as_ref()
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.phase != Phase::Running
    }

    /// Returns true if another run may start.
    pub(super) fn has_room(&self) -> bool {
        self.running.len() < self.parallel
            && self.postponed.is_empty()
            && self.phase != Phase::Finishing
    }

    /// Starts a run. Exactly one [`Event::Finished`] returns its `ticket`.
    pub(super) fn start(&mut self, ticket: T, job: Job) {
        assert!(self.has_room(), "the caller has checked for room");
        self.started += 1;
        self.running.insert(self.started, (ticket, Arc::new(job)));
        self.spawn(self.started);
    }

    fn spawn(&self, number: u64) {
        let (_, job) = &self.running[&number];
        let job = Arc::clone(job);
        let program = Arc::clone(&self.program);
        let abort = Arc::clone(&self.abort);
        let finish = self.finish.clone();
        // The channel has a place for each run, and its receiver outlives them all.
        let spawned = spawn_for_app("nd-run", move || {
            program.run(job, &abort, |outcome| drop(finish.send((number, outcome))));
        });
        if let Err(error) = spawned {
            let _ = self.finish.send((number, Outcome::not_started(error)));
        }
    }

    /// Waits for the next event, at most for `timeout`. Returns `None` when the process should
    /// exit.
    pub(super) fn next(&mut self, timeout: Option<Duration>) -> Result<Option<Event<T>>, Failure> {
        if matches!(self.phase, Phase::Drained | Phase::Finishing) {
            self.updates = never();
            if self.running.is_empty() {
                return Ok(None);
            }
        }

        let is_reading = self.reading == Reading::Always || self.has_room();
        let updates = if is_reading {
            self.updates.clone()
        } else {
            never()
        };
        let timer = timeout.map_or_else(never, after);
        let retry = self.postponed.until_retry().map_or_else(never, after);

        let event = select_biased! {
            recv(self.steps) -> step => self.on_step(step.expect("nd-signals ends with the process")),
            recv(self.finished) -> finished => {
                let (number, outcome) = finished.expect("the loop has a sender");
                self.on_finished(number, outcome)
            },
            recv(retry) -> _ => {
                self.retry_oldest();
                Event::Idle
            },
            recv(updates) -> update => self.on_update(update.expect("nd-link says why it ends"))?,
            recv(timer) -> _ => Event::Idle,
        };
        Ok(Some(event))
    }

    /// Like [`next`](Self::next), for a command that prints. Also returns `None` when nobody reads
    /// its output.
    pub(super) fn next_while_read(
        &mut self,
        timeout: Option<Duration>,
    ) -> Result<Option<Event<T>>, Failure> {
        let timeout = timeout.map_or(OUTPUT_CHECK_INTERVAL, |it| it.min(OUTPUT_CHECK_INTERVAL));
        match self.next(Some(timeout))? {
            Some(Event::Idle) if is_output_closed() => Ok(None),
            event => Ok(event),
        }
    }

    fn on_finished(&mut self, number: u64, outcome: Outcome) -> Event<T> {
        match outcome.result {
            Err(RunError::NotStarted(error)) if self.unstarted == Unstarted::Waits => {
                self.postponed.add(number, error);
                Event::Idle
            }
            _ => {
                self.postponed.note_run();
                // This run may have held what the postponed ones lack.
                self.retry_oldest();
                let (ticket, _) = self
                    .running
                    .remove(&number)
                    .expect("each run finishes once");
                Event::Finished(ticket, outcome)
            }
        }
    }

    fn retry_oldest(&mut self) {
        if let Some(number) = self.postponed.pop_oldest() {
            self.spawn(number);
        }
    }

    /// Lets each run fail that has not started, now and from now on.
    fn give_up_postponed(&mut self) {
        self.unstarted = Unstarted::Fails;
        for (number, error) in self.postponed.take() {
            let _ = self.finish.send((number, Outcome::not_started(error)));
        }
    }

    fn on_step(&mut self, step: Step) -> Event<T> {
        if step == Step::Overdue {
            self.give_up_postponed();
            let was_draining = self.phase == Phase::Draining;
            self.phase = Phase::Finishing;
            return if was_draining {
                Event::Abandoned
            } else {
                Event::Idle
            };
        }

        self.phase = match (self.source, self.link.close()) {
            (Source::Views, _) => Phase::Finishing,
            (Source::Application, Some(connection)) => {
                connection.send(&AppCommand::Unregister, &[]);
                Phase::Draining
            }
            (Source::UserEvents, Some(connection)) => {
                connection.stop_receiving();
                Phase::Draining
            }
            (_, None) if self.updates.is_empty() => Phase::Drained,
            // The replies of a connection that has ended still wait here.
            (_, None) => Phase::Draining,
        };
        if !self.running.is_empty() && !self.stop_timeout.is_zero() {
            note(&format!(
                "stopping: waiting up to {} for {}; a second signal ends the wait",
                duration(self.stop_timeout),
                plural(self.running.len(), "command")
            ));
        }
        Event::Stopping
    }

    fn on_update(&mut self, update: Update) -> Result<Event<T>, Failure> {
        let is_last = match &update {
            Update::Reply(reply, _) => matches!(**reply, Reply::End),
            Update::Ended => true,
            Update::Connected(_) | Update::Disconnected | Update::Failed(_) => false,
        };
        if is_last && self.phase == Phase::Draining {
            self.phase = Phase::Drained;
        }

        match update {
            Update::Connected(connection) => {
                self.connection = Some(connection);
                Ok(Event::Connected)
            }
            Update::Reply(reply, payload) => Ok(Event::Reply(reply, payload)),
            Update::Disconnected | Update::Ended => {
                self.connection = None;
                Ok(Event::Disconnected)
            }
            Update::Failed(failure) => Err(failure),
        }
    }
}

/// Leaves no half line behind, and no program if the command fails while some are running.
impl<T> Drop for EventLoop<T> {
    fn drop(&mut self) {
        if let Some(printer) = &self.printer {
            printer.close();
        }

        self.abort.raise();
        self.give_up_postponed();
        self.finished.iter().take(self.running.len()).for_each(drop);
    }
}
