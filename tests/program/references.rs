//! Renders the tables of docs/SETTINGS.md, docs/METRICS.md and docs/MONITORING.md from the program
//! and its source, and compares them with those pages. With `NODOSUM_UPDATE_REFERENCES=1`, the
//! tests rewrite the tables instead.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    net::SocketAddr,
    path::Path,
};

use nodosum::{ProblemKind, unversioned::membership::Config};
use serde_json::Value;

use kit::{
    processes::{Site, meshed},
    wait::{TIMEOUT, retry},
    web,
};

#[test]
fn the_reference_has_every_setting_and_profile() {
    let site = Site::new(crate::PROGRAM, "settings");
    let template = site.done(&["config", "init"]);
    let help = site.done(&["run", "--help"]);
    let shown: Value = serde_json::from_str(&site.done(&["config", "show", "-o", "json"])).unwrap();

    let mut text = String::from("## All settings\n\n");
    text += "| key | flag | environment variable | default | meaning |\n|---|---|---|---|---|\n";
    for setting in shown["settings"].as_array().unwrap() {
        text += &setting_row(setting["key"].as_str().unwrap(), &template, &help);
    }

    text += "\n## Profiles\n\n";
    text += "| profile | probe and ping interval | probe timeout | indirect probes | suspicion timeout ";
    text += "| gossip interval | gossip fan-out | sync interval | gossip to the dead for |\n";
    text += "|---|---|---|---|---|---|---|---|---|\n";
    text += &profile_row("lan", &Config::lan());
    text += &profile_row("wan", &Config::wan());
    text += &profile_row("local", &Config::local());

    compare("docs/SETTINGS.md", &text);
}

fn setting_row(key: &str, template: &str, help: &str) -> String {
    // In the template, the comment above a key ends with its environment variable, which is named
    // like its flag.
    let (above, _) = template.split_once(&format!("\n#{key} = ")).unwrap();
    let (_, ending) = above.rsplit_once("(NODOSUM_").unwrap();
    let variable = ending.split([',', ')']).next().unwrap();
    let flag = variable.to_lowercase().replace('_', "-");

    let entry = help_of(&flag, help).replace('|', "\\|");
    let (value, description) = entry.split_once(' ').unwrap();
    let value = value.trim_matches(['<', '>']);
    let meaning = description.split(" [").next().unwrap();
    let default = match description.split_once("[default: ") {
        Some((_, rest)) => rest.split(']').next().unwrap(),
        None => "",
    };

    format!("| `{key}` | `--{flag} {value}` | `NODOSUM_{variable}` | {default} | {meaning} |\n")
}

