//! The flags of the commands that talk to a running node.

use std::{ffi::OsString, path::PathBuf, time::Duration};

use clap::{ArgGroup, Args, Subcommand, ValueEnum, builder::PossibleValuesParser, value_parser};
use nodosum::{ConnectionState, Fingerprint, KeyId, NodeId};
use regex::Regex;
use serde::{Deserialize, Serialize};

use super::{
    common::{Admin, Read, TextOrJson, Watch},
    script_commands::{ForEach, Senders},
};
use crate::values::{
    Item, connection_states, event_name, log_filter, seed, tag, timeout, watch_interval,
};

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("whom").required(true).args(["node", "key", "token", "list"]))]
pub(crate) struct Deny {
    /// Deny this name, and the key that the node has now
    pub(crate) node: Option<NodeId>,
    /// Deny every certificate for this key; 'nodosum members -o wide' shows the hash
    #[arg(long, value_name = "HASH")]
    pub(crate) key: Option<Fingerprint>,
    /// Deny a join token and all nodes that have joined with it; 'nodosum token inspect' shows its
    /// fingerprint
    #[arg(long, value_name = "HASH")]
    pub(crate) token: Option<Fingerprint>,
    /// Only close the token: the nodes that have joined with it stay
    #[arg(long, conflicts_with_all = ["node", "key", "list"])]
    pub(crate) keep_nodes: bool,
    /// Lift the denial that the same arguments have ordered
    #[arg(long, conflicts_with = "list")]
    pub(crate) lift: bool,
    /// Show what is denied, and which members have not confirmed the orders
    #[arg(long)]
    pub(crate) list: bool,
    /// Directory with ca.pem and ca.key [default: that of the node, if it is an issuer]
    #[arg(long, value_name = "DIR")]
    pub(crate) ca: Option<PathBuf>,
    /// How long to wait for the members
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = timeout)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) read: Read,
}

#[derive(Debug, Args)]
pub(crate) struct Members {
    /// Only this member
    pub(crate) node: Option<NodeId>,
    /// Explain the status of NODE: accusations, probes and the connection
    #[arg(long, requires = "node", conflicts_with_all = ["watch", "status", "name", "tags", "app", "sort"])]
    pub(crate) explain: bool,
    #[command(flatten)]
    pub(crate) watch: Watch,
    /// Only members with these statuses: alive, guest, stopping, suspect, dead, left
    #[arg(long, value_delimiter = ',')]
    #[arg(value_parser = Item(PossibleValuesParser::new(["alive", "guest", "stopping", "suspect", "dead", "left"])))]
    #[arg(value_name = "STATUS", hide_possible_values = true)]
    pub(crate) status: Vec<String>,
    /// Only members whose name matches this regular expression
    #[arg(long, value_name = "RE")]
    pub(crate) name: Option<Regex>,
    /// Only members with this tag; may be repeated
    #[arg(long = "tag", value_name = "K=V", value_parser = tag)]
    pub(crate) tags: Vec<(String, String)>,
    /// Only members that run this application. Reachable members that have not reported their
    /// applications are shown too
    #[arg(long, value_name = "NAME")]
    pub(crate) app: Option<String>,
    /// Sort by node, status, rtt or incarnation
    #[arg(
        long,
        default_value = "node",
        value_name = "KEY",
        hide_possible_values = true
    )]
    pub(crate) sort: MemberOrder,
}

/// The values of `--sort`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum MemberOrder {
    Node,
    Status,
    Rtt,
    Incarnation,
}

#[derive(Debug, Args)]
pub(crate) struct Conns {
    #[command(flatten)]
    pub(crate) watch: Watch,
    /// Only these states: handshaking, established, draining, down
    #[arg(long, value_parser = Item(connection_states()), value_delimiter = ',')]
    #[arg(value_name = "STATE", hide_possible_values = true)]
    pub(crate) status: Vec<ConnectionState>,
    /// Only peers whose name matches this regular expression
    #[arg(long, value_name = "RE")]
    pub(crate) name: Option<Regex>,
    /// Sort by peer, state, rtt, up, sent, received or lost
    #[arg(
        long,
        default_value = "peer",
        value_name = "KEY",
        hide_possible_values = true
    )]
    pub(crate) sort: ConnOrder,
}

/// The values of `--sort`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ConnOrder {
    Peer,
    State,
    Rtt,
    Up,
    Sent,
    Received,
    Lost,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("senders").args(["from", "from_tags"]).multiple(true).requires("command")))]
