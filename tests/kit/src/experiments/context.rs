//! The options that all experiments take, and how they play their runs in parallel.

use std::{
    collections::BTreeMap,
    io::{self, IsTerminal as _, Write as _},
    ops::ControlFlow,
    sync::OnceLock,
};

use parking_lot::Mutex;

use super::mass_crash::MassCrash;
use crate::sim::campaign::{cores, in_parallel};

const BAR_WIDTH: usize = 40;

pub struct Context {
    /// Makes all runs tiny. They show that an experiment works, but their figures mean nothing.
    pub quick: bool,
    pub threads: usize,
    /// Replaces the size of the cluster in E3, E5, E7 and E13 to E17 and E19, and the number of
    /// short-lived nodes in E18.
    pub nodes: Option<usize>,
    /// E4 and E6 report on the same run.
    pub(super) mass_crash: OnceLock<MassCrash>,
}

impl Default for Context {
    fn default() -> Self {
        Self {
            quick: false,
            threads: cores(),
            nodes: None,
            mass_crash: OnceLock::new(),
        }
    }
}

impl Context {
    /// Returns the size of the cluster, for an experiment that lets the user choose it.
    pub fn size(&self, full: usize, quick: usize) -> usize {
        self.nodes.unwrap_or_else(|| self.choose(full, quick))
    }

    pub(super) fn choose<T>(&self, full: T, quick: T) -> T {
        if self.quick { quick } else { full }
    }

    /// Plays independent runs, and shows the progress. The results are in the order of `runs`.
    pub(super) fn play_all<T: Sync, R: Send>(
        &self,
        experiment: &str,
        runs: &[T],
        play: impl Fn(&T) -> R + Sync,
    ) -> Vec<R> {
        let results = Mutex::new(BTreeMap::new());
        let threads = self.threads.min(runs.len());
        in_parallel(0..runs.len() as u64, threads, &|number| {
            let result = play(&runs[number as usize]);

            let mut results = results.lock();
            results.insert(number, result);
            show_progress(experiment, results.len(), runs.len());
            ControlFlow::Continue(())
        });
        results.into_inner().into_values().collect()
    }
}

/// Ignores errors, because no result depends on it.
pub(super) fn show_progress(experiment: &str, done: usize, total: usize) {
    let mut stderr = io::stderr();
    if stderr.is_terminal() {
        let bar = "#".repeat(done * BAR_WIDTH / total);
        let end = if done == total { "\n" } else { "" };
        let _ = write!(
            stderr,
            "\r{experiment} [{bar:<BAR_WIDTH$}] {done}/{total}{end}"
        );
    } else if done == total || done.is_multiple_of(total.div_ceil(10)) {
        let _ = writeln!(stderr, "{experiment}: {done} of {total} runs");
    }
}
