//! Reads and writes configuration files. A configuration file contains the settings of a node in
//! the TOML format.
//!
//! If the file contains a mistake, nodosum refuses the whole file. The error message shows the
//! mistakes with their line numbers.

use std::{fmt::Write as _, path::Path};

use clap::Arg;
use log::Level;
use toml::de::{DeTable, DeValue};

use crate::{
    args::{
        Run,
        flags::{Setting, check_values, flags, is_many},
        variable,
    },
    pipes,
    print::{Failure, clean, note},
    serve::logging::between_lines,
};

/// The maximum size of a configuration file, in bytes. It limits the memory use if the user gives
/// the path of a huge file by mistake.
pub(crate) const MAX_FILE_BYTES: u64 = 1024 * 1024;

/// The maximum number of mistakes in one error message.
const MAX_MISTAKES: usize = 20;

/// How similar a known key must be to an unknown one, so that the error message suggests it. This
/// is the Jaro-Winkler similarity: 0 for completely different keys, 1 for equal keys.
const ALIKE: f64 = 0.75;

pub(crate) fn read(path: &Path) -> Result<Vec<Setting>, Failure> {
    let text = pipes::read_text(path, MAX_FILE_BYTES).map_err(|error| {
        Failure::configuration(format!("cannot read {}: {error}", path.display()))
            .hint("'nodosum config init' writes one to begin with")
    })?;

    let shown = path.display();
    let mut entries = parse(&text).map_err(|mistakes| {
        let lines = mistakes
            .iter()
            .map(|(line, what)| format!("{shown}:{line}: {}", clean(what)));
        Failure::configuration(lines.collect::<Vec<_>>().join("\nerror: "))
            .hint("'nodosum config init' prints every key with its meaning")
    })?;

    for entry in &mut entries {
        entry.origin = format!("{shown}:{}", entry.origin);
        if entry.values.concat().contains(char::REPLACEMENT_CHARACTER) {
            return Err(Failure::configuration(format!(
                "{}: {} has a character that is not text; save the file as UTF-8",
                entry.origin, entry.key
            )));
        }
    }
    if text.lines().any(|line| line.trim().starts_with("[tags]"))
        && let Some(tags) = entries.iter().find(|entry| entry.key == "tags")
    {
        warn_of_settings_among(tags);
    }
    Ok(entries)
}

/// A setting that somebody appends to a file with a `[tags]` table becomes a tag.
fn warn_of_settings_among(tags: &Setting) {
    let flags = flags();
    for tag in tags.values.iter().filter_map(|tag| tag.split('=').next()) {
        if flags.iter().any(|arg| arg.get_id() == tag) {
            let at = &tags.origin;
            let hint = format!("hint: {tag} below {at} is a tag; settings belong above [tags]\n");
            note(between_lines(Level::Warn, &hint).trim_end());
        }
    }
}

/// The line number and the description of a mistake.
type Mistake = (usize, String);

/// Parses the text of a configuration file. The `origin` of each returned entry contains only the
/// line number, because this function does not know the path of the file.
fn parse(text: &str) -> Result<Vec<Setting>, Vec<Mistake>> {
    let line_at = |at: usize| {
        let before = text.as_bytes().get(..at).unwrap_or_default();
        before.iter().filter(|byte| **byte == b'\n').count() + 1
    };
    let table = DeTable::parse(text).map_err(|error| {
        let line = line_at(error.span().unwrap_or_default().start);
        let corrected = text.lines().nth(line - 1).and_then(with_quotes);
        vec![(
            line,
            corrected.unwrap_or_else(|| error.message().to_owned()),
        )]
    })?;

    let flags = flags();
    let mut rows: Vec<_> = table.get_ref().iter().collect();
    rows.sort_by_key(|(name, _)| name.span().start);

    let mut entries = Vec::new();
    let mut mistakes = Vec::new();
    for (name, value) in rows {
        let line = line_at(name.span().start);
        match entry(name.get_ref(), value.get_ref(), line, &flags) {
            Ok(entry) => entries.push(entry),
            Err(what) => mistakes.push((line, what)),
        }
        if mistakes.len() >= MAX_MISTAKES {
            break;
        }
    }

    if !mistakes.is_empty() {
        return Err(mistakes);
    }
    Ok(entries)
}

