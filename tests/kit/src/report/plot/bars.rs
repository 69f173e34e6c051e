//! A chart of horizontal bars in groups. Bars with the same name have the same colour.

use std::ops::Range;

use super::{
    axis::Axis,
    canvas::{Anchor, Canvas, Font, GRID, INK, at, colour},
};

const WIDTH: f64 = 960.0;
const MARGIN: f64 = 16.0;

// The ends of the axis. The names are to its left, and the label of the longest bar is to its
// right.
const LEFT: f64 = 350.0;
const RIGHT: f64 = WIDTH - 100.0;

/// The height of a bar or of a line of text, and how far below its top the baseline is.
const ROW: f64 = 16.0;
const BASELINE: f64 = 12.0;

const SUBTITLE_TOP: f64 = 36.0;

/// Bars with this name are labelled in bold.
const HIGHLIGHTED: &str = "nodosum";

#[derive(Debug, Clone)]
pub struct BarChart {
    pub title: String,
    pub subtitle: Vec<String>,
    pub scale: BarScale,
    pub groups: Vec<Group>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BarScale {
    /// Bars begin at 1. The axis is logarithmic, so "twice" and "half" have the same length.
    Ratio,
    /// Bars begin at 0, and the axis ends at 100.
    Percent,
}

#[derive(Debug, Clone)]
pub struct Group {
    pub name: String,
    /// A remark below the name.
    pub note: Option<String>,
    pub bars: Vec<Bar>,
}

#[derive(Debug, Clone)]
pub struct Bar {
    pub name: String,
    pub reading: Reading,
}

#[derive(Debug, Clone)]
pub enum Reading {
    Measured {
        value: f64,
        /// The range of the runs, which is drawn as a dark line.
        range: Option<Range<f64>>,
        label: String,
    },
    /// There is no bar, only a word that says why.
    Missing(&'static str),
}

impl Group {
    /// Includes the gap to the next group.
    fn height(&self) -> f64 {
        (self.bars.len() + 1) as f64 * ROW
    }
}

impl BarChart {
    pub fn svg(&self) -> String {
        let top = SUBTITLE_TOP + (self.subtitle.len() + 2) as f64 * ROW;
        let bottom = top + self.groups.iter().map(Group::height).sum::<f64>();
        let mut drawing = Drawing::new(self, bottom + 2.0 * ROW);
        drawing.heading(self);
        drawing.grid(top, bottom);

        let mut y = top + ROW / 2.0;
        for group in &self.groups {
            drawing.group(group, y);
            y += group.height();
        }
        drawing.canvas.finish()
    }

    fn ratios(&self) -> Vec<f64> {
        let mut ratios = Vec::new();
        for bar in self.groups.iter().flat_map(|group| &group.bars) {
            if let Reading::Measured { value, .. } = bar.reading
                && value.is_finite()
                && value > 0.0
            {
                ratios.push(value);
            }
        }
        ratios
    }
}

struct Drawing<'a> {
    canvas: Canvas,
    axis: Axis,
    /// The horizontal position at which all bars begin.
    origin: f64,
    /// The names of the bars so far. The index of a name decides its colour.
    names: Vec<&'a str>,
}

impl<'a> Drawing<'a> {
    fn new(chart: &BarChart, height: f64) -> Self {
        let (axis, origin) = match chart.scale {
            BarScale::Ratio => (Axis::ratios(&chart.ratios(), LEFT..RIGHT), 1.0),
            BarScale::Percent => (Axis::percent(LEFT..RIGHT), 0.0),
        };
        Self {
            canvas: Canvas::new(WIDTH, height, 12),
            origin: axis.pixel(origin),
            axis,
            names: Vec::new(),
        }
    }

    fn heading(&mut self, chart: &BarChart) {
        self.margin_text(ROW, Font::Title, &chart.title);
        for (index, line) in chart.subtitle.iter().enumerate() {
            self.margin_text(SUBTITLE_TOP + index as f64 * ROW, Font::Faint, line);
        }
    }

    fn grid(&mut self, top: f64, bottom: f64) {
        let canvas = &mut self.canvas;
        for tick in &self.axis.ticks {
            let x = self.axis.pixel(tick.value);
            canvas.line(&[at(x, top), at(x, bottom)], GRID, 1.0);
            for y in [top - 6.0, bottom + ROW] {
                canvas.text(at(x, y), Anchor::Middle, Font::Faint, &tick.label);
            }
        }
        canvas.line(&[at(self.origin, top), at(self.origin, bottom)], INK, 1.0);
    }

    fn group(&mut self, group: &'a Group, top: f64) {
        self.margin_text(top, Font::Bold, &group.name);
        if let Some(note) = &group.note {
            self.margin_text(top + ROW, Font::Faint, note);
        }

        for (index, bar) in group.bars.iter().enumerate() {
            self.bar(bar, top + index as f64 * ROW);
        }
    }

    fn bar(&mut self, bar: &'a Bar, top: f64) {
        let colour = self.colour_of(&bar.name);
        let font = if bar.name == HIGHLIGHTED {
            Font::Bold
        } else {
            Font::Plain
        };
        let name_at = at(LEFT - 8.0, top + BASELINE);
        self.canvas.text(name_at, Anchor::End, font, &bar.name);

        match &bar.reading {
            Reading::Missing(why) => self.label(self.origin, top, Font::Faint, why),
            Reading::Measured { value, label, .. } if !self.axis.can_show(*value) => {
                self.label(self.origin, top, font, label);
            }
            Reading::Measured {
                value,
                range,
                label,
            } => {
                let mut tip = self.axis.pixel(*value);
                let corner = at(tip.min(self.origin), top + 1.5);
                let length = (tip - self.origin).abs().max(1.0);
                self.canvas.rectangle(corner, length, ROW - 3.0, colour);

                if let Some(range) = range {
                    let [from, to] = [range.start, range.end].map(|value| self.axis.pixel(value));
                    let y = top + ROW / 2.0;
                    self.canvas.line(&[at(from, y), at(to, y)], INK, 1.5);
                    tip = if tip < self.origin { from } else { to };
                }
                self.label(tip, top, font, label);
            }
        }
    }

    /// Writes a text beside the tip of a bar, on the side away from the origin.
    fn label(&mut self, tip: f64, top: f64, font: Font, text: &str) {
        let y = top + BASELINE;
        if tip < self.origin {
            self.canvas.text(at(tip - 5.0, y), Anchor::End, font, text);
        } else {
            self.canvas
                .text(at(tip + 5.0, y), Anchor::Start, font, text);
        }
    }

    fn margin_text(&mut self, top: f64, font: Font, text: &str) {
        let position = at(MARGIN, top + BASELINE);
        self.canvas.text(position, Anchor::Start, font, text);
    }

    fn colour_of(&mut self, name: &'a str) -> &'static str {
        if let Some(index) = self.names.iter().position(|known| *known == name) {
            return colour(index);
        }
        self.names.push(name);
        colour(self.names.len() - 1)
    }
}
