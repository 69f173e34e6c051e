//! Plays one row: starts its cluster, lets the row cause its fault, and checks what every row
//! requires.
//!
//! At the end of every row, no acknowledged message or request may be lost, and none may have
//! arrived twice. No thread may have panicked.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::{Duration, Instant},
};

use super::{
    Outcome,
    cluster::{Cluster, Plan},
    report::Entry,
};
use crate::processes::Program;

/// What the caller chooses for all rows.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    pub program: Program,
    pub seed: u64,
    /// How long a fault lasts. If this is `None`, each row uses its own short default.
    pub length: Option<Duration>,
    /// The size of the cluster. If this is `None`, each row uses that of its plan.
    pub hosts: Option<usize>,
}

/// A fault test. Its result is one row of the table that the benchmark prints.
pub struct Row {
    pub name: &'static str,
    pub fault: &'static str,
    pub required: &'static str,
    pub plan: Plan,
    /// Causes the fault, checks what the row requires, and returns what it saw.
    pub act: fn(&mut Trial) -> Outcome,
}

/// A row that is being played.
pub struct Trial {
    pub(super) cluster: Cluster,
    pub(super) settings: Settings,
    /// Describes the faults so far. It is reported also if the row fails.
    pub(super) injected: String,
}

impl Trial {
    /// Returns how long the fault lasts.
    pub(super) fn length_or(&self, default: Duration) -> Duration {
        self.settings.length.unwrap_or(default)
    }
}

impl Row {
    /// Plays the row. If it panics, it has failed, and its result is the panic message.
    pub fn play(&'static self, settings: Settings) -> Entry {
        let began = Instant::now();
        let mut injected = String::new();
        let played = catch_unwind(AssertUnwindSafe(|| self.run(settings, &mut injected)));

        let outcome = played.unwrap_or_else(|panic| match panic.downcast::<String>() {
            Ok(message) => Err(*message),
            Err(_) => Err("a panic".to_owned()),
        });
        Entry {
            row: self,
            injected,
            outcome,
            took: began.elapsed(),
        }
    }

    fn run(&self, settings: Settings, injected: &mut String) -> Outcome {
        let mut cluster = Cluster::prepare(self.plan, settings)?;
        if !self.plan.starts_empty
            && let Err(why) = cluster.form()
        {
            return Err(cluster.explain(&format!("the cluster did not form: {why}")));
        }

        let mut trial = Trial {
            cluster,
            settings,
            injected: String::new(),
        };
        let outcome = (self.act)(&mut trial).and_then(|seen| conclude(&mut trial.cluster, &seen));

        *injected = trial.injected;
        outcome.map_err(|why| trial.cluster.explain(&why))
    }
}

/// Checks what must be true at the end of every row.
fn conclude(cluster: &mut Cluster, seen: &str) -> Outcome {
    let balance = cluster.balance();

    let mut panics = cluster.alarms();
    panics.retain(|line| line.contains("panicked"));
    if !panics.is_empty() {
        return Err(format!("{seen}; {panics:?}"));
    }

    if !balance.lost.is_empty() || balance.duplicates > 0 || !balance.errors.is_empty() {
        return Err(format!(
            "{seen}; lost {:?}, twice {}, {:?}",
            balance.lost, balance.duplicates, balance.errors
        ));
    }
    Ok(format!(
        "{seen}; {} acknowledged, 0 lost",
        balance.acknowledged
    ))
}