/// Checks whether the only mistake in `line` is a value without quotes, as in `node = n1`. If so,
/// returns an error message that shows the corrected line. Otherwise returns `None`.
fn with_quotes(line: &str) -> Option<String> {
    let (key, value) = line.split_once('=')?;
    let value = value.split('#').next()?.trim();
    if value.starts_with('{') || (value.starts_with('[') && !value.ends_with(']')) {
        return None;
    }

    let quoted = |text: &str| match text.trim() {
        text if text.starts_with(['"', '\'']) => text.to_owned(),
        text => toml_text(text.trim_matches(['“', '”', '„', '‘', '’', '«', '»'])),
    };
    let corrected = match value
        .strip_prefix('[')
        .and_then(|list| list.strip_suffix(']'))
    {
        Some(list) => {
            let values: Vec<_> = list.split(',').map(quoted).collect();
            format!("[{}]", values.join(", "))
        }
        None => quoted(value),
    };

    // Suggests the correction only if quotes fix the line: the value must be invalid TOML without
    // them, and valid with them.
    let is_toml = |value: &str| DeTable::parse(&format!("value = {value}")).is_ok();
    let is_unquoted = !value.is_empty() && !is_toml(value) && is_toml(&corrected);
    is_unquoted.then(|| format!("text needs quotes like these: {} = {corrected}", key.trim()))
}

/// Checks one key of the file and its value. If there is a mistake, this function returns a
/// description of the mistake.
fn entry(name: &str, value: &DeValue<'_>, line: usize, flags: &[Arg]) -> Result<Setting, String> {
    let arg = flags
        .iter()
        .find(|arg| arg.get_id() == name)
        .ok_or_else(|| unknown(name, flags))?;
    let values = values(value, is_many(arg), name == "tags")
        .and_then(|values| check_values(arg, values))
        .map_err(|why| format!("{name}: {why}"))?;
    Ok(Setting::new(arg, line.to_string(), values))
}

fn unknown(name: &str, flags: &[Arg]) -> String {
    let keys = flags.iter().map(|arg| arg.get_id().as_str());
    let hint = nearest(name, keys).map(|key| format!("; did you mean {key:?}?"));
    format!("unknown key {name:?}{}", hint.unwrap_or_default())
}

/// Returns the known name that the user has probably meant by `name`.
pub(crate) fn nearest<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    known
        .map(|key| (strsim::jaro_winkler(name, key), key))
        .filter(|(likeness, _)| *likeness >= ALIKE)
        .max_by(|(a, _), (b, _)| a.total_cmp(b))
        .map(|(_, key)| key)
}

/// Converts a TOML value to the text that the user would type after the flag on the command line.
fn values(value: &DeValue<'_>, many: bool, is_tags: bool) -> Result<Vec<String>, String> {
    match value {
        DeValue::Array(list) if many => list.iter().map(|item| one(item.get_ref())).collect(),
        DeValue::Array(_) => Err("takes one value, not a list".to_owned()),
        DeValue::Table(table) if is_tags => {
            let tags = table.iter().map(|(key, value)| match value.get_ref() {
                DeValue::Array(_) => Err(format!("{key} is a list; settings belong above [tags]")),
                value => Ok(format!("{key}={}", one(value)?)),
            });
            tags.collect()
        }
        single => Ok(vec![one(single)?]),
    }
}

fn one(value: &DeValue<'_>) -> Result<String, String> {
    match value {
        DeValue::String(text) => Ok(text.to_string()),
        // TOML also has hexadecimal, octal and binary numbers.
        DeValue::Integer(number) => i128::from_str_radix(number.as_str(), number.radix())
            .map(|number| number.to_string())
            .map_err(|error| error.to_string()),
        DeValue::Float(number) => Ok(number.to_string()),
        DeValue::Boolean(truth) => Ok(truth.to_string()),
        DeValue::Datetime(_) => Err("a date is no value here; write it in quotes".to_owned()),
        DeValue::Array(_) | DeValue::Table(_) => Err("takes text".to_owned()),
    }
}

