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
//! [`stream`] is the other end of [`accept`].

mod accept;
mod answer;
mod event_loop;
pub(crate) mod events;
mod hold;
mod link;
mod postponed;
mod printer;
mod receive;
mod stop;
mod stream;
mod view;
mod watch;

use crate::{
    admin::protocol,
    args::script_commands::{Act, Senders, State},
    node_commands::state,
    print::{Exit, Failure},
    values::check_tags,
};

pub(crate) fn run(command: &Act) -> Result<Exit, Failure> {
    match command {
        Act::Watch(args) => watch::run(args),
        Act::Answer(args) => answer::run(args),
        Act::Receive(args) => receive::run(args),
        Act::Stream(args) => stream::run(args),
        Act::Accept(args) => accept::run(args),
        Act::State(State::Set(args)) => state::set(args),
        Act::State(State::Get { key, reading }) => state::get(key, reading),
        Act::State(State::List { prefix, reading }) => state::list(prefix, reading),
        Act::State(State::Delete { keys, writing }) => state::delete(keys, writing),
        Act::State(State::Hold(args)) => hold::run(args),
    }
}

fn senders(args: &Senders) -> Result<protocol::Senders, Failure> {
    check_tags(&args.from_tags)?;
    Ok(protocol::Senders {
        from: args.from.clone(),
        from_tags: args.from_tags.iter().cloned().collect(),
    })
}
