//! Finds the secrets or the token in text as people paste and save it.

use super::{
    armor::Kind,
    pem::{decode_joined, without_comments},
};
use crate::error::CredentialError;

/// Splits pasted text into words. Drops blanks, commas, quotes, byte order marks, and lines that
/// begin with `#`.
pub(super) fn words(kind: Kind, bytes: &[u8]) -> Result<Vec<String>, CredentialError> {
    let text = decode_joined(bytes).map_err(|_| CredentialError::NotText { what: kind.name() })?;
    Ok(without_comments(&text)
        .split(|c: char| c.is_whitespace() || matches!(c, ',' | '"' | '\'' | '`'))
        .filter(|word| !word.is_empty())
        .map(str::to_owned)
        .collect())
}