/// Returns the text of a configuration file that contains the settings in `rows`. If `origin` is
/// true, each line has a comment that shows where the value comes from.
pub(crate) fn to_toml(rows: &[Setting], origin: bool) -> String {
    let mut lines = String::new();
    let mut tags = String::new();
    for row in rows.iter().filter(|row| row.origin != "unset") {
        let from = if origin {
            format!("  # {}", clean(&row.origin))
        } else {
            String::new()
        };
        if row.key != "tags" {
            let value = toml_value(&row.values, row.many);
            let _ = writeln!(lines, "{} = {value}{from}", row.key);
            continue;
        }

        // The table `[tags]` must be at the end of the file. In TOML, all keys below a table header
        // belong to that table.
        tags = format!("\n[tags]{from}\n");
        for tag in &row.values {
            let (key, value) = crate::values::tag(tag).unwrap_or_default();
            let _ = writeln!(tags, "{} = {}", toml_text(&key), toml_text(&value));
        }
    }
    lines + &tags
}

fn toml_value(values: &[String], many: bool) -> String {
    let values: Vec<_> = values.iter().map(|value| toml_text(value)).collect();
    if many {
        format!("[{}]", values.join(", "))
    } else {
        values.concat()
    }
}

/// Returns `text` as a TOML string. Characters that could deceive a reader become TOML escapes,
/// which keep the value.
fn toml_text(text: &str) -> String {
    // A JSON string is also a valid TOML string.
    let quoted = serde_json::Value::from(text).to_string();

    let mut escaped = String::new();
    for c in quoted.chars() {
        let alone = c.to_string();
        if clean(&alone) == alone {
            escaped.push(c);
        } else {
            let _ = write!(escaped, "\\u{:04X}", u32::from(c));
        }
    }
    escaped
}

const TEMPLATE_HEAD: &str = "\
# Configuration of a nodosum node: nodosum run --config THIS-FILE
#
# Flags override environment variables (NODOSUM_BIND and so on), which override this file.
# Durations are text with a unit, such as \"250ms\" or \"7d\". Paths are relative to the working directory.
# SIGHUP reloads the certificates, the deny-list, seeds, tags and log. Other changes need a restart.
# 'nodosum config check FILE' validates it, 'nodosum config show --origin' prints the effective settings.
";

/// The example is an inline table. With a `[tags]` header, every key that the user appends to the
/// file would become a tag.
const TEMPLATE_TAGS: &str = "
# Tags of this node (NODOSUM_TAG, separated by commas)
#tags = { zone = \"a\" }
";

