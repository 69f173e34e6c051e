//! The program `nodosum`. It runs a node, sends commands to running nodes, creates certificates and
//! demonstrates a cluster.
//!
//! [`args`] defines the command line. `main` calls the function for the command that the user has
//! typed. The commands in [`node_commands`] connect to the [`admin`] socket of a running node. The
//! commands `run`, `demo` and `bench` start new nodes. As process 1 of a container, the program
//! runs its command in a child; see [`init`]. The modules form layers, which
//! `docs/internals/ARCHITECTURE.md` lists.
//!
//! The commands do not end the process themselves. They return an [`Exit`], and `main` converts it
//! to the exit code. There are two exceptions. If a second SIGTERM or SIGINT signal arrives,
//! [`signals`](serve::signals) ends the process immediately. And [`lock`] dies of the Ctrl-C that
//! has killed its command.

// Parts of the admin client and of the clock serve only `nodosum lock`, which needs Linux.
#![cfg_attr(not(target_os = "linux"), allow(dead_code, unused_imports))]

#[cfg(not(unix))]
compile_error!("the nodosum program needs Linux or macOS; the library also works on Windows");

mod admin;
mod args;
mod authority;
mod bench;
mod children;
mod demo;
mod duplicate_signal;
mod init;
mod limits;
mod new_file;
mod node_commands;
mod offline_commands;
mod pattern;
mod pipes;
mod print;
mod script_commands;
mod serve;
mod sys;
mod values;

use std::{io::Write as _, process::ExitCode};

use clap::{FromArgMatches as _, error::ErrorKind};

use crate::{
    args::{Ca, Cert, Cli, Command, LogFormat, Tls},
    node_commands::{
        cluster, conns, debug, deny, doctor, keys, leases, lock, log_filter, members, messages,
        query, reload, status, succession, tags, top, trust, wait,
    },
    offline_commands::{config, credentials, inspect, manual, tls},
    print::{Exit, Failure, Paint},
    script_commands::events,
    serve::{logging, run, variables},
};

fn main() -> ExitCode {
    nodosum::unversioned::avoid_nss_modules();

    let colour = args::early("--color").unwrap_or_default();
    if let Some(kind) = lock::HelperKind::of_this_process() {
        print::set_colour(colour);
        return finish(lock::run_helper(kind));
    }
    if children::input::is_feeder() {
        return finish(children::input::feed());
    }
    if children::sentry::is_sentry() {
        return finish(children::sentry::watch());
    }
    if init::is_needed() {
        return finish(init::run());
    }

    let cli = parse(args::command().color(colour));
    print::set_colour(cli.as_ref().map_or(colour, |cli| cli.color));
    let cli = match cli {
        Ok(cli) => cli,
        Err(error) => return refuse(&error),
    };
    finish(execute(cli))
}

/// Parses the command line, and warns about options that have no effect.
fn parse(mut command: clap::Command) -> Result<Cli, clap::Error> {
    let mut words: Vec<_> = std::env::args_os().collect();
    // Many programs have this as a command.
    if let [_, only] = &mut words[..]
        && only == "version"
    {
        *only = "--version".into();
    }

    let matches = command
        .try_get_matches_from_mut(words)
        .map_err(|error| args::advice::improve(&command, error))?;
    for warning in args::ignored::warnings(&command, &matches) {
        print::note(&format!("warning: {warning}"));
    }
    Cli::from_arg_matches(&matches)
}

/// Prints the failure of a command, if it has failed, and returns its exit code.
fn finish(outcome: Result<Exit, Failure>) -> ExitCode {
    // Flushes the buffered log lines before the error message is printed, because they often
    // explain the error.
    log::logger().flush();
    let exit = outcome.unwrap_or_else(|failure| {
        report(&failure);
        failure.exit
    });
    ExitCode::from(exit.code())
}

/// Prints the help text or the usage error that clap has returned.
fn refuse(error: &clap::Error) -> ExitCode {
    if error.use_stderr() && error.kind() != ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        report(&Failure::usage(in_our_words(&error.to_string())));
    } else {
        let _ = error.print();
    }
    ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2))
}

