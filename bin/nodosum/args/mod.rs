//! Defines the commands of nodosum, their flags and their help. This module knows nothing of the
//! code that executes them.
//!
//! clap refuses an invalid command line, and the exit code is then 2. The commands themselves check
//! files, sockets and certificates.

pub(crate) mod advice;
mod bench;
mod common;
mod demo;
pub(crate) mod flags;
pub(crate) mod ignored;
mod node_commands;
mod offline_commands;
mod overview;
mod run;
pub(crate) mod script_commands;

use std::{env, path::PathBuf, time::Duration};

use clap::{
    Arg, ArgAction, ColorChoice, CommandFactory as _, Parser, Subcommand, ValueEnum,
    builder::Resettable,
};
use nodosum::NodeId;

pub(crate) use self::{
    bench::*, common::*, demo::*, node_commands::*, offline_commands::*, run::*,
};
use crate::values::timeout;

/// What `nodosum` prints without a command.
pub(crate) const FIRST_STEPS: &str = "\
nodosum turns several processes into one cluster. To begin with:

  nodosum demo --for 30s                         a cluster that checks itself
  nodosum secret create --cluster test > secret  a secret for all nodes
  nodosum tls ca create --cluster test --out ca  or a CA, for one identity each
  nodosum run --secret-file secret               a node
  nodosum members                                what it sees

All commands: nodosum help";

/// Turns several processes into one cluster, over mutually authenticated QUIC
#[derive(Debug, Parser)]
#[command(
    version,
    max_term_width = 100,
    after_help = "Example:\n  nodosum demo --for 30s\n  nodosum help run"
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
        hide_default_value = true,
        hide_possible_values = true
    )]
    pub(crate) color: ColorChoice,
}

/// Returns the name of the environment variable for a flag, such as `NODOSUM_BIND` for `--bind`.
pub(crate) fn variable(long: &str) -> String {
    format!("NODOSUM_{}", long.to_uppercase().replace('-', "_"))
}

/// Returns the words of the command line up to `--`. The later words belong to another program.
fn own_words() -> impl Iterator<Item = String> {
    env::args_os()
        .map(|word| word.to_string_lossy().into_owned())
        .skip(1)
        .take_while(|word| word != "--")
}

/// Returns true if the command is `nodosum run`, even if clap rejects the command line.
pub(crate) fn is_run() -> bool {
    own_words().find(|word| Command::has_subcommand(word)) == Some("run".into())
}

/// Finds the value of a flag without clap. The program needs `--color` and `--log-format` even if
/// clap rejects the command line, because they decide how the error is printed.
pub(crate) fn early<T: ValueEnum>(flag: &str) -> Option<T> {
    let words: Vec<_> = own_words().collect();
    let at = words.iter().rposition(|word| word.starts_with(flag))?;
    let joined = words[at].strip_prefix(flag)?.strip_prefix('=');
    let next = words.get(at + 1).map(String::as_str);
    T::from_str(joined.or(next)?, false).ok()
}

pub(crate) fn command() -> clap::Command {
    let command = ignore_empty_variables(accept_json_flag(Cli::command()));
    let command = crate::values::check_paths(command);
    let template = overview::template(&command);
    command.help_template(template)
}

/// Accepts `--json`, which people know from other programs, wherever `-o json` works.
fn accept_json_flag(command: clap::Command) -> clap::Command {
    let command = command.mut_subcommands(accept_json_flag);
    if !has_format(&command, "json") {
        return command;
    }

    let flag = Arg::new("json")
        .long("json")
        .action(ArgAction::SetTrue)
        .conflicts_with("output")
        .hide(true);
    // Unlike `mut_arg`, this keeps the order of the flags, which the manual shows.
    command.arg(flag).mut_args(|arg| {
        if arg.get_id() == "output" {
            arg.default_value_if("json", "true", "json")
        } else {
            arg
        }
    })
}

/// Returns true if `command` accepts `-o` with this format.
fn has_format(command: &clap::Command, format: &str) -> bool {
    command
        .get_arguments()
        .filter(|arg| arg.get_id() == "output")
        .flat_map(Arg::get_possible_values)
        .any(|value| value.get_name() == format)
}

