//! Runs a program once, within limits of time and output.
//!
//! The program gets a process group of its own, so that a limit ends its children too. Its
//! [input](super::input) does not depend on this process, so it may ignore that, or write before it
//! reads.
//!
//! What a program leaves running in the background stays, because starting a server is a usual job
//! for a script. Such a server may keep the output open for ever, while a filter such as
//! `>(tee log)` has yet to pass it on. Nothing tells the two apart, so the end of the output is
//! awaited, as a shell does for `$(…)`. If it has not come at the timeout, the run has failed.

use std::{
    env,
    ffi::{OsStr, OsString},
    fmt,
    fs::File,
    io::{self, ErrorKind, PipeReader, PipeWriter, Read as _, Write as _},
    os::{
        fd::OwnedFd,
        unix::process::{CommandExt as _, ExitStatusExt as _},
    },
    path::{Path, PathBuf},
    process::{Child, ExitStatus, Stdio},
    sync::Arc,
    thread,
    time::Duration,
};

use crossbeam_channel::bounded;
use nodosum::NodeId;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    fs::{Access, access},
    io::{Errno, ioctl_fionbio, retry_on_intr},
    process::{
        Pid, Signal, WaitId, WaitIdOptions, kill_process_group, test_kill_process_group, waitid,
    },
};

use super::{
    copying::is_transient,
    environment::{command_without_secrets, pass_socket_on, spawn_alone},
    input::{self, Feeder},
    stream_run, tunnel_run,
};
use crate::{
    admin::relay::is_reset_by_peer,
    print::{Deadline, Exit, Failure, bytes, clean, duration, note},
    values::{MAX_TIMEOUT, Server},
};

/// How long the processes of a run have between SIGTERM and SIGKILL, and how often to look whether
/// they have exited.
pub(crate) const KILL_AFTER: Duration = Duration::from_secs(2);
const EXIT_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// How long the filters of a program that has failed get to finish. No reply waits for their
/// output, but they may be writing a log.
const OUTPUT_TIMEOUT_AFTER_FAILURE: Duration = Duration::from_secs(1);

/// How much of the end of standard error is kept. The reason for a failure usually comes last.
const MAX_STDERR_BYTES: usize = 4 * 1024;

/// The most that is read from a pipe before the limits are checked again. A pipe holds no more than
/// this, so one round after the exit of the program gets all its output.
const MAX_READ_BYTES: u64 = 1 << 20;

/// What is the same for all runs.
pub(crate) struct Program {
    /// The program and its arguments. Empty if the user has named none; then nothing may be run.
    pub(crate) words: Vec<OsString>,
    pub(crate) timeout: Duration,
    pub(crate) output: Output,
    /// The socket that the user has named. The program's own calls of `nodosum` then reach the same
    /// node.
    pub(crate) admin: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Output {
    /// The program writes where this process does.
    Inherit,
    Capture {
        max_bytes: usize,
    },
    /// Standard error is captured, and standard output is dropped.
    ErrorsOnly,
    /// Standard output goes into a stream, and standard error where that of this process goes.
    Stream,
}

/// What one run gets.
#[derive(Default)]
pub(crate) struct Job {
    pub(crate) input: Input,
    pub(crate) origin: Option<Origin>,
}

#[derive(Default)]
pub(crate) enum Input {
    #[default]
    Empty,
    Bytes(Vec<u8>),
    /// The stream that the node has offered under this id.
    Stream(u64),
    /// Such a stream, which goes to this server and to no program.
    Tunnel(u64, Server),
}

/// What has caused a run.
#[derive(Debug, Clone)]
pub(crate) struct Origin {
    pub(crate) kind: Kind,
    /// The name of the application, query or event.
    pub(crate) name: String,
    pub(crate) from: NodeId,
    /// The member that relays the stream of another guest.
    pub(crate) relay: Option<NodeId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Request,
    Query,
    Message,
    Event,
    Stream,
}

impl Kind {
    fn as_str(self) -> &'static str {
        match self {
            Self::Request => "request",
            Self::Query => "query",
            Self::Message => "message",
            Self::Event => "event",
            Self::Stream => "stream",
        }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = clean(&self.name);
        write!(f, "{} {name} from {}", self.kind.as_str(), self.from)?;
        match &self.relay {
            Some(relay) => write!(f, " through {relay}"),
            None => Ok(()),
        }
    }
}

pub(crate) struct Outcome {
    /// The captured standard output.
    pub(crate) result: Result<Vec<u8>, RunError>,
    /// The end of the captured standard error.
    pub(crate) stderr: String,
    pub(crate) moved: Moved,
}

