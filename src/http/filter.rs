//! Finds the rows that the reader of the page looks for, in tables that are too long to be sent
//! whole. The page's script applies the same rule to the rows that it has.

use maud::{Html, html};

use super::text::clean;

/// Each word costs a pass over all rows. The browser applies the further ones.
const MAX_WORDS: usize = 8;

#[derive(Default)]
pub(crate) struct Filter {
    /// In lower case, and escaped like the text of a row.
    words: Vec<String>,
}

impl Filter {
    /// Reads the parameter `find`, in which white space separates the words.
    pub(super) fn parse(find: &str) -> Self {
        let words = find
            .split_whitespace()
            .take(MAX_WORDS)
            .map(|word| html! { (word.to_lowercase()) }.into_string())
            .collect();
        Self { words }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.words.is_empty()
    }

    /// Returns true if the text of the row contains every word.
    pub(super) fn matches(&self, row: &Html) -> bool {
        // Texts and attributes are escaped, so each angle bracket begins or ends a tag.
        let row = row.clone().into_string().replace("<wbr>", "");
        let texts: Vec<&str> = row.split(['<', '>']).step_by(2).collect();
        let text = clean(&texts.join(" ")).to_lowercase();
        self.words.iter().all(|word| text.contains(word))
    }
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
        for find in ["", "N1 127.0.0.1:7946", "grü", "a<b", "c++", "5%"] {
            assert!(Filter::parse(find).matches(&row), "{find}");
        }
        for find in ["n11", "wrap", "small", "n1 n2", "%6E1"] {
            assert!(!Filter::parse(find).matches(&row), "{find}");
        }
    }
}
