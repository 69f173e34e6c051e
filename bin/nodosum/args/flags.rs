//! The flags of `nodosum run`, which define the settings. Values from the configuration file and
//! from environment variables are checked as values of these flags.

use std::sync::LazyLock;

use clap::{Arg, ArgAction, Command};
use serde::{Deserialize, Serialize};

use crate::args;

/// A start looks at these flags dozens of times, and building all commands takes a millisecond.
static RUN: LazyLock<Command> = LazyLock::new(|| {
    let program = args::command();
    program
        .find_subcommand("run")
        .expect("run is a command")
        .clone()
});

/// One setting, as text. The same type holds the entries that are read from the configuration file
/// and from environment variables.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Setting {
    pub(crate) key: String,
    pub(crate) values: Vec<String>,
    /// True if the setting accepts several values.
    pub(crate) many: bool,
    /// The place where the value comes from, such as `--bind`, `NODOSUM_BIND`, `nodosum.toml:3` or
    /// `default`. `unset` if the setting has no value.
    pub(crate) origin: String,
}

impl Setting {
    pub(crate) fn new(arg: &Arg, origin: String, values: Vec<String>) -> Self {
        Self {
            key: arg.get_id().to_string(),
            values,
            many: is_many(arg),
            origin,
        }
    }

    /// Tells whether the setting has its default value, wherever that comes from.
    pub(crate) fn is_default(&self) -> bool {
        let flag = flags().into_iter().find(|arg| arg.get_id() == &*self.key);
        flag.is_some_and(|arg| arg.get_default_values() == self.values)
    }
}

pub(crate) fn is_many(arg: &Arg) -> bool {
    matches!(arg.get_action(), ArgAction::Append)
}

/// Returns the flags of all settings, in the order of the help text. The id of a flag is also its
/// key in the configuration file: `gossip_bind` for `--gossip-bind`, and `seeds` for `--seed`,
/// which accepts several values.
pub(crate) fn flags() -> Vec<Arg> {
    RUN.get_arguments()
        .filter(|arg| !matches!(arg.get_id().as_str(), "config" | "color" | "help"))
        .cloned()
        .collect()
}

/// Returns `values` if they are valid for the flag `arg`. Otherwise, this function returns an error
/// message.
pub(crate) fn check_values(arg: &Arg, values: Vec<String>) -> Result<Vec<String>, String> {
    let long = arg.get_long().unwrap_or_default();
    let flags = values.iter().map(|value| format!("--{long}={value}"));
    match RUN.clone().no_binary_name(true).try_get_matches_from(flags) {
        Ok(_) => Ok(values),
        Err(error) => Err(reason(&error)),
    }
}

/// Returns the error message of clap in one line. Removes the name of the flag from the message,
/// because the value can also come from a file.
pub(crate) fn reason(error: &clap::Error) -> String {
    let text = error.to_string();
    let lines = text.lines().take_while(|line| !line.is_empty());
    let message = lines.map(str::trim).collect::<Vec<_>>().join(" ");
    let message = message.strip_prefix("error: ").unwrap_or(&message);

    match message.split_once(" for '--") {
        Some((before, flag)) => {
            let after = flag.split_once('\'').map_or("", |(_, after)| after);
            format!("{before}{after}")
        }
        None => message.to_owned(),
    }
}
