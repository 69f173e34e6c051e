//! Defines the commands of nodosum and their flags.
//!
//! clap refuses an invalid command line, and the exit code is then 2. The commands themselves check files, sockets and
//! certificates.

use std::{env, ffi::OsString, net::SocketAddr, path::PathBuf, time::Duration};

use clap::{
    Arg, Args, ColorChoice, CommandFactory as _, Parser, Subcommand, ValueEnum,
    builder::Resettable, value_parser,
};
use nodosum::{ClusterName, KeyId, NodeId, Profile};
use regex::Regex;
use serde::{Deserialize, Serialize};

use crate::{
    ask::{conns, members, names, top},
    local::bench::Scale,
    print::Layout,
    serve::logging::{DEFAULT_FILTER, LogFormat, check_filter},
    values::{addr, leave_timeout, profiles, seed, tag, timeout, validity, watch_interval},
};

/// Returns the section of `help.txt` whose heading is `== ` followed by `name`. A section that is named after a command
/// appears at the end of that command's help.
pub(crate) fn help(name: &str) -> &'static str {
    let mut texts = include_str!("help.txt").split("== ");
    let text = texts.find_map(|text| text.strip_prefix(name)?.strip_prefix('\n'));
    text.unwrap_or_default().trim_end()
}

/// The help template of clap, but without the empty line after the description. With one line less, the list of all
/// commands fits on one screen.
const TEMPLATE: &str = "\
{about-with-newline}{usage-heading} {usage}

{all-args}{after-help}";

/// Turns several processes into one cluster: membership and a mutually authenticated QUIC mesh
#[derive(Debug, Parser)]
#[command(
    version,
    help_template = TEMPLATE,
    disable_help_subcommand = true,
    max_term_width = 100
)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
    /// Colours: auto, always or never
    #[arg(
        long,
        global = true,
        default_value_t,
        value_name = "WHEN",
        hide_default_value = true
    )]
    pub(crate) color: ColorChoice,
}

/// Returns the name of the environment variable for a flag, such as `NODOSUM_BIND` for `--bind`.
pub(crate) fn variable(long: &str) -> String {
    format!("NODOSUM_{}", long.to_uppercase().replace('-', "_"))
}

/// Returns the words of the command line up to `--`. The later words belong to another program.
fn own_words() -> impl Iterator<Item = String> {
    let words = env::args_os().map(|word| word.to_string_lossy().into_owned());
    words.skip(1).take_while(|word| word != "--")
}

/// Returns true if the command is `nodosum run`, even if clap rejects the command line.
pub(crate) fn is_run() -> bool {
    own_words().find(|word| Command::has_subcommand(word)) == Some("run".into())
}

/// Finds the value of a flag without clap. The program needs `--color` and `--log-format` even if clap rejects the
/// command line, because they decide how the error is printed.
pub(crate) fn early<T: ValueEnum>(flag: &str) -> Option<T> {
    let words: Vec<_> = own_words().collect();
    let at = words.iter().rposition(|word| word.starts_with(flag))?;
    let joined = words[at].strip_prefix(flag)?.strip_prefix('=');
    let next = words.get(at + 1).map(String::as_str);
    T::from_str(joined.or(next)?, false).ok()
}

pub(crate) fn command() -> clap::Command {
    complete(Cli::command(), "nodosum")
}

/// Appends the command's section of `help.txt` to its help, and applies [`refine`] to its flags. Does the same for all
/// subcommands. `name` is the full name of `command`, such as `nodosum tls ca`.
fn complete(mut command: clap::Command, name: &str) -> clap::Command {
    let text = help(name);
    if !text.is_empty() {
        command = command.after_help(text);
    }
    let below = |below: clap::Command| {
        let name = format!("{name} {}", below.get_name());
        complete(below, &name)
    };
    command.mut_args(refine).mut_subcommands(below)
}

