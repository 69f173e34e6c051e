//! Runs a program once, with a stream as its standard input and output.
//!
//! A cut must not look like an end, in either direction:
//!
//! - The program's input ends only if the peer has finished. If the stream is cut before that, the
//!   program is terminated, and [`sentry`](super::sentry) hides the cut until then. A program that
//!   has its whole input runs to its end.
//! - The peer gets a clean end only if the program has exited with 0, its output has ended, and
//!   nobody waits for more input. In every other case the connection just closes, and the node
//!   resets the stream.
//! - The program's output is closed as soon as the peer reads no more, so that its next write
//!   fails.
//!
//! `nd-input` and `nd-output` copy one direction each, and `nd-wait` waits for the exit. The first
//! that knows the outcome raises the flag `over`, which ends the waits of the others.

use std::{
    io::{self, ErrorKind},
    net::Shutdown,
    os::unix::{net::UnixStream, process::ExitStatusExt as _},
    process::{Child, ChildStdout, ExitStatus},
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread::{self, Scope, ScopedJoinHandle},
};

use crossbeam_channel::{Receiver, Sender, bounded};
use rustix::process::Pid;
use signal_hook::consts::signal::SIGPIPE;

use super::{
    child::{Flag, Job, Moved, Outcome, Program, RunError, has_exited, poll_until, terminate},
    copying::{Uplink, UplinkError, write_all, write_while_open},
    sentry::GuardedPipe,
};
use crate::{
    admin::{
        Client, Command, More,
        chunks::{StreamCommand, StreamReply},
    },
    args::Admin,
    print::{Deadline, Failure},
    sys,
};

/// Takes the offered stream `id`, runs the program, and passes the outcome to `report`. Returns
/// later if a process that has escaped the termination still has the input open.
pub(super) fn run(
    program: &Program,
    job: &Job,
    id: u64,
    abort: &Flag,
    report: impl FnOnce(Outcome),
) {
    let (stdin, mut input) = match GuardedPipe::open() {
        Ok(ends) => ends,
        Err(error) => return report(Outcome::not_started(error)),
    };

    let (client, socket) = match take(program, id) {
        Ok(taken) => taken,
        Err(failure) => {
            let result = Err(RunError::Stream(failure));
            return report(Outcome::of_stream(result, Moved::default()));
        }
    };
    let (over, child) = match Flag::new().and_then(|over| Ok((over, program.spawn(job, stdin)?))) {
        Ok(started) => started,
        Err(error) => return report(Outcome::not_started(error)),
    };

    let run = Run {
        program,
        socket: &socket,
        uplink: Uplink::new(&socket),
        received_bytes: AtomicU64::new(0),
        status: OnceLock::new(),
        unwanted_output: OnceLock::new(),
        over,
    };
    let result = run.supervise(client, child, &mut input, abort);
    let moved = Moved {
        received_bytes: run.received_bytes.load(Relaxed),
        sent_bytes: run.uplink.sent_bytes(),
    };
    report(Outcome::of_stream(result, moved));
}

fn take(program: &Program, id: u64) -> Result<(Client, UnixStream), Failure> {
    let admin = Admin {
        path: program.admin.clone(),
    };
    let command = Command::TakeStream {
        id,
        end_early: true,
    };
    let mut client = Client::ask(&admin, command, &[], None)?;
    let socket = client.begin_stream()?;
    Ok((client, socket))
}

/// What the threads of a run share.
struct Run<'a> {
    program: &'a Program,
    socket: &'a UnixStream,
    uplink: Uplink<'a>,
    received_bytes: AtomicU64,
    /// `None` if the system has lost the exit status.
    status: OnceLock<Option<ExitStatus>>,
    /// Set if the program's output was closed, because the peer reads no more.
    unwanted_output: OnceLock<UplinkError>,
    over: Flag,
}

/// How the program's input has ended, if it was not cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InputEnd {
    Finished,
    /// Nobody has it open any more.
    Unwanted,
}

