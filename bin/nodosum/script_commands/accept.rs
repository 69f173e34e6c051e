//! `nodosum accept` runs a command for each stream to one application, as inetd does for TCP. With
//! `--connect`, it connects each to a server instead.
//!
//! Streams take turns as the requests of [`answer`](super::answer) do. Each
//! run then has its own connection to the node.

use std::time::Duration;

use nodosum::unversioned::FairPlaces;

use super::{
    answer::Answerer,
    event_loop::{EventLoop, Reading, Settings, Unstarted},
    room_for_tunnels, senders,
};
use crate::{
    admin::{
        Command,
        protocol::{Registration, Traffic},
    },
    args::script_commands::{Accept, MAX_PARALLEL},
    children::child::{Output, Program},
    print::{Exit, Failure},
};

/// A century, which a clock can still add to the present.
const NO_TIMEOUT: Duration = Duration::from_secs(100 * 365 * 86_400);

pub(super) fn run(args: &Accept) -> Result<Exit, Failure> {
    let parallel = parallel(args)?;
    let events = EventLoop::new(Settings {
        admin: &args.admin,
        request: Command::Register(Registration {
            app: args.app.name.clone(),
            accept: [Traffic::Streams].into(),
            parallel: None,
            confirm_messages: false,
            senders: senders(&args.senders)?,
        }),
        program: Program {
            words: args.command.clone(),
            timeout: args.timeout.unwrap_or(NO_TIMEOUT),
            output: Output::Stream,
            admin: args.admin.path.clone(),
        },
        parallel,
        stop_timeout: args.stop_timeout,
        reading: Reading::Always,
        unstarted: Unstarted::Fails,
        printer: None,
    })?;
    let places = FairPlaces::new(parallel.into());
    Answerer::new(events, &args.app.name, "streams", args.when_busy, places)
        .connecting_to(args.connect.clone())
        .verbose(args.log.verbose)
        .run()
}

fn parallel(args: &Accept) -> Result<u16, Failure> {
    if args.connect.is_some() {
        return Ok(room_for_tunnels(args.parallel.into()) as u16);
    }
    if i64::from(args.parallel) > MAX_PARALLEL {
        let why = format!("--parallel can be at most {MAX_PARALLEL} for a command");
        return Err(Failure::usage(why).hint("--connect allows more"));
    }
    Ok(args.parallel)
}