/// Adjusts how clap treats a flag. If the help text of the flag already names the possible values or the default, clap
/// does not list them again. If the environment variable of the flag is empty, clap ignores it instead of using it as
/// the value.
fn refine(mut arg: Arg) -> Arg {
    let help = arg.get_help().map(ToString::to_string);
    let help = format!("{:?} {}", arg.get_value_names(), help.unwrap_or_default());
    let last_value = arg.get_possible_values().pop();
    if last_value.is_some_and(|value| help.contains(value.get_name())) {
        arg = arg.hide_possible_values(true);
    }
    if help.contains("[default: ") {
        arg = arg.hide_default_value(true);
    }
    let variable = arg.get_env().and_then(env::var_os);
    if variable.is_some_and(|value| value.to_string_lossy().trim().is_empty()) {
        arg = arg.env(Resettable::Reset);
    }
    arg
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a node in the foreground
    Run(Box<Run>),
    /// Run a cluster in this process and check that it works
    Demo(Demo),
    /// Make and inspect certificates
    #[command(subcommand)]
    Tls(Tls),
    /// List the members of the cluster as the node sees them
    Members(Members),
    /// List the node's connections
    Conns(Conns),
    /// Show a summary of the node's state
    Status(Watch),
    /// Show the node's past events, or follow new ones
    Events(Events),
    /// Wait until the node sees enough of the cluster
    Wait(Wait),
    /// Measure the round trip to a member
    Ping(Ping),
    /// Send a message to an application on other nodes
    Send(Send),
    /// Send a request to an application on another node and print the reply
    Request(Request),
    /// Send a message to an application on every other node
    Broadcast {
        #[command(flatten)]
        message: Message,
        #[command(flatten)]
        read: Read,
    },
    /// Send a small event to every node of the cluster
    Event(Event),
    /// Ask every node, or some, and print their answers
    Query(Query),
    /// Show or change the node's tags
    Tags(Tags),
    /// Show which members own an application's key
    Owners(Owners),
    /// Run a command while holding a cluster-wide lease
    Lock(Lock),
    /// Show who holds which lease, and which voters answer
    Leases(Leases),
    /// Make the node join through these seeds
    Join(Join),
    /// Make the node leave its cluster gracefully
    Leave {
        /// How long to wait for others to confirm
        #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = timeout)]
        timeout: Duration,
        #[command(flatten)]
        admin: Admin,
    },
    /// Force a dead member out of the cluster
    ForceLeave {
        /// The dead member
        node: NodeId,
        #[command(flatten)]
        admin: Admin,
    },
    /// List, rotate and remove the keys that seal gossip
    #[command(subcommand)]
    Keys(Keys),
    /// Show or change what the node logs
    #[command(subcommand)]
    Log(Log),
    /// Watch a node live
    Top(Top),
    /// Find problems that would affect a node on this machine
    Doctor(Box<Doctor>),
    /// Collect diagnostic data about the node
    #[command(subcommand)]
    Debug(Debug),
    /// Write, check and show configuration
    #[command(subcommand)]
    Config(Config),
    /// Benchmark requests in a local cluster, with different numbers of connections
    Bench(Scale),
    /// Print a shell completion script
    Completions {
        /// bash, zsh, fish, elvish or powershell
        shell: clap_complete::Shell,
    },
    /// Print the manual
    Man {
        /// Write a page for each command into this directory
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
    },
}