impl Run<'_> {
    fn supervise(
        &self,
        client: Client,
        mut child: Child,
        input: &mut GuardedPipe,
        abort: &Flag,
    ) -> Result<(), RunError> {
        let group = Pid::from_child(&child);
        // The input stays open until the program is terminated, so that it cannot act on its end.
        let mut output = child.stdout.take();
        let (input_done, await_input) = bounded(1);

        let outcome = thread::scope(|scope| {
            let threads = input.name_reader(group).and_then(|()| {
                spawn(scope, "nd-wait", || self.await_exit(&mut child))?;
                spawn(scope, "nd-output", || self.send(&mut output, await_input))?;
                spawn(scope, "nd-input", || {
                    self.receive(client, input, input_done)
                })
            });
            let receiving = threads
                .map_err(RunError::Unsupervised)
                .and_then(|receiving| self.await_outcome(abort).map(|()| receiving));

            // From here on, nothing can finish the stream, not even a program that exits with 0 at
            // SIGTERM.
            self.over.raise();
            let _ = self.socket.shutdown(Shutdown::Both);
            let own_status = self.status.get().copied();
            if own_status.is_none() && !has_exited(group) {
                terminate(group);
            }

            let received = receiving?.join().expect("nd-input does not panic");
            match own_status {
                Some(Some(status)) if self.is_of_closed_output(status) => {
                    Err(RunError::OutputUnwanted)
                }
                Some(Some(status)) if !status.success() => Err(RunError::Exited(status)),
                _ => received.and_then(|is_confirmed| self.judge_output(is_confirmed)),
            }
        });

        if input.is_awaited() {
            terminate(group);
        }
        // This is needed only if `nd-wait` has not started.
        let _ = child.wait();
        outcome
    }

    /// Returns true if the program, or the last command of its script, has died of the SIGPIPE that
    /// this run has caused.
    fn is_of_closed_output(&self, status: ExitStatus) -> bool {
        let is_sigpipe = status.signal() == Some(SIGPIPE) || status.code() == Some(128 + SIGPIPE);
        is_sigpipe && self.unwanted_output.get().is_some()
    }

    /// Fails if the peer may lack something that the program has written.
    fn judge_output(&self, is_confirmed: bool) -> Result<(), RunError> {
        let has_unsent = matches!(self.unwanted_output.get(), Some(UplinkError::Refused));
        if has_unsent || (!is_confirmed && self.uplink.sent_bytes() > 0) {
            return Err(RunError::OutputUnread);
        }
        Ok(())
    }

    /// Waits until a thread knows the outcome. Fails if a stop or the timeout comes first.
    fn await_outcome(&self, abort: &Flag) -> Result<(), RunError> {
        let deadline = Deadline::after(self.program.timeout);
        loop {
            poll_until(&mut [self.over.poll_fd(), abort.poll_fd()], deadline);
            if self.over.is_raised() {
                return Ok(());
            }
            if abort.is_raised() {
                return Err(RunError::Aborted);
            }
            if deadline.is_over() {
                return Err(RunError::TimedOut(self.program.timeout));
            }
        }
    }

    fn await_exit(&self, child: &mut Child) {
        self.status.get_or_init(|| child.wait().ok());
        if !self.await_success() {
            self.over.raise();
        }
    }

    fn await_success(&self) -> bool {
        self.status.wait().is_some_and(|status| status.success())
    }

    /// Copies the program's output to the stream, and finishes that if the run has succeeded.
    fn send(&self, output: &mut Option<ChildStdout>, input_done: Receiver<InputEnd>) {
        let pipe = output.as_mut().expect("the output is a pipe");
        sys::widen_pipe(&*pipe);
        let is_whole = match self.uplink.send_all(pipe, Some(&self.over)) {
            Ok(()) => true,
            Err(why @ (UplinkError::Closed | UplinkError::Refused)) if !self.over.is_raised() => {
                // The peer reads no more, which the program learns as in a pipeline.
                self.unwanted_output.get_or_init(|| why);
                *output = None;
                false
            }
            Err(_) => return self.over.raise(),
        };

        if !self.await_success() {
            return;
        }
        let Ok(input_end) = input_done.recv() else {
            return;
        };
        let is_finished = is_whole && self.uplink.send(StreamCommand::Finish, &[]).is_ok();
        // The node may have missed `stop` too, and would then wait for the peer.
        if !is_finished && input_end == InputEnd::Unwanted {
            self.over.raise();
        }
    }

    /// Copies the stream to the program's input, and then waits for the node's last word. Returns
    /// true if the peer has read all that the node has got.
    fn receive(
        &self,
        mut client: Client,
        input: &mut GuardedPipe,
        input_done: Sender<InputEnd>,
    ) -> Result<bool, RunError> {
        let input_end = self.feed(&mut client, input).map_err(|failure| {
            self.over.raise();
            RunError::Cut(failure)
        })?;
        let _ = input_done.send(input_end);

        let mut unwanted = Vec::new();
        let is_confirmed = loop {
            match client.stream_reply(&mut unwanted) {
                Ok(StreamReply::Data { .. } | StreamReply::Finished) => {}
                Ok(StreamReply::End) => break true,
                Err(_) => break false,
            }
        };
        self.status.wait();
        self.over.raise();
        Ok(is_confirmed)
    }

    /// Returns when the input is complete, or nobody has it open any more. Fails if it is cut.
    fn feed(&self, client: &mut Client, input: &mut GuardedPipe) -> Result<InputEnd, Failure> {
        let pipe = input.writer().expect("only this function ends the input");
        let mut chunk = Vec::new();
        let written = loop {
            if client.await_more(&*pipe, None)? != More::Reply {
                break Err(ErrorKind::BrokenPipe.into());
            }
            if !self.read_chunk(client, &mut chunk)? {
                break Ok(());
            }

            match write_while_open(pipe, &chunk, Some(self.socket), Some(&self.over)) {
                Ok([]) => {}
                Ok(unwritten) => {
                    let rest = self.read_rest(client, unwritten.to_vec())?;
                    break write_all(pipe, &rest, Some(&self.over));
                }
                Err(error) => break Err(error),
            }
        };

        match written {
            Ok(()) => {
                input.finish();
                Ok(InputEnd::Finished)
            }
            Err(error) if error.kind() == ErrorKind::BrokenPipe => {
                // If the node takes no more commands, `nd-output` notices that too.
                let _ = self.uplink.send(StreamCommand::Stop, &[]);
                Ok(InputEnd::Unwanted)
            }
            Err(error) => Err(Failure::failed(error)),
        }
    }

    /// Adds the rest of the input to `bytes`, after the node has closed the connection. That is no
    /// more than a socket holds. Fails if the input is not whole.
    fn read_rest(&self, client: &mut Client, mut bytes: Vec<u8>) -> Result<Vec<u8>, Failure> {
        let mut chunk = Vec::new();
        while self.read_chunk(client, &mut chunk)? {
            bytes.append(&mut chunk);
        }
        Ok(bytes)
    }

    /// Returns false at the clean end of the input.
    fn read_chunk(&self, client: &mut Client, chunk: &mut Vec<u8>) -> Result<bool, Failure> {
        match client.stream_reply(chunk)? {
            StreamReply::Data { payload_bytes } => {
                self.received_bytes.fetch_add(payload_bytes, Relaxed);
                Ok(true)
            }
            StreamReply::Finished => Ok(false),
            StreamReply::End => Err(crate::admin::unexpected()),
        }
    }
}

fn spawn<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    name: &str,
    work: impl FnOnce() -> T + Send + 'scope,
) -> io::Result<ScopedJoinHandle<'scope, T>> {
    thread::Builder::new()
        .name(name.to_owned())
        .spawn_scoped(scope, work)
}