/// The bytes that a run has got from its sender, and those that it has sent back.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Moved {
    pub(crate) received_bytes: u64,
    pub(crate) sent_bytes: u64,
}

impl Outcome {
    pub(super) fn of_stream(result: Result<(), RunError>, moved: Moved) -> Self {
        Self {
            result: result.map(|()| Vec::new()),
            stderr: String::new(),
            moved,
        }
    }

    pub(crate) fn not_started(error: io::Error) -> Self {
        Self {
            result: Err(RunError::NotStarted(error)),
            stderr: String::new(),
            moved: Moved::default(),
        }
    }

    /// Returns true if the program has not had its chance: it never started, or a stop ended it.
    pub(crate) fn is_cut_short(&self) -> bool {
        matches!(
            self.result,
            Err(RunError::NotStarted(_) | RunError::Aborted)
        )
    }
}

#[derive(Debug)]
pub(crate) enum RunError {
    /// The program has done nothing.
    NotStarted(io::Error),
    /// The program has started, but this process could not follow it.
    Unsupervised(io::Error),
    Exited(ExitStatus),
    TimedOut(Duration),
    TooMuchOutput(usize),
    /// The program has exited, but the rest of its output may be missing.
    OutputOpen,
    /// The program's stream has failed for this reason, before the end of the input.
    Cut(Failure),
    /// The program has got SIGPIPE, because the peer reads no more.
    OutputUnwanted,
    /// The program has succeeded, but the peer may not have read its stream to the end.
    OutputUnread,
    Aborted,
    /// A stream for which no program runs has failed.
    Stream(Failure),
    /// One end of a tunnel has closed it in this way, as TCP connections often are.
    Closed(&'static str),
    /// This process has cut a tunnel for this reason.
    Ended(&'static str),
}

impl RunError {
    /// Returns false if the sender or the server has chosen to end the run, as at a logout. A
    /// program that dies of SIGPIPE may have had work left.
    pub(crate) fn is_fault(&self) -> bool {
        match self {
            Self::Cut(failure) | Self::Stream(failure) => !is_reset_by_peer(failure),
            Self::Closed(_) => false,
            Self::NotStarted(_)
            | Self::Unsupervised(_)
            | Self::Exited(_)
            | Self::TimedOut(_)
            | Self::TooMuchOutput(_)
            | Self::OutputOpen
            | Self::OutputUnwanted
            | Self::OutputUnread
            | Self::Aborted
            | Self::Ended(_) => true,
        }
    }

    /// Returns the error, followed by what the program has said about it.
    pub(crate) fn with(&self, stderr: &str) -> String {
        match stderr.lines().count() {
            0 => self.to_string(),
            1 => format!("{self}: {stderr}"),
            _ => format!("{self}:\n{stderr}"),
        }
    }
}

impl fmt::Display for RunError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotStarted(error) | Self::Unsupervised(error) => {
                write!(f, "the command cannot be run: {error}")
            }
            Self::Exited(status) => match status.signal() {
                Some(signal) => write!(f, "the command was killed by signal {signal}"),
                None => write!(
                    f,
                    "the command exited with {}",
                    status.code().unwrap_or_default()
                ),
            },
            Self::TimedOut(timeout) => {
                write!(f, "the command timed out after {}", duration(*timeout))
            }
            Self::TooMuchOutput(max) => {
                write!(f, "the command wrote more than {}", bytes(*max as u64))
            }
            Self::OutputOpen => f.write_str(
                "the command has exited, but a background process still has its output open; \
                 redirect the output of that process",
            ),
            Self::Cut(failure) if is_reset_by_peer(failure) => {
                f.write_str("the command was terminated, because the peer reset the stream")
            }
            Self::Cut(failure) => write!(
                f,
                "the command was terminated, because its input was cut: {}",
                failure.message
            ),
            Self::OutputUnwanted => {
                f.write_str("the command got SIGPIPE, because the sender reads no more")
            }
            Self::OutputUnread => {
                f.write_str("the command has succeeded, but the sender may lack its output")
            }
            Self::Aborted => f.write_str("the command was terminated, because nodosum is stopping"),
            Self::Stream(failure) if is_reset_by_peer(failure) => {
                f.write_str("the peer reset the stream")
            }
            Self::Stream(failure) => f.write_str(&failure.message),
            Self::Closed(how) => f.write_str(how),
            Self::Ended(why) => write!(f, "the connection was reset, because {why}"),
        }
    }
}

