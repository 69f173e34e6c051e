//! Draws the round-trip times to one peer as a small line chart.

use std::{mem::discriminant, time::Duration};

use maud::{Html, html};

use super::{
    text::duration,
    watch::{MINUTE, Reading},
};

/// The size of the chart, in SVG units.
const WIDTH: f64 = 96.0;
const HEIGHT: f64 = 22.0;
/// Keeps the line clear of the upper and the lower edge.
const MARGIN: f64 = 2.0;
/// The width of one reading.
const STEP: f64 = WIDTH / (MINUTE as f64 - 1.0);

/// Draws the readings of the last minute, on a scale that starts at zero. A red block marks the
/// time in which the connection was down, and a gap the time in which none was wanted.
pub(super) fn sparkline(readings: &[Reading]) -> Html {
    let highest = readings.iter().filter_map(rtt_of).max().unwrap_or_default();

    let mut shapes = Vec::new();
    let mut left = MINUTE.saturating_sub(readings.len()) as f64 * STEP;
    for stretch in readings.chunk_by(|a, b| discriminant(a) == discriminant(b)) {
        let width = stretch.len() as f64 * STEP;
        match stretch[0] {
            Reading::Rtt(_) => shapes.push(line(left, stretch, highest)),
            Reading::Down => shapes.push(html! {
                rect x=(format!("{left:.1}")) y="0" width=(format!("{width:.1}")) height=(HEIGHT) {}
            }),
            Reading::Absent => {}
        }
        left += width;
    }

    let highest = duration(highest);
    html! {
        svg class="spark" viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } role="img"
            aria-label={ "round-trip time of the last minute, at most " (highest) } {
            title { "at most " (highest) }
            @for shape in shapes { (shape) }
        }
    }
}

fn line(left: f64, stretch: &[Reading], highest: Duration) -> Html {
    let top = highest.max(Duration::from_micros(1));
    let mut points = Vec::new();
    for (index, rtt) in stretch.iter().filter_map(rtt_of).enumerate() {
        let x = left + index as f64 * STEP;
        let y = HEIGHT - MARGIN - rtt.div_duration_f64(top) * (HEIGHT - 2.0 * MARGIN);
        points.push(format!("{x:.1},{y:.1}"));
    }
    html! { polyline points=(points.join(" ")) {} }
}

fn rtt_of(reading: &Reading) -> Option<Duration> {
    match reading {
        Reading::Rtt(rtt) => Some(*rtt),
        Reading::Down | Reading::Absent => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_and_an_absence_both_break_the_line_but_only_the_outage_gets_a_block() {
        use Reading::{Absent, Down};
        let rtt = |ms| Reading::Rtt(Duration::from_millis(ms));

        let out = sparkline(&[rtt(1), rtt(2), Down, Down, rtt(4), Absent, rtt(1)]).into_string();
        assert_eq!(out.matches("<polyline").count(), 3);
        assert_eq!(out.matches("<rect").count(), 1);
        assert!(out.contains("at most 4.00 ms"), "{out}");
        assert!(out.contains("points=\"96.0,15.5\""), "{out}");
        assert!(!sparkline(&[]).into_string().contains("<polyline"));
    }
}
