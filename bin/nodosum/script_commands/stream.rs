//! `nodosum stream` opens a stream, copies standard input to it, and copies it to standard output.
//!
//! It handles no signal. If it dies before its input has ended, the node resets the stream.
//!
//! Programs such as rsync close its input only after it has exited. So it does not wait for more
//! input once the peer has finished, and reads no more.

use std::{
    fs::File,
    io::{self, ErrorKind},
    net::Shutdown,
    os::{fd::AsFd, unix::net::UnixStream},
};

use crossbeam_channel::{Sender, bounded};
use nodosum::{errors::StreamError, unversioned::spawn_for_app};
use rustix::{fs::fstat, net, stdio::dup2_stdout};

use crate::{
    admin::{
        Client, Command,
        chunks::{StreamCommand, StreamReply},
    },
    args::script_commands::Stream,
    children::copying::{Uplink, UplinkError, write_all},
    print::{Exit, Failure, cannot},
    sys,
};

pub(super) fn run(args: &Stream) -> Result<Exit, Failure> {
    let failed = cannot("start");
    let input = unbuffered(io::stdin()).map_err(&failed)?;
    let output = unbuffered(io::stdout()).map_err(&failed)?;

    let command = Command::Stream {
        to: args.to.clone(),
        app: args.app.clone(),
        end_early: true,
    };
    let mut client = Client::ask(&args.admin, command, &[], Some(args.connect_timeout))?;
    let socket = client.begin_stream()?;

    // Nothing can interrupt a read of standard input, so the thread ends with the process.
    let (report, sent) = bounded(1);
    spawn_for_app("nd-input", move || send(input, &socket, &report)).map_err(&failed)?;

    let (received, sent) = match receive(&mut client, output) {
        // The node has closed the connection, so the thread looks for input only once more.
        Ok(()) => (Ok(Exit::Done), sent.recv().ok()),
        Err(failure) => (Err(failure), sent.try_recv().ok()),
    };
    match sent {
        Some(Err(UplinkError::Source(error))) => Err(cannot("read standard input")(error)),
        Some(Err(UplinkError::Refused)) => {
            received.and_then(|_| Err(Failure::failed(StreamError::NotRead)))
        }
        Some(Ok(()) | Err(UplinkError::Closed)) | None => received,
    }
}

/// The standard library would look for lines in the output, and copy it once more.
fn unbuffered(standard: impl AsFd) -> io::Result<File> {
    let file = File::from(standard.as_fd().try_clone_to_owned()?);
    sys::widen_pipe(&file);
    Ok(file)
}

fn send(mut input: File, socket: &UnixStream, report: &Sender<Result<(), UplinkError>>) {
    let uplink = Uplink::new(socket);
    let sent = uplink.send_all(&mut input, None);
    if sent.is_ok() {
        // The node's last line tells whether the peer has read all.
        let _ = uplink.send(StreamCommand::Finish, &[]);
    }

    let is_unreadable = matches!(sent, Err(UplinkError::Source(_)));
    let _ = report.send(sent);
    if is_unreadable {
        let _ = socket.shutdown(Shutdown::Both);
    }
}

/// Returns when both directions have ended cleanly.
fn receive(client: &mut Client, mut output: File) -> Result<(), Failure> {
    let mut chunk = Vec::new();
    while let StreamReply::Data { .. } = client.stream_reply(&mut chunk)? {
        write_all(&mut output, &chunk, None).map_err(unwritten)?;
    }
    close_output(output).map_err(unwritten)?;

    match client.stream_reply(&mut chunk)? {
        StreamReply::End => Ok(()),
        StreamReply::Data { .. } | StreamReply::Finished => Err(crate::admin::unexpected()),
    }
}

/// Passes the end of the peer's direction on, while the other direction goes on.
fn close_output(output: File) -> io::Result<()> {
    // A socket that is also the input stays open. Any other socket may be shared, for example as
    // the log of a service.
    let written = fstat(&output)?;
    let read = fstat(io::stdin())?;
    if (written.st_dev, written.st_ino) == (read.st_dev, read.st_ino) {
        // This fails for a terminal, which has no end.
        let _ = net::shutdown(&output, net::Shutdown::Write);
    }

    Ok(dup2_stdout(File::options().write(true).open("/dev/null")?)?)
}

fn unwritten(error: io::Error) -> Failure {
    match error.kind() {
        // A reader such as `head` needs no message, but the stream has not ended cleanly.
        ErrorKind::BrokenPipe => Failure::failed(""),
        _ => cannot("write the output")(error),
    }
}
