//! Formats text and numbers for people.

use std::time::{Duration, SystemTime};

use jiff::Timestamp;

pub use crate::observe::words::{duration, plural};

/// Replaces deceptive characters with visible escapes, `\u{…}`. Deceptive characters are control
/// characters, line and paragraph separators, and characters that change the text direction or have
/// no width. See Unicode UAX #9 §2 and the "Trojan Source" list.
///
/// A joiner between two emojis stays, because it turns them into another one that the reader sees.
pub fn clean(text: &str) -> String {
    let mut clean = String::with_capacity(text.len());
    for (index, c) in text.char_indices() {
        let is_hidden = match c {
            JOINER => !joins_emojis(&text[..index], &text[index + c.len_utf8()..]),
            '\u{61c}'
            | '\u{200b}'..='\u{200f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{2069}'
            | '\u{feff}' => true,
            _ => c.is_control(),
        };
        if is_hidden {
            clean.extend(c.escape_unicode());
        } else {
            clean.push(c);
        }
    }
    clean
}

const JOINER: char = '\u{200d}';

/// Asks for the coloured form of the character before it.
const EMOJI_SELECTOR: char = '\u{fe0f}';

/// Returns true if `before` ends with an emoji, and `after` begins with one.
fn joins_emojis(before: &str, after: &str) -> bool {
    let before = before.strip_suffix(EMOJI_SELECTOR).unwrap_or(before);
    before.ends_with(is_emoji) && after.starts_with(is_emoji)
}

/// Returns true for the blocks from which Unicode's sequences with a joiner take their parts.
fn is_emoji(c: char) -> bool {
    matches!(c, '\u{2194}' | '\u{2195}' | '\u{2600}'..='\u{27bf}' | '\u{2b1b}' | '\u{1f300}'..='\u{1faff}')
}

/// Returns the time of day in UTC as hours, minutes and seconds.
pub(crate) fn clock(at: SystemTime) -> String {
    let at = Timestamp::try_from(at).unwrap_or(Timestamp::UNIX_EPOCH);
    at.strftime("%H:%M:%S").to_string()
}

/// Returns a duration as text, or `–` if the duration is unknown.
pub(crate) fn maybe(known: Option<Duration>) -> String {
    known.map_or_else(|| "–".to_owned(), duration)
}

/// Returns a number of bytes as text with a unit: `812 B`, `1.4 MiB`.
pub fn bytes(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    let Some((bits, unit)) = units.into_iter().find(|(bits, _)| bytes >> bits > 0) else {
        return format!("{bytes} B");
    };
    let value = bytes as f64 / (1_u64 << bits) as f64;
    let digits = if value < 99.95 { 1 } else { 0 };
    format!("{value:.digits$} {unit}")
}

/// Returns a count as text. Narrow spaces separate groups of three digits: `1 234 567`.
pub(crate) fn count(count: u64) -> String {
    let digits = count.to_string();
    let groups: Vec<_> = digits
        .as_bytes()
        .rchunks(3)
        .rev()
        .map(String::from_utf8_lossy)
        .collect();
    groups.join("\u{202f}")
}

/// Returns a sort key that puts `n2` before `n10`. Digits in a row are compared as one number.
/// Numbers sort before text, so `9z` comes before `a1`.
pub(crate) fn natural(name: &str) -> Vec<(u64, &[u8])> {
    name.as_bytes()
        .chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit())
        .map(|part| match String::from_utf8_lossy(part).parse() {
            Ok(number) => (number, &[][..]),
            Err(_) => (u64::MAX, part),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use maud::html;

    use super::*;

    #[test]
    fn markup_and_treacherous_characters_are_shown_as_text() {
        let hostile =
            "<script>alert('x')</script>\"><img onerror=1> a&b \u{202e}evil\u{1b}[2J\n\u{200b}é";
        assert_eq!(
            clean(&html! { (hostile) }.into_string()),
            "&lt;script&gt;alert('x')&lt;/script&gt;&quot;&gt;&lt;img onerror=1&gt; a&amp;b \
             \\u{202e}evil\\u{1b}[2J\\u{a}\\u{200b}é"
        );
    }

    #[test]
    fn a_joiner_stays_only_between_two_emojis() {
        for emoji in [
            "👩🏽\u{200d}💻",
            "🏳\u{fe0f}\u{200d}🌈",
            "👨\u{200d}👩\u{200d}👧",
        ] {
            assert_eq!(clean(emoji), emoji);
        }
        for text in [
            "a\u{200d}b",
            "👩\u{200d}",
            "\u{200d}💻",
            "a\u{fe0f}\u{200d}💻",
            "👩\u{200d}\u{200d}💻",
        ] {
            assert!(!clean(text).contains(JOINER), "{text:?}");
        }
    }

    #[test]
    fn names_are_in_the_order_in_which_people_count() {
        let mut names = ["n10", "n2", "10", "n1-b", "9", "n1", "a", "n02x"];
        names.sort_by_key(|name| natural(name));
        assert_eq!(names, ["9", "10", "a", "n1", "n1-b", "n2", "n02x", "n10"]);
    }

    #[test]
    fn figures_read_naturally() {
        let shown = [
            0.000_41, 0.003_21, 0.25, 0.999_9, 3.21, 42.0, 125.0, 7_500.0, 300_000.0,
        ]
        .map(|seconds| duration(Duration::from_secs_f64(seconds)));
        assert_eq!(
            shown,
            [
                "0.41 ms", "3.21 ms", "250 ms", "1.0 s", "3.2 s", "42.0 s", "2m 05s", "2h 05m",
                "3d 11h"
            ]
        );
        assert_eq!(
            [0, 1_023, 1_536, 300 << 10, 5 << 40].map(bytes),
            ["0 B", "1023 B", "1.5 KiB", "300 KiB", "5.0 TiB"]
        );
        assert_eq!(
            [7, 1_234, 1_234_567].map(count),
            ["7", "1\u{202f}234", "1\u{202f}234\u{202f}567"]
        );
        assert_eq!(
            [0, 1, 2].map(|n| plural(n, "dial")),
            ["0 dials", "1 dial", "2 dials"]
        );
        let at = SystemTime::UNIX_EPOCH + Duration::from_millis(86_399_500);
        assert_eq!(
            crate::http::json::rfc3339(at),
            "1970-01-01T23:59:59.500000Z"
        );
        assert_eq!(clock(at), "23:59:59");
    }
}
