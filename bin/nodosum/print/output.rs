//! Prints the results of commands: tables for people, and JSON or TSV for programs.
//!
//! Each row is a JSON object, and each column shows the value of one key. Programs get plain numbers, such as `0.0004`.
//! People get numbers with a unit, such as `0.40 ms`. The suffix of the key determines the unit. For example, the value
//! of `rtt_seconds` is a number of seconds.
//!
//! Text from other nodes can contain characters that control the terminal. Therefore all formats except JSON use
//! [`clean`] to escape these characters.

use std::{
    io::{self, IsTerminal as _, Write as _},
    iter,
    sync::OnceLock,
    thread,
    time::Duration,
};

use clap::ColorChoice;
use nodosum::unversioned::json::Json;
pub(crate) use nodosum::unversioned::{bytes, clean, duration, plural};
use serde_json::Value;

use crate::{
    args::{Read, Watch},
    print::{Exit, Failure},
};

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

/// One column of a table. Each cell shows one value from the JSON object of the row.
pub(crate) struct Column {
    /// Spaces at the start or the end of the title make the column wider. A command that prints its rows one at a time
    /// adds such spaces to keep the rows aligned.
    title: &'static str,
    /// The key of this column's value in the JSON object of a row. TSV also uses it as the column
    /// title. The key can name a nested value: if the row has no `members_alive`, the column shows
    /// `members.alive`.
    key: &'static str,
    /// If this field is true, the normal table does not contain the column. `-o wide` and TSV always show the column.
    wide: bool,
    right: bool,
    /// Formats the cell for table output. With `None`, the cell shows the value with its unit.
    shown: Option<fn(&Json) -> String>,
}

impl Column {
    pub(crate) const fn text(title: &'static str, key: &'static str) -> Self {
        Self {
            title,
            key,
            wide: false,
            right: false,
            shown: None,
        }
    }

    /// Creates a column of numbers. Tables align the numbers to the right.
    pub(crate) const fn number(title: &'static str, key: &'static str) -> Self {
        let mut column = Self::text(title, key);
        column.right = true;
        column
    }

    /// Hides the column in the normal table. `-o wide` and TSV show the column.
    pub(crate) const fn wide(mut self) -> Self {
        self.wide = true;
        self
    }

    /// Sets the function that formats this column's cells in tables. TSV and JSON show the plain value.
    pub(crate) const fn shown(mut self, text: fn(&Json) -> String) -> Self {
        self.shown = Some(text);
        self
    }

    /// Returns the text of the cell in a table.
    pub(crate) fn cell(&self, row: &Json) -> String {
        match self.shown {
            Some(shown) => clean(&shown(row)),
            None => readable(row, self.key),
        }
    }
}

/// The flags that choose the format of the output. The default is a table with a header row.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct Layout {
    /// table, wide, json, jsonl, tsv or name
    #[arg(short, long, value_enum, default_value_t)]
    #[arg(value_name = "FORMAT", hide_default_value = true)]
    pub(crate) output: Format,
    /// Leave out the header row
    #[arg(long)]
    pub(crate) no_header: bool,
}

/// Returns the output of a command in the selected format.
///
/// - With `-o json`, the output is `whole`.
/// - With `-o name`, the output contains the value of the first column of each row.
/// - With all other formats, the output contains the `rows`.
pub(crate) fn render(layout: Layout, columns: &[Column], rows: &[Json], whole: &Json) -> String {
    let name = columns.first().map_or("", |column| column.key);
    match layout.output {
        Format::Table | Format::Wide => {
            let is_shown = |column: &&Column| layout.output == Format::Wide || !column.wide;
            let columns: Vec<_> = columns.iter().filter(is_shown).collect();
            let cells = |row| columns.iter().map(|column| column.cell(row)).collect();
            let lines = table(&columns, rows.iter().map(cells));
            let lines = lines.iter().skip(usize::from(layout.no_header));
            lines.map(|line| format!("{}\n", line.trim_end())).collect()
        }
        Format::Tsv => {
            let header = columns.iter().map(|column| column.key.to_owned());
            let header = (!layout.no_header).then(|| header.collect());
            let cells = rows.iter().map(|row| {
                let cell = |column: &Column| clean(&plain_cell(row, column.key));
                columns.iter().map(cell).collect()
            });
            let lines = header.into_iter().chain(cells);
            let lines = lines.map(|line: Vec<String>| line.join("\t") + "\n");
            lines.collect()
        }
        Format::Name => rows.iter().map(|row| readable(row, name) + "\n").collect(),
        Format::Json => format!("{whole}\n"),
        Format::Jsonl => {
            let lines = rows.iter().map(|row| {
                let mut line = Json::object().with("schema", 1);
                line.complete(row.clone());
                format!("{line}\n")
            });
            lines.collect()
        }
    }
}

/// Returns the value of `key`. If `object` has no such key, `key` can name a value in an inner object. For example,
/// `members_alive` means the value of `alive` in the inner object `members`.
fn value<'a>(object: &'a Json, key: &str) -> &'a Json {
    match key.split_once('_') {
        Some((outer, inner)) if object[key].is_null() => &object[outer][inner],
        _ => &object[key],
    }
}

