//! Finds the options that have no effect, because of the rest of the command line.
//!
//! Released versions accept these command lines, so they get a warning. For a new option, let clap
//! refuse the combination.

use clap::{ArgMatches, Command, parser::ValueSource};

/// Returns a warning for each option that the user has typed in vain.
pub(crate) fn warnings(mut command: &Command, mut matches: &ArgMatches) -> Vec<String> {
    let mut words = Vec::new();
    while let Some((name, inner)) = matches.subcommand() {
        words.push(name);
        command = command.find_subcommand(name).expect("clap has matched it");
        matches = inner;
    }
    let Some(ignored) = ignored(&words, matches) else {
        return Vec::new();
    };

    let mut warnings = Vec::new();
    for arg in command.get_arguments() {
        if let Some(long) = arg.get_long()
            && ignored.options.contains(&long)
            && is_typed(matches, arg.get_id().as_str())
        {
            warnings.push(format!("--{long} has no effect {}", ignored.when));
        }
    }
    warnings
}

struct Ignored {
    options: &'static [&'static str],
    when: &'static str,
}

fn ignored(command: &[&str], matches: &ArgMatches) -> Option<Ignored> {
    Some(match command {
        ["bench"] if is_typed(matches, "members") => Ignored {
            options: &[
                "shape",
                "peers",
                "workers",
                "handler-threads",
                "for",
                "runs",
                "rate",
                "payload",
                "svg",
            ],
            when: "with --members",
        },
        ["events" | "receive"] if is_typed(matches, "command") => Ignored {
            options: &["output", "json", "no-header"],
            when: "with a command to run",
        },
        ["events"] => Ignored {
            options: &["stop-timeout"],
            when: "without a command to run",
        },
        ["lock"] if is_typed(matches, "no_wait") => Ignored {
            options: &["timeout"],
            when: "with --no-wait",
        },
        ["state", "hold"] if !is_typed(matches, "check") => Ignored {
            options: &["fall"],
            when: "without a check to run",
        },
        ["tls", "status"] if !is_typed(matches, "round") => Ignored {
            options: &["timeout"],
            when: "without --round",
        },
        // These require `--state`, but clap waives that beside an option that conflicts with
        // `--state`.
        ["watch"] if !is_typed(matches, "state") => Ignored {
            options: &["grace", "keep-missing"],
            when: "without --state",
        },
        _ => return None,
    })
}

fn is_typed(matches: &ArgMatches, id: &str) -> bool {
    matches.value_source(id) == Some(ValueSource::CommandLine)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args;

    fn warnings_for(line: &str) -> Vec<String> {
        let mut command = args::command();
        let words = ["nodosum"].into_iter().chain(line.split_whitespace());
        let matches = command.try_get_matches_from_mut(words).unwrap();
        warnings(&command, &matches)
    }

    #[test]
    fn an_option_without_effect_is_accepted_and_named() {
        for (line, option) in [
            ("bench --members 20 --peers 1", "--peers"),
            ("bench --members 20 --workers 0", "--workers"),
            ("bench --members 20 --for 1s", "--for"),
            ("bench --members 20 --runs 1", "--runs"),
            ("bench --members 20 --rate 1", "--rate"),
            ("bench --members 20 --payload 1", "--payload"),
            ("bench --members 20 --svg a.svg", "--svg"),
            ("events -o json -- true", "--output"),
            ("events --stop-timeout 1s", "--stop-timeout"),
            ("receive --app a --no-header -- true", "--no-header"),
            ("lock a --no-wait --timeout 1s -- true", "--timeout"),
            ("state hold a b --fall 2", "--fall"),
            ("tls status --timeout 1s", "--timeout"),
            ("watch --lease a --grace 1s", "--grace"),
            ("watch --tag a=b --keep-missing", "--keep-missing"),
        ] {
            let warnings = warnings_for(line);
            assert_eq!(warnings.len(), 1, "{line}: {warnings:?}");
            assert!(warnings[0].starts_with(option), "{line}: {warnings:?}");
        }
    }

    #[test]
    fn defaults_and_options_with_an_effect_get_no_warning() {
        for line in [
            "",
            "bench --members 20 -o json",
            "bench --peers 1 --svg a.svg",
            "bench compare a b",
            "events -o json",
            "events --stop-timeout 1s -- true",
            "receive --app a --no-header",
            "lock a --skip-if-held --timeout 1s -- true",
            "state hold a b --fall 2 -- true",
            "tls status --round 1 --to ca.pem --timeout 1s",
            "watch --state a --grace 1s --keep-missing",
        ] {
            let warnings = warnings_for(line);
            assert!(warnings.is_empty(), "{line}: {warnings:?}");
        }
    }
}
