//! The results of `./run bench peers`: all candidates in one workload, as a table, JSON, Markdown
//! or a chart.
//!
//! Besides [`VALUE`], a run has the resource usage of its two processes, in figures that begin with
//! `client_` and `server_`.

use serde_json::{Map, Value, json};

use super::{
    Format, Machine, Runs, SCHEMA, Spread, Table, VALUE, digits,
    plot::{Bar, BarChart, BarScale, Group, Reading},
};

/// The candidates that all others are compared with. A chart uses the first one that has results.
const BASES: [&str; 7] = [
    "quinn", "tcp_tls", "quiche", "udp", "nats", "earlier", "nodosum",
];

/// The cell for a figure that was not measured.
const MISSING: &str = "-";

/// The unit of a workload's main result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    Seconds,
    BytesPerConnection,
    /// A rate, such as `requests/s`.
    Rate(&'static str),
}

impl Unit {
    fn in_json(self) -> &'static str {
        match self {
            Self::Seconds => "s",
            Self::BytesPerConnection => "bytes",
            Self::Rate(name) => name,
        }
    }

    fn in_table(self) -> &'static str {
        match self {
            Self::Seconds => "µs",
            Self::BytesPerConnection => "KB",
            Self::Rate(name) => name,
        }
    }

    /// Formats a value in the unit of the table.
    fn show(self, value: f64) -> String {
        match self {
            Self::Seconds => digits(value * 1e6),
            Self::BytesPerConnection => digits(value / 1e3),
            Self::Rate(_) => digits(value),
        }
    }

    fn is_lower_better(self) -> bool {
        !matches!(self, Self::Rate(_))
    }
}

#[derive(Debug, Clone)]
pub struct Comparison {
    pub workload: &'static str,
    pub about: &'static str,
    pub unit: Unit,
    /// The unit of work for which CPU time and context switches are reported.
    pub per: &'static str,
    pub candidates: Vec<Runs>,
}

/// The columns that not every table has.
struct Columns<'a> {
    bases: Vec<&'a Runs>,
    has_latency: bool,
    has_stalls: bool,
}

impl Comparison {
    pub fn render(&self, format: Format) -> String {
        let Self {
            workload, about, ..
        } = self;
        match format {
            Format::Table => {
                let goal = if self.unit.is_lower_better() {
                    "lower is better"
                } else {
                    "higher is better"
                };
                let table = self.table().text();
                let remarks = self.remarks("  ");
                format!("{workload}: {about} ({goal})\n\n{table}\n{remarks}\n")
            }
            Format::Markdown => {
                let table = self.table().markdown();
                let remarks = self.remarks("- ");
                format!("### `{workload}`: {about}\n\n{table}\n{remarks}\n")
            }
            Format::Json => self
                .candidates
                .iter()
                .map(|runs| format!("{}\n", self.json(runs)))
                .collect(),
        }
    }

    pub fn has_failures(&self) -> bool {
        self.candidates
            .iter()
            .any(|runs| !runs.failures().is_empty())
    }

    /// Returns how many times better a candidate is than `base`. For times and sizes, that is the
    /// inverse of the ratio.
    pub fn times_as_good(&self, runs: &Runs, base: &Runs) -> Option<f64> {
        let ratio = runs.ratio_to(base, VALUE)?.median;
        if self.unit.is_lower_better() {
            return Some(1.0 / ratio);
        }
        Some(ratio)
    }

    /// Returns the candidates of [`BASES`] that have results.
    fn bases(&self) -> Vec<&Runs> {
        BASES
            .iter()
            .filter_map(|base| {
                self.candidates
                    .iter()
                    .find(|runs| runs.candidate() == *base)
            })
            .filter(|runs| runs.median(VALUE).is_some())
            .collect()
    }

    fn json(&self, runs: &Runs) -> Value {
        let mut line = json!({
            "schema": SCHEMA,
            "bench": "peers",
            "workload": self.workload,
            "candidate": runs.candidate(),
            "unit": self.unit.in_json(),
            "lower_is_better": self.unit.is_lower_better(),
        });
        if let Some(why) = runs.why_unsupported() {
            line["unsupported"] = json!(why);
            return line;
        }

        let spread = runs.spread(VALUE);
        line["median"] = json!(spread.map(|spread| spread.median));
        line["min"] = json!(spread.map(|spread| spread.min));
        line["max"] = json!(spread.map(|spread| spread.max));
        line["runs"] = json!(runs.values(VALUE).len());

        let mut ratios = Map::new();
        for base in self.bases() {
            if let Some(ratio) = runs.ratio_to(base, VALUE) {
                ratios.insert(base.candidate().to_owned(), json!(ratio.median));
            }
        }
        line["ratio_to"] = ratios.into();

        if let Some(cpu) = sum_of_sides(runs, "cpu_seconds_per_unit") {
            line["cpu_seconds_per_unit"] = json!(cpu);
        }
        if self.unit == Unit::BytesPerConnection {
            line["rss_bytes_per_connection"] = json!(runs.median(VALUE));
        }
        for key in runs.keys().into_iter().filter(|key| *key != VALUE) {
            line[key] = json!(runs.median(key));
        }

        if !runs.notes().is_empty() {
            line["notes"] = json!(runs.notes());
        }
        if !runs.failures().is_empty() {
            line["failures"] = json!(runs.failures());
        }
        line
    }

