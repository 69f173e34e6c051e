//! What the command lines of the benchmarks have in common.

use std::{
    fmt::Display,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    process::ExitCode,
    str::FromStr,
    time::Duration,
};

use kit::report::Format;

use crate::{Result, rounds::NODOSUM};

/// Something that the command line selects by name, such as a workload.
pub(crate) trait Choice: Copy + 'static {
    const KIND: &'static str;
    const ALL: &'static [Self];

    fn name(self) -> &'static str;
    fn about(self) -> String;

    fn named(name: &str) -> Result<Self> {
        match Self::ALL.iter().find(|choice| choice.name() == name) {
            Some(choice) => Ok(*choice),
            None => Err(format!("there is no {} {name:?}", Self::KIND).into()),
        }
    }

    /// Returns the section of the usage text that lists all choices.
    fn help() -> String {
        let mut text = format!("\n{}s:\n", Self::KIND);
        for choice in Self::ALL {
            text += &format!("  {:<18} {}\n", choice.name(), choice.about());
        }
        text
    }
}

/// If nothing is chosen, returns all.
pub(crate) fn in_standard_order<C: Choice + PartialEq>(chosen: &[C]) -> Vec<C> {
    C::ALL
        .iter()
        .filter(|choice| chosen.is_empty() || chosen.contains(choice))
        .copied()
        .collect()
}

/// An option, and the word after it.
pub(crate) struct Argument<'a> {
    pub(crate) option: &'a str,
    value: Option<&'a str>,
}

impl<'a> Argument<'a> {
    /// Splits a command line in which every option takes a value.
    pub(crate) fn split(words: &'a [String]) -> impl Iterator<Item = Self> {
        words.chunks(2).map(|pair| Self {
            option: &pair[0],
            value: pair.get(1).map(String::as_str),
        })
    }

    pub(crate) fn choice<C: Choice>(&self) -> Result<C> {
        C::named(self.value()?)
    }

    pub(crate) fn number<N: FromStr + PartialOrd + Display>(
        &self,
        range: RangeInclusive<N>,
    ) -> Result<N> {
        if let Ok(number) = self.value()?.parse::<N>()
            && range.contains(&number)
        {
            return Ok(number);
        }
        let (min, max) = range.into_inner();
        Err(format!("{} wants a number from {min} to {max}", self.option).into())
    }

    pub(crate) fn value(&self) -> Result<&'a str> {
        self.value
            .ok_or_else(|| format!("{} wants a value", self.option).into())
    }
}

pub(crate) struct Options {
    pub(crate) runs: usize,
    /// How long a run counts, after its warm-up.
    pub(crate) duration: Duration,
    pub(crate) format: Format,
    pub(crate) svg: Option<PathBuf>,
    /// This program, built with the library of an earlier commit. `./run` puts its path in the
    /// place of that commit.
    pub(crate) against: Option<PathBuf>,
}

impl Options {
    pub(crate) fn new(runs: usize, duration: Duration) -> Self {
        Self {
            runs,
            duration,
            format: Format::Table,
            svg: None,
            against: None,
        }
    }

    pub(crate) fn earlier_build_of(&self, candidate: impl Choice) -> Option<&Path> {
        if candidate.name() != NODOSUM {
            return None;
        }
        self.against.as_deref()
    }

    /// Returns the number of runs in one round of these candidates.
    pub(crate) fn runs_per_round(&self, candidates: &[impl Choice]) -> usize {
        let earlier = candidates
            .iter()
            .filter_map(|it| self.earlier_build_of(*it));
        candidates.len() + earlier.count()
    }

    pub(crate) fn set(&mut self, argument: &Argument<'_>) -> Result<()> {
        match argument.option {
            "--runs" => self.runs = argument.number(1..=1_000)?,
            "--seconds" => self.duration = Duration::from_secs_f64(argument.number(0.2..=600.0)?),
            "-o" => self.format = argument.value()?.parse()?,
            "--svg" => self.svg = Some(argument.value()?.into()),
            "--against" => self.against = Some(argument.value()?.into()),
            other => return Err(format!("unknown argument {other:?}").into()),
        }
        Ok(())
    }
}

/// Parses a command line and runs the benchmark, or prints the usage text.
pub(crate) fn run_command<T>(
    words: &[String],
    usage: &str,
    parse: fn(&[String]) -> Result<T>,
    run: fn(&T) -> Result<()>,
) -> ExitCode {
    if words.iter().any(|word| word == "--help" || word == "-h") {
        print!("{usage}");
        return ExitCode::SUCCESS;
    }

    match parse(words) {
        Ok(benchmark) => exit_code(run(&benchmark)),
        Err(error) => {
            eprintln!("{error}\n\n{usage}");
            ExitCode::from(2)
        }
    }
}

pub(crate) fn exit_code(result: Result<()>) -> ExitCode {
    if let Err(error) = result {
        eprintln!("{error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}
