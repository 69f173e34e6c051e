//! A hash of what the nodes have done. Two runs with the same trace were the same.

/// What a node has done. The numbers go into the hash.
#[derive(Clone, Copy)]
pub(super) enum Step {
    Transmit = 1,
    Sign = 2,
    SignForcedLeave = 3,
    Dial = 4,
    Up = 5,
    Sync = 6,
    Down = 7,
    Report = 8,
}

pub(super) struct Trace(u64);

impl Trace {
    pub(super) fn new() -> Self {
        Self(0xcbf2_9ce4_8422_2325)
    }

    pub(super) fn value(&self) -> u64 {
        self.0
    }

    pub(super) fn note(&mut self, step: Step, node: usize, details: &[u64]) {
        self.mix(step as u64);
        self.mix(node as u64);
        for &detail in details {
            self.mix(detail);
        }
    }

    pub(super) fn note_bytes(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks();

        let mut hash = bytes.len() as u64;
        for &word in words {
            hash = (hash ^ u64::from_le_bytes(word))
                .wrapping_mul(0x9e37_79b9_7f4a_7c15)
                .rotate_left(29);
        }
        self.mix(hash);
        self.mix(
            rest.iter()
                .fold(0, |word, byte| word << 8 | u64::from(*byte)),
        );
    }

    fn mix(&mut self, word: u64) {
        self.0 = (self.0 ^ word)
            .wrapping_mul(0x0000_0100_0000_01b3)
            .rotate_left(23);
    }
}
