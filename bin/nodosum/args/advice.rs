//! Names the right form for a command line that clap has refused, where clap's own tip is missing
//! or misleads.

use std::env;

use clap::{
    Arg, Command, Error,
    error::{ContextKind, ContextValue, ErrorKind},
};

use super::{has_format, own_words};

/// Replaces the tips of `error` if there is a better one.
pub(crate) fn improve(program: &Command, mut error: Error) -> Error {
    let mut command = program;
    for word in own_words() {
        command = command.find_subcommand(word).unwrap_or(command);
    }

    let tip = about_version(&error)
        .or_else(|| about_format(command, &error))
        .or_else(|| about_dashes(command, &error));
    if let Some(tip) = tip {
        error.remove(ContextKind::SuggestedArg);
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![tip.into()]),
        );
    } else if runs_a_command(command) {
        // clap advises moving a misspelt flag behind `--`, where it would be run as a program.
        error.remove(ContextKind::Suggested);
    }
    error
}

fn about_version(error: &Error) -> Option<String> {
    if error.get(ContextKind::InvalidSubcommand)?.to_string() != "version" {
        return None;
    }
    Some("write 'nodosum version' alone; 'nodosum members' shows the versions of nodes".to_owned())
}

fn about_format(command: &Command, error: &Error) -> Option<String> {
    if error.kind() != ErrorKind::UnknownArgument {
        return None;
    }
    let flag = error.get(ContextKind::InvalidArg)?.to_string();
    let format = flag.strip_prefix("--")?;
    let name = command.get_name();

    if has_format(command, format) {
        return Some(format!("write '-o {format}' after '{name}'"));
    }
    if format == "json" && name == "run" {
        return Some("for a log in JSON, write '--log-format json'".to_owned());
    }
    if format == "json" && !command.has_subcommands() {
        return Some(format!("'{name}' has no choice of output formats"));
    }
    None
}

/// Asks for `--`. To do without it would be a guess: in `lock x job --timeout 1s`, the flag can be
/// meant for either.
fn about_dashes(command: &Command, error: &Error) -> Option<String> {
    if !runs_a_command(command) || env::args_os().any(|word| word == "--") {
        return None;
    }

    let is_stray = match error.kind() {
        ErrorKind::UnknownArgument => error.get(ContextKind::SuggestedArg).is_none(),
        // In `answer --app a cat`, clap takes `cat` for a second name of the application.
        ErrorKind::ArgumentConflict => error.get(ContextKind::PriorArg)?.to_string() == "[NAME]",
        _ => false,
    };
    if !is_stray {
        return None;
    }
    Some("put '--' before the command to run, and nodosum's options before '--'".to_owned())
}

fn runs_a_command(command: &Command) -> bool {
    command.get_arguments().any(Arg::is_last_set)
}
