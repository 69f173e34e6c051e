//! The result of a command: an exit code for scripts, and an error message for people.

use std::{fmt, io};

use rustix::process::WaitStatus;
use serde::{Deserialize, Serialize};

/// The exit codes of all commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Exit {
    /// 0: the command succeeded.
    Done,
    /// 1: the command failed.
    Failed,
    /// 2: the command line is invalid. clap uses the same code.
    Usage,
    /// 3: the command cannot connect to the node.
    Unreachable,
    /// 4: a condition did not become true in time, or the command found nothing. For example, no
    /// member has the requested tag.
    Unmet,
    /// 5: something in the configuration is wrong, such as a certificate, a name, an address or a
    /// permission.
    Configuration,
    /// Any other exit code. `nodosum demo` returns 128 + n if signal number n has interrupted it.
    ///
    /// `nodosum lock` passes on the exit code of the command that it has run. Its own codes are the
    /// constants below.
    Command(u8),
}

impl Exit {
    /// The node has left the cluster before its applications had handled all messages. The code is
    /// not 1, because a supervisor must not restart such a node.
    pub(crate) const UNHANDLED_MESSAGES: Self = Self::Command(6);
    /// The voters have no quorum, or the lease was lost (`EX_UNAVAILABLE`).
    pub(crate) const LEASE_UNAVAILABLE: Self = Self::Command(69);
    /// Another node holds the lease (`EX_TEMPFAIL`).
    pub(crate) const LEASE_HELD: Self = Self::Command(75);
    /// `nodosum lock` cannot run its command.
    pub(crate) const CANNOT_RUN: Self = Self::Command(127);

    /// Returns the exit code of a search that has found `rows`: `Unmet` if there are none,
    /// otherwise `Done`.
    pub(crate) fn found<T>(rows: &[T]) -> Self {
        match rows {
            [] => Self::Unmet,
            _ => Self::Done,
        }
    }

    /// Returns the exit code that a shell would report for a process.
    pub(crate) fn of_process(status: WaitStatus) -> Self {
        if let Some(signal) = status.terminating_signal() {
            return Self::by_signal(signal);
        }
        match status.exit_status().map(u8::try_from) {
            Some(Ok(code)) => Self::Command(code),
            Some(Err(_)) | None => Self::Failed,
        }
    }

    pub(crate) fn by_signal(signal: i32) -> Self {
        u8::try_from(128 + signal).map_or(Self::Failed, Self::Command)
    }

    pub(crate) fn code(self) -> u8 {
        match self {
            Self::Done => 0,
            Self::Failed => 1,
            Self::Usage => 2,
            Self::Unreachable => 3,
            Self::Unmet => 4,
            Self::Configuration => 5,
            Self::Command(code) => code,
        }
    }
}

/// The reason why a command failed, and a hint that helps the user to fix the problem.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Failure {
    pub(crate) exit: Exit,
    /// One sentence that begins with a lower-case letter and has no full stop. Empty if the command
    /// prints no error.
    pub(crate) message: String,
    pub(crate) hint: Option<String>,
}

impl Failure {
    pub(crate) fn new(exit: Exit, message: impl ToString) -> Self {
        Self {
            exit,
            message: message.to_string(),
            hint: None,
        }
    }

    pub(crate) fn failed(message: impl ToString) -> Self {
        Self::new(Exit::Failed, message)
    }

    pub(crate) fn usage(message: impl ToString) -> Self {
        Self::new(Exit::Usage, message)
    }

    pub(crate) fn unreachable(message: impl ToString) -> Self {
        Self::new(Exit::Unreachable, message)
    }

    pub(crate) fn configuration(message: impl ToString) -> Self {
        Self::new(Exit::Configuration, message)
    }

    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Creates the [`Failure`] for an error that occurs when a command writes to standard output.
    ///
    /// Programs such as `head` can close the output early. This is no failure, so the command then
    /// prints no message and returns the exit code 0.
    pub(crate) fn output(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::new(Exit::Done, ""),
            _ => cannot("write the output")(error),
        }
    }

    /// Lets a command go on after its reader has closed the output. Use it where the exit code is a
    /// verdict, which a reader such as `head` must not turn into 0.
    pub(crate) fn unless_output_closed(self) -> Result<Exit, Self> {
        match self.exit {
            Exit::Done => Ok(Exit::Done),
            _ => Err(self),
        }
    }
}

/// Returns a function that converts an error to a failure with the message
/// `cannot {what}: {error}`.
pub(crate) fn cannot<E: fmt::Display>(what: impl fmt::Display) -> impl Fn(E) -> Failure {
    move |error| Failure::failed(format!("cannot {what}: {error}"))
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.message.is_empty() {
            writeln!(f, "error: {}", self.message)?;
        }
        if let Some(hint) = &self.hint {
            writeln!(f, "hint: {hint}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_codes_are_those_that_scripts_rely_on() {
        let all = [
            Exit::Done,
            Exit::Failed,
            Exit::Usage,
            Exit::Unreachable,
            Exit::Unmet,
            Exit::Configuration,
            Exit::Command(7),
        ];
        assert_eq!(all.map(Exit::code), [0, 1, 2, 3, 4, 5, 7]);
    }

    #[test]
    fn a_reader_that_has_seen_enough_is_no_failure() {
        let failure = Failure::output(io::ErrorKind::BrokenPipe.into());
        assert_eq!(
            (failure.exit, failure.to_string().as_str()),
            (Exit::Done, "")
        );
        assert_eq!(
            Failure::output(io::ErrorKind::StorageFull.into()).exit,
            Exit::Failed
        );
    }

    #[test]
    fn the_hint_follows_the_error_on_a_line_of_its_own() {
        let failure = Failure::unreachable("cannot reach it").hint("start it");
        assert_eq!(
            failure.to_string(),
            "error: cannot reach it\nhint: start it\n"
        );
    }
}