    fn table(&self) -> Table {
        let all = &self.candidates;
        let columns = Columns {
            bases: self.bases(),
            has_latency: all.iter().any(|runs| runs.median("p99_seconds").is_some()),
            has_stalls: all.iter().any(|runs| stalls(runs).is_some()),
        };

        let mut table = Table::new(self.header(&columns));
        for runs in all {
            if let Some(value) = runs.spread(VALUE) {
                table.add_row(self.row(&columns, runs, value));
            }
        }
        table
    }

    fn header(&self, columns: &Columns<'_>) -> Vec<String> {
        let mut cells = vec![
            "candidate".to_owned(),
            self.unit.in_table().to_owned(),
            "min..max".to_owned(),
        ];
        for base in &columns.bases {
            cells.push(format!("/ {}", base.candidate()));
        }
        if columns.has_latency {
            cells.extend(["p50 µs".to_owned(), "p99 µs".to_owned()]);
        }

        cells.extend([
            format!("CPU µs/{}", self.per),
            format!("switches/{}", self.per),
            "RSS MB".to_owned(),
            "threads".to_owned(),
        ]);
        if columns.has_stalls {
            cells.push("late".to_owned());
        }
        cells
    }

    fn row(&self, columns: &Columns<'_>, runs: &Runs, value: Spread) -> Vec<String> {
        let unit = self.unit;
        let mut cells = vec![
            runs.candidate().to_owned(),
            unit.show(value.median),
            format!("{}..{}", unit.show(value.min), unit.show(value.max)),
        ];
        for base in &columns.bases {
            let ratio = runs.ratio_to(base, VALUE);
            cells.push(ratio.map_or_else(|| MISSING.to_owned(), Spread::show_as_ratio));
        }
        if columns.has_latency {
            cells.push(scaled(runs.median("p50_seconds"), 1e6));
            cells.push(scaled(runs.median("p99_seconds"), 1e6));
        }

        cells.extend([
            scaled(sum_of_sides(runs, "cpu_seconds_per_unit"), 1e6),
            scaled(sum_of_sides(runs, "context_switches_per_unit"), 1.0),
            each_side(runs, "rss_bytes", 1e-6),
            each_side(runs, "threads", 1.0),
        ]);
        if columns.has_stalls {
            cells.push(stalls(runs).unwrap_or_else(|| "0".to_owned()));
        }
        cells
    }

    /// Returns a line for each unsupported candidate, failed run and note.
    fn remarks(&self, bullet: &str) -> String {
        let mut text = String::new();
        for runs in &self.candidates {
            let name = runs.candidate();
            if let Some(why) = runs.why_unsupported() {
                text += &format!("{bullet}{name}: CANNOT: {why}\n");
            }
            for why in runs.failures() {
                text += &format!("{bullet}{name}: A RUN FAILED: {why}\n");
            }
            for note in runs.notes() {
                text += &format!("{bullet}{name}: {note}\n");
            }
        }
        text
    }

    /// Returns `None` if no base has results.
    fn bars(&self) -> Option<Group> {
        let base = *self.bases().first()?;
        let mut group = Group {
            name: self.workload.to_owned(),
            note: None,
            bars: Vec::new(),
        };
        if base.candidate() != BASES[0] {
            group.note = Some(format!("here {} = 1", base.candidate()));
        }

        for runs in &self.candidates {
            let reading = match self.times_as_good(runs, base) {
                Some(times) => Reading::Measured {
                    value: times,
                    range: None,
                    label: format!("{times:.2}"),
                },
                None if runs.why_unsupported().is_some() => Reading::Missing("cannot"),
                None => Reading::Missing("failed"),
            };
            let name = runs.candidate().to_owned();
            group.bars.push(Bar { name, reading });
        }
        Some(group)
    }
}

/// Draws a group of bars for each workload. Each bar compares a candidate with the base, which is
/// normally quinn.
pub fn ratio_chart(comparisons: &[Comparison], machine: &Machine) -> BarChart {
    let legend = "Longer to the right is better, for times and sizes as well. \
                  Medians of ratios within a round; logarithmic.";
    let mut subtitle = vec![legend.to_owned()];
    subtitle.extend(machine.lines(140));

    BarChart {
        title: format!("How many times as good as {}", BASES[0]),
        subtitle,
        scale: BarScale::Ratio,
        groups: comparisons.iter().filter_map(Comparison::bars).collect(),
    }
}

/// Formats the number of late requests. Returns `None` if there were none.
fn stalls(runs: &Runs) -> Option<String> {
    let count = runs.median("stalls")?;
    if count > 0.0 {
        return Some(format!("{count:.0}"));
    }
    None
}

fn sum_of_sides(runs: &Runs, key: &str) -> Option<f64> {
    let client = runs.median(&format!("client_{key}"))?;
    let server = runs.median(&format!("server_{key}"))?;
    Some(client + server)
}

/// Formats a figure as `client+server`.
fn each_side(runs: &Runs, key: &str, factor: f64) -> String {
    ["client", "server"]
        .map(|side| match runs.median(&format!("{side}_{key}")) {
            Some(value) => format!("{:.0}", value * factor),
            None => MISSING.to_owned(),
        })
        .join("+")
}

fn scaled(value: Option<f64>, factor: f64) -> String {
    value.map_or_else(|| MISSING.to_owned(), |value| digits(value * factor))
}