/// A flag for which `poll` can wait. It stays raised.
pub(crate) struct Flag {
    reader: PipeReader,
    writer: PipeWriter,
}

impl Flag {
    pub(crate) fn new() -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        Ok(Self { reader, writer })
    }

    pub(crate) fn raise(&self) {
        // This cannot fail or block: the reader is open, and a flag is raised only a few times.
        let _ = (&self.writer).write(&[1]);
    }

    pub(crate) fn is_raised(&self) -> bool {
        let mut fds = [self.poll_fd()];
        retry_on_intr(|| poll(&mut fds, Some(&Timespec::default()))).is_ok_and(|ready| ready > 0)
    }

    pub(super) fn poll_fd(&self) -> PollFd<'_> {
        PollFd::new(&self.reader, PollFlags::IN)
    }
}

impl Program {
    /// Fails if the program is not there. Otherwise a typing error would show only when a peer
    /// asks, perhaps days later.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        let Some(name) = self.words.first() else {
            return Ok(());
        };
        let why = if name.as_encoded_bytes().contains(&b'/') {
            match check_executable(Path::new(name)) {
                Ok(()) => return Ok(()),
                Err(error) => error.to_string(),
            }
        } else if may_be_in_path(name) {
            return Ok(());
        } else {
            "not found in PATH".to_owned()
        };

        let message = format!("cannot run {}: {why}", clean(&name.to_string_lossy()));
        Err(Failure::new(Exit::CANNOT_RUN, message))
    }

    /// Runs the program until it exits, exceeds a limit, or `abort` is raised, and passes the
    /// outcome to `report`. Returns later if a job in the background is still reading the input.
    pub(crate) fn run(&self, job: Arc<Job>, abort: &Flag, report: impl FnOnce(Outcome)) {
        let bytes = match &job.input {
            Input::Empty => &[][..],
            Input::Bytes(bytes) => bytes,
            Input::Stream(id) => return stream_run::run(self, &job, *id, abort, report),
            Input::Tunnel(id, server) => return report(tunnel_run::run(self, *id, server, abort)),
        };

        let deadline = Deadline::after(self.timeout);
        let (outcome, feeder) = match self.try_run(&job, bytes, abort, deadline) {
            Ok(run) => run,
            Err(error) => return report(Outcome::not_started(error)),
        };
        let has_timed_out = matches!(outcome.result, Err(RunError::TimedOut(_)));
        drop(job);
        report(outcome);

        if !has_timed_out && !feeder.finish_by(deadline) {
            note(&format!(
                "warning: a background process has not read the command's input within {}, \
                 so it gets only a part; raise --timeout, or close the input of that process",
                duration(self.timeout)
            ));
        }
    }

    /// Fails only if the program has not started.
    fn try_run(
        &self,
        job: &Job,
        bytes: &[u8],
        abort: &Flag,
        deadline: Deadline,
    ) -> io::Result<(Outcome, Feeder)> {
        let exited = &Flag::new()?;
        thread::scope(|scope| {
            // The thread comes first. If the system had room only for the program, that would have
            // to be terminated in the middle of its work.
            let (hand_over, started) = bounded::<Child>(1);
            let waiter = thread::Builder::new()
                .name("nd-wait".to_owned())
                .spawn_scoped(scope, move || {
                    let status = started.recv().map_err(io::Error::other)?.wait();
                    exited.raise();
                    status
                })?;

            let (stdin, mut feeder) = input::open(bytes)?;
            let mut child = self.spawn(job, stdin)?;
            let group = Pid::from_child(&child);
            let mut pipes = Pipes::take(&mut child);
            hand_over.send(child).expect("nd-wait waits for the child");

            let supervised = self
                .supervise(group, &mut pipes, exited, abort, deadline)
                .inspect_err(|_| terminate(group));
            let status = waiter.join().expect("nd-wait does not panic");

            let output_deadline = match status {
                Ok(status) if status.success() => deadline,
                Ok(_) | Err(_) => {
                    Deadline::after(deadline.remaining().min(OUTPUT_TIMEOUT_AFTER_FAILURE))
                }
            };
            let supervised = supervised
                .and_then(|()| self.await_end_of_output(&mut pipes, abort, output_deadline))
                .and_then(|()| feeder.check().map_err(RunError::Unsupervised));

            let result = match (supervised, status) {
                (_, Err(error)) => Err(RunError::Unsupervised(error)),
                (Ok(()) | Err(RunError::OutputOpen), Ok(status)) if !status.success() => {
                    Err(RunError::Exited(status))
                }
                (Err(error), Ok(_)) => Err(error),
                (Ok(()), Ok(_)) => Ok(pipes.stdout.bytes),
            };
            let stderr = String::from_utf8_lossy(&pipes.stderr.bytes);
            let stderr = stderr.trim_end().to_owned();
            let moved = Moved {
                received_bytes: bytes.len() as u64,
                sent_bytes: result.as_ref().map_or(0, |output| output.len() as u64),
            };
            Ok((
                Outcome {
                    result,
                    stderr,
                    moved,
                },
                feeder,
            ))
        })
    }

    pub(super) fn spawn(&self, job: &Job, stdin: PipeReader) -> io::Result<Child> {
        let mut command = command_without_secrets(&self.words[0]);
        command.args(&self.words[1..]).process_group(0).stdin(stdin);
        match self.output {
            Output::Inherit => &mut command,
            Output::Capture { .. } => command.stdout(Stdio::piped()).stderr(Stdio::piped()),
            Output::ErrorsOnly => command.stdout(Stdio::null()).stderr(Stdio::piped()),
            Output::Stream => command.stdout(Stdio::piped()),
        };

        if let Some(path) = &self.admin {
            pass_socket_on(&mut command, path);
        }
        if let Some(origin) = &job.origin {
            command
                .env("NODOSUM_KIND", origin.kind.as_str())
                .env("NODOSUM_NAME", &origin.name)
                .env("NODOSUM_WORKER_PID", std::process::id().to_string())
                .env("NODOSUM_FROM", origin.from.as_str());
            match &origin.relay {
                Some(relay) => command.env("NODOSUM_RELAY", relay.as_str()),
                None => command.env_remove("NODOSUM_RELAY"),
            };
        }

        spawn_alone(command).map_err(|error| self.explain(error))
    }

    /// Adds the likely cause to an error of the system that misleads for a script.
    fn explain(&self, error: io::Error) -> io::Error {
        let cause = match Errno::from_io_error(&error) {
            Some(Errno::NOEXEC) => "a script must begin with a line such as #!/bin/sh",
            Some(Errno::NOENT) if self.check().is_ok() => {
                "its interpreter is missing, or its first line ends with CRLF"
            }
            _ => return error,
        };
        io::Error::new(error.kind(), format!("{error}; {cause}"))
    }

    /// Reads the output until the program exits. After an error, it may still be running.
    fn supervise(
        &self,
        program: Pid,
        pipes: &mut Pipes,
        exited: &Flag,
        abort: &Flag,
        deadline: Deadline,
    ) -> Result<(), RunError> {
        pipes.set_nonblocking().map_err(RunError::Unsupervised)?;
        loop {
            let mut fds = vec![exited.poll_fd(), abort.poll_fd()];
            fds.extend(pipes.poll_fds());
            poll_until(&mut fds, deadline);
            let is_over = !fds[0].revents().is_empty() || has_exited(program);
            let is_aborted = !fds[1].revents().is_empty();

            self.read_output(pipes)?;
            if is_over {
                return Ok(());
            }
            if is_aborted {
                return Err(RunError::Aborted);
            }
            if deadline.is_over() {
                return Err(RunError::TimedOut(self.timeout));
            }
        }
    }

    /// Reads what the program's children still write to the captured standard output.
    fn await_end_of_output(
        &self,
        pipes: &mut Pipes,
        abort: &Flag,
        deadline: Deadline,
    ) -> Result<(), RunError> {
        while pipes.stdout.pipe.is_some() {
            let mut fds = vec![abort.poll_fd()];
            fds.extend(pipes.poll_fds());
            poll_until(&mut fds, deadline);
            let is_aborted = !fds[0].revents().is_empty();

            self.read_output(pipes)?;
            if pipes.stdout.pipe.is_some() && (is_aborted || deadline.is_over()) {
                return Err(RunError::OutputOpen);
            }
        }
        Ok(())
    }

    fn read_output(&self, pipes: &mut Pipes) -> Result<(), RunError> {
        pipes.read();
        if let Output::Capture { max_bytes } = self.output
            && pipes.stdout.bytes.len() > max_bytes
        {
            return Err(RunError::TooMuchOutput(max_bytes));
        }
        Ok(())
    }
}

