//! The commands that act on what happens in the cluster, and those for the shared state.

use std::{ffi::OsString, net::SocketAddr, time::Duration};

use clap::{Args, Subcommand, ValueEnum, builder::ArgPredicate, value_parser};
use nodosum::{MemberStatus, NodeId};
use regex::Regex;

use super::common::{Admin, App, Read};
use crate::{
    pattern::NamePattern,
    values::{
        Item, Server, listen_addr, member_statuses, run_timeout, server, tag, timeout,
        watch_interval,
    },
};

/// The most commands that run at once. Each costs up to four threads and six file descriptors, and
/// the usual limit of open files is 1,024.
pub(crate) const MAX_PARALLEL: i64 = 128;

/// The most connections of `accept --connect`, and of all those on one node. Each costs the node
/// two threads and two file descriptors.
pub(crate) const MAX_TUNNELS: i64 = 2_048;

/// A reply has at most 16 MiB.
const MAX_OUTPUT_BYTES: i64 = 16 << 20;

#[derive(Debug, Subcommand)]
pub(crate) enum Act {
    /// Run a command when members, shared state or a lease change
    #[command(after_help = "\
Example:
  nodosum watch --tag role=web -- ./write-hosts-file
  nodosum watch --state services/ --grace 10s --keep-missing -- ./update-proxy

COMMAND runs at the start and after each change, with the whole present view as JSON on standard \
input. Runs never overlap, and a failed run is repeated. Without COMMAND, the views are printed.")]
    Watch(Watch),

    /// Answer requests and queries with a command
    #[command(after_help = "\
Example:
  nodosum answer --app uptime -- uptime
  nodosum answer --app deploy --from ci --parallel 1 --timeout 10m -- ./deploy

COMMAND gets the payload on standard input, and the sender's name in NODOSUM_FROM. Its output is the \
reply. If it fails, the sender gets an error with the end of its standard error.")]
    Answer(Answer),

    /// Print an application's messages, or run a command for each
    #[command(after_help = "\
Example:
  nodosum receive --app alerts -o jsonl
  nodosum receive --app alerts -- logger -t alert

COMMAND gets the payload on standard input, and the sender's name in NODOSUM_FROM. If the messages \
come faster than they are handled, their senders wait.")]
    Receive(Receive),

    /// Connect standard input and output, or a port, to another node
    #[command(after_help = "\
Example:
  nodosum stream --to n1 --app logs < logs.tar
  ssh -o ProxyCommand='nodosum stream --to %h --app ssh' edge-7
  nodosum stream --to edge-7 --app postgres --listen 5432

Exits with 0 only if the peer has finished cleanly, and has read all input. With --listen, it opens a \
stream for each connection, for up to 1024 at once, and resets further ones.")]
    Stream(Stream),

    /// Run a command, or connect to a port, for each stream
    #[command(after_help = "\
Example:
  nodosum accept --app logs -- sh -c 'cat > part && mv part logs.tar'
  nodosum accept --app ssh --from 'ops-*' --connect 127.0.0.1:22

The stream is the standard input and output of COMMAND, and NODOSUM_FROM has the sender's name. If \
COMMAND fails, the stream is reset. If its input is cut, COMMAND is terminated, and sees no end. \
An eighth of a --parallel above 3 is kept for senders that have few streams.")]
    Accept(Accept),

    /// Show or change the state that the members publish
    #[command(
        subcommand,
        after_help = "\
Example:
  nodosum state set services/web 10.0.0.5:8080
  nodosum state list services/

Each node writes only its own entries, and reads those of all living members. Entries vanish when \
their node stops."
    )]
    State(State),
}

#[derive(Debug, Args)]
pub(crate) struct Watch {
    /// Watch the entries of the shared state whose keys begin with PREFIX
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["lease", "status", "name", "tags"])]
    pub(crate) state: Option<String>,
    /// With --state, keep the entries of a member for this long after it has left or restarted
    #[arg(long, value_name = "DURATION", requires = "state", value_parser = timeout)]
    pub(crate) grace: Option<Duration>,
    /// With --state, keep the entries of a member while the node cannot tell whether it is gone
    #[arg(long, requires = "state")]
    pub(crate) keep_missing: bool,
    /// Watch the holder of this lease
    #[arg(long, value_name = "NAME", conflicts_with_all = ["status", "name", "tags"])]
    pub(crate) lease: Option<String>,
    /// Only members with these statuses
    #[arg(long, value_parser = Item(member_statuses()), value_delimiter = ',', default_value = "alive,suspect")]
    #[arg(value_name = "STATUS", hide_possible_values = true)]
    pub(crate) status: Vec<MemberStatus>,
    /// Only members whose name matches this regular expression
    #[arg(long, value_name = "RE")]
    pub(crate) name: Option<Regex>,
    /// Only members with this tag; if repeated, all tags must match
    #[arg(long = "tag", value_name = "K=V", value_parser = tag)]
    pub(crate) tags: Vec<(String, String)>,
    /// Wait until nothing has changed for this long, but at most five times as long
    #[arg(long, value_name = "DURATION", default_value = "100ms", value_parser = timeout)]
    pub(crate) debounce: Duration,
    #[command(flatten)]
    pub(crate) timeouts: Timeouts,
    #[command(flatten)]
    pub(crate) admin: Admin,
    /// What to run, with its arguments
    #[arg(last = true)]
    pub(crate) command: Vec<OsString>,
}

