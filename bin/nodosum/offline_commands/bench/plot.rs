//! Draws four diagrams: the rate, the latency, the CPU time and the memory.
//!
//! The horizontal axis shows the connections, and each number of workers has a line. If all rows
//! have the same connections, the axis shows the workers instead.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
};

use super::report::Point;
use crate::{args::BenchShape as Shape, print::plural};

const WIDTH: f64 = 860.0;
const MARGIN: f64 = 16.0;
const LINE_HEIGHT: f64 = 16.0;

const PANEL_WIDTH: f64 = 336.0;
const PANEL_HEIGHT: f64 = 190.0;
/// The room beside, above and below a diagram, for its labels.
const PANEL_LEFT: f64 = 72.0;
const PANEL_HEAD: f64 = 36.0;
const PANEL_FOOT: f64 = 48.0;

const LEGEND_COLUMNS: usize = 4;
const COLOURS: [&str; 8] = [
    "#0b5fa5", "#c8500a", "#1a7f37", "#8a3ffc", "#b8860b", "#d02670", "#009d9a", "#555555",
];
/// The patterns for the first, second and third figure of a diagram.
const DASHES: [&str; 3] = ["none", "6 4", "2 3"];

/// Draws the diagrams, and `notes` below them. Each of the points has a run, and there is at least
/// one.
pub(crate) fn svg(points: &[Point], notes: &[String]) -> String {
    let chart = Chart::new(points);
    let mut body = String::new();
    text(
        &mut body,
        MARGIN,
        28.0,
        r#"font-size="17" font-weight="bold""#,
        &chart.title(),
    );
    let mut y = chart.legend(&mut body, 36.0);

    for row in panels(chart.lines.len()).chunks(2) {
        for (column, panel) in row.iter().enumerate() {
            let left = PANEL_LEFT + column as f64 * WIDTH / 2.0;
            chart.draw(&mut body, panel, left, y + PANEL_HEAD);
        }
        y += PANEL_HEAD + PANEL_HEIGHT + PANEL_FOOT;
    }

    let mut notes = notes.to_vec();
    if points.iter().any(|point| point.runs.len() > 1) {
        notes.push("A dot is the median of the runs, and a bar their range.".to_owned());
    }
    if points.iter().any(|point| point.flaw().is_some()) {
        notes.push("A hollow dot had no steady load on all connections.".to_owned());
    }
    for note in &notes {
        y += LINE_HEIGHT;
        text(
            &mut body,
            MARGIN,
            y,
            r##"font-size="10.5" fill="#555555""##,
            note,
        );
    }

    let height = y + MARGIN;
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" \
         width=\"{WIDTH}\" height=\"{height}\" font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"#ffffff\"/>\n{body}</svg>\n"
    )
}

/// What one diagram shows.
struct Panel {
    title: &'static str,
    keys: &'static [&'static str],
    axis: fn(&[f64]) -> Axis,
    label: fn(f64) -> String,
}

fn panels(lines: usize) -> [Panel; 4] {
    let mut latency = Panel {
        title: "latency: p50, p99 (dashed), p99.9 (dotted)",
        keys: &["p50", "p99", "p999"],
        axis: Axis::log,
        label: time,
    };
    // Three quantiles for each of several lines could not be told apart.
    if lines > 1 {
        latency.title = "latency: p50, p99 (dashed)";
        latency.keys = &["p50", "p99"];
    }

    [
        Panel {
            title: "requests answered a second",
            keys: &["throughput"],
            axis: Axis::linear,
            label: count,
        },
        latency,
        Panel {
            title: "CPU time for a request",
            keys: &["cpu_per_request"],
            axis: Axis::linear,
            label: time,
        },
        Panel {
            title: "resident memory",
            keys: &["rss"],
            axis: Axis::linear,
            label: |bytes| format!("{} MB", bytes / 1e6),
        },
    ]
}

/// What the horizontal axis shows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Across {
    Connections,
    Workers,
}

/// What the diagrams have in common.
struct Chart<'a> {
    points: &'a [Point],
    across: Across,
    /// The points of each line, from left to right.
    lines: Vec<Vec<&'a Point>>,
}

/// Where one diagram is.
struct Frame {
    left: f64,
    top: f64,
    axis: Axis,
}

impl<'a> Chart<'a> {
    fn new(points: &'a [Point]) -> Self {
        let mut by_workers: BTreeMap<usize, Vec<&Point>> = BTreeMap::new();
        for point in points {
            by_workers
                .entry(point.load.workers)
                .or_default()
                .push(point);
        }
        let mut lines: Vec<_> = by_workers.into_values().collect();
        for line in &mut lines {
            line.sort_by_key(|point| point.load.peers);
        }

        let peers = points[0].load.peers;
        if lines.len() > 1 && points.iter().all(|point| point.load.peers == peers) {
            return Self {
                points,
                across: Across::Workers,
                lines: vec![lines.concat()],
            };
        }
        Self {
            points,
            across: Across::Connections,
            lines,
        }
    }

