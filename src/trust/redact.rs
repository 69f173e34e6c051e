//! Removes secrets, tokens and private keys from text that is about to be shown.

use super::armor::Kind;

/// The length of the shortest secret. Shorter words with the same prefix are names, for example of
/// files.
const MIN_TEXT_BYTES: usize = 67;

/// Returns `text` without the secrets, tokens and private keys in it. Use it for messages that
/// repeat what somebody has typed.
pub fn redact(text: &str) -> String {
    without_words(&without_keys(text))
}

/// Removes private keys in PEM, also if their line breaks are escaped or their end is cut off.
fn without_keys(text: &str) -> String {
    const LABEL: &str = "PRIVATE KEY-----";

    let mut redacted = String::new();
    let mut rest = text;
    while let Some((before, key)) = rest.split_once(LABEL) {
        // Without the first line, the key's digits stand before the label of the last line.
        let (start, after) = match before.rfind("-----BEGIN") {
            Some(start) => (start, key.split_once(LABEL).map_or("", |(_, after)| after)),
            None => (0, key),
        };
        redacted += &before[..start];
        redacted += "(key)";
        rest = after;
    }
    redacted + rest
}

/// How a PEM file begins in Base64, as Kubernetes keeps it. It may be a key.
const ENCODED_PEM: &str = "LS0tLS1CRUdJTi";

fn without_words(text: &str) -> String {
    let mut redacted = String::new();
    for piece in text.split_inclusive(|c| !is_digit(c)) {
        let word = piece.trim_end_matches(|c| !is_digit(c));
        let found = Kind::ALL
            .into_iter()
            .find_map(|kind| Some((kind.name(), word.find(kind.prefix())?)))
            .or_else(|| Some(("key", word.find(ENCODED_PEM)?)));
        match found {
            Some((name, at)) if word.len() - at >= MIN_TEXT_BYTES => {
                redacted += &format!("{}({name}){}", &word[..at], &piece[word.len()..]);
            }
            Some(_) | None => redacted += piece,
        }
    }
    redacted
}

fn is_digit(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '-' || c == '_'
}