/// Makes clap ignore an empty environment variable instead of using it as the value of a flag.
fn ignore_empty_variables(command: clap::Command) -> clap::Command {
    command
        .mut_args(ignore_empty_variable)
        .mut_subcommands(ignore_empty_variables)
}

fn ignore_empty_variable(arg: Arg) -> Arg {
    match arg.get_env().and_then(env::var_os) {
        Some(value) if value.to_string_lossy().trim().is_empty() => arg.env(Resettable::Reset),
        Some(_) | None => arg,
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a node in the foreground
    #[command(after_help = "\
Example:
  nodosum run --secret-file secret --bind 0.0.0.0:7946 --seed host1:7946
  nodosum run --tls-dir n2 --bind 127.0.0.1:8946 --seed 127.0.0.1:7946

Across hosts, --bind needs an address that the others can reach. Flags override environment \
variables such as NODOSUM_BIND, which override --config. SIGHUP reloads. SIGTERM leaves gracefully, \
and gives the exit code 6 if messages are left unhandled.")]
    Run(Box<Run>),

    /// Run a cluster in this process and check that it works
    #[command(after_help = "\
Example:
  nodosum demo --nodes 5 --for 30s

The nodes find each other, exchange requests between every pair, lose one and get it back. The last \
line is PASS or FAIL. On a terminal and without --for, the demo runs until Ctrl-C.")]
    Demo(Demo),

    /// Create a secret that all nodes share
    #[command(
        subcommand,
        after_help = "\
Example:
  nodosum secret create --cluster prod > secret"
    )]
    Secret(Secret),

    /// Create and inspect tokens with which new nodes join
    #[command(
        subcommand,
        after_help = "\
Example:
  nodosum token create --ca ca --prefix web --valid-for 30d > token
  nodosum token inspect token"
    )]
    Token(Token),

    /// Create, inspect and renew certificates
    #[command(
        subcommand,
        after_help = "\
Example:
  nodosum tls ca create --cluster prod --out ca
  nodosum tls cert create --ca ca --node n1 --out n1
  nodosum tls inspect n1/node.pem"
    )]
    Tls(Tls),

    /// List the members of the cluster as the node sees them
    #[command(after_help = "\
Example:
  nodosum members --status alive --tag zone=a -o json
  nodosum members n3 --explain

Exits with 4 when a filter is given and nothing matches.")]
    Members(Members),

    /// List the node's connections
    #[command(after_help = "\
Example:
  nodosum conns --status down,handshaking --follow=1

A member whose connection is down has a row too, with the error and the time of the next dial. In a \
cluster larger than max_connections, an on-demand member has a row only while it is connected. \
Exits with 4 when a filter is given and nothing matches.")]
    Conns(Conns),

    /// Show a summary of the node's state
    #[command(after_help = "\
Example:
  nodosum status -o json")]
    Status(Watch),

    /// Show the node's past events, or follow new ones
    #[command(after_help = "\
Example:
  nodosum events -f -o jsonl
  nodosum events --event deploy -- ./deploy

Prints the last 1,024 events at most, and with -f all later ones. An event `lagged` reports events \
that were dropped. With COMMAND, runs it for each new user event instead, with the payload on \
standard input, and exits with 1 if its stop leaves events unhandled.")]
    Events(Events),

    /// Wait until the node sees enough of the cluster
    #[command(after_help = "\
Example:
  nodosum wait --members 3 --connected 2 --timeout 30s
  nodosum wait --ready --voting
  nodosum wait --tag role=edge --app ssh --count 20

All conditions must hold at once. Exits with 4 at the timeout, or with 3 if no node answered until \
then. In a cluster larger than max_connections, a node keeps only a few connections: use --members.")]
    Wait(Wait),

    /// Measure the round trip to a member
    #[command(after_help = "\
Example:
  nodosum ping n2 -c 5")]
    Ping(Ping),

    /// Send a message to an application on other nodes
    #[command(after_help = "\
