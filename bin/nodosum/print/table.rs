//! Formats rows: tables for people, and JSON or TSV for programs.
//!
//! A [`Column`] takes one [`Cell`] from each row. Programs get plain numbers, such as `0.0004`.
//! People get numbers with a unit, such as `0.40 ms`.
//!
//! Text from other nodes can contain characters that control the terminal. Therefore all formats
//! except JSON use [`clean`] to escape these characters.

use std::{cell::LazyCell, fmt::Display, iter, slice};

use nodosum::unversioned::{
    bytes, clean,
    json::{self, Seconds},
};
use serde::Serialize;

use super::paint::Paint;

/// The values of `--output`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    /// Aligned columns for people
    #[default]
    Table,
    /// A table with more columns
    Wide,
    /// One JSON object
    Json,
    /// One JSON object for each row
    Jsonl,
    /// Tab-separated; numbers are plain seconds or bytes
    Tsv,
    /// Names only
    Name,
}

impl Format {
    pub(crate) fn is_table(self) -> bool {
        matches!(self, Self::Table | Self::Wide)
    }
}

/// The flags that choose the format of the output. The default is a table with a header row.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct Layout {
    /// table, wide, json, jsonl, tsv or name
    #[arg(short, long, value_enum, default_value_t)]
    #[arg(
        value_name = "FORMAT",
        hide_default_value = true,
        hide_possible_values = true
    )]
    pub(crate) output: Format,
    /// Omit the header row
    #[arg(long)]
    pub(crate) no_header: bool,
}

/// One value of a row.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Cell {
    Missing,
    Text(String),
    Seconds(Seconds),
    Bytes(u64),
}

/// Returns a cell that has the same text for people and for programs.
pub(crate) fn cell(value: impl Display) -> Cell {
    Cell::Text(value.to_string())
}

impl Cell {
    pub(crate) fn optional(value: Option<impl Display>) -> Self {
        value.map_or(Self::Missing, cell)
    }

    pub(crate) fn seconds(value: Option<Seconds>) -> Self {
        value.map_or(Self::Missing, Self::Seconds)
    }

    /// Returns a cell with the values separated by commas.
    pub(crate) fn list(values: impl IntoIterator<Item = impl Display>) -> Self {
        Self::Text(join(values, ","))
    }

    /// Returns the text for people.
    pub(crate) fn readable(&self) -> String {
        match self {
            Self::Missing => "-".to_owned(),
            Self::Text(text) => clean(text),
            Self::Seconds(seconds) => seconds.to_string(),
            Self::Bytes(count) => bytes(*count),
        }
    }

    /// Returns the text for programs.
    fn plain(&self) -> String {
        match self {
            Self::Missing => String::new(),
            Self::Text(text) => clean(text),
            Self::Seconds(seconds) => seconds.0.as_secs_f64().to_string(),
            Self::Bytes(count) => count.to_string(),
        }
    }
}

pub(crate) fn join(values: impl IntoIterator<Item = impl Display>, separator: &str) -> String {
    let texts: Vec<String> = values.into_iter().map(|value| value.to_string()).collect();
    texts.join(separator)
}

/// One column of a table whose rows have the type `T`.
pub(crate) struct Column<T> {
    title: &'static str,
    /// The title in TSV. It is the key of the same value in JSON.
    key: &'static str,
    value: fn(&T) -> Cell,
    shown: Option<fn(&T) -> String>,
    min_width: usize,
    is_wide: bool,
    is_number: bool,
    is_state: bool,
}

impl<T> Column<T> {
    pub(crate) fn has_title(&self, title: &str) -> bool {
        self.title == title
    }

    pub(crate) const fn text(
        title: &'static str,
        key: &'static str,
        value: fn(&T) -> Cell,
    ) -> Self {
        Self {
            title,
            key,
            value,
            shown: None,
            min_width: 0,
            is_wide: false,
            is_number: false,
            is_state: false,
        }
    }