pub(crate) struct Events {
    #[command(flatten)]
    pub(crate) read: Read,
    /// Keep printing new events until the node stops
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Only events about nodes whose name matches this regular expression
    #[arg(long, value_name = "RE")]
    pub(crate) name: Option<Regex>,
    /// Only user events of this name; may be repeated
    #[arg(long = "event", value_name = "NAME", value_parser = event_name)]
    pub(crate) events: Vec<String>,
    #[command(flatten)]
    pub(crate) senders: Senders,
    #[command(flatten)]
    pub(crate) each: ForEach,
}

#[derive(Debug, Args)]
pub(crate) struct Wait {
    #[command(flatten)]
    pub(crate) admin: Admin,
    #[command(flatten)]
    pub(crate) conditions: Conditions,
    /// Give up after this time
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = timeout)]
    pub(crate) timeout: Duration,
}

/// The conditions of `nodosum wait`. All given conditions must be true at the same time.
#[derive(Debug, Clone, Default, PartialEq, Args, Serialize, Deserialize)]
#[command(group(ArgGroup::new("selection").args(["tags", "app"]).multiple(true)))]
pub(crate) struct Conditions {
    /// At least this many members are alive and not stopping, the node itself included; guests do not count
    #[arg(long, value_name = "N")]
    pub(crate) members: Option<u32>,
    /// At least N peers are connected; a hung peer counts until its idle timeout
    #[arg(long, value_name = "N")]
    pub(crate) connected: Option<u32>,
    /// The node has finished its first attempt to join; this is the default condition
    #[arg(long)]
    pub(crate) ready: bool,
    /// The node has joined its cluster, whatever has become of the others since
    #[arg(long)]
    pub(crate) joined: bool,
    /// If the node is a voter, it votes, and reaches a quorum of the voters
    #[arg(long)]
    pub(crate) quorum: bool,
    /// The node has joined its cluster, and most members answer it; stricter than --ready
    #[arg(long)]
    pub(crate) in_contact: bool,
    /// If the node is a voter, it is in contact and votes; that begins one lease time after its start
    #[arg(long)]
    pub(crate) voting: bool,
    /// The node can reach a member or guest with this tag; if repeated, all tags must match
    #[arg(long = "tag", value_name = "K=V", value_parser = tag)]
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) tags: Vec<(String, String)>,
    /// The node can reach a member or guest with this application, and with the tags of --tag
    #[arg(long, value_name = "NAME", value_parser = event_name)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) app: Option<String>,
    /// Wait for N such nodes instead of one; the node itself can be among them
    #[arg(long, value_name = "N", requires = "selection")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) count: Option<u32>,
}

impl Conditions {
    pub(crate) fn selects_members(&self) -> bool {
        !self.tags.is_empty() || self.app.is_some()
    }
}

#[derive(Debug, Args)]
pub(crate) struct Ping {
    /// The member
    pub(crate) node: NodeId,
    /// Number of pings, one per second
    #[arg(short, long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u32).range(1..))]
    pub(crate) count: u32,
    /// How long to wait for each answer
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = timeout)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) read: Read,
}

#[derive(Debug, Args)]
pub(crate) struct Send {
    /// The receiving node; may be repeated
    #[arg(long, value_name = "NODE", required = true)]
    pub(crate) to: Vec<NodeId>,
    #[command(flatten)]
    pub(crate) message: Message,
    #[command(flatten)]
    pub(crate) read: Read,
}

#[derive(Debug, Args)]
pub(crate) struct Request {
    /// The node to ask; by default, the least loaded member that has the application
    #[arg(long, value_name = "NODE")]
    pub(crate) to: Option<NodeId>,
    #[command(flatten)]
    pub(crate) message: Message,
    #[command(flatten)]
    pub(crate) admin: Admin,
}

/// The arguments of a command that sends a message or a request.
#[derive(Debug, Args)]
pub(crate) struct Message {
    /// The application on the receiving side
    #[arg(long, value_name = "NAME")]
    pub(crate) app: String,
    /// Give up after this time
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = timeout)]
    pub(crate) timeout: Duration,
    /// The bytes to send; `-` reads them from standard input
    #[arg(default_value = "", hide_default_value = true)]
    pub(crate) payload: OsString,
}

#[derive(Debug, Args)]
pub(crate) struct Event {
    /// Name of the event: 1 to 64 letters, digits, '.', '_' or '-'
    pub(crate) name: String,
    /// The payload of the event
    #[arg(default_value = "", hide_default_value = true)]
    pub(crate) payload: OsString,
    #[command(flatten)]
    pub(crate) admin: Admin,
}

