//! Finds the rows that the reader of the page looks for, in tables that are too long to be sent
//! whole. The page's script applies the same rule to the rows that it has.

use maud::{Markup, html};

use super::text::clean;

/// Each word costs a pass over all rows. The browser applies the further ones.
const MAX_WORDS: usize = 8;

#[derive(Default)]
pub(crate) struct Filter {
    /// In lower case, and escaped like the text of a row.
    words: Vec<String>,
}

impl Filter {
    /// Reads the parameter `find`, in which `+` separates percent-encoded words.
    pub(super) fn parse(find: &str) -> Self {
        let words = find
            .split('+')
            .filter(|word| !word.is_empty())
            .take(MAX_WORDS)
            .map(|word| html! { (percent_decoded(word).to_lowercase()) }.into_string())
            .collect();
        Self { words }
    }

    /// Returns true if the text of the row contains every word.
    pub(super) fn matches(&self, row: &Markup) -> bool {
        if self.words.is_empty() {
            return true;
        }

        // Texts and attributes are escaped, so each angle bracket begins or ends a tag.
        let texts: Vec<&str> = row.0.split(['<', '>']).step_by(2).collect();
        let text = clean(&texts.join(" ")).to_lowercase();
        self.words.iter().all(|word| text.contains(word))
    }
}

fn percent_decoded(word: &str) -> String {
    let mut parts = word.split('%');
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        if let Some((digits, rest)) = part.split_at_checked(2)
            && let Ok(byte) = u8::from_str_radix(digits, 16)
        {
            bytes.push(byte);
            bytes.extend(rest.bytes());
        } else {
            bytes.push(b'%');
            bytes.extend(part.bytes());
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_match_the_text_of_a_row_but_neither_its_markup_nor_two_cells_at_once() {
        let row = html! {
            th scope="row" { "n1" small { "127.0.0.1:7946" } }
            td class="wrap" { "Grüße: a<b, 5% c++" }
        };
        for find in [
            "",
            "N1+127.0.0.1%3A7946",
            "gr%C3%BC",
            "a%3Cb",
            "c%2B%2B",
            "5%",
        ] {
            assert!(Filter::parse(find).matches(&row), "{find}");
        }
        for find in ["n11", "wrap", "small", "n1+n2", "%ff", "%aé"] {
            assert!(!Filter::parse(find).matches(&row), "{find}");
        }
    }
}