    fn title(&self) -> String {
        let load = self.points[0].load;
        let (subject, noun) = match load.shape {
            Shape::Mesh => ("requests over", "connection"),
            Shape::Star => ("one node answers", "peer"),
        };
        match self.across {
            Across::Connections => format!("nodosum: {subject} more and more {noun}s"),
            Across::Workers => format!("nodosum: {subject} {}", plural(load.peers, noun)),
        }
    }

    /// Names the lines below `y`, and returns where the names end.
    fn legend(&self, out: &mut String, mut y: f64) -> f64 {
        if self.across == Across::Workers {
            return y;
        }

        for (index, line) in self.lines.iter().enumerate() {
            let column = index % LEGEND_COLUMNS;
            if column == 0 {
                y += LINE_HEIGHT;
            }
            let name = match line[0].load.workers {
                0 => "● a thread each".to_owned(),
                workers => format!("● {}", plural(workers, "shared worker")),
            };
            let x = MARGIN + column as f64 * WIDTH / LEGEND_COLUMNS as f64;
            let style = format!(r#"font-weight="bold" fill="{}""#, colour(index));
            text(out, x, y, &style, &name);
        }
        y
    }

    fn draw(&self, out: &mut String, panel: &Panel, left: f64, top: f64) {
        let values: Vec<f64> = self
            .points
            .iter()
            .flat_map(|point| panel.keys.iter().filter_map(|key| point.spread(key)))
            .flat_map(|spread| [spread.min, spread.max])
            .filter(|value| *value > 0.0)
            .collect();
        let frame = Frame {
            left,
            top,
            axis: (panel.axis)(&values),
        };

        text(out, left, top - 12.0, r#"font-weight="bold""#, panel.title);
        for &tick in &frame.axis.ticks {
            let y = frame.axis.place(tick, top);
            let _ = writeln!(
                out,
                r##"<path d="M{left} {y:.1}h{PANEL_WIDTH}" stroke="#e2e2e2"/>"##
            );
            text(
                out,
                left - 8.0,
                y + 4.0,
                r#"text-anchor="end""#,
                &(panel.label)(tick),
            );
        }
        self.draw_horizontal_axis(out, &frame);

        for index in 0..self.lines.len() {
            for (key, dashes) in panel.keys.iter().zip(DASHES) {
                self.draw_line(out, &frame, index, key, dashes);
            }
        }
    }

    fn draw_horizontal_axis(&self, out: &mut String, frame: &Frame) {
        const CENTRED: &str = r#"text-anchor="middle" font-size="11""#;
        let Frame { left, top, .. } = frame;
        let bottom = top + PANEL_HEIGHT;

        let mut path = format!("M{left} {top}V{bottom}h{PANEL_WIDTH}");
        let mut labels = BTreeSet::new();
        for point in self.points {
            let label = match self.across {
                Across::Connections => point.load.peers.to_string(),
                Across::Workers => point.workers_text(),
            };
            if labels.insert(label.clone()) {
                let x = self.x(frame, point);
                let _ = write!(path, "M{x:.1} {bottom}v5");
                text(out, x, bottom + 18.0, CENTRED, &label);
            }
        }
        let _ = writeln!(out, r##"<path d="{path}" fill="none" stroke="#333333"/>"##);

        let name = match (self.across, self.points[0].load.shape) {
            (Across::Workers, _) => "workers",
            (Across::Connections, Shape::Mesh) => "connections",
            (Across::Connections, Shape::Star) => "peers",
        };
        text(out, left + PANEL_WIDTH / 2.0, bottom + 35.0, CENTRED, name);
    }

    /// Draws the medians as a line and the ranges as vertical bars.
    fn draw_line(&self, out: &mut String, frame: &Frame, index: usize, key: &str, dashes: &str) {
        let colour = colour(index);
        let mut path = String::new();
        let mut dots = String::new();
        for point in &self.lines[index] {
            let Some(spread) = point.spread(key).filter(|spread| spread.median > 0.0) else {
                continue;
            };
            let x = self.x(frame, point);
            let y = frame.axis.place(spread.median, frame.top);
            let step = if path.is_empty() { 'M' } else { 'L' };
            let _ = write!(path, "{step}{x:.1} {y:.1}");

            let low = frame.axis.place(spread.min, frame.top);
            let high = frame.axis.place(spread.max, frame.top);
            let fill = if point.flaw().is_some() {
                "#ffffff"
            } else {
                colour
            };
            let _ = writeln!(
                dots,
                "<path d=\"M{x:.1} {low:.1}V{high:.1}\" stroke-width=\"6\" stroke-opacity=\"0.25\"/>\
                 <circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"3\" fill=\"{fill}\"/>"
            );
        }
        let _ = writeln!(
            out,
            "<g stroke=\"{colour}\"><path d=\"{path}\" fill=\"none\" stroke-width=\"2\" \
             stroke-dasharray=\"{dashes}\"/>\n{dots}</g>"
        );
    }

    fn x(&self, frame: &Frame, point: &Point) -> f64 {
        let positions = self.points.iter().map(|point| self.position(point));
        let low = positions.clone().fold(f64::INFINITY, f64::min);
        let high = positions.fold(f64::NEG_INFINITY, f64::max);
        let part = if high > low {
            (self.position(point) - low) / (high - low)
        } else {
            0.5
        };
        frame.left + MARGIN + part * (PANEL_WIDTH - 2.0 * MARGIN)
    }

    /// Spaces the numbers of workers evenly, because a logarithmic scale has no place for 0.
    fn position(&self, point: &Point) -> f64 {
        match self.across {
            Across::Connections => (point.load.peers as f64).log2(),
            Across::Workers => self.lines[0]
                .partition_point(|other| other.load.workers < point.load.workers)
                as f64,
        }
    }
}

fn colour(line: usize) -> &'static str {
    COLOURS[line % COLOURS.len()]
}

fn text(out: &mut String, x: f64, y: f64, style: &str, words: &str) {
    let words = escaped(words);
    let _ = writeln!(out, r#"<text x="{x:.1}" y="{y:.1}" {style}>{words}</text>"#);
}

/// The vertical axis of a diagram.
struct Axis {
    low: f64,
    high: f64,
    is_log: bool,
    ticks: Vec<f64>,
}

impl Axis {
    /// Returns an axis from zero to a round number above all values.
    fn linear(values: &[f64]) -> Self {
        let most = values.iter().copied().fold(0.0, f64::max).max(1e-9);
        let rough = most / 5.0;
        let unit = 10_f64.powf(rough.log10().floor());
        let step = [1.0, 2.0, 2.5, 5.0, 10.0]
            .into_iter()
            .map(|part| part * unit)
            .find(|step| *step >= rough)
            .unwrap_or(10.0 * unit);
        let count = (most / step).ceil().max(1.0) as usize;
        Self {
            low: 0.0,
            high: count as f64 * step,
            is_log: false,
            ticks: (0..=count).map(|place| place as f64 * step).collect(),
        }
    }

    /// Returns a logarithmic axis between two round numbers, with labels at 1, 2, 5, 10 and so on.
    fn log(values: &[f64]) -> Self {
        let least = values.iter().copied().fold(f64::INFINITY, f64::min);
        let most = values.iter().copied().fold(0.0, f64::max);
        let from = least.log10().floor() as i32;
        let to = most.log10().ceil() as i32;
        let steps: Vec<f64> = (from..=to)
            .flat_map(|power| [1.0, 2.0, 5.0].map(|part| part * 10_f64.powi(power)))
            .collect();

        let low = steps
            .iter()
            .copied()
            .filter(|step| *step <= least)
            .fold(0.0, f64::max);
        let low = if low > 0.0 { low } else { least };
        let above = steps.iter().copied().find(|step| *step >= most);
        let high = above.filter(|high| *high > low).unwrap_or(low * 10.0);

        let mut ticks: Vec<f64> = steps
            .into_iter()
            .filter(|step| (low..=high).contains(step))
            .collect();
        if ticks.len() > 9 {
            ticks.retain(|tick| (tick.log10() - tick.log10().round()).abs() < 1e-9);
        }
        Self {
            low,
            high,
            is_log: true,
            ticks,
        }
    }

    fn place(&self, value: f64, top: f64) -> f64 {
        let part = if self.is_log {
            (value / self.low).log10() / (self.high / self.low).log10()
        } else {
            (value - self.low) / (self.high - self.low)
        };
        top + PANEL_HEIGHT * (1.0 - part)
    }
}

fn count(value: f64) -> String {
    if value >= 1e6 {
        format!("{} M", value / 1e6)
    } else if value >= 1e3 {
        format!("{} k", value / 1e3)
    } else {
        format!("{value}")
    }
}

fn time(seconds: f64) -> String {
    let (value, unit) = if seconds >= 1.0 {
        (seconds, "s")
    } else if seconds >= 0.999e-3 {
        (seconds * 1e3, "ms")
    } else {
        (seconds * 1e6, "µs")
    };
    format!("{} {unit}", (value * 100.0).round() / 100.0)
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}
