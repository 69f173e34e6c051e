//! The only code that writes SVG. Coordinates are pixels from the top left corner.

pub(super) const INK: &str = "#333333";
pub(super) const FAINT_INK: &str = "#666666";
pub(super) const GRID: &str = "#dddddd";

/// People who confuse red and green can tell the first seven apart.
const COLOURS: [&str; 9] = [
    "#0b5fa5", "#c8500a", "#5b8c1a", "#8a3ffc", "#7a7a7a", "#b0087f", "#00897b", "#7fb2d9",
    "#e39a6b",
];

/// Returns the colour of the series with this index.
pub(super) fn colour(index: usize) -> &'static str {
    COLOURS[index % COLOURS.len()]
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Point {
    pub(super) x: f64,
    pub(super) y: f64,
}

pub(super) fn at(x: f64, y: f64) -> Point {
    Point { x, y }
}

/// Which part of a text lies at its position.
#[derive(Debug, Clone, Copy)]
pub(super) enum Anchor {
    Start,
    Middle,
    End,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Font {
    Title,
    Bold,
    Plain,
    /// For remarks.
    Faint,
    /// For the name of a vertical axis.
    Upwards,
}

pub(super) struct Canvas {
    svg: String,
}

impl Canvas {
    pub(super) fn new(width: f64, height: f64, font_size: u32) -> Self {
        let mut canvas = Self { svg: String::new() };
        canvas.add(&format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" \
             width=\"{width}\" height=\"{height}\" font-family=\"sans-serif\" font-size=\"{font_size}\">"
        ));
        canvas.rectangle(at(0.0, 0.0), width, height, "#ffffff");
        canvas
    }

    pub(super) fn finish(mut self) -> String {
        self.add("</svg>");
        self.svg
    }

    /// `position` lies on the baseline.
    pub(super) fn text(&mut self, position: Point, anchor: Anchor, font: Font, text: &str) {
        let Point { x, y } = position;
        let anchor = match anchor {
            Anchor::Start => "start",
            Anchor::Middle => "middle",
            Anchor::End => "end",
        };
        let style = match font {
            Font::Title => r#" font-size="16" font-weight="bold""#.to_owned(),
            Font::Bold => r#" font-weight="bold""#.to_owned(),
            Font::Plain => String::new(),
            Font::Faint => format!(r#" fill="{FAINT_INK}""#),
            Font::Upwards => format!(r#" transform="rotate(-90 {x:.1} {y:.1})""#),
        };

        let text = escape(text);
        self.add(&format!(
            r#"<text x="{x:.1}" y="{y:.1}" text-anchor="{anchor}"{style}>{text}</text>"#
        ));
    }

    pub(super) fn line(&mut self, points: &[Point], colour: &str, width: f64) {
        self.polyline(
            points,
            &format!(r#"stroke="{colour}" stroke-width="{width}""#),
        );
    }

    /// `dashes` has the lengths of a dash and of a gap, or is `none`.
    pub(super) fn dashed_line(&mut self, points: &[Point], colour: &str, dashes: &str) {
        let style = format!(r#"stroke="{colour}" stroke-width="2" stroke-dasharray="{dashes}""#);
        self.polyline(points, &style);
    }

    /// Draws the range of some values as a pale bar.
    pub(super) fn range(&mut self, ends: [Point; 2], colour: &str) {
        let style = format!(r#"stroke="{colour}" stroke-width="6" stroke-opacity="0.25""#);
        self.polyline(&ends, &style);
    }

    pub(super) fn dot(&mut self, centre: Point, colour: &str, fill: &str) {
        let Point { x, y } = centre;
        self.add(&format!(
            r#"<circle cx="{x:.1}" cy="{y:.1}" r="3" stroke="{colour}" fill="{fill}"/>"#
        ));
    }

    fn polyline(&mut self, points: &[Point], style: &str) {
        let points: Vec<String> = points
            .iter()
            .map(|Point { x, y }| format!("{x:.1},{y:.1}"))
            .collect();
        self.add(&format!(
            r#"<polyline points="{}" fill="none" {style}/>"#,
            points.join(" ")
        ));
    }

    pub(super) fn rectangle(&mut self, top_left: Point, width: f64, height: f64, colour: &str) {
        let Point { x, y } = top_left;
        self.add(&format!(
            r#"<rect x="{x:.1}" y="{y:.1}" width="{width:.1}" height="{height:.1}" fill="{colour}"/>"#
        ));
    }

    /// Draws the mark of the series with this index. The shapes differ, for prints without colour.
    pub(super) fn mark(&mut self, centre: Point, index: usize) {
        let Point { x, y } = centre;
        let colour = colour(index);
        match index % 3 {
            0 => self.add(&format!(
                r#"<circle cx="{x:.1}" cy="{y:.1}" r="4.5" fill="{colour}"/>"#
            )),
            1 => self.rectangle(at(x - 4.0, y - 4.0), 8.0, 8.0, colour),
            _ => self.add(&format!(
                r#"<path d="M{x:.1} {:.1}l5 9h-10z" fill="{colour}"/>"#,
                y - 5.5
            )),
        }
    }

    /// Lists the series below each other, each with its mark.
    pub(super) fn legend<'a>(&mut self, top_left: Point, names: impl Iterator<Item = &'a str>) {
        for (index, name) in names.enumerate() {
            let y = top_left.y + 10.0 + index as f64 * 22.0;
            self.mark(at(top_left.x, y - 4.0), index);
            self.text(at(top_left.x + 14.0, y), Anchor::Start, Font::Plain, name);
        }
    }

    /// Places a finished picture at the left edge.
    pub(super) fn picture(&mut self, top: f64, svg: &str) {
        self.add(&format!("<g transform=\"translate(0 {top})\">\n{svg}</g>"));
    }

    fn add(&mut self, element: &str) {
        self.svg.push_str(element);
        self.svg.push('\n');
    }
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}
