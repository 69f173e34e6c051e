//! Draws how much of each path one stream uses.

use kit::report::plot::{Bar, BarChart, BarScale, Group, Reading};

use super::plan::{Candidate, Path, STREAM_RATE};
use crate::{options::Choice as _, rounds::NODOSUM, rows::Row};

/// `rows` are the results of the workload `stream`, one for each path.
pub(super) fn utilization_chart(paths: &[Path], rows: &[Row], conditions: String) -> BarChart {
    let legend = "Default settings. Bars are medians of the payload rate, dark lines their range.";
    let scale = "100 % is the bottleneck. Where a path has none, the CPU is the limit, and 100 % is the fastest run.";
    BarChart {
        title: "How much of a path one stream uses".to_owned(),
        subtitle: vec![legend.to_owned(), scale.to_owned(), conditions],
        scale: BarScale::Percent,
        groups: paths
            .iter()
            .zip(rows)
            .filter_map(|(path, row)| utilization(*path, row))
            .collect(),
    }
}

/// Returns the rate that fills a bar: that of the bottleneck, or without one, that of the fastest
/// run.
fn full_mbit(path: Path, row: &Row) -> Option<f64> {
    if let Some(bottleneck) = path.bottleneck() {
        return Some(bottleneck.mbit.into());
    }
    row.candidates
        .iter()
        .flat_map(|runs| runs.values(STREAM_RATE.key))
        .reduce(f64::max)
}

fn heading(path: Path, row: &Row) -> String {
    let name = path.name;
    match row.ratio(NODOSUM, Candidate::Tls.name(), STREAM_RATE.key) {
        Some(ratio) => format!("{name}: nodosum / tls = {:.2}", ratio.median),
        None => name.to_owned(),
    }
}

/// Returns `None` if the path has neither a bottleneck nor a run that has succeeded.
fn utilization(path: Path, row: &Row) -> Option<Group> {
    let percent_per_mbit = 100.0 / full_mbit(path, row)?;
    let mut bars = Vec::new();
    for runs in &row.candidates {
        let reading = match runs.spread(STREAM_RATE.key) {
            Some(rate) => Reading::Measured {
                value: rate.median * percent_per_mbit,
                range: Some(rate.min * percent_per_mbit..rate.max * percent_per_mbit),
                label: format!("{:.0} Mbit/s", rate.median),
            },
            None => Reading::Missing("failed"),
        };
        let name = runs.candidate().to_owned();
        bars.push(Bar { name, reading });
    }

    Some(Group {
        name: heading(path, row),
        note: Some(path.about()),
        bars,
    })
}
