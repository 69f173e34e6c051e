//! The application that runs on the simulated hosts. It uses the library as a normal program does,
//! sends to other members all the time, and prints what happens. `options.rs` describes its
//! arguments.
//!
//! It prints these lines, where `KIND` is `request` or `message`:
//!
//! - `{…}`: an event of the library, in the format of `nodosum events -o jsonl`.
//! - `={…}`: the members, the connections and the time of day. This answers the command `view`.
//! - `took MICROSECONDS`: how long a request took.
//! - `acknowledged KIND PEER NUMBER`: the peer has confirmed a request or message.
//! - `got KIND FROM LIFE NUMBER`: a request or message has arrived. For a request, this line comes
//!   before the reply.
//! - `held LEASE TOKEN MICROSECONDS`: this process held a lease with this fencing token at this
//!   time.
//! - `wrong …`: an error.
//!
//! It reads commands from standard input: `view`, and `quiet` to stop sending. SIGTERM makes it
//! leave the cluster. It also exits when standard input closes, because then the test has ended.

mod leases;
mod options;
mod traffic;

use std::{
    error::Error,
    fmt,
    io::{self, BufRead as _, Write as _},
    os::unix::net::UnixStream,
    process::{self, ExitCode},
    thread,
    time::Duration,
};

use nodosum::{Events, Identity, Node, Ready, unversioned::json};
use rustix::event::{PollFd, PollFlags, poll};
use signal_hook::consts::SIGTERM;

use self::{options::Options, traffic::Traffic};
use super::time::time_of_day;

/// If this is the first argument of the test program, the test program runs as this application.
pub const FLAG: &str = "--member";

/// The limit for each call of the library.
const TIMEOUT: Duration = Duration::from_secs(2);

type Fallible<T = ()> = Result<T, Box<dyn Error>>;

pub fn main(args: impl Iterator<Item = String>) -> ExitCode {
    let filter = env_logger::Env::default().default_filter_or("info");
    env_logger::Builder::from_env(filter).init();

    match run(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            log::error!("{why}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: impl Iterator<Item = String>) -> Fallible {
    // SIGTERM can come before the node runs.
    let (signals, signal_writer) = UnixStream::pair()?;
    signal_hook::low_level::pipe::register(SIGTERM, signal_writer)?;

    let options = Options::parse(args)?;
    let identity = Identity::from_dir(&options.tls_dir)?;
    if let Some(visits) = options.visits {
        return visit(&options, &identity, visits);
    }

    let builder = options.builder(identity)?;
    let events = builder.events();
    let node = builder.start()?;
    thread::spawn(move || print_events(events));

    let traffic = Traffic::start(&node, &options)?;
    if !options.voters.is_empty() {
        leases::compete(&node);
    }
    let leaving = node.clone();
    thread::spawn(move || leave_on_signal(&leaving, &signals));

    for line in io::stdin().lock().lines() {
        match line?.as_str() {
            "view" => print_view(&node),
            "quiet" => traffic.stop_sending(),
            other => return Err(format!("unknown command {other:?}").into()),
        }
    }
    node.abort();
    Ok(())
}

/// Joins the cluster and disappears, again and again.
fn visit(options: &Options, identity: &Identity, visits: u32) -> Fallible {
    for _ in 0..visits {
        let node = options.builder(identity.clone())?.start()?;
        node.wait_ready(Ready::Peers(1), TIMEOUT)?;
        node.abort();
    }
    Ok(())
}

fn leave_on_signal(node: &Node, signals: &UnixStream) {
    // Waits with `poll` and not with `read`, because a test may make `read` fail.
    while poll(&mut [PollFd::new(signals, PollFlags::IN)], None).is_err() {}

    let report = node.shutdown(TIMEOUT);
    if !report.threads_stuck.is_empty() {
        print_line(format_args!("wrong threads: {report:?}"));
    }
    process::exit(0);
}

fn print_line(line: fmt::Arguments<'_>) {
    if writeln!(io::stdout().lock(), "{line}").is_err() {
        // Standard output is closed, so the test has ended.
        process::exit(3);
    }
}

fn print_events(events: Events) {
    for event in events {
        let event = json::event(event.seq, event.at, &event.kind);
        print_line(format_args!("{event}"));
    }
}

fn print_view(node: &Node) {
    let view = serde_json::json!({
        "members": json::members(node.id(), node.cluster(), &node.members()),
        "connections": json::connections(node.id(), &node.connections()),
        "time_of_day": time_of_day(),
    });
    print_line(format_args!("={view}"));
}
