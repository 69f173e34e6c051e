//! The results of one workload on all paths, as tables, JSON and a bar chart.

use std::fmt::Write as _;

use super::plan::{Bottleneck, Candidate, Metric, Path, SHARE, STREAM_RATE};
use crate::{
    Format,
    plot::{colour, escaped},
    report::{Series, Spread, aligned, digits, markdown_table},
};

/// The runs of all candidates on one path.
pub(super) struct Row {
    pub(super) path: &'static Path,
    pub(super) series: Vec<Series>,
}

impl Row {
    fn tcp(&self) -> Option<&Series> {
        self.series.iter().find(|series| is_tcp(series))
    }

    fn ratio_to_tcp(&self, series: &Series, metric: &Metric) -> Option<Spread> {
        Spread::of(series.ratios(self.tcp()?, metric.key))
    }

    fn shows_ratio(&self, series: &Series, metric: &Metric) -> bool {
        // A share is already a comparison with TCP.
        self.tcp().is_some() && !is_tcp(series) && metric.key != SHARE.key
    }

    fn head(&self, metric: &Metric) -> Vec<String> {
        let mut cells = vec!["path".to_owned()];
        for series in &self.series {
            cells.push(series.candidate.clone());
            if self.shows_ratio(series, metric) {
                cells.push(format!("{} / tcp", series.candidate));
            }
        }
        cells
    }

    fn cells(&self, metric: &Metric) -> Vec<String> {
        let mut cells = vec![self.path.name.to_owned()];
        for series in &self.series {
            cells.push(match Spread::of(series.values(metric.key)) {
                Some(spread) => spread.show(digits),
                None => "failed".to_owned(),
            });
            if self.shows_ratio(series, metric) {
                cells.push(match self.ratio_to_tcp(series, metric) {
                    Some(spread) => spread.show_as_ratio(),
                    None => "-".to_owned(),
                });
            }
        }
        cells
    }

    /// Returns one line for each candidate.
    fn json(&self, metric: &Metric) -> String {
        let mut out = String::new();
        for series in &self.series {
            let _ = writeln!(
                out,
                r#"{{"schema":1,"bench":"paths","metric":"{}","path":"{}","candidate":"{}","runs":{},"failures":{},"value":{},"ratio_to_tcp":{}}}"#,
                metric.key,
                self.path.name,
                series.candidate,
                series.values(metric.key).len(),
                series.failures.len(),
                spread_json(Spread::of(series.values(metric.key))),
                spread_json(self.ratio_to_tcp(series, metric)),
            );
        }
        out
    }
}

fn is_tcp(series: &Series) -> bool {
    series.candidate == Candidate::Tcp.name()
}

fn spread_json(spread: Option<Spread>) -> String {
    match spread {
        Some(Spread { median, min, max }) => {
            format!(r#"{{"median":{median},"min":{min},"max":{max}}}"#)
        }
        None => "null".to_owned(),
    }
}

pub(super) fn render(rows: &[Row], metric: &Metric, format: Format) -> String {
    let mut cells: Vec<_> = rows
        .first()
        .map(|row| row.head(metric))
        .into_iter()
        .collect();
    cells.extend(rows.iter().map(|row| row.cells(metric)));
    match format {
        Format::Table => format!("{}: median (range)\n\n{}\n", metric.title, aligned(&cells)),
        Format::Markdown => format!("### {}\n\n{}\n", metric.title, markdown_table(&cells)),
        Format::Json => rows.iter().map(|row| row.json(metric)).collect(),
    }
}

const WIDTH: f64 = 880.0;
const TOP: f64 = 100.0;
const BAR_HEIGHT: f64 = 18.0;
const ROW_GAP: f64 = 16.0;

/// Where the bars begin, and how long a bar is that fills the bottleneck.
const BARS_LEFT: f64 = 340.0;
const BARS_WIDTH: f64 = 450.0;

/// Draws how much of each path's bottleneck one stream uses. `rows` are the results of the workload `stream`.
pub(super) fn svg(rows: &[Row], subtitle: &str) -> String {
    let mut bars = String::new();
    let mut y = TOP;
    for row in rows {
        let Some(bottleneck) = row.path.bottleneck() else {
            continue;
        };
        let _ = writeln!(
            bars,
            r##"<text x="16" y="{}" font-weight="bold">{}</text><text x="16" y="{}" fill="#555555">{}</text>"##,
            y + 13.0,
            row.path.name,
            y + 13.0 + BAR_HEIGHT - 2.0,
            row.path.describe(),
        );
        for series in &row.series {
            draw_bar(&mut bars, bottleneck, series, y);
            y += BAR_HEIGHT;
        }
        y += ROW_GAP;
    }

    let mut out = format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}" font-family="sans-serif" font-size="12">
<rect width="100%" height="100%" fill="#ffffff"/>
<text x="16" y="28" font-size="17" font-weight="bold">How much of the bottleneck one stream uses</text>
<text x="16" y="48" fill="#555555">Default settings. Bars are medians of the payload rate, black lines their range.</text>
<text x="16" y="64" fill="#555555">{subtitle}</text>
"##,
        height = y + 8.0,
        subtitle = escaped(subtitle),
    );
    for percent in [0, 25, 50, 75, 100] {
        let x = BARS_LEFT + BARS_WIDTH * f64::from(percent) / 100.0;
        let _ = writeln!(
            out,
            r##"<path d="M{x} {}V{}" stroke="#e2e2e2"/><text x="{x}" y="{}" text-anchor="middle" fill="#555555">{percent} %</text>"##,
            TOP - 6.0,
            y - ROW_GAP + 4.0,
            TOP - 12.0,
        );
    }
    out + &bars + "</svg>\n"
}

fn draw_bar(out: &mut String, bottleneck: Bottleneck, series: &Series, y: f64) {
    let baseline = y + 13.0;
    let _ = writeln!(
        out,
        r#"<text x="{}" y="{baseline}" text-anchor="end">{}</text>"#,
        BARS_LEFT - 8.0,
        series.candidate
    );
    let Some(rate) = Spread::of(series.values(STREAM_RATE.key)) else {
        let _ = writeln!(out, r#"<text x="{BARS_LEFT}" y="{baseline}">failed</text>"#);
        return;
    };

    let scale = BARS_WIDTH / f64::from(bottleneck.mbit);
    let _ = writeln!(
        out,
        r##"<rect x="{BARS_LEFT}" y="{}" width="{:.1}" height="{}" fill="{}"/><path d="M{:.1} {}H{:.1}" stroke="#000000" stroke-width="1.5"/><text x="{:.1}" y="{baseline}">{:.0} Mbit/s</text>"##,
        y + 2.0,
        rate.median * scale,
        BAR_HEIGHT - 4.0,
        colour(&series.candidate),
        BARS_LEFT + rate.min * scale,
        y + BAR_HEIGHT / 2.0,
        BARS_LEFT + rate.max * scale,
        BARS_LEFT + rate.max * scale + 6.0,
        rate.median,
    );
}
