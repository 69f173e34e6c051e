//! `nodosum bench compare` sets two files of results side by side, and says which changes the runs
//! can prove.

use std::{collections::BTreeMap, fmt::Write as _};

use serde::Deserialize;

use super::{
    figures::digits,
    report::{Spread, aligned},
};

/// A figure from a JSON file. Other benchmark programs of this project write such files too.
#[derive(Debug, Clone)]
struct Figure {
    unit: String,
    lower_is_better: bool,
    spread: Spread,
    runs: usize,
    has_flaw: bool,
}

/// One line of such a file. The line that describes the machine has none of these keys but `bench`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Line {
    bench: String,
    workload: String,
    candidate: String,
    peers: Option<u64>,
    metric: String,
    unit: String,
    lower_is_better: bool,
    median: Option<f64>,
    min: Option<f64>,
    max: Option<f64>,
    runs: usize,
    flaw: Option<String>,
}

/// Reads the figures from lines of JSON. It skips lines without a median, such as the description
/// of the machine.
fn figures(text: &str) -> Result<BTreeMap<Vec<String>, Figure>, String> {
    let mut out = BTreeMap::new();
    for (number, line) in text.lines().enumerate() {
        let line: Line = serde_json::from_str(line)
            .map_err(|error| format!("line {} is no JSON object: {error}", number + 1))?;
        let (Some(median), Some(min), Some(max)) = (line.median, line.min, line.max) else {
            continue;
        };

        // The padding makes the names sort by number.
        let peers = line
            .peers
            .map(|peers| format!("{peers:>5}"))
            .unwrap_or_default();
        let name = vec![
            line.bench,
            line.workload,
            line.candidate,
            peers,
            line.metric,
        ];
        let figure = Figure {
            unit: line.unit,
            lower_is_better: line.lower_is_better,
            spread: Spread { median, min, max },
            runs: line.runs,
            has_flaw: line.flaw.is_some(),
        };
        out.insert(name, figure);
    }
    Ok(out)
}

/// Compares two files of JSON lines and returns a table of ratios.
pub(crate) fn compare(before: &str, after: &str) -> Result<String, String> {
    let before = figures(before)?;
    let after = figures(after)?;

    let head = ["figure", "before", "after", "unit", "ratio", ""];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    let mut alone = 0;
    for (name, old) in &before {
        let Some(new) = after.get(name) else {
            alone += 1;
            continue;
        };
        let ratio = new.spread.median / old.spread.median;
        rows.push(vec![
            title(&name[1..]),
            figure_digits(old.spread.median),
            figure_digits(new.spread.median),
            old.unit.clone(),
            if ratio.is_finite() {
                format!("{ratio:.2}")
            } else {
                "-".to_owned()
            },
            verdict(old, new).to_owned(),
        ]);
    }

    alone += after
        .keys()
        .filter(|name| !before.contains_key(*name))
        .count();
    if rows.len() == 1 {
        let why = why_disjoint(&before, &after);
        return Err(format!("the two files have no figure in common: {why}"));
    }

    let mut out = aligned(&rows);
    let _ = writeln!(
        out,
        "\nbetter, WORSE: the ranges of the runs are further apart than chance explains.\n\
         {NO_VERDICT}: no verdict, because a file has fewer than {MIN_RUNS} runs, or marks the row.\n\
         {alone} figures are in one file only."
    );
    Ok(out)
}

fn why_disjoint(
    before: &BTreeMap<Vec<String>, Figure>,
    after: &BTreeMap<Vec<String>, Figure>,
) -> String {
    let remedy = "'nodosum bench -o json' writes them";
    match (before.keys().next(), after.keys().next()) {
        (None, None) => format!("neither has results; {remedy}"),
        (None, Some(_)) => format!("the first has no results; {remedy}"),
        (Some(_), None) => format!("the second has no results; {remedy}"),
        (Some(old), Some(new)) => format!(
            "they measure different things, such as {:?} and {:?}; run both with the same options",
            title(old),
            title(new)
        ),
    }
}

/// Joins the parts of a figure's name, without their padding.
fn title(parts: &[String]) -> String {
    let words: Vec<_> = parts
        .iter()
        .flat_map(|part| part.split_whitespace())
        .collect();
    words.join(" ")
}

fn figure_digits(value: f64) -> String {
    if value != 0.0 && value.abs() < 0.01 {
        format!("{value:.2e}")
    } else {
        digits(value)
    }
}

/// Fewer runs say too little about how much a figure varies.
const MIN_RUNS: usize = 3;

/// Two sets of five runs of the same program have separate ranges once in 126 times, but two sets
/// of three once in ten. So with fewer runs than this, the gap between the ranges must also be
/// wider than each of them.
const MANY_RUNS: usize = 5;

const NO_VERDICT: &str = "?";

fn verdict(old: &Figure, new: &Figure) -> &'static str {
    let runs = old.runs.min(new.runs);
    if runs < MIN_RUNS || old.has_flaw || new.has_flaw {
        return NO_VERDICT;
    }

    let min_gap = if runs < MANY_RUNS {
        f64::max(
            old.spread.max - old.spread.min,
            new.spread.max - new.spread.min,
        )
    } else {
        0.0
    };
    let rose = new.spread.min - old.spread.max > min_gap;
    let fell = old.spread.min - new.spread.max > min_gap;
    if !rose && !fell {
        return "";
    }

    let is_better = if old.lower_is_better { fell } else { rose };
    if is_better { "better" } else { "WORSE" }
}