/// Returns what the help says after the name of a flag, in one line.
fn help_of(flag: &str, help: &str) -> String {
    let name = format!("{flag} ");
    let entry = help
        .split("\n      --")
        .find_map(|entry| entry.strip_prefix(name.as_str()))
        .unwrap();
    entry.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn profile_row(name: &str, config: &Config) -> String {
    format!(
        "| `{name}` | {:?} | {:?} | {} | {:?} | {:?} | {} | {:?} | {:?} |\n",
        config.probe_interval,
        config.probe_timeout,
        config.indirect_probes,
        config.probe_interval * config.suspicion_mult,
        config.gossip_interval,
        config.gossip_nodes,
        config.sync_interval,
        config.gossip_to_dead,
    )
}

#[test]
fn the_reference_has_every_metric() {
    let site = Site::new(crate::PROGRAM, "metrics");
    let flags = ["--profile=local", "--voter=n1,n2,n3", "--http=127.0.0.1:0"];
    let mut nodes = ["n1", "n2", "n3"].map(|name| site.node(name).flags(&flags));
    let [first, others @ ..] = &mut nodes;
    first.start();
    for node in others {
        node.add_flags(&["--seed", &first.quic]);
        node.start();
    }
    meshed(&nodes, TIMEOUT);

    // Only a sample shows the labels of a metric. Some have none before a request, or without a
    // lost peer.
    assert!(nodes[0].asks("n2") && nodes[1].asks("n1"));
    nodes[2].kill();
    let status = nodes[0].json(&["status"]);
    let addr: SocketAddr = status["http"].as_str().unwrap().parse().unwrap();
    let rows = retry(TIMEOUT, || metric_rows(&web::get(addr, "/metrics").body)).unwrap();

    let served: BTreeSet<&str> = rows
        .keys()
        .map(|name| name.trim_end_matches("_total"))
        .collect();
    assert_eq!(
        served,
        metrics_in_source(),
        "this test's node must serve every metric"
    );

    let mut text = String::from("| metric | type | labels | meaning |\n|---|---|---|---|\n");
    text.extend(rows.into_values());
    compare("docs/METRICS.md", &text);
}

/// Returns the row of each metric by its name. Fails if a metric has no sample.
fn metric_rows(scrape: &str) -> Result<BTreeMap<String, String>, String> {
    let mut rows = BTreeMap::new();
    for family in scrape.split("# HELP ").skip(1) {
        let mut lines = family.lines();
        let (name, meaning) = lines.next().unwrap().split_once(' ').unwrap();
        let (_, kind) = lines.next().unwrap().rsplit_once(' ').unwrap();
        let Some(sample) = lines.next() else {
            return Err(format!("{name} has no sample"));
        };

        let labels = sample
            .split(['{', ','])
            .filter_map(|pair| pair.split_once("=\""))
            .map(|(label, _)| format!("`{label}`"))
            .collect::<Vec<_>>()
            .join(", ");
        let row = format!("| `{name}` | {kind} | {labels} | {meaning} |\n");
        rows.insert(name.to_owned(), row);
    }
    Ok(rows)
}

/// Returns the names of all metrics, without `_total`. A node serves some only under a condition,
/// such as having voters.
fn metrics_in_source() -> BTreeSet<&'static str> {
    let source = include_str!("../../src/http/metrics.rs");
    let (code, _) = source.split_once("\nmod tests").unwrap();
    code.split('"')
        .filter(|text| text.starts_with("nodosum_") || text.starts_with("process_"))
        .collect()
}

#[test]
fn the_manual_has_every_kind_of_problem() {
    let source = include_str!("../../src/observe/problem.rs");
    let (_, rest) = source.split_once("pub enum ProblemKind {").unwrap();
    let (variants, _) = rest.split_once('}').unwrap();

    let mut text = String::from("| kind | severity | meaning |\n|---|---|---|\n");
    let mut meaning = Vec::new();
    for line in variants.trim().lines().map(str::trim) {
        if let Some(comment) = line.strip_prefix("/// ") {
            meaning.push(comment.replace("crate::Node::contact", "CONTACT.md"));
            continue;
        }

        let name = line.split('"').nth(1).unwrap();
        let kind: ProblemKind = serde_json::from_value(Value::from(name)).unwrap();
        let severity = kind.severity().as_str();
        text += &format!("| `{name}` | {severity} | {} |\n", meaning.join(" "));
        meaning.clear();
    }
    compare("docs/MONITORING.md", &text);
}

/// The generated part of a page stands between these two lines.
const BEGIN: &str = "<!-- Generated by tests/program/references.rs. -->\n\n";
const END: &str = "\n<!-- End of the generated part. -->\n";

fn compare(page: &str, rendered: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(page);
    let text = fs::read_to_string(&path).unwrap();
    let (before, rest) = text.split_once(BEGIN).unwrap();
    let (written, after) = rest.split_once(END).unwrap();

    if env::var("NODOSUM_UPDATE_REFERENCES").is_ok_and(|value| value == "1") {
        fs::write(&path, [before, BEGIN, rendered, END, after].concat()).unwrap();
        return;
    }
    assert!(
        written == rendered,
        "{page} is outdated; run NODOSUM_UPDATE_REFERENCES=1 cargo test --test program references::"
    );
}
