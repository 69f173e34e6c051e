//! `nodosum watch` runs a command with the present view, at the start and after each change.
//!
//! The command gets states, not events. A change only makes a run due, and the run gets the view of
//! the moment at which it starts. So changes merge, none can be missed, and the last run has always
//! seen the present.

use std::time::Duration;

use super::{
    event_loop::{Event, EventLoop, Reading, Settings, Unstarted},
    view::View,
};
use crate::{
    args::script_commands::Watch,
    children::child::{Input, Job, Output, Program, RunError},
    print::{Deadline, Exit, Failure, duration, note, print},
    values::check_tags,
};

/// Changes that never pause delay a run by this many times `--debounce`.
const MAX_DEBOUNCES: u32 = 5;

/// The pause after a failed run doubles between these two.
const MIN_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

pub(super) fn run(args: &Watch) -> Result<Exit, Failure> {
    check_tags(&args.tags)?;
    let view = View::new(args);
    let events = EventLoop::new(Settings {
        admin: &args.admin,
        request: view.request(),
        program: Program {
            words: args.command.clone(),
            timeout: args.timeouts.timeout,
            output: Output::Inherit,
            admin: args.admin.path.clone(),
        },
        parallel: 1,
        stop_timeout: args.timeouts.stop_timeout,
        reading: Reading::Always,
        unstarted: Unstarted::Fails,
        printer: None,
    })?;

    let mut watcher = Watcher {
        args,
        events,
        view,
        burst: None,
        retry: None,
        backoff: MIN_BACKOFF,
        last_input: None,
    };
    while let Some(event) = watcher.next_event()? {
        watcher.handle(event);
        watcher.run_if_due()?;
    }
    Ok(Exit::Done)
}

struct Watcher<'a> {
    args: &'a Watch,
    events: EventLoop<()>,
    view: View<'a>,
    /// The changes that no run has seen.
    burst: Option<Burst>,
    /// When to repeat the last run, if it has failed.
    retry: Option<Deadline>,
    backoff: Duration,
    last_input: Option<String>,
}

/// A run is due at the earlier of the two times.
#[derive(Clone, Copy)]
struct Burst {
    quiet_at: Deadline,
    latest_at: Deadline,
}

impl Burst {
    fn remaining(self) -> Duration {
        self.quiet_at.remaining().min(self.latest_at.remaining())
    }
}

impl Watcher<'_> {
    fn next_event(&mut self) -> Result<Option<Event<()>>, Failure> {
        let timeout = self.until_due();
        if self.args.command.is_empty() {
            return self.events.next_while_read(timeout);
        }
        self.events.next(timeout)
    }

    /// Returns `None` if no time alone makes a run due.
    fn until_due(&self) -> Option<Duration> {
        if !self.events.has_room() {
            return None;
        }
        let burst = self.burst.map(Burst::remaining);
        let retry = self.retry.map(Deadline::remaining);
        burst.into_iter().chain(retry).min()
    }

    fn handle(&mut self, event: Event<()>) {
        let has_changed = match event {
            Event::Reply(reply, _) => self.view.apply(*reply),
            Event::Disconnected => self.view.disconnect(),
            Event::Finished((), outcome) => {
                match outcome.result {
                    Ok(_) => self.backoff = MIN_BACKOFF,
                    Err(error) => self.plan_retry(&error),
                }
                false
            }
            Event::Connected | Event::Stopping | Event::Abandoned | Event::Idle => false,
        };
        if has_changed {
            self.note_change();
        }
    }

    fn note_change(&mut self) {
        let debounce = match self.last_input {
            Some(_) => self.args.debounce,
            None => Duration::ZERO,
        };
        let latest_at = match self.burst {
            Some(burst) => burst.latest_at,
            None => Deadline::after(MAX_DEBOUNCES * debounce),
        };
        self.burst = Some(Burst {
            quiet_at: Deadline::after(debounce),
            latest_at,
        });
    }

    fn plan_retry(&mut self, error: &RunError) {
        if self.events.is_stopping() {
            return note(&format!("warning: {error}"));
        }
        let pause = duration(self.backoff);
        note(&format!("warning: {error}; running it again in {pause}"));
        self.retry = Some(Deadline::after(self.backoff));
        self.backoff = MAX_BACKOFF.min(2 * self.backoff);
    }

    fn run_if_due(&mut self) -> Result<(), Failure> {
        if self.until_due() != Some(Duration::ZERO) {
            return Ok(());
        }
        self.burst = None;
        let Some(input) = self.view.to_json() else {
            return Ok(());
        };

        // The changes may have cancelled each other. A new view need not wait for the backoff: it
        // may be the remedy.
        let is_retry = self.retry.is_some_and(Deadline::is_over);
        if self.last_input.as_ref() == Some(&input) && !is_retry {
            return Ok(());
        }
        self.retry = None;
        self.last_input = Some(input.clone());

        if self.args.command.is_empty() {
            print(&input)?;
        } else {
            let job = Job {
                input: Input::Bytes(input.into_bytes()),
                origin: None,
            };
            self.events.start((), job);
        }
        Ok(())
    }
}