/// Returns a table cell as machine-readable text. Numbers have no suffix such as `ms` or `KiB`.
///
/// A payload can contain bytes that are not valid text. The object then contains the bytes as hexadecimal digits under
/// the key `payload_hex`. In this case, the result is `0x` and these digits.
pub(crate) fn plain_cell(object: &Json, key: &str) -> String {
    match object[&*format!("{key}_hex")].as_str() {
        Some(digits) => format!("0x{digits}"),
        None => plain(value(object, key)),
    }
}

fn plain(value: &Json) -> String {
    match value {
        Json::Leaf(Value::Null) => String::new(),
        Json::Leaf(Value::String(text)) => text.clone(),
        // Formats a float as Rust does: 90.0 becomes `90`, where JSON would show `90.0`.
        Json::Leaf(value) => match value.as_f64().filter(|_| value.is_f64()) {
            Some(number) => number.to_string(),
            None => value.to_string(),
        },
        Json::List(values) => values.iter().map(plain).collect::<Vec<_>>().join(","),
        Json::Object(fields) => {
            let pairs = fields.iter();
            let pairs = pairs.map(|(key, value)| format!("{key}={}", plain(value)));
            pairs.collect::<Vec<_>>().join(",")
        }
    }
}

/// Formats the value of `key` so that people can read it easily. If the key ends in `_seconds` or `_bytes`, the text
/// includes a unit of measurement, such as `ms` or `KiB`.
pub(crate) fn readable(object: &Json, key: &str) -> String {
    let value = value(object, key);
    let seconds = value.as_f64();
    let seconds = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    match value.as_u64() {
        _ if value.is_null() => "-".to_owned(),
        _ if key.ends_with("_seconds") => seconds.map_or_else(|| "-".to_owned(), duration),
        Some(number) if key.ends_with("_bytes") => bytes(number),
        _ => clean(&plain(value)),
    }
}

/// Returns the lines of a table with aligned columns. The first line contains the titles.
///
/// The lines can end with spaces. If a row has fewer cells than the table has columns, its line ends early, and the
/// caller can add other text there.
pub(crate) fn table(columns: &[&Column], rows: impl Iterator<Item = Vec<String>>) -> Vec<String> {
    let paint = Paint::stdout();
    let titles = columns.iter().map(|column| column.title.to_owned());
    let lines: Vec<Vec<String>> = iter::once(titles.collect()).chain(rows).collect();
    let width = |index: usize| {
        let cells = lines.iter().filter_map(|line| line.get(index));
        cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
    };
    let widths: Vec<_> = (0..columns.len()).map(width).collect();
    let aligned = lines.iter().map(|line| {
        let mut text = String::new();
        for ((cell, column), width) in line.iter().zip(columns).zip(&widths) {
            let pad = " ".repeat(width.saturating_sub(cell.chars().count()));
            // Adds colours only to the columns that show a state. Otherwise, the name of a node called `dead` would be
            // red.
            let cell = match column.title.trim() {
                "STATUS" | "STATE" | "CONN" => paint.state(cell),
                _ => cell.clone(),
            };
            text += &match column.right {
                true => format!("{pad}{cell}  "),
                false => format!("{cell}{pad}  "),
            };
        }
        text
    });
    aligned.collect()
}

impl Failure {
    /// Returns the error message and the hint. The words `error:` and `hint:` have a colour.
    pub(crate) fn painted(&self, paint: Paint) -> String {
        let text = self.to_string();
        let lines = text.split_inclusive('\n');
        let painted = lines.map(|line| match line.split_once(':') {
            Some(("error", rest)) => format!("{}{rest}", paint.red("error:")),
            Some(("hint", rest)) => format!("{}{rest}", paint.yellow("hint:")),
            _ => line.to_owned(),
        });
        painted.collect()
    }
}

/// Formats the answer of a node with [`render`], and prints it.
pub(crate) fn show(
    read: &Read,
    columns: &[Column],
    rows: &[Json],
    whole: &Json,
) -> Result<Exit, Failure> {
    print(&render(read.layout, columns, rows, whole))
}

/// Moves the cursor to the top left corner and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[J";

/// Calls `once` and prints the returned text. With `--watch`, this function repeats these two steps until `once`
/// returns an error.
///
/// On a terminal, each new table replaces the old table. In a file or a pipe, an empty line separates the tables.
pub(crate) fn watch(
    watch: &Watch,
    mut once: impl FnMut() -> Result<(String, Exit), Failure>,
) -> Result<Exit, Failure> {
    let for_people = matches!(watch.read.layout.output, Format::Table | Format::Wide);
    let redraws = watch.interval.is_some() && for_people && is_terminal();
    let mut before = if redraws { CLEAR } else { "" };
    loop {
        let (text, exit) = once()?;
        print(&format!("{before}{text}"))?;
        let Some(interval) = watch.interval else {
            return Ok(exit);
        };
        if for_people && !redraws {
            before = "\n";
        }
        // If the user presses Ctrl-C during this pause, the process ends.
        thread::sleep(interval);
    }
}