fn report(failure: &Failure) {
    let text = match logging::format() {
        LogFormat::Text => failure.painted(Paint::stderr()),
        LogFormat::Json | LogFormat::Container => failure.to_string(),
    };
    // An empty message means that the reader of standard output has closed the pipe, as `head`
    // does. That is not an error, so nothing is printed.
    if !text.is_empty() {
        // Somebody may have typed a secret in the place of a file name.
        let text = nodosum::unversioned::trust::redact(&text);
        let text = logging::between_lines(log::Level::Error, &text);
        // Ignores an error of `write!`, because the exit code also reports the failure.
        let _ = write!(std::io::stderr(), "{text}");
    }
}

/// Changes an error message from clap to the format of all other nodosum errors. In this format,
/// advice follows the word `hint:` on a separate line.
fn in_our_words(text: &str) -> String {
    let text = text
        .strip_prefix("error: ")
        .unwrap_or(text)
        .trim_end()
        .replace("\n\n  tip: ", "\nhint: ");
    let more = "\n\nFor more information, try '--help'.";
    if text.contains("\nhint: ") {
        text.replace(more, "")
    } else {
        text.replace(more, "\nhint: see '--help'")
    }
}

fn execute(cli: Cli) -> Result<Exit, Failure> {
    let Some(command) = cli.command else {
        print::note(args::FIRST_STEPS);
        return Ok(Exit::Usage);
    };
    // These two judge the settings of a node. `run` logs the same warnings.
    if matches!(command, Command::Config(_) | Command::Doctor(_)) {
        for warning in variables::warnings() {
            print::note(&format!("warning: {warning}"));
        }
    }

    match command {
        Command::Run(_) => run::run(),
        Command::Demo(args) => demo::run(&args),
        Command::Secret(args) => credentials::secret(&args),
        Command::Token(args) => credentials::token(&args),
        Command::Tls(Tls::Ca(Ca::Create(args))) => tls::create_authority(&args),
        Command::Tls(Tls::Ca(Ca::Replace(args))) => succession::replace(&args),
        Command::Tls(Tls::Ca(Ca::Retire(args))) => succession::retire(&args),
        Command::Tls(Tls::Cert(Cert::Create(args))) => tls::create_certificate(&args),
        Command::Tls(Tls::Inspect { file, output }) => inspect::run(&file, output),
        Command::Tls(Tls::Status(args)) => trust::status(&args),
        Command::Tls(Tls::Renew(args)) => trust::renew(&args),
        Command::Members(args) => members::run(&args),
        Command::Conns(args) => conns::run(&args),
        Command::Status(args) => status::run(&args),
        Command::Events(args) => events::run(&args),
        Command::Wait(args) => wait::run(&args),
        Command::Ping(args) => messages::ping(&args),
        Command::Send(args) => messages::send(&args),
        Command::Request(args) => messages::request(&args),
        Command::Broadcast { message, read } => messages::broadcast(&message, &read),
        Command::Event(args) => messages::event(&args),
        Command::Query(args) => query::run(&args),
        Command::Tags(args) => tags::run(&args),
        Command::Owners(args) => cluster::owners(&args),
        Command::Act(command) => script_commands::run(&command),
        Command::Lock(args) => lock::run(&args),
        Command::Leases(args) => leases::run(&args),
        Command::Join(args) => cluster::join(&args),
        Command::Leave { timeout, admin } => cluster::leave(&admin, timeout),
        Command::ForceLeave { node, admin, .. } => match node {
            Some(node) => cluster::force_leave(&admin, node),
            None => cluster::force_leave_missing(&admin),
        },
        Command::Reload { admin } => reload::run(&admin),
        Command::Deny(args) => deny::run(&args),
        Command::Keys(args) => keys::run(&args),
        Command::Log(args) => log_filter::run(&args),
        Command::Top(args) => top::run(&args),
        Command::Doctor(args) => doctor::run(&args),
        Command::Debug(args) => debug::run(&args),
        Command::Config(args) => config::run(&args),
        Command::Bench(args) => bench::run(&args),
        Command::Completions { shell } => manual::completions(shell),
        Command::Man { out } => manual::man(out.as_deref()),
    }
}
