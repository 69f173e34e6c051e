//! The help of `nodosum` itself: its commands, in groups. clap can only list them all under one
//! heading.

use std::fmt::Write as _;

use clap::Command;

struct Group {
    heading: &'static str,
    commands: &'static [&'static str],
}

const GROUPS: [Group; 5] = [
    Group {
        heading: "Getting started",
        commands: &[
            "demo", "secret", "run", "members", "status", "doctor", "bench",
        ],
    },
    Group {
        heading: "Locks, shared state and scripts",
        commands: &["lock", "leases", "state", "watch", "wait", "tags", "owners"],
    },
    Group {
        heading: "Messages and streams",
        commands: &[
            "request",
            "query",
            "answer",
            "send",
            "broadcast",
            "receive",
            "event",
            "stream",
            "accept",
        ],
    },
    Group {
        heading: "Troubleshooting",
        commands: &["top", "conns", "events", "ping", "log", "debug"],
    },
    Group {
        heading: "Administration",
        commands: &[
            "config",
            "reload",
            "tls",
            "token",
            "deny",
            "keys",
            "join",
            "leave",
            "force-leave",
            "completions",
            "man",
        ],
    },
];

/// Returns the template from which clap makes the help of `program`.
pub(super) fn template(program: &Command) -> String {
    let heading = program.get_styles().get_header();
    let literal = program.get_styles().get_literal();
    let width = program
        .get_subcommands()
        .map(|command| command.get_name().len())
        .max()
        .unwrap_or_default();

    let mut text = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for group in &GROUPS {
        let _ = writeln!(text, "\n{heading}{}:{heading:#}", group.heading);
        for name in group.commands {
            let about = program
                .find_subcommand(name)
                .and_then(Command::get_about)
                .expect("each name in a group is a command with a description");
            let _ = writeln!(text, "  {literal}{name:width$}{literal:#}  {about}");
        }
    }
    let _ = write!(
        text,
        "\n{heading}Options:{heading:#}\n{{options}}{{after-help}}"
    );
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_is_in_one_group() {
        let program = crate::args::command();
        let mut all = Vec::from_iter(program.get_subcommands().map(Command::get_name));
        let mut grouped = GROUPS.map(|group| group.commands).concat();
        all.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, all);
    }
}
