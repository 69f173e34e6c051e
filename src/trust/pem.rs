//! Reads PEM text (RFC 7468) as people save, join and paste it.
//!
//! PEM parsers look for a boundary at the start of a line, and skip everything else. So a byte
//! order mark or an indentation makes them drop a certificate without an error. This module finds
//! the blocks itself, and writes them again in the strict form. A damaged block is an error.

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";

/// The length of a line of Base64 in the strict form.
const LINE_LENGTH: usize = 64;

/// Returns the blocks of `bytes` in the strict form, without the text around them.
///
/// The input can be UTF-8, UTF-16 or a concatenation of both, with any line ends and indentation. A
/// line that begins with `#` is a comment, so that a block can be commented out.
///
/// # Errors
///
/// Returns the reason if a block is incomplete or damaged.
pub fn normalize(bytes: &[u8]) -> Result<String, String> {
    let text = without_comments(&ascii_of(bytes));
    let mut strict = String::new();
    let mut rest = text.as_str();

    for number in 1.. {
        let damaged = |why: &str| format!("block {number} is damaged or cut off: {why}");

        let (before, block) = match rest.split_once(BEGIN) {
            Some((before, block)) => (before, Some(block)),
            None => (rest, None),
        };
        if before.contains(END) {
            return Err(damaged("it has no BEGIN line"));
        }
        let Some(block) = block else {
            break;
        };

        let Some((label, block)) = block.split_once(DASHES) else {
            return Err(damaged("its BEGIN line is incomplete"));
        };
        let end_line = format!("{END}{label}{DASHES}");
        let Some((body, after)) = block.split_once(&end_line) else {
            return Err(damaged("it has no END line"));
        };
        if body.contains(BEGIN) {
            return Err(damaged("it has no END line"));
        }

        strict.push_str(&format!("{BEGIN}{label}{DASHES}\n"));
        push_body(&mut strict, body);
        strict.push_str(&end_line);
        strict.push('\n');
        rest = after;
    }
    Ok(strict)
}

/// Returns the ASCII characters of `bytes`. PEM has no others, so this removes byte order marks,
/// no-break spaces and the zero bytes of UTF-16, wherever they are.
pub(super) fn ascii_of(bytes: &[u8]) -> String {
    bytes
        .iter()
        .filter(|byte| byte.is_ascii() && **byte != 0)
        .map(|byte| char::from(*byte))
        .collect()
}

/// Removes comments. If only the BEGIN line of a block is commented out, removes the whole block.
pub(super) fn without_comments(text: &str) -> String {
    let mut kept = String::new();
    let mut is_in_disabled_block = false;

    for line in text.split(['\n', '\r']).map(str::trim) {
        let is_comment = line.starts_with('#');
        if line.contains(BEGIN) {
            is_in_disabled_block = is_comment;
        }
        if !is_comment && !is_in_disabled_block {
            kept.push_str(line);
            kept.push('\n');
        }
        if line.contains(END) {
            is_in_disabled_block = false;
        }
    }
    kept
}

fn push_body(strict: &mut String, body: &str) {
    // An encrypted key has headers. They stay, so that the parser can report the passphrase.
    let (headers, data): (Vec<&str>, Vec<&str>) = body.lines().partition(|line| line.contains(':'));
    for header in &headers {
        strict.push_str(header);
        strict.push('\n');
    }
    if !headers.is_empty() {
        strict.push('\n');
    }

    let digits: Vec<char> = data
        .iter()
        .flat_map(|line| line.chars())
        .filter(|c| !c.is_whitespace())
        .collect();
    for line in digits.chunks(LINE_LENGTH) {
        strict.extend(line);
        strict.push('\n');
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(letter: &str) -> String {
        let full = letter.repeat(LINE_LENGTH);
        format!("-----BEGIN CERTIFICATE-----\n{full}\nQQ==\n-----END CERTIFICATE-----\n")
    }

    fn utf16(text: &str) -> Vec<u8> {
        let marked = format!("\u{feff}{text}");
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect()
    }

    #[test]
    fn joined_files_keep_every_block_however_each_was_saved() {
        let ways: [fn(&str) -> Vec<u8>; 10] = [
            |text| text.into(),
            |text| format!("\u{feff}{}", text.replace('\n', "\r\n")).into(),
            |text| text.replace('\n', "\r").into(),
            |text| text.trim_end().into(),
            |text| format!("    {}", text.replace('\n', "\n    ")).into(),
            |text| text.replace('\n', " \u{a0}\n\n").into(),
            |text| text.replace('\n', " ").into(),
            |text| [b"subject=O=B\xfcro\n", text.as_bytes()].concat(),
            |text| format!("\"{}\"\n", text.trim_end()).into(),
            utf16,
        ];
        let (first, second) = (block("A"), block("B"));

        for save_first in ways {
            for save_second in ways {
                let joined = [save_first(&first), save_second(&second)].concat();
                let shown = String::from_utf8_lossy(&joined);
                assert_eq!(
                    normalize(&joined),
                    Ok(format!("{first}{second}")),
                    "{shown}"
                );
            }
        }
    }

    #[test]
    fn a_block_that_is_commented_out_is_skipped() {
        let (old, new) = (block("A"), block("B"));
        let every_line: String = old.lines().map(|line| format!("# {line}\n")).collect();

        for disabled in [every_line, format!("#{old}")] {
            let text = format!("{disabled}{new}");
            assert_eq!(normalize(text.as_bytes()), Ok(new.clone()));
        }
    }

    #[test]
    fn a_damaged_block_is_an_error_and_not_skipped() {
        let good = block("A");

        for (damaged, why) in [
            (&good[1..], "it has no BEGIN line"),
            (&good[..50], "it has no END line"),
            (&good[..15], "its BEGIN line is incomplete"),
        ] {
            let error = normalize(format!("{good}{damaged}").as_bytes()).unwrap_err();
            assert_eq!(error, format!("block 2 is damaged or cut off: {why}"));
        }

        let error = normalize(format!("{}\n{good}", &good[..50]).as_bytes()).unwrap_err();
        assert!(error.starts_with("block 1 "), "{error}");
    }
}