#[derive(Debug, Args)]
pub(crate) struct Answer {
    #[command(flatten)]
    pub(crate) app: App,
    #[command(flatten)]
    pub(crate) senders: Senders,
    /// How many commands may run at once
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = value_parser!(u16).range(1..=MAX_PARALLEL))]
    pub(crate) parallel: u16,
    /// What happens to further requests: wait or refuse
    #[arg(
        long,
        value_name = "ACTION",
        default_value = "wait",
        hide_possible_values = true
    )]
    pub(crate) when_busy: WhenBusy,
    /// Terminate a command whose output is larger
    #[arg(long, value_name = "BYTES", default_value_t = 1 << 20, value_parser = value_parser!(u32).range(..=MAX_OUTPUT_BYTES))]
    pub(crate) max_output: u32,
    #[command(flatten)]
    pub(crate) log: RunLog,
    #[command(flatten)]
    pub(crate) timeouts: Timeouts,
    #[command(flatten)]
    pub(crate) admin: Admin,
    /// What to run, with its arguments
    #[arg(last = true, required = true)]
    pub(crate) command: Vec<OsString>,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct Stream {
    /// The node at the other end [default: any that has the application]
    #[arg(long, value_name = "NODE")]
    pub(crate) to: Option<NodeId>,
    /// The application on that node
    #[arg(long, value_name = "NAME")]
    pub(crate) app: String,
    /// Open a stream for each connection to this port; without an IP, it is on loopback
    #[arg(long, value_name = "[IP:]PORT", value_parser = listen_addr)]
    pub(crate) listen: Option<SocketAddr>,
    /// Give up if there is no connection to that node after this time
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = timeout)]
    pub(crate) connect_timeout: Duration,
    #[command(flatten)]
    pub(crate) admin: Admin,
}

#[derive(Debug, Args)]
pub(crate) struct Accept {
    #[command(flatten)]
    pub(crate) app: App,
    #[command(flatten)]
    pub(crate) senders: Senders,
    /// Connect each stream to this PORT, HOST:PORT or Unix socket, in place of a command
    #[arg(long, value_name = "ADDRESS", value_parser = server, conflicts_with = "command")]
    pub(crate) connect: Option<Server>,
    /// How many commands may run at once, up to 128; with --connect, 1200 connections, up to 2048
    #[arg(long, value_name = "N", default_value_t = 32, value_parser = value_parser!(u16).range(1..=MAX_TUNNELS))]
    #[arg(default_value_if("connect", ArgPredicate::IsPresent, "1200"))]
    pub(crate) parallel: u16,
    /// What happens to further streams: wait or refuse; with --connect, refuse
    #[arg(
        long,
        value_name = "ACTION",
        default_value = "wait",
        default_value_if("connect", ArgPredicate::IsPresent, "refuse"),
        hide_possible_values = true
    )]
    pub(crate) when_busy: WhenBusy,
    /// Terminate a command that runs longer; by default, there is no limit
    #[arg(long, value_name = "DURATION", value_parser = run_timeout)]
    pub(crate) timeout: Option<Duration>,
    /// After SIGTERM, how long open streams may go on
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = timeout)]
    pub(crate) stop_timeout: Duration,
    #[command(flatten)]
    pub(crate) log: RunLog,
    #[command(flatten)]
    pub(crate) admin: Admin,
    /// What to run, with its arguments
    #[arg(last = true, required_unless_present = "connect")]
    pub(crate) command: Vec<OsString>,
}

/// Which runs get a line in the log.
#[derive(Debug, Args)]
pub(crate) struct RunLog {
    /// Log each run, also if it succeeds
    #[arg(long)]
    pub(crate) verbose: bool,
}

/// The values of `--when-busy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum WhenBusy {
    Wait,
    Refuse,
}

#[derive(Debug, Args)]
pub(crate) struct Receive {
    #[command(flatten)]
    pub(crate) app: App,
    #[command(flatten)]
    pub(crate) senders: Senders,
    #[command(flatten)]
    pub(crate) each: ForEach,
    #[command(flatten)]
    pub(crate) read: Read,
}

/// The flags that restrict who may make a command run.
#[derive(Debug, Args)]
pub(crate) struct Senders {
    /// Accept only this node, or those that match a pattern such as 'edge-*'; may be repeated
    #[arg(long, value_name = "NODE", value_parser = Item(str::parse::<NamePattern>), value_delimiter = ',')]
    pub(crate) from: Vec<NamePattern>,
    /// Accept only nodes with this tag; any member can give itself any tag
    #[arg(long = "from-tag", value_name = "K=V", value_parser = tag)]
    pub(crate) from_tags: Vec<(String, String)>,
}