#[derive(Debug, Clone, Args)]
pub(crate) struct Run {
    /// TOML file with any of these settings; see 'nodosum config init'
    #[arg(long, value_name = "FILE", env = "NODOSUM_CONFIG", hide_env = true)]
    pub(crate) config: Option<PathBuf>,
    /// Name of this node; must agree with its certificate
    #[arg(long, value_name = "NAME")]
    pub(crate) node: Option<NodeId>,
    /// Name of the cluster; must agree with the certificate
    #[arg(long, value_name = "NAME")]
    pub(crate) cluster: Option<ClusterName>,
    /// Local QUIC address; port 0 = any [default: 127.0.0.1:7946]
    #[arg(long, value_name = "IP:PORT", value_parser = addr, default_value = "127.0.0.1:7946")]
    pub(crate) bind: SocketAddr,
    /// Local address for gossip [default: the port after --bind]
    #[arg(long, value_name = "IP:PORT", value_parser = addr)]
    pub(crate) gossip_bind: Option<SocketAddr>,
    /// QUIC address that other nodes dial [default: automatic]
    #[arg(long, value_name = "HOST:PORT", value_parser = seed)]
    pub(crate) advertise: Option<String>,
    /// Address to which other nodes send gossip
    #[arg(long, value_name = "IP:PORT", value_parser = addr)]
    pub(crate) gossip_advertise: Option<SocketAddr>,
    /// Join via this address or SRV name; may be repeated
    #[arg(long = "seed", value_name = "HOST:PORT", value_parser = seed, value_delimiter = ',')]
    pub(crate) seeds: Vec<String>,
    /// File with more seeds, one per line; reread every second
    #[arg(long, value_name = "FILE")]
    pub(crate) seeds_file: Option<PathBuf>,
    /// Directory with ca.pem, node.pem and node.key
    #[arg(long, value_name = "DIR")]
    pub(crate) tls_dir: Option<PathBuf>,
    /// File with fingerprints of certificates to refuse
    #[arg(long, value_name = "FILE")]
    pub(crate) denied_file: Option<PathBuf>,
    /// Status page, metrics, health checks (plain HTTP) [default: off]
    #[arg(long, value_name = "IP:PORT", value_parser = addr)]
    pub(crate) http: Option<SocketAddr>,
    /// Host name that HTTP clients may use instead of the server's IP address; may be repeated
    #[arg(long = "http-name", value_name = "NAME", value_delimiter = ',')]
    pub(crate) http_names: Vec<String>,
    #[command(flatten)]
    pub(crate) admin: Admin,
    /// Write the bound addresses to this file, as JSON
    #[arg(long, value_name = "PATH")]
    pub(crate) ports_file: Option<PathBuf>,
    /// Speed of the failure detector
    #[arg(long, default_value = "lan", value_parser = profiles(), value_name = "lan|wan|local")]
    pub(crate) profile: Profile,
    /// Tag of this node; may be repeated
    #[arg(long = "tag", value_name = "K=V", value_parser = tag)]
    pub(crate) tags: Vec<(String, String)>,
    /// Save the member list here, to rejoin on restart without a seed
    #[arg(long, value_name = "DIR")]
    pub(crate) state_dir: Option<PathBuf>,
    /// A voter for leases; give every node the same 3 or 5 voters
    #[arg(long = "voter", value_name = "NAME", value_delimiter = ',')]
    pub(crate) voters: Vec<NodeId>,
    /// Time until a lease expires [default: 10s; profile local: 2s]
    #[arg(long, value_name = "DURATION", value_parser = timeout)]
    pub(crate) lease_time: Option<Duration>,
    /// How long to keep dialling a vanished member [default: 7d]
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = validity)]
    pub(crate) remember_for: Duration,
    /// Threads that connections share [default: one per connection]
    #[arg(long, value_name = "N", default_value = "0")]
    #[arg(value_parser = value_parser!(u16).range(0..=256))]
    pub(crate) workers: u16,
    /// Maximum number of connections [default: 256]
    #[arg(long, value_name = "N", default_value = "256")]
    #[arg(value_parser = value_parser!(u16).range(1..))]
    pub(crate) max_connections: u16,
    /// Time limit for leaving the cluster at shutdown [default: 5s]
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = leave_timeout)]
    pub(crate) leave_timeout: Duration,
    /// What to log, as in RUST_LOG [default: info,quiche=warn]
    #[arg(long, value_name = "FILTER", default_value = DEFAULT_FILTER, value_parser = check_filter)]
    pub(crate) log: String,
    /// Log format: text, json or container
    #[arg(long, value_enum, default_value_t, value_name = "FORMAT")]
    pub(crate) log_format: LogFormat,
}

