//! A line plot: two axes, a line for each series, and a legend.

use super::{
    axis::{Axis, Scale},
    canvas::{Anchor, Canvas, Font, GRID, INK, Point, at, colour},
};

const WIDTH: f64 = 800.0;
const HEIGHT: f64 = 450.0;

// The edges of the area between the axes. The legend is to its right.
const LEFT: f64 = 74.0;
const RIGHT: f64 = WIDTH - 190.0;
const TOP: f64 = 46.0;
const BOTTOM: f64 = HEIGHT - 58.0;

/// With more points in a series, their marks would overlap.
const MAX_MARKS: usize = 40;

#[derive(Debug, Clone)]
pub struct Series {
    pub name: String,
    pub points: Vec<(f64, f64)>,
}

#[derive(Debug, Clone)]
pub struct Plot {
    /// The name of the file, without `.svg`.
    pub file: &'static str,
    pub title: String,
    pub x: (&'static str, Scale),
    pub y: (&'static str, Scale),
    pub series: Vec<Series>,
}

impl Plot {
    pub fn svg(&self) -> String {
        let (x_name, x_scale) = self.x;
        let (y_name, y_scale) = self.y;
        let (xs, ys) = self
            .series
            .iter()
            .flat_map(|series| self.visible_points(series))
            .unzip();
        let x_axis = Axis::fit(x_scale, xs, LEFT..RIGHT);
        let y_axis = Axis::fit(y_scale, ys, BOTTOM..TOP);

        let mut canvas = Canvas::new(WIDTH, HEIGHT, 13);
        canvas.text(at(LEFT, 26.0), Anchor::Start, Font::Title, &self.title);
        draw_y_axis(&mut canvas, &y_axis, y_name);
        draw_x_axis(&mut canvas, &x_axis, x_name);

        for (index, series) in self.series.iter().enumerate() {
            let points: Vec<Point> = self
                .visible_points(series)
                .map(|(x, y)| at(x_axis.pixel(x), y_axis.pixel(y)))
                .collect();
            draw_series(&mut canvas, &points, index);
        }

        let names = self.series.iter().map(|series| series.name.as_str());
        canvas.legend(at(RIGHT + 22.0, TOP), names);
        canvas.finish()
    }

    fn visible_points(&self, series: &Series) -> impl Iterator<Item = (f64, f64)> {
        let (_, x_scale) = self.x;
        let (_, y_scale) = self.y;
        series
            .points
            .iter()
            .copied()
            .filter(move |&(x, y)| x_scale.can_show(x) && y_scale.can_show(y))
    }
}

/// The height of a line of notes.
const NOTE_HEIGHT: f64 = 16.0;

/// Draws the plots below each other in one picture, and below them a line for each note.
pub fn stack(plots: &[Plot], notes: &[String]) -> String {
    let notes_top = plots.len() as f64 * HEIGHT;
    let height = notes_top + (notes.len() + 1) as f64 * NOTE_HEIGHT;
    let mut canvas = Canvas::new(WIDTH, height, 11);
    for (index, plot) in plots.iter().enumerate() {
        canvas.picture(index as f64 * HEIGHT, &plot.svg());
    }

    for (index, note) in notes.iter().enumerate() {
        let y = notes_top + (index + 1) as f64 * NOTE_HEIGHT;
        canvas.text(at(LEFT, y), Anchor::Start, Font::Faint, note);
    }
    canvas.finish()
}

fn draw_y_axis(canvas: &mut Canvas, axis: &Axis, name: &str) {
    for tick in &axis.ticks {
        let y = axis.pixel(tick.value);
        canvas.line(&[at(LEFT, y), at(RIGHT, y)], GRID, 1.0);
        canvas.text(
            at(LEFT - 8.0, y + 4.5),
            Anchor::End,
            Font::Plain,
            &tick.label,
        );
    }

    canvas.line(&[at(LEFT, TOP), at(LEFT, BOTTOM)], INK, 1.0);
    let middle = f64::midpoint(TOP, BOTTOM);
    canvas.text(at(18.0, middle), Anchor::Middle, Font::Upwards, name);
}

fn draw_x_axis(canvas: &mut Canvas, axis: &Axis, name: &str) {
    for tick in &axis.ticks {
        let x = axis.pixel(tick.value);
        canvas.line(&[at(x, BOTTOM), at(x, BOTTOM + 5.0)], INK, 1.0);
        canvas.text(
            at(x, BOTTOM + 20.0),
            Anchor::Middle,
            Font::Plain,
            &tick.label,
        );
    }

    canvas.line(&[at(LEFT, BOTTOM), at(RIGHT, BOTTOM)], INK, 1.0);
    let middle = f64::midpoint(LEFT, RIGHT);
    canvas.text(at(middle, HEIGHT - 14.0), Anchor::Middle, Font::Plain, name);
}

fn draw_series(canvas: &mut Canvas, points: &[Point], index: usize) {
    canvas.line(points, colour(index), 2.0);
    if points.len() <= MAX_MARKS {
        for point in points {
            canvas.mark(*point, index);
        }
    }
}
