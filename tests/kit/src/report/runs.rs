//! The repeated runs of one candidate.
//!
//! Candidates take turns: in each *round*, every candidate has one run. The runs of a round follow
//! each other closely, so a ratio within a round is not distorted by slow changes on the machine.

use std::collections::{BTreeMap, BTreeSet};

use super::{Spread, median};

/// The results of one run, by name.
pub type Figures = BTreeMap<String, f64>;

/// The name of the main result of a run.
pub const VALUE: &str = "value";

#[derive(Debug, Clone)]
pub struct Runs {
    candidate: String,
    /// For each round, the results of its run, or why that has failed.
    rounds: Vec<Result<Figures, String>>,
    /// Why the candidate does not take part.
    unsupported: Option<String>,
    /// Remarks for the reader, such as the cipher.
    notes: Vec<String>,
}

impl Runs {
    pub fn new(candidate: &str) -> Self {
        Self {
            candidate: candidate.to_owned(),
            rounds: Vec::new(),
            unsupported: None,
            notes: Vec::new(),
        }
    }

    /// Returns the entry of a candidate that cannot do the work.
    pub fn unsupported(candidate: &str, why: &str) -> Self {
        Self {
            unsupported: Some(why.to_owned()),
            ..Self::new(candidate)
        }
    }

    pub fn add_round(&mut self, result: Result<Figures, String>) {
        self.rounds.push(result);
    }

    /// Adds a remark, unless an earlier run has made it.
    pub fn add_note(&mut self, note: String) {
        if !self.notes.contains(&note) {
            self.notes.push(note);
        }
    }

    pub fn candidate(&self) -> &str {
        &self.candidate
    }

    pub fn why_unsupported(&self) -> Option<&str> {
        self.unsupported.as_deref()
    }

    pub(super) fn notes(&self) -> &[String] {
        &self.notes
    }

    pub fn failures(&self) -> Vec<&str> {
        self.rounds
            .iter()
            .filter_map(|round| round.as_ref().err())
            .map(String::as_str)
            .collect()
    }

    /// Returns the names of all figures that some run has.
    pub(super) fn keys(&self) -> BTreeSet<&String> {
        self.rounds
            .iter()
            .flatten()
            .flat_map(Figures::keys)
            .collect()
    }

    pub fn values(&self, key: &str) -> Vec<f64> {
        self.rounds
            .iter()
            .filter_map(|round| figure(round, key))
            .filter(|value| value.is_finite())
            .collect()
    }

    pub fn spread(&self, key: &str) -> Option<Spread> {
        Spread::of(self.values(key))
    }

    pub(super) fn median(&self, key: &str) -> Option<f64> {
        median(self.values(key))
    }

    /// Divides a figure by that of `base`, in each round in which both runs have succeeded.
    pub fn ratio_to(&self, base: &Self, key: &str) -> Option<Spread> {
        let ratios = self
            .rounds
            .iter()
            .zip(&base.rounds)
            .filter_map(|(own, base)| Some(figure(own, key)? / figure(base, key)?))
            .filter(|ratio| ratio.is_finite())
            .collect();
        Spread::of(ratios)
    }
}

fn figure(round: &Result<Figures, String>, key: &str) -> Option<f64> {
    round.as_ref().ok()?.get(key).copied()
}