/// Returns the text of a new configuration file. The text explains each key and shows its default
/// value or an example. All keys are commented out.
pub(crate) fn template() -> String {
    let mut out = TEMPLATE_HEAD.to_owned();
    for arg in flags().iter().filter(|arg| arg.get_id() != "tags") {
        let key = arg.get_id().as_str();
        let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
        let variable = variable(arg.get_long().unwrap_or_default());
        let value = match arg.get_default_values().first() {
            Some(default) => default.to_string_lossy().into_owned(),
            None => Run::example(key).unwrap_or_default().to_owned(),
        };
        let value = toml_value(&[value], is_many(arg));
        let _ = write!(out, "\n# {help} ({variable})\n#{key} = {value}\n");
    }
    out + TEMPLATE_TAGS
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mistakes(text: &str) -> Vec<String> {
        let told = parse(text).unwrap_err().into_iter();
        told.map(|(line, what)| format!("{line}: {what}")).collect()
    }

    #[test]
    fn every_mistake_is_told_with_its_line_and_the_nearest_key() {
        assert_eq!(
            mistakes(
                "bnid = \"x\"\nbind = \"nowhere\"\n\nremember_for = 5\nseed = \"a:1\"\n[zzz]\na = 1\n"
            ),
            [
                "1: unknown key \"bnid\"; did you mean \"bind\"?",
                "2: bind: invalid value 'nowhere': not an IP address with a port, such as 0.0.0.0:7946 or \
                 [::]:7946",
                "4: remember_for: invalid value '5': not a duration; write it with a unit, such as \
                 250ms, 30s or 90d",
                "5: unknown key \"seed\"; did you mean \"seeds\"?",
                "6: unknown key \"zzz\"",
            ]
        );
        assert_eq!(
            mistakes("profile = \"moon\"\nbind = [\"a\"]\n"),
            [
                "1: profile: invalid value 'moon' [possible values: lan, wan, local]",
                "2: bind: takes one value, not a list",
            ]
        );
        assert!(mistakes("a = \n")[0].starts_with("1: "));
        assert!(mistakes("bind = \"x\"\nbind = \"y\"\n")[0].starts_with("2: "));
    }

    #[test]
    fn text_without_quotes_is_answered_with_the_line_as_it_should_be() {
        for (line, corrected) in [
            ("node = n1", "node = \"n1\""),
            ("bind = 127.0.0.1:7946 # QUIC", "bind = \"127.0.0.1:7946\""),
            ("log = info,quiche=warn", "log = \"info,quiche=warn\""),
            ("seeds = [a:1, \"b:2\"]", "seeds = [\"a:1\", \"b:2\"]"),
            ("node = “n1”", "node = \"n1\""),
        ] {
            let told = format!("2: text needs quotes like these: {corrected}");
            assert_eq!(mistakes(&format!("workers = 1\n{line}\n")), [told]);
        }
        for other in [
            "node = \"n1",
            "my node = 1",
            "node",
            "seeds = [\"a:1\", \"b:2\"",
            "seeds = [\"a:1\" \"b:2\"]",
            "tags = { zone = a }",
        ] {
            let told = mistakes(other).concat();
            assert!(!told.contains("needs quotes"), "{other}: {told}");
        }
    }

    #[test]
    fn a_number_is_read_in_every_form_of_toml() {
        for number in ["4", "0x4", "0o4", "0b1_00", "+4"] {
            let entries = parse(&format!("workers = {number}\n")).unwrap();
            assert_eq!(entries[0].values, ["4"], "{number}");
        }
    }

    #[test]
    fn the_first_mistakes_of_a_file_are_told_however_many_it_has() {
        let text: String = (0..1_000).map(|key| format!("k{key}=1\n")).collect();
        let told = mistakes(&text);
        assert_eq!(told.len(), MAX_MISTAKES);
        assert_eq!(told[MAX_MISTAKES - 1], "20: unknown key \"k19\"");
    }

    #[test]
    fn whatever_is_in_the_file_it_is_read_or_refused_with_a_line_of_it() {
        let text = "bind = \"127.0.0.1:5\"\nseeds = [\"a:1\", \"b:2\"]\nworkers = 3\n\
                    [tags]\nzone = \"a\\u00e4\"\n";
        let mut rng = nodosum::unversioned::Rng::new(7);
        let (mut read, mut refused) = (0, 0);
        for _ in 0..500 {
            let mut bytes = text.as_bytes().to_vec();
            for _ in 0..=rng.below(3) {
                let at = rng.index(bytes.len());
                match rng.below(3) {
                    0 => bytes[at] = b"\"'[]{}=.#\n\\ 0a\xff"[rng.index(15)],
                    1 => bytes.extend_from_within(at..),
                    _ => drop(bytes.remove(at)),
                }
            }
            let text = String::from_utf8_lossy(&bytes);
            match parse(&text) {
                Ok(_) => read += 1,
                Err(mistakes) => {
                    refused += 1;
                    let lines = 1..=text.lines().count() + 1;
                    assert!(!mistakes.is_empty(), "{text}");
                    assert!(
                        mistakes.iter().all(|(line, _)| lines.contains(line)),
                        "{text}"
                    );
                }
            }
        }
        assert!(read > 10 && refused > 10, "{read} read, {refused} refused");
    }

    #[test]
    fn the_template_names_every_key_and_is_valid_with_all_of_them_in_force() {
        let text = template();
        assert!(parse(&text).unwrap().is_empty(), "all is commented out");
        let all: String = text
            .lines()
            .map(|line| {
                let is_setting = line.starts_with('#') && !line.starts_with("# ") && line != "#";
                format!("{}\n", if is_setting { &line[1..] } else { line })
            })
            .collect();
        let entries = parse(&all).unwrap_or_else(|mistakes| panic!("{mistakes:?} in {all}"));
        assert_eq!(entries.len(), flags().len());
    }

    #[test]
    fn a_shown_text_reads_back_unchanged_and_has_no_hidden_character() {
        let text = "👩\u{200d}💻 \u{202e}a\u{7f}\u{1b}\t\"b\" \\u{200d}";
        let shown = toml_text(text);
        assert_eq!(clean(&shown), shown);

        let read = parse(&format!("tags = {{ team = {shown} }}")).unwrap();
        assert_eq!(read[0].values, [format!("team={text}")]);
    }
}
