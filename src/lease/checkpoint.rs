//! What a voter would like its next process to know.

use std::time::Duration;

use super::{Fence, config::MAX_LEASE_TIME, time::micros, voter::MAX_AHEAD};

/// What a voter saves if it has a state directory. No vote waits for that, so a checkpoint can be
/// missing or out of date.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Checkpoint {
    /// No holder that the voter has heard of has had a higher fence.
    pub fence: Fence,
    /// The longest lease time of the present holders, or zero if there are none.
    pub lease_time: Duration,
}

impl Checkpoint {
    /// Returns the content of the file.
    pub(crate) fn encode(self) -> String {
        let fence = self.fence.0;
        let lease_time = micros(self.lease_time);
        format!("fencing_token {fence}\nlease_time_micros {lease_time}\n")
    }

    /// Returns `None` if the text is damaged, or has values that no voter accepts at the time
    /// `wall`. Later versions may add lines.
    pub(crate) fn decode(text: &str, wall: Duration) -> Option<Self> {
        let (fence, rest) = text.strip_prefix("fencing_token ")?.split_once('\n')?;
        let (lease_time, _) = rest.strip_prefix("lease_time_micros ")?.split_once('\n')?;
        let fence = Fence(fence.parse().ok()?);
        let lease_time = Duration::from_micros(lease_time.parse().ok()?);

        if fence >= Fence::at(wall) + MAX_AHEAD || lease_time > MAX_LEASE_TIME {
            return None;
        }
        Some(Self { fence, lease_time })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "fencing_token 1800000000000000\nlease_time_micros 10000000\n";

    fn decode(text: &str) -> Option<Checkpoint> {
        Checkpoint::decode(text, Duration::ZERO)
    }

    #[test]
    fn the_stored_form_stays_the_same_and_may_get_more_lines() {
        let checkpoint = Checkpoint {
            fence: Fence(1_800_000_000_000_000),
            lease_time: Duration::from_secs(10),
        };
        assert_eq!(checkpoint.encode(), TEXT);
        assert_eq!(decode(TEXT), Some(checkpoint));
        assert_eq!(decode(&format!("{TEXT}more 1\n")), Some(checkpoint));
    }

    #[test]
    fn a_file_that_is_cut_short_is_damaged() {
        for length in 0..TEXT.len() {
            assert_eq!(decode(&TEXT[..length]), None, "{length}");
        }
    }

    #[test]
    fn values_that_would_keep_a_voter_from_voting_are_damage() {
        assert_eq!(decode(&TEXT.replace(" 18", " 918")), None);
        assert_eq!(decode(&TEXT.replace(" 10", " 910")), None);
    }
}
