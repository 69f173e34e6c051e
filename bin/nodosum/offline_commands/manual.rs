//! The commands `nodosum completions` and `nodosum man`. They create their output from the
//! definition of the command line in [`args`].

use std::{fs, path::Path};

use clap_complete::Shell;

use crate::{
    args,
    print::{Exit, Failure, cannot, note, print},
};

const EXIT_CODES: &str = "Data goes to standard output, everything else to standard error. Exit codes: 0 done, 1 failed, \
    2 usage, 3 node unreachable, 4 condition not met or nothing matched, 5 bad configuration or missing prerequisite.";

pub(crate) fn completions(shell: Shell) -> Result<Exit, Failure> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut args::command(), "nodosum", &mut script);
    print(&script)
}

/// Returns the definition of the command line for the manual page. It has an additional section
/// about the exit codes, which `--help` does not show.
fn documented() -> clap::Command {
    let command = args::command().disable_help_subcommand(true);
    let example = command
        .get_after_help()
        .map(ToString::to_string)
        .unwrap_or_default();
    command.after_help(format!("{example}\n\n{EXIT_CODES}"))
}

/// Prints the manual page of `nodosum`. With `--out`, this function writes one page for each
/// command to a directory instead.
pub(crate) fn man(out: Option<&Path>) -> Result<Exit, Failure> {
    let failed = cannot("write the manual");
    let Some(dir) = out else {
        let mut page = Vec::new();
        let manual = clap_mangen::Man::new(documented());
        manual.render(&mut page).map_err(failed)?;
        return print(&page);
    };

    fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(documented(), dir))
        .map_err(failed)?;
    note(&format!("the pages are in {}", dir.display()));
    Ok(Exit::Done)
}