    /// Creates a column that tables align to the right.
    pub(crate) const fn number(
        title: &'static str,
        key: &'static str,
        value: fn(&T) -> Cell,
    ) -> Self {
        Self {
            is_number: true,
            ..Self::text(title, key, value)
        }
    }

    /// Creates a column in which words such as `dead` have a colour. Other columns have none,
    /// because a node can have that name too.
    pub(crate) const fn state(
        title: &'static str,
        key: &'static str,
        value: fn(&T) -> Cell,
    ) -> Self {
        Self {
            is_state: true,
            ..Self::text(title, key, value)
        }
    }

    /// Creates a column for a command that prints no table.
    pub(crate) const fn tsv(key: &'static str, value: fn(&T) -> Cell) -> Self {
        Self::text(key, key, value)
    }

    /// Hides the column in the normal table. `-o wide` and TSV show the column.
    pub(crate) const fn wide(self) -> Self {
        Self {
            is_wide: true,
            ..self
        }
    }

    /// Reserves room, so that rows stay aligned although they are printed one at a time.
    pub(crate) const fn min_width(self, min_width: usize) -> Self {
        Self { min_width, ..self }
    }

    /// Sets the function that formats this column's cells in tables. TSV and JSON show the plain
    /// value.
    pub(crate) const fn shown(self, text: fn(&T) -> String) -> Self {
        Self {
            shown: Some(text),
            ..self
        }
    }

    /// Returns the text of the cell in a table.
    pub(crate) fn text_of(&self, row: &T) -> String {
        match self.shown {
            Some(shown) => clean(&shown(row)),
            None => (self.value)(row).readable(),
        }
    }
}

/// A row in the format JSONL.
#[derive(Serialize)]
struct Line<'a, T> {
    schema: u32,
    #[serde(flatten)]
    row: &'a T,
}

/// Returns the output of a command in the selected format.
///
/// - With `-o json`, the output is `whole`.
/// - With `-o name`, the output contains the value of the first column of each row.
/// - With all other formats, the output contains the `rows`.
pub(crate) fn render<T: Serialize>(
    layout: Layout,
    columns: &[Column<T>],
    rows: &[T],
    whole: &impl Serialize,
) -> String {
    match layout.output {
        Format::Table | Format::Wide => table(layout, columns, rows),
        Format::Tsv => tsv(layout, columns, rows),
        Format::Name => rows
            .iter()
            .map(|row| (columns[0].value)(row).readable() + "\n")
            .collect(),
        Format::Json => json::line(whole),
        Format::Jsonl => rows
            .iter()
            .map(|row| {
                json::line(&Line {
                    schema: json::SCHEMA,
                    row,
                })
            })
            .collect(),
    }
}

/// Like [`render`], for an answer that is a single row and has the key `schema` itself.
pub(crate) fn render_one<T: Serialize>(layout: Layout, columns: &[Column<T>], row: &T) -> String {
    match layout.output {
        Format::Jsonl => json::line(row),
        _ => render(layout, columns, slice::from_ref(row), row),
    }
}

pub(crate) fn table<T>(layout: Layout, columns: &[Column<T>], rows: &[T]) -> String {
    let columns: Vec<_> = columns
        .iter()
        .filter(|column| layout.output == Format::Wide || !column.is_wide)
        .collect();
    let cells = rows
        .iter()
        .map(|row| columns.iter().map(|column| column.text_of(row)).collect());

    let lines = align(&columns, cells);
    let shown = if layout.no_header {
        &lines[1..]
    } else {
        &lines
    };

    let mut text = String::with_capacity(shown.iter().map(String::len).sum());
    for line in shown {
        text += line.trim_end();
        text.push('\n');
    }
    text
}

fn tsv<T>(layout: Layout, columns: &[Column<T>], rows: &[T]) -> String {
    let mut text = String::new();
    if !layout.no_header {
        text += &join(columns.iter().map(|column| column.key), "\t");
        text.push('\n');
    }
    for row in rows {
        text += &join(
            columns.iter().map(|column| (column.value)(row).plain()),
            "\t",
        );
        text.push('\n');
    }
    text
}

