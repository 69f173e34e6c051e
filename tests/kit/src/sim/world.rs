//! What the driver needs to know of a simulated world.

use std::{
    fmt,
    io::{self, Write as _},
    ops::Range,
    panic::{AssertUnwindSafe, catch_unwind},
    str::FromStr,
    time::Duration,
};

use super::{Group, Tally, shrink::Shrinker};

/// Nodes with the real code, the faults that can happen to them, and the invariants that must hold.
pub trait World: Sync + Sized {
    type Script: Script;

    /// The name in reports.
    const NAME: &'static str;
    const COVERAGE: Coverage;

    fn generate(&self, seed: u64) -> Self::Script;

    /// Plays a script. If `verbose`, prints what happens. The driver calls this through [`play`].
    fn run(&self, script: &Self::Script, verbose: bool) -> Outcome;

    /// Offers the shrinker simpler scripts. It removes faults by itself.
    fn simplify(&self, _shrinker: &mut Shrinker<'_, Self>) {}
}

/// Everything that decides a run, in a form that can be printed, kept in a file, and read again.
pub trait Script: Clone + PartialEq + fmt::Display + FromStr<Err = String> {
    fn fault_count(&self) -> usize;

    /// `range` lies within `0..fault_count()`.
    fn remove_faults(&mut self, range: Range<usize>);
}

/// What must happen in a campaign. Otherwise it has not tested that.
pub struct Coverage {
    /// In a smaller campaign, something rare may be missing by chance.
    pub min_seeds: u64,
    pub required: &'static [(Group, &'static [&'static str])],
}

/// The result of one run.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The first invariant that was broken.
    pub violation: Option<String>,
    pub tally: Tally,
    /// The number of events that the clock has played.
    pub events: u64,
    /// The virtual time of all nodes together.
    pub node_time: Duration,
    /// A hash of what the nodes have done, where the world keeps one.
    pub trace: u64,
    /// Set where the world measures it, and the nodes have recovered.
    pub recovery: Option<Recovery>,
}

/// How long the nodes needed to agree after the last fault, and how long they were allowed.
#[derive(Debug, Clone, Copy)]
pub struct Recovery {
    pub took: Duration,
    pub limit: Duration,
}

impl Outcome {
    pub(crate) fn violate(&mut self, why: String) {
        self.violation.get_or_insert(why);
    }
}

/// Plays a script. A panic counts as a broken invariant.
pub fn play<W: World>(world: &W, script: &W::Script, verbose: bool) -> Outcome {
    match catch_unwind(AssertUnwindSafe(|| world.run(script, verbose))) {
        Ok(outcome) => outcome,
        Err(panic) => {
            let message = match panic.downcast_ref::<String>() {
                Some(message) => message,
                None => panic
                    .downcast_ref::<&str>()
                    .copied()
                    .unwrap_or("no message"),
            };
            Outcome {
                violation: Some(format!("panicked: {message}")),
                ..Outcome::default()
            }
        }
    }
}

/// Prints a line of a verbose run.
pub(crate) fn log(now: Duration, line: &str) {
    // The program that reads the output may have exited.
    let _ = writeln!(io::stdout(), "{:>12.6} {line}", now.as_secs_f64());
}

/// The script of a world that chooses its faults while it runs, because they depend on the state of
/// its nodes.
///
/// The seed decides the nodes, and when each numbered fault happens. Only the faults in the list do
/// happen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seeded {
    pub(crate) seed: u64,
    faults: Vec<usize>,
}

impl Seeded {
    /// All faults from 0 to `count - 1` happen.
    pub(crate) fn new(seed: u64, count: usize) -> Self {
        Self {
            seed,
            faults: (0..count).collect(),
        }
    }

    pub(crate) fn has_fault(&self, number: usize) -> bool {
        self.faults.contains(&number)
    }
}

impl Script for Seeded {
    fn fault_count(&self) -> usize {
        self.faults.len()
    }

    fn remove_faults(&mut self, range: Range<usize>) {
        self.faults.drain(range);
    }
}

impl fmt::Display for Seeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seed {}\nfaults", self.seed)?;
        for number in &self.faults {
            write!(f, " {number}")?;
        }
        writeln!(f)
    }
}

impl FromStr for Seeded {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let words: Vec<&str> = text
            .lines()
            .filter(|line| !line.starts_with('#'))
            .flat_map(str::split_whitespace)
            .collect();
        let ["seed", seed, "faults", numbers @ ..] = &words[..] else {
            return Err("expected the lines `seed SEED` and `faults NUMBER...`".to_owned());
        };

        let seed = seed.parse().map_err(|_| format!("{seed:?} is no seed"))?;
        let mut faults = Vec::new();
        for number in numbers {
            faults.push(
                number
                    .parse()
                    .map_err(|_| format!("{number:?} is no number"))?,
            );
        }
        Ok(Self { seed, faults })
    }
}