/// A command that runs for each message or event.
#[derive(Debug, Args)]
pub(crate) struct ForEach {
    /// How many commands may run at once; only 1 keeps the order
    #[arg(long, value_name = "N", default_value_t = 1, requires = "command")]
    #[arg(value_parser = value_parser!(u16).range(1..=MAX_PARALLEL))]
    pub(crate) parallel: u16,
    #[command(flatten)]
    pub(crate) timeouts: Timeouts,
    /// What to run for each, with its arguments
    #[arg(last = true)]
    pub(crate) command: Vec<OsString>,
}

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Timeouts {
    /// Terminate a command that runs longer
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = run_timeout, requires = "command")]
    pub(crate) timeout: Duration,
    /// After SIGTERM, how long accepted work may go on
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = timeout)]
    pub(crate) stop_timeout: Duration,
}

#[derive(Debug, Subcommand)]
pub(crate) enum State {
    /// Set entries of this node
    #[command(after_help = "\
Example:
  nodosum state set version 1.4.2
  nodosum state set colour blue size large --delete draft

Others see all changes of one call at once. VALUE `-` reads standard input. The entries last until \
the node stops.")]
    Set(Set),

    /// Print the value that each member has for a key
    #[command(after_help = "\
Example:
  nodosum state get services/web
  nodosum state get logo --node n2 > logo.png

Prints a newline after each value. With --node, it prints exactly the bytes of the one value. \
Exits with 4 when nobody has the key, and with 1 when the node cannot tell.")]
    Get {
        /// The key
        key: String,
        #[command(flatten)]
        reading: Reading,
    },

    /// List the entries of all living members
    #[command(after_help = "\
Example:
  nodosum state list services/ --follow
  nodosum state list --node n2 -o json

Exits with 4 when a filter is given and nothing matches.")]
    List {
        /// Only keys that begin with this
        #[arg(default_value = "", hide_default_value = true)]
        prefix: String,
        #[command(flatten)]
        reading: Reading,
    },

    /// Delete entries of this node, if they are there
    #[command(after_help = "\
Example:
  nodosum state delete colour size
  nodosum state delete services/web --wait 10s && systemctl stop web")]
    Delete {
        /// The keys
        #[arg(value_name = "KEY", required = true)]
        keys: Vec<String>,
        #[command(flatten)]
        writing: Writing,
    },

    /// Publish an entry for as long as a health check passes
    #[command(after_help = "\
Example:
  nodosum state hold services/web 10.0.0.5:8080 -- curl -fsS http://10.0.0.5:8080/health

The check passes if it exits with 0. The entry also vanishes when this command ends, and it returns \
after a restart of the node. Without CHECK, it stands for as long as this command runs.")]
    Hold(Hold),
}

#[derive(Debug, Args)]
pub(crate) struct Set {
    /// Keys of up to 256 bytes, each followed by its value
    #[arg(value_names = ["KEY", "VALUE"], num_args = 2.., required = true)]
    pub(crate) pairs: Vec<OsString>,
    /// Delete this entry in the same step; may be repeated
    #[arg(long, value_name = "KEY")]
    pub(crate) delete: Vec<String>,
    #[command(flatten)]
    pub(crate) writing: Writing,
}

/// The flags of the commands that write the shared state.
#[derive(Debug, Args)]
pub(crate) struct Writing {
    /// Wait at most this long until all living members have the change; exit with 4 if some have not
    #[arg(long, value_name = "DURATION", value_parser = timeout)]
    pub(crate) wait: Option<Duration>,
    #[command(flatten)]
    pub(crate) admin: Admin,
}

/// The flags of the commands that read the shared state.
#[derive(Debug, Args)]
pub(crate) struct Reading {
    /// Only the entries of this member
    #[arg(long, value_name = "NODE")]
    pub(crate) node: Option<NodeId>,
    /// Print again after each change, until the node stops
    #[arg(short = 'f', long = "follow")]
    pub(crate) watch: bool,
    #[command(flatten)]
    pub(crate) read: Read,
}

#[derive(Debug, Args)]
pub(crate) struct Hold {
    /// The key
    pub(crate) key: String,
    /// The value; `-` reads it from standard input
    pub(crate) value: OsString,
    /// The pause between two checks
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = watch_interval)]
    pub(crate) interval: Duration,
    /// A check that runs longer has failed
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = run_timeout)]
    pub(crate) timeout: Duration,
    /// Publish the entry after N passed checks in a row
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u32).range(1..))]
    pub(crate) rise: u32,
    /// Withdraw the entry after N failed checks in a row
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u32).range(1..))]
    pub(crate) fall: u32,
    #[command(flatten)]
    pub(crate) admin: Admin,
    /// The health check, with its arguments
    #[arg(last = true)]
    pub(crate) check: Vec<OsString>,
}