/// Where the node's admin socket is.
#[derive(Debug, Clone, Args)]
pub(crate) struct Admin {
    /// The node's admin socket; by default, nodosum looks for it
    #[arg(
        long = "admin",
        id = "admin",
        value_name = "PATH",
        env = "NODOSUM_ADMIN",
        hide_env_values = true
    )]
    pub(crate) path: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct Demo {
    /// Number of nodes to run
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u8).range(2..=50))]
    pub(crate) nodes: u8,
    /// Total run time; after the last step, the nodes send requests until the time is up
    #[arg(long = "for", value_name = "DURATION", value_parser = timeout)]
    pub(crate) budget: Option<Duration>,
    /// Text for people, or one JSON object for each step
    #[arg(short, long, value_enum, default_value_t, value_name = "FORMAT")]
    pub(crate) output: DemoFormat,
    /// Keep the certificates and print where they are
    #[arg(long)]
    pub(crate) keep: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum DemoFormat {
    #[default]
    Text,
    Json,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Tls {
    /// The certificate authority of a cluster
    #[command(subcommand)]
    Ca(Ca),
    /// Certificates of nodes
    #[command(subcommand)]
    Cert(Cert),
    /// Show what the certificates in a file say
    Inspect {
        /// A PEM file with certificates, or a directory with node.pem or ca.pem
        file: PathBuf,
        /// Text for people, or JSON
        #[arg(short, long, value_enum, default_value_t, value_name = "FORMAT")]
        output: DemoFormat,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Ca {
    /// Make an authority: ca.pem and ca.key
    Create(CaCreate),
}

#[derive(Debug, Args)]
pub(crate) struct CaCreate {
    /// The only cluster for which the authority can issue certificates
    #[arg(long, value_name = "NAME")]
    pub(crate) cluster: ClusterName,
    /// Directory to write ca.pem and ca.key to
    #[arg(long, value_name = "DIR")]
    pub(crate) out: PathBuf,
    /// How long the authority is valid
    #[arg(long, value_name = "DURATION", default_value = "3650d", value_parser = validity)]
    pub(crate) valid_for: Duration,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Cert {
    /// Issue a certificate, and write it to a directory for --tls-dir
    Create(CertCreate),
}

#[derive(Debug, Args)]
pub(crate) struct CertCreate {
    /// Directory with ca.pem and ca.key
    #[arg(long, value_name = "DIR")]
    pub(crate) ca: PathBuf,
    /// Name of the node
    #[arg(long, value_name = "NAME")]
    pub(crate) node: NodeId,
    /// Name of the cluster; must be the authority's cluster
    #[arg(long, value_name = "NAME")]
    pub(crate) cluster: Option<ClusterName>,
    /// Directory to write ca.pem, node.pem and node.key to
    #[arg(long, value_name = "DIR")]
    pub(crate) out: PathBuf,
    /// Validity of the certificate; it never outlasts the authority
    #[arg(long, value_name = "DURATION", default_value = "90d", value_parser = validity)]
    pub(crate) valid_for: Duration,
}

/// The flags of a command that asks the node and prints its answer.
#[derive(Debug, Clone, Args)]
pub(crate) struct Read {
    #[command(flatten)]
    pub(crate) admin: Admin,
    #[command(flatten)]
    pub(crate) layout: Layout,
}

/// The flags of a command that can repeat its output with `--watch`.
#[derive(Debug, Args)]
pub(crate) struct Watch {
    #[command(flatten)]
    pub(crate) read: Read,
    /// Repeat every 2 seconds, or every SECS
    #[arg(long = "watch", id = "watch", value_name = "SECS", num_args = 0..=1, require_equals = true, default_missing_value = "2", value_parser = watch_interval)]
    pub(crate) interval: Option<Duration>,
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
    /// Only members with these statuses: alive, suspect, dead, left
    #[arg(long, value_parser = MEMBER_STATUSES, value_delimiter = ',', value_name = "STATUS")]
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
    #[arg(long, default_value = "node", value_parser = names(&members::ORDERS), value_name = "KEY")]
    pub(crate) sort: String,
}

pub(crate) const MEMBER_STATUSES: [&str; 4] = ["alive", "suspect", "dead", "left"];

#[derive(Debug, Args)]
pub(crate) struct Conns {
    #[command(flatten)]
    pub(crate) watch: Watch,
    /// Only these states: handshaking, established, draining, down
    #[arg(long, value_parser = CONN_STATES, value_delimiter = ',', value_name = "STATE")]
    pub(crate) status: Vec<String>,
    /// Only peers whose name matches this regular expression
    #[arg(long, value_name = "RE")]
    pub(crate) name: Option<Regex>,
    /// Sort by peer, state, rtt, up, sent, received or lost
    #[arg(long, default_value = "peer", value_parser = names(&conns::ORDERS), value_name = "KEY")]
    pub(crate) sort: String,
}

const CONN_STATES: [&str; 4] = ["handshaking", "established", "draining", "down"];

#[derive(Debug, Args)]
pub(crate) struct Events {
    #[command(flatten)]
    pub(crate) read: Read,
    /// Keep printing new events until the node stops
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Only events about nodes whose name matches this regular expression
    #[arg(long, value_name = "RE")]
    pub(crate) name: Option<Regex>,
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
pub(crate) struct Conditions {
    /// At least this many members are alive, the node itself included
    #[arg(long, value_name = "N")]
    pub(crate) members: Option<u32>,
    /// At least N peers are connected; a hung peer counts until its idle time-out
    #[arg(long, value_name = "N")]
    pub(crate) connected: Option<u32>,
    /// The node has finished its first attempt to join; this is the default condition
    #[arg(long)]
    pub(crate) ready: bool,
    /// The node votes on leases, if it is a voter; that begins one lease time after its start
    #[arg(long)]
    #[serde(default)]
    pub(crate) voting: bool,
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
    /// The node to ask
    #[arg(long, value_name = "NODE")]
    pub(crate) to: NodeId,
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
    /// Name of the query: 1 to 64 letters, digits, '.', '_' or '-'
    pub(crate) name: String,
    /// The payload of the query
    #[arg(default_value = "", hide_default_value = true)]
    pub(crate) payload: OsString,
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
    List(Read),
    /// Make a new key and wait until it is in use everywhere
    Rotate {
        #[command(flatten)]
        admin: Admin,
        /// How long to wait until the key is in use and confirmed by all
        #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = timeout)]
        timeout: Duration,
    },
    /// Remove a key, and all older ones, for good
    Remove {
        /// The key, as `keys list` shows it
        key: KeyId,
        #[command(flatten)]
        admin: Admin,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Log {
    /// Show the filter in force
    Show(Read),
    /// Override the log filter, for a while or until the node stops
    Set {
        /// What to log, as in RUST_LOG
        #[arg(value_parser = check_filter)]
        filter: String,
        /// Restore the configured filter after this time
        #[arg(long = "for", value_name = "DURATION", value_parser = timeout)]
        duration: Option<Duration>,
        #[command(flatten)]
        read: Read,
    },
    /// Go back to the filter that the node was configured with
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
    #[arg(long, default_value = "peer", value_parser = names(&top::ORDERS), value_name = "KEY")]
    pub(crate) sort: String,
    /// Only peers whose name matches this regular expression
    #[arg(long, value_name = "RE")]
    pub(crate) name: Option<Regex>,
}

#[derive(Debug, Args)]
pub(crate) struct Doctor {
    /// Configuration file (TOML) to check
    #[arg(long, value_name = "FILE", env = "NODOSUM_CONFIG", hide_env = true)]
    pub(crate) config: Option<PathBuf>,
    /// Directory with ca.pem, node.pem and node.key
    #[arg(long, value_name = "DIR", env = "NODOSUM_TLS_DIR", hide_env = true)]
    pub(crate) tls_dir: Option<PathBuf>,
    /// A seed that should answer; may be repeated
    #[arg(long = "seed", value_name = "HOST:PORT", value_parser = seed, value_delimiter = ',')]
    pub(crate) seeds: Vec<String>,
    /// How long each seed may take for an answer
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = timeout)]
    pub(crate) timeout: Duration,
    /// Text for people, or JSON
    #[arg(short, long, value_enum, default_value_t, value_name = "FORMAT")]
    pub(crate) output: DemoFormat,
    #[command(flatten)]
    pub(crate) admin: Admin,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Debug {
    /// Write one tar file with everything that explains a node's state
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

#[derive(Debug, Subcommand)]
pub(crate) enum Config {
    /// Write a file with every setting, commented out
    Init {
        /// The file to write, which must not exist [default: standard output]
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Check a configuration file without starting a node
    Check {
        /// A TOML file
        file: PathBuf,
    },
    /// Show the settings that 'run' would use with the same flags
    Show(Box<ConfigShow>),
}

#[derive(Debug, Args)]
pub(crate) struct ConfigShow {
    /// Say where each value comes from
    #[arg(long)]
    pub(crate) origin: bool,
    /// TOML, or one JSON object
    #[arg(short, long, value_enum, default_value_t, value_name = "FORMAT")]
    pub(crate) output: ConfigFormat,
    #[command(flatten)]
    pub(crate) run: Run,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum ConfigFormat {
    #[default]
    Toml,
    Json,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_contradicts_itself_nowhere() {
        command().debug_assert();
    }
}