/// Writes text or bytes to standard output and flushes the output. Returns [`Exit::Done`] on success. Most commands end
/// with this call, and can return its result as their own.
pub(crate) fn print(output: &(impl AsRef<[u8]> + ?Sized)) -> Result<Exit, Failure> {
    write(output).map(|()| Exit::Done).map_err(Failure::output)
}

pub(crate) fn write(output: &(impl AsRef<[u8]> + ?Sized)) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(output.as_ref())?;
    stdout.flush()
}

/// Writes a human-readable note to standard error. Ignores write errors, because a lost note does not make the command
/// fail.
pub(crate) fn note(text: &str) {
    let _ = writeln!(io::stderr().lock(), "{text}");
}

/// Returns true if standard output is a terminal.
pub(crate) fn is_terminal() -> bool {
    io::stdout().is_terminal()
}

static COLOUR: OnceLock<ColorChoice> = OnceLock::new();

/// Sets the value of `--color` for all output of this process. Only the first call has an effect.
pub(crate) fn set_colour(colour: ColorChoice) {
    let _ = COLOUR.set(colour);
}

/// Adds colours to text. If colours are off, the text does not change. They are off in `Paint::default()`.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Paint {
    colour: bool,
}

impl Paint {
    pub(crate) fn stdout() -> Self {
        Self::of(is_terminal())
    }

    pub(crate) fn stderr() -> Self {
        Self::of(io::stderr().is_terminal())
    }

    /// Decides whether the output has colours. `--color` has the highest priority. Three environment variables follow,
    /// in this order: `NO_COLOR` turns colours off, `CLICOLOR_FORCE` turns colours on, and `TERM=dumb` turns colours
    /// off. Without these settings, the output has colours only on a terminal.
    fn of(terminal: bool) -> Self {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        let colour = match COLOUR.get().copied().unwrap_or_default() {
            ColorChoice::Always => true,
            ColorChoice::Never => false,
            ColorChoice::Auto => wants_colour(variable, terminal),
        };
        Self { colour }
    }

    pub(crate) fn bold(self, text: &str) -> String {
        self.wrap("1", text)
    }

    pub(crate) fn dim(self, text: &str) -> String {
        self.wrap("2", text)
    }

    pub(crate) fn yellow(self, text: &str) -> String {
        self.wrap("33", text)
    }

    /// Returns `word` in the colour for this state or log level. For example, `alive` is green and `dead` is red.
    pub(crate) fn state(self, word: &str) -> String {
        let code = match word.trim() {
            "alive" | "established" | "up" | "ok" | "ready" | "PASS" | "INFO" => "32",
            "suspect" | "handshaking" | "draining" | "warn" | "WARN" => "33",
            "dead" | "down" | "fail" | "ERROR" => "1;31",
            "left" => "2",
            "DEBUG" => "34",
            "TRACE" => "36",
            _ => return word.to_owned(),
        };
        self.wrap(code, word)
    }

    pub(crate) fn red(self, text: &str) -> String {
        self.wrap("1;31", text)
    }

    fn wrap(self, code: &str, text: &str) -> String {
        match self.colour {
            true => format!("\x1b[{code}m{text}\x1b[0m"),
            false => text.to_owned(),
        }
    }
}

fn wants_colour(
    variable: impl Fn(&'static str) -> Option<std::ffi::OsString>,
    terminal: bool,
) -> bool {
    let is_forced = variable("CLICOLOR_FORCE").is_some_and(|value| value != "0");
    let is_dumb = variable("TERM").is_some_and(|term| term == "dumb");
    variable("NO_COLOR").is_none() && (is_forced || terminal && !is_dumb)
}

#[cfg(test)]
mod tests {
    use super::*;

    const COLUMNS: [Column; 2] = [
        Column::text("NAME", "name"),
        Column::number("AGE", "age_seconds"),
    ];

    fn rendered(output: Format, no_header: bool) -> String {
        let pets = [
            Json::object()
                .with("name", "a")
                .with("age_seconds", 0.000_41),
            Json::object()
                .with("name", "long\t\x1b[2J")
                .with("age_seconds", 90.0),
        ];
        let whole = "whole".into();
        let layout = Layout { output, no_header };
        render(layout, &COLUMNS, &pets, &whole)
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

    #[test]
    fn colour_follows_the_usual_variables_in_their_order() {
        let wants = |set: &[(&str, &str)], terminal| {
            wants_colour(
                |name| {
                    set.iter()
                        .find(|(key, _)| *key == name)
                        .map(|(_, value)| value.into())
                },
                terminal,
            )
        };
        assert!(wants(&[], true));
        assert!(!wants(&[], false));
        assert!(!wants(&[("NO_COLOR", "1"), ("CLICOLOR_FORCE", "1")], true));
        assert!(wants(&[("CLICOLOR_FORCE", "1")], false));
        assert!(!wants(&[("TERM", "dumb")], true));
    }
}