/// What separates two columns.
const GAP: &str = "  ";

/// Returns the lines of a table with aligned columns. The first line contains the titles.
///
/// The lines can end with spaces. If a row has fewer cells than the table has columns, its line
/// ends early, and the caller can add other text there.
pub(crate) fn align<T>(
    columns: &[&Column<T>],
    rows: impl Iterator<Item = Vec<String>>,
) -> Vec<String> {
    let titles = columns.iter().map(|column| column.title.to_owned());
    let lines: Vec<Vec<String>> = iter::once(titles.collect()).chain(rows).collect();

    let mut widths: Vec<usize> = columns.iter().map(|column| column.min_width).collect();
    for line in &lines {
        for (width, cell) in widths.iter_mut().zip(line) {
            *width = cell.chars().count().max(*width);
        }
    }

    // This asks the system, which a command that prints row by row would do for each.
    let paint = LazyCell::new(Paint::stdout);
    let line_width = widths.iter().map(|width| width + GAP.len()).sum();
    let mut aligned = Vec::new();
    for line in lines {
        let mut text = String::with_capacity(line_width);
        for ((cell, column), width) in line.into_iter().zip(columns).zip(&widths) {
            let pad = iter::repeat_n(' ', width - cell.chars().count());
            let cell = if column.is_state {
                paint.state(&cell)
            } else {
                cell
            };
            if column.is_number {
                text.extend(pad);
                text += &cell;
            } else {
                text += &cell;
                text.extend(pad);
            }
            text += GAP;
        }
        aligned.push(text);
    }
    aligned
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[derive(Serialize)]
    struct Pet {
        name: &'static str,
        age_seconds: Seconds,
    }

    const COLUMNS: [Column<Pet>; 2] = [
        Column::text("NAME", "name", |pet| cell(pet.name)),
        Column::number("AGE", "age_seconds", |pet| Cell::Seconds(pet.age_seconds)),
    ];

    fn rendered(output: Format, no_header: bool) -> String {
        let pets = [("a", 410), ("long\t\x1b[2J", 90_000_000)].map(|(name, micros)| Pet {
            name,
            age_seconds: Seconds(Duration::from_micros(micros)),
        });
        render(Layout { output, no_header }, &COLUMNS, &pets, &"whole")
    }

    #[test]
    fn a_table_aligns_and_escapes_its_cells() {
        let expected = "NAME                    AGE\n\
                        a                   0.41 ms\n\
                        long\\u{9}\\u{1b}[2J   1m 30s\n";
        assert_eq!(rendered(Format::Table, false), expected);
        assert_eq!(rendered(Format::Table, true).lines().count(), 2);
    }

    #[test]
    fn programs_get_base_units_and_the_keys_of_json() {
        assert_eq!(
            rendered(Format::Tsv, false),
            "name\tage_seconds\na\t0.00041\nlong\\u{9}\\u{1b}[2J\t90\n"
        );
        assert!(
            rendered(Format::Jsonl, false).starts_with(
                "{\"schema\":1,\"name\":\"a\",\"age_seconds\":0.00041}\n{\"schema\":1,"
            )
        );
        assert_eq!(rendered(Format::Json, false), "\"whole\"\n");
        assert_eq!(rendered(Format::Name, false), "a\nlong\\u{9}\\u{1b}[2J\n");
    }

    #[test]
    fn text_that_reorders_or_hides_itself_is_spelled_out() {
        assert_eq!(clean("päß ✓"), "päß ✓");
        assert_eq!(
            clean("\u{202e}live\u{2066}\u{200b}\u{feff}"),
            "\\u{202e}live\\u{2066}\\u{200b}\\u{feff}"
        );
        assert_eq!(clean("a\r\n\u{9b}"), "a\\u{d}\\u{a}\\u{9b}");
    }
}
