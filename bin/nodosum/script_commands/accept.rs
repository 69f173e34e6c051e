//! `nodosum accept` runs a command for each stream to one application, as inetd does for TCP.
//!
//! Streams take turns as the requests of [`answer`](super::answer) do. Each
//! run then has its own connection to the node.

use std::time::Duration;

use super::{
    answer::Answerer,
    event_loop::{EventLoop, Reading, Settings, Unstarted},
    senders,
};
use crate::{
    admin::{
        Command,
        protocol::{Registration, Traffic},
    },
    args::script_commands::Accept,
    children::child::{Output, Program},
    print::{Exit, Failure},
};

/// A century, which a clock can still add to the present.
const NO_TIMEOUT: Duration = Duration::from_secs(100 * 365 * 86_400);

pub(super) fn run(args: &Accept) -> Result<Exit, Failure> {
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
        parallel: args.parallel,
        stop_timeout: args.stop_timeout,
        reading: Reading::Always,
        unstarted: Unstarted::Fails,
        printer: None,
    })?;
    Answerer::new(events, &args.app.name, "streams", args.when_busy).run()
}
