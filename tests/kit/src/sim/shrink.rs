//! Makes a failing script as short as possible, so that a person can understand it.
//!
//! It removes groups of faults, and keeps each removal after which the script still fails. The
//! groups become smaller and smaller. This is delta debugging (Zeller). Then the world offers what
//! else could be simpler.

use super::{Script as _, World, play};

/// The maximum number of scripts that one search plays.
const MAX_RUNS: usize = 3_000;

/// A script that fails, and why.
pub struct Failure<S> {
    pub script: S,
    pub why: String,
}

pub struct Shrinker<'a, W: World> {
    world: &'a W,
    best: Failure<W::Script>,
    runs: usize,
}

/// Returns the shortest failing script that was found, or `None` if `script` does not fail.
pub fn shrink<W: World>(world: &W, script: W::Script) -> Option<Failure<W::Script>> {
    let why = play(world, &script, false).violation?;
    let mut shrinker = Shrinker {
        world,
        best: Failure { script, why },
        runs: 0,
    };

    loop {
        let before = shrinker.best().clone();
        shrinker.remove_faults();
        world.simplify(&mut shrinker);
        if *shrinker.best() == before {
            return Some(shrinker.best);
        }
    }
}

impl<W: World> Shrinker<'_, W> {
    pub(crate) fn best(&self) -> &W::Script {
        &self.best.script
    }

    /// Plays a simpler script. If it fails in the same way, it becomes the best one. With another
    /// message, it probably shows another bug.
    pub(crate) fn offer(&mut self, candidate: W::Script) -> bool {
        if candidate == *self.best() || self.runs >= MAX_RUNS {
            return false;
        }
        self.runs += 1;

        let Some(why) = play(self.world, &candidate, false).violation else {
            return false;
        };
        if kind_of(&why) != kind_of(&self.best.why) {
            return false;
        }
        self.best = Failure {
            script: candidate,
            why,
        };
        true
    }

    fn remove_faults(&mut self) {
        let mut size = self.best().fault_count().div_ceil(2);
        while size > 0 {
            let mut first = 0;
            while first < self.best().fault_count() {
                let mut candidate = self.best().clone();
                candidate.remove_faults(first..candidate.fault_count().min(first + size));
                if !self.offer(candidate) {
                    first += size;
                }
            }
            size /= 2;
        }
    }
}

/// Returns the first words of a message, without names and numbers.
fn kind_of(why: &str) -> Vec<&str> {
    why.split_whitespace()
        .filter(|word| *word != "at" && !word.contains(|c: char| c.is_ascii_digit()))
        .take(4)
        .collect()
}