/// Asks the system whether a child has exited, and leaves its status to `nd-wait`. That thread may
/// not have had the CPU yet, and a stop must not end what such a program has left running.
pub(super) fn has_exited(child: Pid) -> bool {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    // An error means that `nd-wait` has the status.
    !matches!(
        retry_on_intr(|| waitid(WaitId::Pid(child), options)),
        Ok(None)
    )
}

/// Can return early. Not every system can wait for years.
pub(super) fn poll_until(fds: &mut [PollFd<'_>], deadline: Deadline) {
    let timeout = Timespec::try_from(deadline.remaining().min(MAX_TIMEOUT)).unwrap_or_default();
    // An error means that a signal has arrived.
    let _ = poll(fds, Some(&timeout));
}

fn may_be_in_path(name: &OsStr) -> bool {
    // Without the variable, the system has a default.
    env::var_os("PATH").is_none_or(|path| {
        env::split_paths(&path).any(|dir| check_executable(&dir.join(name)).is_ok())
    })
}

fn check_executable(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Err(ErrorKind::IsADirectory.into());
    }
    Ok(access(path, Access::EXEC_OK)?)
}

/// Sends SIGTERM to a process group, and SIGKILL to what is left of it after [`KILL_AFTER`]. The
/// system does not reuse the id of a group that has a member, and no signal follows once the group
/// is empty.
pub(super) fn terminate(group: Pid) {
    let deadline = Deadline::after(KILL_AFTER);
    let mut found = kill_process_group(group, Signal::TERM);
    while found.is_ok() {
        if deadline.is_over() {
            let _ = kill_process_group(group, Signal::KILL);
            return;
        }
        thread::sleep(EXIT_CHECK_INTERVAL);
        found = test_kill_process_group(group);
    }
}