#[derive(Debug, Args)]
pub(crate) struct Query {
    /// The application that answers
    #[arg(long, value_name = "NAME")]
    pub(crate) app: String,
    /// The bytes to send; `-` reads them from standard input
    #[arg(default_value = "", hide_default_value = true)]
    pub(crate) payload: OsString,
    /// Fail unless every member with the tags answers, including the dead but not the stopping
    #[arg(long)]
    pub(crate) strict: bool,
    /// Fail unless at least N nodes answer; --strict needs this or --node if it asks guests
    #[arg(long, value_name = "N")]
    pub(crate) expect: Option<usize>,
    /// Ask only this node; may be repeated
    #[arg(long = "node", value_name = "NODE")]
    pub(crate) nodes: Vec<NodeId>,
    /// Ask only nodes with this tag; if repeated, all tags must match
    #[arg(long = "tag", value_name = "K=V", value_parser = tag)]
    pub(crate) tags: Vec<(String, String)>,
    /// How long to wait for answers, at most ten minutes
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = timeout)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) read: Read,
}

#[derive(Debug, Args)]
pub(crate) struct Tags {
    /// Add or replace a tag; may be repeated
    #[arg(long = "set", value_name = "K=V", value_parser = tag)]
    pub(crate) set: Vec<(String, String)>,
    /// Remove a tag, if it is there; may be repeated
    #[arg(long = "delete", value_name = "K")]
    pub(crate) delete: Vec<String>,
    #[command(flatten)]
    pub(crate) read: Read,
}

#[derive(Debug, Args)]
pub(crate) struct Owners {
    /// The key, as programs pass it to Node::owners
    pub(crate) key: String,
    /// Number of owners to show
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub(crate) count: u32,
    /// Spread the owners over the values of this tag, such as zone
    #[arg(long, value_name = "TAG")]
    pub(crate) across: Option<String>,
    /// Only members with this tag; if repeated, all tags must match
    #[arg(long = "tag", value_name = "K=V", value_parser = tag)]
    pub(crate) tags: Vec<(String, String)>,
    #[command(flatten)]
    pub(crate) read: Read,
}

#[derive(Debug, Args)]
pub(crate) struct Lock {
    /// Name of the lease: any text of up to 128 bytes
    pub(crate) name: String,
    /// What to run, with its arguments
    #[arg(last = true, required = true)]
    pub(crate) command: Vec<OsString>,
    /// Give up if another node holds the lease
    #[arg(long)]
    pub(crate) no_wait: bool,
    /// If another node holds the lease, exit quietly with 0; waits only if --timeout is given
    #[arg(long)]
    pub(crate) skip_if_held: bool,
    /// How long to wait for the lease [default: 1d]
    #[arg(long, value_name = "DURATION", value_parser = timeout)]
    pub(crate) timeout: Option<Duration>,
    #[command(flatten)]
    pub(crate) admin: Admin,
}

#[derive(Debug, Args)]
pub(crate) struct Leases {
    /// Print only the holder of this lease
    pub(crate) name: Option<String>,
    /// Print a line whenever the holder of NAME changes
    #[arg(short, long, requires = "name")]
    pub(crate) follow: bool,
    #[command(flatten)]
    pub(crate) read: Read,
}

