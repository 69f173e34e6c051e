//! Patterns for the names of nodes, as `--from` takes them.

use std::str::FromStr;

use nodosum::NodeId;
use serde::{Deserialize, Serialize};

/// The name of a node, in which each `*` stands for any number of characters. It must match the
/// whole name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct NamePattern(String);

impl NamePattern {
    pub(crate) fn matches(&self, node: &NodeId) -> bool {
        let name = node.as_str();
        let Some((prefix, after_prefix)) = self.0.split_once('*') else {
            return name == self.0;
        };
        let (middle, suffix) = after_prefix.rsplit_once('*').unwrap_or(("", after_prefix));

        let Some(mut rest) = name
            .strip_prefix(prefix)
            .and_then(|rest| rest.strip_suffix(suffix))
        else {
            return false;
        };
        // The earliest match of a part leaves the most room for the later ones.
        for part in middle.split('*') {
            let Some((_, after)) = rest.split_once(part) else {
                return false;
            };
            rest = after;
        }
        true
    }
}

impl TryFrom<String> for NamePattern {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        if NodeId::new(&text.replace('*', "x")).is_err() {
            let rule =
                "1 to 63 of a-z, 0-9 and '-', no '-' at either end; '*' matches any characters";
            return Err(format!("{text:?} is not a name: {rule}"));
        }
        Ok(Self(text))
    }
}

impl FromStr for NamePattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::try_from(text.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_whole_names_only() {
        for (pattern, name, is_match) in [
            ("ci", "ci", true),
            ("ci", "ci-2", false),
            ("*", "ci", true),
            ("edge-*", "edge-7", true),
            ("edge-*", "edge", false),
            ("edge-*", "no-edge-7", false),
            ("edge*", "edge", true),
            ("*-db", "eu-db", true),
            ("*-db", "eu-db-2", false),
            ("ab*ba", "aba", false),
            ("a*b*c*d", "a-b-c-b-d", true),
            ("a*b*c*d", "a-c-b-d", false),
            ("a**b", "ab", true),
        ] {
            let parsed: NamePattern = pattern.parse().unwrap();
            let node = name.parse().unwrap();
            assert_eq!(parsed.matches(&node), is_match, "{pattern} {name}");
        }
    }

    #[test]
    fn a_pattern_that_no_name_could_match_is_refused() {
        for text in ["", "Edge-*", "edge-?", "edge.*", "-*", "*-", "[a-z]"] {
            assert!(text.parse::<NamePattern>().is_err(), "{text}");
            let line = serde_json::to_string(text).unwrap();
            assert!(serde_json::from_str::<NamePattern>(&line).is_err());
        }
    }
}
