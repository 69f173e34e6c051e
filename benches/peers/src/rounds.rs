//! Lets candidates take turns. Each has one run in a *round*, so a slow change on the machine
//! affects all of them.

use std::{
    env,
    path::{Path, PathBuf},
    time::Duration,
};

use kit::report::Runs;

use crate::{
    Result,
    certificates::Certificates,
    options::{Choice, Options},
    outcome::{Outcome, record},
    progress::Progress,
};

/// The names of this library as a candidate: that of the checkout, and that of the commit in
/// `--against`.
pub(crate) const NODOSUM: &str = "nodosum";
pub(crate) const EARLIER: &str = "earlier";

/// What a benchmark needs to start the processes of one run.
pub(crate) struct Run<'a, C> {
    pub(crate) candidate: C,
    /// This program, or its build with the library of an earlier commit.
    pub(crate) program: &'a Path,
    pub(crate) duration: Duration,
    /// The directory with the certificates.
    pub(crate) dir: &'a Path,
}

pub(crate) struct Rounds<'a> {
    options: &'a Options,
    certificates: Certificates,
    progress: Progress,
}

impl<'a> Rounds<'a> {
    /// `runs_per_round` is the sum of [`Options::runs_per_round`] over all calls of
    /// [`play`](Self::play).
    pub(crate) fn new(options: &'a Options, runs_per_round: usize) -> Result<Self> {
        Ok(Self {
            options,
            certificates: Certificates::create()?,
            progress: Progress::new(runs_per_round, options.runs),
        })
    }

    /// Plays all rounds of one workload. With `--against`, the earlier commit takes part beside
    /// nodosum.
    ///
    /// The inner error of `start` says why a candidate has failed. The outer one means that this
    /// machine cannot play the workload, so that further runs are useless.
    pub(crate) fn play<C: Choice>(
        &mut self,
        workload: &str,
        candidates: &[C],
        start: impl Fn(&Run<'_, C>) -> Result<Result<Outcome>>,
    ) -> Result<Vec<Runs>> {
        let own_program = env::current_exe()?;
        let mut entrants = Vec::new();
        for &candidate in candidates {
            entrants.push(Entrant::new(candidate.name(), candidate, &own_program));
            if let Some(program) = self.options.earlier_build_of(candidate) {
                entrants.push(Entrant::new(EARLIER, candidate, program));
            }
        }

        let mut order: Vec<&mut Entrant<C>> = entrants.iter_mut().collect();
        for round in 1..=self.options.runs {
            for entrant in &mut order {
                self.progress
                    .start_run(workload, entrant.runs.candidate(), round);
                let outcome = start(&Run {
                    candidate: entrant.candidate,
                    program: &entrant.program,
                    duration: self.options.duration,
                    dir: &self.certificates.dir,
                })?;
                record(&mut entrant.runs, outcome);
            }
            // Otherwise, a machine that is slowing down would favour the first candidate in every
            // round.
            order.reverse();
        }

        self.progress.clear();
        Ok(entrants.into_iter().map(|entrant| entrant.runs).collect())
    }
}

struct Entrant<C> {
    candidate: C,
    program: PathBuf,
    runs: Runs,
}

impl<C> Entrant<C> {
    fn new(name: &str, candidate: C, program: &Path) -> Self {
        Self {
            candidate,
            program: program.to_owned(),
            runs: Runs::new(name),
        }
    }
}