#[derive(Debug, Args)]
pub(crate) struct Join {
    /// QUIC addresses of members
    #[arg(value_name = "HOST:PORT", value_parser = seed, required = true)]
    pub(crate) seeds: Vec<String>,
    /// Give up after this time
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = timeout)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) admin: Admin,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Keys {
    /// List the keys and how many members have confirmed each
    #[command(after_help = "\
Example:
  nodosum keys list -o wide

A rotation is finished when the node encrypts with the newest key (SEALS) and all members have \
confirmed it. Each node uses the newest key that all its live peers have confirmed. In a large \
cluster, the node dials the members whose keys it does not know. Repeat the command if some are \
still missing.")]
    List(Read),

    /// Create a new key and wait until it is in use everywhere
    #[command(after_help = "\
Example:
  nodosum keys rotate --timeout 30s

Exits with 4 when some member has not confirmed the new key in time. The key still spreads, and an \
absent member gets it when it returns.")]
    Rotate {
        #[command(flatten)]
        admin: Admin,
        /// How long to wait until the key is in use and confirmed by all
        #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = timeout)]
        timeout: Duration,
    },

    /// Remove a key, and all older ones, permanently
    #[command(after_help = "\
Example:
  nodosum keys remove 5b1f0c9a77e2d304

Exits with 4 when there is no such key, or when the node still encrypts with it or an older one. \
Names the members that have not confirmed the removal after 3 s; it still reaches them later.")]
    Remove {
        /// The key, as `keys list` shows it
        key: KeyId,
        #[command(flatten)]
        admin: Admin,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Log {
    /// Show the current filter
    #[command(after_help = "\
Example:
  nodosum log show -o json")]
    Show(Read),

    /// Override the log filter, for a while or until the node stops
    #[command(after_help = "\
Example:
  nodosum log set mesh=debug,transport=debug,info --for 5m

Without --for, the filter lasts until 'log reset', the next 'log set', or a restart.")]
    Set {
        /// What to log, as in RUST_LOG
        #[arg(value_parser = log_filter)]
        filter: String,
        /// Restore the configured filter after this time
        #[arg(long = "for", value_name = "DURATION", value_parser = timeout)]
        duration: Option<Duration>,
        #[command(flatten)]
        read: Read,
    },

    /// Restore the configured filter
    #[command(after_help = "\
Example:
  nodosum log reset")]
    Reset(Read),
}

#[derive(Debug, Args)]
pub(crate) struct Top {
    #[command(flatten)]
    pub(crate) admin: Admin,
    /// Time between two updates
    #[arg(short, long, value_name = "SECS", default_value = "1", value_parser = watch_interval)]
    pub(crate) delay: Duration,
    /// Stop after N updates; by default, run until you press 'q'
    #[arg(short = 'n', long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    pub(crate) rounds: Option<u32>,
    /// Print each update as plain text; the default if the output is not a terminal
    #[arg(short, long)]
    pub(crate) batch: bool,
    /// Sort by peer, state, rtt, lost, in, out, up or idle
    #[arg(
        long,
        default_value = "peer",
        value_name = "KEY",
        hide_possible_values = true
    )]
    pub(crate) sort: TopOrder,
    /// Only peers whose name matches this regular expression
    #[arg(long, value_name = "RE")]
    pub(crate) name: Option<Regex>,
}

/// The values of `--sort`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum TopOrder {
    #[default]
    Peer,
    State,
    Rtt,
    Lost,
    In,
    Out,
    Up,
    Idle,
}

impl TopOrder {
    /// Returns the next order, or the first after the last.
    pub(crate) fn next(self) -> Self {
        let all = Self::value_variants();
        all[(self as usize + 1) % all.len()]
    }
}

#[derive(Debug, Args)]
pub(crate) struct Doctor {
    /// Configuration file (TOML) to check
    #[arg(long, value_name = "FILE", env = "NODOSUM_CONFIG", hide_env = true)]
    pub(crate) config: Option<PathBuf>,
    /// Directory with ca.pem, node.pem and node.key
    #[arg(long, value_name = "DIR", env = "NODOSUM_TLS_DIR", hide_env = true)]
    pub(crate) tls_dir: Option<PathBuf>,
    /// A seed to test; may be repeated
    #[arg(long = "seed", value_name = "HOST:PORT", value_parser = seed, value_delimiter = ',')]
    #[arg(alias = "seeds")]
    pub(crate) seeds: Vec<String>,
    /// How long each seed may take for an answer
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = timeout)]
    pub(crate) timeout: Duration,
    /// Text for people, or JSON
    #[arg(short, long, value_enum, default_value_t, value_name = "FORMAT")]
    pub(crate) output: TextOrJson,
    #[command(flatten)]
    pub(crate) admin: Admin,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Debug {
    /// Write one tar file with everything that explains a node's state
    #[command(after_help = "\
Example:
  nodosum debug bundle --for 10s --out n1.tar

Contains status, members, connections, events, key ids, settings, threads and the doctor's report. \
It has names and addresses of nodes, but no secrets and no payloads.")]
    Bundle(Bundle),
}

#[derive(Debug, Args)]
pub(crate) struct Bundle {
    #[command(flatten)]
    pub(crate) admin: Admin,
    /// Time between two readings of the counters, for finding rates
    #[arg(long = "for", value_name = "DURATION", default_value = "5s", value_parser = timeout)]
    pub(crate) duration: Duration,
    /// The file to write [default: nodosum-NODE-TIME.tar]
    #[arg(long, value_name = "FILE")]
    pub(crate) out: Option<PathBuf>,
}
