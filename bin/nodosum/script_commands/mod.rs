//! The commands that act on what happens in the cluster. Each is a client of the admin socket, so
//! the node itself runs no programs, and a program has the rights of whoever started the client.
//!
//! [`watch`], [`answer`], [`accept`], [`receive`], [`events`] and [`hold`] are each one loop around
//! [`event_loop`]. That module merges three sources, which have threads of their own:
//!
//! - [`link`] stays connected to the node, also across its restarts.
//! - [`children`](crate::children) runs the programs.
//! - [`stop`] handles the signals that end this process.
//!
//! [`stream`] and [`listen`] are the other end of [`accept`].

mod accept;
mod answer;
mod event_loop;
pub(crate) mod events;
mod hold;
mod link;
mod listen;
mod postponed;
mod printer;
mod receive;
mod stop;
mod stream;
mod view;
mod watch;

use nodosum::unversioned::raise_open_files_limit;
use rustix::process::{Resource, getrlimit};

use crate::{
    admin::protocol,
    args::script_commands::{Act, Senders, State},
    node_commands::state,
    print::{Exit, Failure, note},
    values::check_tags,
};

pub(crate) fn run(command: &Act) -> Result<Exit, Failure> {
    match command {
        Act::Watch(args) => watch::run(args),
        Act::Answer(args) => answer::run(args),
        Act::Receive(args) => receive::run(args),
        Act::Stream(args) => match args.listen {
            Some(addr) => listen::run(args, addr),
            None => stream::run(args),
        },
        Act::Accept(args) => accept::run(args),
        Act::State(State::Set(args)) => state::set(args),
        Act::State(State::Get { key, reading }) => state::get(key, reading),
        Act::State(State::List { prefix, reading }) => state::list(prefix, reading),
        Act::State(State::Delete { keys, writing }) => state::delete(keys, writing),
        Act::State(State::Hold(args)) => hold::run(args),
    }
}

/// The file descriptors that a command needs besides one for each of its tunnels.
const SPARED_FILES: u64 = 64;

/// Returns for how many tunnels this process has file descriptors, up to `wanted`.
fn room_for_tunnels(wanted: usize) -> usize {
    let files = raise_open_files_limit().unwrap_or_else(|_| getrlimit(Resource::Nofile).current);
    let room = files
        .unwrap_or(u64::MAX)
        .saturating_sub(SPARED_FILES)
        .max(1);
    if room >= wanted as u64 {
        return wanted;
    }

    note(&format!(
        "warning: the limit of file descriptors allows only {room} connections; raise it (ulimit -n, LimitNOFILE)"
    ));
    room as usize
}

fn senders(args: &Senders) -> Result<protocol::Senders, Failure> {
    check_tags(&args.from_tags)?;
    Ok(protocol::Senders {
        from: args.from.clone(),
        from_tags: args.from_tags.iter().cloned().collect(),
    })
}
