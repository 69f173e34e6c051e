//! Puts the counters of a status into words.

use nodosum::unversioned::Counters;

use crate::print::join;

/// Returns the counts with their names, such as `2 alive, 0 suspect`.
pub(crate) fn in_words(counts: Vec<(&str, u64)>) -> String {
    let words = counts
        .into_iter()
        .map(|(name, count)| format!("{count} {}", name.replace('_', " ")));
    join(words, ", ")
}

/// Returns all counts that are not zero, sorted by name.
pub(crate) fn counts(counters: &impl Counters) -> String {
    let mut counts = counters.by_name();
    counts.retain(|(_, count)| *count > 0);
    if counts.is_empty() {
        return "none".to_owned();
    }
    counts.sort_unstable();
    in_words(counts)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn of_many_counts_only_those_that_are_something_are_shown() {
        // Each release can add counts, which a node of the one before omits.
        let refused = |counts| serde_json::from_value::<nodosum::RefusedCounts>(counts).unwrap();
        assert_eq!(counts(&refused(json!({"quic": 0}))), "none");
        let some = json!({"unproven_records": 1, "quic": 0, "gossip": 3});
        assert_eq!(counts(&refused(some)), "3 gossip, 1 unproven records");
    }
}