/// This process's ends of the outputs of a program.
struct Pipes {
    stdout: Capture,
    stderr: Capture,
}

struct Capture {
    /// `None` if the output is no pipe, or has ended.
    pipe: Option<File>,
    bytes: Vec<u8>,
}

impl Pipes {
    fn take(child: &mut Child) -> Self {
        Self {
            stdout: Capture::new(child.stdout.take().map(file)),
            stderr: Capture::new(child.stderr.take().map(file)),
        }
    }

    fn set_nonblocking(&self) -> io::Result<()> {
        for pipe in self.poll_fds() {
            ioctl_fionbio(pipe, true)?;
        }
        Ok(())
    }

    fn poll_fds(&self) -> impl Iterator<Item = PollFd<'_>> {
        [&self.stdout.pipe, &self.stderr.pipe]
            .into_iter()
            .flatten()
            .map(|pipe| PollFd::new(pipe, PollFlags::IN))
    }

    /// Reads as much as is possible without waiting.
    fn read(&mut self) {
        self.stdout.read();
        self.stderr.read();
        let excess = self.stderr.bytes.len().saturating_sub(MAX_STDERR_BYTES);
        self.stderr.bytes.drain(..excess);
    }
}

impl Capture {
    fn new(pipe: Option<File>) -> Self {
        Self {
            pipe,
            bytes: Vec::new(),
        }
    }

    fn read(&mut self) {
        let Some(pipe) = &self.pipe else {
            return;
        };
        match pipe.take(MAX_READ_BYTES).read_to_end(&mut self.bytes) {
            Ok(count) if count as u64 == MAX_READ_BYTES => {}
            Err(error) if is_transient(&error) => {}
            Ok(_) | Err(_) => self.pipe = None,
        }
    }
}

fn file(pipe: impl Into<OwnedFd>) -> File {
    File::from(pipe.into())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_stop_aborts_only_a_program_that_still_runs_although_nobody_has_reported_an_exit() {
        let program = Program {
            words: Vec::new(),
            timeout: MAX_TIMEOUT,
            output: Output::Inherit,
            admin: None,
        };
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let pid = Pid::from_child(&child);
        let mut pipes = Pipes::take(&mut child);
        let [exited, abort] = [(); 2].map(|()| Flag::new().unwrap());
        abort.raise();
        let deadline = Deadline::after(MAX_TIMEOUT);
        let mut supervise = || program.supervise(pid, &mut pipes, &exited, &abort, deadline);

        assert!(matches!(supervise(), Err(RunError::Aborted)));

        drop(child.stdin.take());
        waitid(
            WaitId::Pid(pid),
            WaitIdOptions::EXITED | WaitIdOptions::NOWAIT,
        )
        .unwrap();
        assert!(supervise().is_ok());
        assert!(child.wait().unwrap().success());
        assert!(supervise().is_ok());
    }
}
