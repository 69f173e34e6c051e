//! Finds the secrets or the token in text as people paste and save it.

use super::{
    armor::Kind,
    pem::{decode_joined, without_comments},
};
use crate::error::CredentialError;

/// Splits pasted text into words. Drops blanks, commas, quotes, byte order marks, and lines that
/// begin with `#`.
pub(super) fn words(kind: Kind, bytes: &[u8]) -> Result<Vec<String>, CredentialError> {
    let text = without_comments(&decode_joined(bytes));
    if text.contains(char::REPLACEMENT_CHARACTER) {
        return Err(CredentialError::NotText { what: kind.name() });
    }

    Ok(text
        .split(|c: char| c.is_whitespace() || matches!(c, ',' | '"' | '\'' | '`'))
        .filter(|word| !word.is_empty())
        .map(str::to_owned)
        .collect())
}
