//! Draws four diagrams: the rate, the latency, the CPU time and the memory.
//!
//! The horizontal axis shows the connections, and each number of workers has a line. If all rows
//! have the same connections, the axis shows the workers instead.

#[expect(dead_code, reason = "the reports of the tests use the other axes")]
#[expect(unreachable_pub, reason = "those reports export `Scale`")]
mod axis;
#[expect(dead_code, reason = "the reports of the tests use the other marks")]
mod canvas;

use std::collections::{BTreeMap, BTreeSet};

use self::{
    axis::{Axis, Scale},
    canvas::{Anchor, Canvas, Font, GRID, INK, at, colour},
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
const ROW_HEIGHT: f64 = PANEL_HEAD + PANEL_HEIGHT + PANEL_FOOT;

const LEGEND_TOP: f64 = 36.0;
const LEGEND_COLUMNS: usize = 4;
/// The patterns for the first, second and third figure of a diagram.
const DASHES: [&str; 3] = ["none", "6 4", "2 3"];

/// Draws the diagrams, and `notes` below them. Each of the points has a run, and there is at least
/// one.
pub(crate) fn svg(points: &[Point], notes: &[String]) -> String {
    let mut notes = notes.to_vec();
    if points.iter().any(|point| point.runs.len() > 1) {
        notes.push("A dot is the median of the runs, and a bar their range.".to_owned());
    }
    if points.iter().any(|point| point.flaw().is_some()) {
        notes.push("A hollow dot had no steady load on all connections.".to_owned());
    }

    let chart = Chart::new(points);
    let legend = chart.legend();
    let panels_top = LEGEND_TOP + legend.len().div_ceil(LEGEND_COLUMNS) as f64 * LINE_HEIGHT;
    let notes_top = panels_top + 2.0 * ROW_HEIGHT;
    let height = notes_top + notes.len() as f64 * LINE_HEIGHT + MARGIN;

    let mut canvas = Canvas::new(WIDTH, height, 11);
    canvas.text(at(MARGIN, 28.0), Anchor::Start, Font::Title, &chart.title());
    for (index, name) in legend.iter().enumerate() {
        let x = MARGIN + (index % LEGEND_COLUMNS) as f64 * WIDTH / LEGEND_COLUMNS as f64;
        let y = LEGEND_TOP + (index / LEGEND_COLUMNS + 1) as f64 * LINE_HEIGHT;
        canvas.dot(at(x + 4.0, y - 4.0), colour(index), colour(index));
        canvas.text(at(x + 14.0, y), Anchor::Start, Font::Bold, name);
    }

    for (index, panel) in panels(chart.lines.len()).iter().enumerate() {
        let left = PANEL_LEFT + (index % 2) as f64 * WIDTH / 2.0;
        let top = panels_top + (index / 2) as f64 * ROW_HEIGHT + PANEL_HEAD;
        chart.draw(&mut canvas, panel, left, top);
    }

    for (index, note) in notes.iter().enumerate() {
        let y = notes_top + (index + 1) as f64 * LINE_HEIGHT;
        canvas.text(at(MARGIN, y), Anchor::Start, Font::Faint, note);
    }
    canvas.finish()
}

/// What one diagram shows.
struct Panel {
    title: &'static str,
    keys: &'static [&'static str],
    scale: Scale,
    label: fn(f64) -> String,
}

fn panels(lines: usize) -> [Panel; 4] {
    let mut latency = Panel {
        title: "latency: p50, p99 (dashed), p99.9 (dotted)",
        keys: &["p50", "p99", "p999"],
        scale: Scale::Log,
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
            scale: Scale::Linear,
            label: count,
        },
        latency,
        Panel {
            title: "CPU time for a request",
            keys: &["cpu_per_request"],
            scale: Scale::Linear,
            label: time,
        },
        Panel {
            title: "resident memory",
            keys: &["rss"],
            scale: Scale::Linear,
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

    /// Returns the names of the lines, unless the horizontal axis has them.
    fn legend(&self) -> Vec<String> {
        if self.across == Across::Workers {
            return Vec::new();
        }

        self.lines
            .iter()
            .map(|line| match line[0].load.workers {
                0 => "a thread each".to_owned(),
                workers => plural(workers, "shared worker"),
            })
            .collect()
    }

    fn draw(&self, canvas: &mut Canvas, panel: &Panel, left: f64, top: f64) {
        let values = self
            .points
            .iter()
            .flat_map(|point| panel.keys.iter().filter_map(|key| point.spread(key)))
            .flat_map(|spread| [spread.min, spread.max])
            .filter(|value| *value > 0.0)
            .collect();
        let frame = Frame {
            left,
            top,
            axis: Axis::fit(panel.scale, values, top + PANEL_HEIGHT..top),
        };

        canvas.text(at(left, top - 12.0), Anchor::Start, Font::Bold, panel.title);
        for tick in &frame.axis.ticks {
            let y = frame.axis.pixel(tick.value);
            let label = (panel.label)(tick.value);
            canvas.line(&[at(left, y), at(left + PANEL_WIDTH, y)], GRID, 1.0);
            canvas.text(at(left - 8.0, y + 4.0), Anchor::End, Font::Plain, &label);
        }
        self.draw_horizontal_axis(canvas, &frame);

        for index in 0..self.lines.len() {
            for (key, dashes) in panel.keys.iter().zip(DASHES) {
                self.draw_line(canvas, &frame, index, key, dashes);
            }
        }
    }

    fn draw_horizontal_axis(&self, canvas: &mut Canvas, frame: &Frame) {
        let Frame { left, top, .. } = *frame;
        let bottom = top + PANEL_HEIGHT;
        let corners = [
            at(left, top),
            at(left, bottom),
            at(left + PANEL_WIDTH, bottom),
        ];
        canvas.line(&corners, INK, 1.0);

        let mut labels = BTreeSet::new();
        for point in self.points {
            let label = match self.across {
                Across::Connections => point.load.peers.to_string(),
                Across::Workers => point.workers_text(),
            };
            if labels.insert(label.clone()) {
                let x = self.x(frame, point);
                canvas.line(&[at(x, bottom), at(x, bottom + 5.0)], INK, 1.0);
                canvas.text(at(x, bottom + 18.0), Anchor::Middle, Font::Plain, &label);
            }
        }

        let name = match (self.across, self.points[0].load.shape) {
            (Across::Workers, _) => "workers",
            (Across::Connections, Shape::Mesh) => "connections",
            (Across::Connections, Shape::Star) => "peers",
        };
        let middle = at(left + PANEL_WIDTH / 2.0, bottom + 35.0);
        canvas.text(middle, Anchor::Middle, Font::Plain, name);
    }

    /// Draws the medians as a line and the ranges as vertical bars.
    fn draw_line(&self, canvas: &mut Canvas, frame: &Frame, index: usize, key: &str, dashes: &str) {
        let colour = colour(index);
        let mut medians = Vec::new();
        let mut fills = Vec::new();
        for point in &self.lines[index] {
            let Some(spread) = point.spread(key).filter(|spread| spread.median > 0.0) else {
                continue;
            };

            let x = self.x(frame, point);
            canvas.range(
                [spread.min, spread.max].map(|it| at(x, frame.axis.pixel(it))),
                colour,
            );
            medians.push(at(x, frame.axis.pixel(spread.median)));
            fills.push(point.flaw().map_or(colour, |_| "#ffffff"));
        }

        canvas.dashed_line(&medians, colour, dashes);
        for (median, fill) in medians.into_iter().zip(fills) {
            canvas.dot(median, colour, fill);
        }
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
