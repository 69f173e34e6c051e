//! The names of the environment variables that nodosum reads, and warnings about those that it
//! would ignore.

use std::{collections::BTreeMap, env};

use clap::Arg;

use crate::{
    args::{flags::flags, variable},
    print::clean,
    serve::config_file::nearest,
};

/// The variables that are no settings, but have a meaning: for the node, for its build, or for a
/// job of `nodosum lock`.
const OTHERS: [&str; 6] = [
    "NODOSUM_CONFIG",
    "NODOSUM_SECRET",
    "NODOSUM_TOKEN",
    "NODOSUM_WITHOUT",
    "NODOSUM_ALLOW_OPENSSL",
    "NODOSUM_FENCE",
];

/// What a script of `nodosum answer` inherits. `NODOSUM_NAME` alone is more likely meant as
/// `NODOSUM_NODE`.
const OF_SCRIPTS: [&str; 5] = [
    "NODOSUM_KIND",
    "NODOSUM_NAME",
    "NODOSUM_FROM",
    "NODOSUM_RELAY",
    "NODOSUM_WORKER_PID",
];

/// Returns the variables of a setting; the first one that is set counts. A list has two, one like
/// its flag (`NODOSUM_SEED`) and one like its key in the configuration file (`NODOSUM_SEEDS`).
pub(crate) fn names(arg: &Arg) -> Vec<String> {
    spellings(arg, "")
}

/// Like [`names`], for the variables with which a package or an image sets a default.
pub(crate) fn default_names(arg: &Arg) -> Vec<String> {
    spellings(arg, "default-")
}

fn spellings(arg: &Arg, prefix: &str) -> Vec<String> {
    let words = [arg.get_long().unwrap_or_default(), arg.get_id().as_str()];
    let mut names = Vec::from(words.map(|word| variable(&format!("{prefix}{word}"))));
    names.dedup();
    names
}

/// Returns a warning for each `NODOSUM_*` variable of this process that has no effect. No warning
/// has the value, which could be a secret.
pub(crate) fn warnings() -> Vec<String> {
    let mut set = BTreeMap::new();
    for (name, value) in env::vars_os() {
        let name = name.to_string_lossy();
        let value = value.to_string_lossy();
        if name.starts_with("NODOSUM_") && !value.trim().is_empty() {
            set.insert(name.into_owned(), value.into_owned());
        }
    }

    let mut warnings = Vec::new();
    let mut known = Vec::from(OTHERS.map(str::to_owned));
    if set.contains_key("NODOSUM_KIND") {
        known.extend(OF_SCRIPTS.map(str::to_owned));
    }
    for arg in flags() {
        for spellings in [names(&arg), default_names(&arg)] {
            if let [first, second] = &spellings[..]
                && set.contains_key(first)
                && set.contains_key(second)
            {
                warnings.push(format!("{second} is ignored, because {first} is set too"));
            }
            known.extend(spellings);
        }
    }

    for (name, value) in &set {
        if !known.contains(name) && !is_of_a_service(name, value) {
            warnings.push(unknown(name, &known));
        }
    }
    warnings
}

fn unknown(name: &str, known: &[String]) -> String {
    let warning = format!("{} is not a setting, and is ignored", clean(name));
    // With their common beginning, all names would look alike.
    let endings = known.iter().map(|it| it.trim_start_matches("NODOSUM_"));
    // Ports are part of the addresses to bind.
    let ending = name.trim_start_matches("NODOSUM_");
    let meant = match ending.strip_suffix("PORT") {
        Some(kind) => format!("{kind}BIND"),
        None => ending.to_owned(),
    };
    match nearest(&meant, endings) {
        Some(ending) => format!("{warning}; did you mean NODOSUM_{ending}?"),
        None => warning,
    }
}

/// Returns true for the variables that Kubernetes gives every pod if a Service is called `nodosum`
/// or `nodosum-…`, such as `NODOSUM_SERVICE_HOST`, `NODOSUM_PORT=udp://10.96.0.7:7946` and
/// `NODOSUM_PORT_7946_UDP_ADDR`.
fn is_of_a_service(name: &str, value: &str) -> bool {
    if name.ends_with("_SERVICE_HOST") || name.contains("_SERVICE_PORT") {
        return true;
    }
    if name.ends_with("_PORT") && value.contains("://") {
        return true;
    }
    name.split("_PORT_")
        .skip(1)
        .any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
}