Example:
  nodosum send --to n2 --to n3 --app echo hello

`ok` means that the receiving node acknowledged the message; exits with 1 when one of them did not. \
PAYLOAD `-` reads standard input.")]
    Send(Send),

    /// Ask an application on another node, and print its reply
    #[command(after_help = "\
Example:
  nodosum request --to n2 --app echo hello
  nodosum request --app resize - < photo.png

Every node of `nodosum run` answers the application `echo`. PAYLOAD `-` reads standard input. \
Without --to, at most one member runs the request: the exit code is 4 if none has, and 1 if one may have.")]
    Request(Request),

    /// Send a message to an application on every other node
    #[command(after_help = "\
Example:
  nodosum broadcast --app echo hello

`ok` means that the receiving node acknowledged the message. PAYLOAD `-` reads standard input. \
Exits with 4 when no other member can be reached.")]
    Broadcast {
        #[command(flatten)]
        message: Message,
        #[command(flatten)]
        read: Read,
    },

    /// Send a small event to every node of the cluster
    #[command(after_help = "\
Example:
  nodosum event deploy v2

Nodes report it as `user_event` (nodosum events -f): at most once, and best effort, so a node can \
miss it. Name and payload together have at most 512 bytes. PAYLOAD `-` reads standard input.")]
    Event(Event),

    /// Ask every node, or some, and print their answers
    #[command(after_help = "\
Example:
  nodosum query --app echo hello --timeout 2s
  nodosum query --app deploy 1.4.2 --tag role=web --strict

Every node of `nodosum run` answers the query `echo`; programs register their own. PAYLOAD `-` \
reads standard input.

Exits with 1 when a node times out, otherwise with 4 when no node has an answer, and otherwise with \
1 when the query has failed on a node. A node that lacks the application or declines counts as \
failed only with --strict or --node.")]
    Query(Query),

    /// Show or change the node's tags
    #[command(after_help = "\
Example:
  nodosum tags --set role=web --set zone=a --delete canary

Prints the resulting tags. All tags together have at most 512 bytes, with six bytes of overhead for \
each. Changes last until the node stops.")]
    Tags(Tags),

    /// Show which members own an application's key
    #[command(after_help = "\
Example:
  nodosum owners customer-17 --tag role=cache
  nodosum owners customer-17 --count 2 --across zone

Programs that call Node::owners or Node::owners_across with the same key get the same members. \
The first is the primary owner. Exits with 4 when no member has all the tags.")]
    Owners(Owners),

    #[command(flatten)]
    Act(script_commands::Act),

    /// Run a command while holding a cluster-wide lease
    #[command(after_help = "\
Example:
  nodosum lock migrate -- ./migrate --all
  nodosum lock nightly-report --skip-if-held -- sh -c 'sleep 10; exec /usr/local/bin/report'

The pause keeps a host whose clock is late from running a short job again.

Holds the lease until COMMAND and all processes that it started have exited. NODOSUM_FENCE is the \
fencing token. If the lease is about to expire or the node stops, they get SIGTERM and then SIGKILL.

Exits with the code of COMMAND, with 75 if another node holds the lease, with 69 if the voters have \
no quorum or the lease was lost, and with 127 if COMMAND cannot be run.")]
    Lock(Lock),

    /// Show who holds which lease, and which voters answer
    #[command(after_help = "\
Example:
  nodosum leases
  nodosum leases primary --follow

With NAME, prints the node that holds the lease. Exits with 4 if the lease is free, and with 69 if \
the voters have no quorum. --follow prints '-' and '?' for these. -o wide and -o json show more.")]
    Leases(Leases),

    /// Make the node join through these seeds
    #[command(after_help = "\
Example:
  nodosum join 10.0.0.1:7946 10.0.0.2:7946")]
    Join(Join),

    /// Make the node leave its cluster gracefully
    #[command(after_help = "\
Example:
  nodosum leave

