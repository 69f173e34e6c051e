//! The cells, the rules that hold in each, and their text. The head of `expected.txt` explains the
//! format.

use std::{collections::BTreeMap, fmt, fs, path::Path};

use crate::{PROGRAM, state::State};

pub(crate) const BROKEN_RULE: &str = "BREAKS";

/// What the result of a call says about its work at the peer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Claim {
    /// The call only lists or waits.
    NoWork,
    Accepted,
    Unsure,
    DidNotRun,
}

/// What one call has done in one state.
pub(crate) struct Outcome {
    pub(crate) call: String,
    pub(crate) result: String,
    pub(crate) claim: Claim,
    /// The time and the whole error, which only the report of an unexpected cell shows.
    pub(crate) detail: String,
    /// True if the call has used its whole timeout.
    pub(crate) has_waited: bool,
    /// True if the call has taken longer than a refusal can, even on a busy host.
    pub(crate) is_slow: bool,
    /// True if the work ran while the state lasted.
    pub(crate) has_run: bool,
    pub(crate) fate: Fate,
}

/// What has become of the work after the state has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    Ran,
    ReportedLost,
    Unknown,
}

impl Outcome {
    fn text(&self, state: State) -> String {
        let mut text = self.result.clone();
        if self.has_waited {
            text += ", waited";
        }
        if self.has_run {
            text += ", ran";
        }
        if let Some(rule) = self.broken_rule(state) {
            text += &format!(", {BROKEN_RULE} rule {rule}");
        }
        text
    }

    fn broken_rule(&self, state: State) -> Option<u8> {
        match self.claim {
            Claim::NoWork => None,
            Claim::DidNotRun if self.fate == Fate::Ran => Some(1),
            Claim::Accepted if self.fate == Fate::Unknown => Some(2),
            _ if self.is_slow && state.is_refusal() => Some(3),
            _ => None,
        }
    }
}

#[derive(Default)]
pub(crate) struct Table {
    /// The text of each cell, by call and state.
    texts: BTreeMap<String, BTreeMap<State, String>>,
    details: BTreeMap<(String, State), String>,
}

impl Table {
    pub(crate) fn parse(text: &str) -> Self {
        let mut table = Self::default();
        let mut call = "";
        for line in text.lines() {
            if line.is_empty() || line.trim_start().starts_with('#') {
                continue;
            }
            if !line.starts_with(' ') {
                call = line;
                continue;
            }

            let (state, cell) = line.trim().split_once("  ").expect(line);
            table.set(call, State::named(state), cell.trim().to_owned());
        }
        table
    }

    pub(crate) fn insert(&mut self, state: State, outcome: &Outcome) {
        self.set(&outcome.call, state, outcome.text(state));
        self.details
            .insert((outcome.call.clone(), state), outcome.detail.clone());
    }

    pub(crate) fn set(&mut self, call: &str, state: State, text: String) {
        let cells = self.texts.entry(call.to_owned()).or_default();
        let earlier = cells.insert(state, text);
        assert_eq!(earlier, None, "{call} has {state:?} twice");
    }

    pub(crate) fn extend(&mut self, other: Self) {
        self.texts.extend(other.texts);
        self.details.extend(other.details);
    }

    pub(crate) fn get(&self, call: &str, state: State) -> Option<&str> {
        let cells = self.texts.get(call)?;
        let cell = cells.get(&state).or_else(|| cells.get(&State::Healthy))?;
        Some(cell)
    }

    pub(crate) fn cells(&self) -> impl Iterator<Item = (&str, State, &str)> {
        self.texts.iter().flat_map(|(call, cells)| {
            cells
                .iter()
                .map(|(state, text)| (call.as_str(), *state, text.as_str()))
        })
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (call, cells) in &self.texts {
            writeln!(f, "\n{call}")?;
            for (state, text) in cells {
                if *state == State::Healthy || Some(text) != cells.get(&State::Healthy) {
                    writeln!(f, "    {:25}{text}", state.name())?;
                }
            }
        }
        Ok(())
    }
}

pub(crate) struct Expected(Table);

impl Expected {
    pub(crate) fn load() -> Self {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/outcomes/expected.txt");
        Self(Table::parse(&fs::read_to_string(path).unwrap()))
    }

    /// Returns true if the cell lists `seen`. A cell that is marked as wrong must be wrong in just
    /// that way.
    pub(crate) fn lists(&self, call: &str, state: State, seen: &str) -> bool {
        let Some(cell) = self.0.get(call, state) else {
            return false;
        };
        match cell.split_once("WRONG: ") {
            Some((_, wrong)) => wrong.split(" | ").any(|it| it == seen),
            None => !seen.contains(BROKEN_RULE) && cell.split(" | ").any(|it| it == seen),
        }
    }

    /// Prints each cell of `seen` that is not as expected, and returns true if there is none.
    pub(crate) fn check(&self, seen: &Table) -> bool {
        let mut surprises = 0;
        for (call, state, text) in seen.cells() {
            let cell = self.0.get(call, state).unwrap_or("nothing");
            let place = format!("{call}; {}", state.name());
            if !self.lists(call, state, text) {
                println!("{place}\n    expected  {cell}\n    seen      {text}");
                if let Some(detail) = seen.details.get(&(call.to_owned(), state)) {
                    println!("              {detail}");
                }
                surprises += 1;
            } else if cell.contains("WRONG") {
                kit::skip_case(place, "the table of outcomes marks the cell as wrong");
            }
        }
        for (call, state, _) in self.0.cells() {
            if !seen
                .texts
                .get(call)
                .is_some_and(|it| it.contains_key(&state))
            {
                println!("{call}; {}\n    is not played", state.name());
                surprises += 1;
            }
        }

        let path = Path::new(PROGRAM.scratch).join("outcomes.txt");
        fs::write(&path, seen.to_string()).unwrap();
        println!(
            "{surprises} of {} cells differ from expected.txt; {} has what was seen",
            seen.cells().count(),
            path.display()
        );
        surprises == 0
    }
}
