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
//!
//! `nd-input` and `nd-output` copy one direction each, and `nd-wait` waits for the exit. The first
//! that knows the outcome raises the flag `over`, which ends the waits of the others.

use std::{
    io::{self, ErrorKind},
    net::Shutdown,
    os::unix::net::UnixStream,
    process::{Child, ChildStdout, ExitStatus},
    sync::OnceLock,
    thread::{self, Scope, ScopedJoinHandle},
};

use crossbeam_channel::{Receiver, Sender, bounded};
use rustix::process::Pid;

use super::{
    child::{Flag, Job, Outcome, Program, RunError, has_exited, poll_until, terminate},
    copying::{Uplink, UplinkError, write_all},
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

    let started = Flag::new().and_then(|over| {
        let (client, socket) =
            take(program, id).map_err(|failure| io::Error::other(failure.message))?;
        Ok((over, client, socket, program.spawn(job, stdin)?))
    });
    let result = match started {
        Ok((over, client, socket, child)) => {
            let run = Run {
                program,
                socket: &socket,
                uplink: Uplink::new(&socket),
                status: OnceLock::new(),
                over,
            };
            run.supervise(client, child, &mut input, abort)
        }
        Err(error) => Err(RunError::NotStarted(error)),
    };

    report(Outcome {
        result: result.map(|()| Vec::new()),
        stderr: String::new(),
    });
}

fn take(program: &Program, id: u64) -> Result<(Client, UnixStream), Failure> {
    let admin = Admin {
        path: program.admin.clone(),
    };
    let mut client = Client::ask(&admin, Command::TakeStream { id }, &[], None)?;
    let socket = client.begin_stream()?;
    Ok((client, socket))
}

/// What the threads of a run share.
struct Run<'a> {
    program: &'a Program,
    socket: &'a UnixStream,
    uplink: Uplink<'a>,
    /// `None` if the system has lost the exit status.
    status: OnceLock<Option<ExitStatus>>,
    over: Flag,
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
        // Both pipes stay open until the program is terminated, so that it cannot act on their end.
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
                Some(Some(status)) if !status.success() => Err(RunError::Exited(status)),
                _ => received,
            }
        });

        if input.is_awaited() {
            terminate(group);
        }
        // This is needed only if `nd-wait` has not started.
        let _ = child.wait();
        outcome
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
    fn send(&self, output: &mut Option<ChildStdout>, input_done: Receiver<()>) {
        let pipe = output.as_mut().expect("the output is a pipe");
        sys::widen_pipe(&*pipe);
        let sent = self.uplink.send_all(pipe, Some(&self.over));
        if matches!(sent, Err(UplinkError::Refused)) && !self.over.is_raised() {
            // The peer reads no more, which the program learns as in a pipeline.
            *output = None;
        }

        if !self.await_success() || input_done.recv().is_err() {
            return;
        }
        let finished = sent.and_then(|()| self.uplink.send(StreamCommand::Finish, &[]));
        if finished.is_err() {
            self.over.raise();
        }
    }

    /// Copies the stream to the program's input, and then waits for the node's last word. Returns
    /// `Ok` if the peer has read all output.
    fn receive(
        &self,
        mut client: Client,
        input: &mut GuardedPipe,
        input_done: Sender<()>,
    ) -> Result<(), RunError> {
        if let Err(failure) = self.feed(&mut client, input) {
            self.over.raise();
            return Err(RunError::Cut(failure.message));
        }
        let _ = input_done.send(());

        let mut unwanted = Vec::new();
        let outcome = loop {
            match client.stream_reply(&mut unwanted) {
                Ok(StreamReply::Data { .. } | StreamReply::Finished) => {}
                Ok(StreamReply::End) => break Ok(()),
                Err(_) => break Err(RunError::OutputUnread),
            }
        };
        self.status.wait();
        self.over.raise();
        outcome
    }

    /// Returns when the input is complete, or nobody has it open any more. Fails if it is cut.
    fn feed(&self, client: &mut Client, input: &mut GuardedPipe) -> Result<(), Failure> {
        let pipe = input.writer().expect("only this function ends the input");
        let mut chunk = Vec::new();
        while client.await_more(&*pipe, None)? == More::Reply {
            if client.stream_reply(&mut chunk)? == StreamReply::Finished {
                input.finish();
                return Ok(());
            }
            match write_all(pipe, &chunk, Some(&self.over)) {
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::BrokenPipe => break,
                Err(error) => return Err(Failure::failed(error)),
            }
        }

        // If the node takes no more commands, `nd-output` notices that too.
        let _ = self.uplink.send(StreamCommand::Stop, &[]);
        Ok(())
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