The node ends its jobs and finishes its work, as after SIGTERM. But the process keeps running, and \
you see which members confirm the leave. Exits with 6 if messages are still unhandled.")]
    Leave {
        /// How long to wait for accepted work, and for others to confirm
        #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = timeout)]
        timeout: Duration,
        #[command(flatten)]
        admin: Admin,
    },

    /// Force a dead member out of the cluster
    #[command(after_help = "\
Example:
  nodosum force-leave n3
  nodosum force-leave --missing

Acts on a member that this node considers dead; exits with 4 otherwise. Use --missing only if those members have stopped: if they run behind a partition, both sides are in contact afterwards.")]
    ForceLeave {
        /// The dead member
        #[arg(required_unless_present = "missing")]
        node: Option<NodeId>,
        /// Force out all members that 'nodosum status' lists as missing, and print their names
        #[arg(long, conflicts_with = "node")]
        missing: bool,
        #[command(flatten)]
        admin: Admin,
    },

    /// Make the node read its settings and files again
    #[command(after_help = "\
Example:
  nodosum reload

Does what SIGHUP does, and waits for the result. Exits with 5 if the node has refused a part, which then stays as it was.")]
    Reload {
        #[command(flatten)]
        admin: Admin,
    },

    /// Lock a node, a key or a token out of the cluster
    #[command(after_help = "\
Example:
  nodosum deny n3
  nodosum deny --list
  nodosum deny --lift n3

Signs an order with the key of the CA. All nodes pass it on and save it, so it also reaches those \
that are off or new. Then replaces the gossip keys. Exits with 4 and names the living members that \
have not saved the order in time. It is harmless to repeat the command.")]
    Deny(Deny),

    /// List, rotate and remove the keys that encrypt gossip
    #[command(
        subcommand,
        after_help = "\
Example:
  nodosum keys rotate && nodosum keys list

The cluster generates its keys and distributes them over authenticated connections. No secret is \
shown."
    )]
    Keys(Keys),

    /// Show or change what the node logs
    #[command(
        subcommand,
        after_help = "\
Example:
  nodosum log set swim=debug,info --for 5m

A filter is a level (off, error, warn, info, debug, trace), or TARGET=LEVEL, or several of these. \
Targets: nodosum, which is all of swim, mesh, transport, reactor, node, lease, state, admin and \
http; and quiche."
    )]
    Log(Log),

    /// Watch a node live
    #[command(after_help = "\
Example:
  nodosum top
  nodosum top -b -n 1 --sort rtt

Keys: q quit, o order, r reverse, f filter, p pause, e events, + faster, - slower, ? help.")]
    Top(Top),

    /// Find problems that would affect a node on this machine
    #[command(after_help = "\
Example:
  nodosum doctor --tls-dir n1 --seed 10.0.0.1:7946
  nodosum doctor --config /etc/nodosum/nodosum.toml

Checks the certificate, the seeds and the path to them, the machine, and the running node if there \
is one. Exits with 1 when a check fails; a warning is not a failure.")]
    Doctor(Box<Doctor>),

    /// Collect diagnostic data about the node
    #[command(
        subcommand,
        after_help = "\
Example:
  nodosum debug bundle --for 10s"
    )]
    Debug(Debug),

    /// Write, check and show configuration
    #[command(
        subcommand,
        after_help = "\
Example:
  nodosum config init --out nodosum.toml
  nodosum config check nodosum.toml
  nodosum config show --config nodosum.toml --origin"
    )]
    Config(Config),

    /// Benchmark requests in a local cluster
    Bench(Bench),

    /// Print a shell completion script
    #[command(after_help = "\
Example:
  nodosum completions bash > ~/.local/share/bash-completion/completions/nodosum
  nodosum completions zsh > ~/.zfunc/_nodosum")]
    Completions {
        /// bash, zsh, fish, elvish or powershell
        #[arg(hide_possible_values = true)]
        shell: clap_complete::Shell,
    },

    /// Print the manual
    #[command(after_help = "\
Example:
  nodosum man | man -l -
  nodosum man --out /usr/local/share/man/man1")]
    Man {
        /// Write a page for each command into this directory
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_contradicts_itself_nowhere() {
        command().debug_assert();
    }
}
