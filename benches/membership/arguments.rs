//! The command line.

use std::path::PathBuf;

use kit::experiments::{Context, EXPERIMENTS, Experiment};

use crate::cycles::E15;

pub(crate) const USAGE: &str = "\
usage: ./run bench membership [OPTIONS]

  --experiment NAME  one of E1 E2 E3 E4 E5 E6 E7 E8 E13 E14 E15 E16 E17 E18 E19; may be repeated (default: all)
  --svg PATH         write the plots into this directory, or the only plot to this file
  --nodes N          the size of E3, E5, E7, E13, E14, E15, E16, E17, E18, E19
                     (default: 2000, 1000, 1000, 1500, 3600, 10000, 5000, 1000)
  --threads N        runs played at the same time (default: one for each core)
  --quick            tiny runs that show that it works; their figures mean nothing
  -o json            print one JSON object a line

example: ./run bench membership --experiment E2 --svg target/plots
";

#[derive(Clone, Copy, Default)]
pub(crate) enum Format {
    #[default]
    Table,
    Json,
}

#[derive(Default)]
pub(crate) struct Arguments {
    /// The names of the chosen experiments. Empty for all.
    chosen: Vec<String>,
    pub(crate) svg: Option<PathBuf>,
    pub(crate) context: Context,
    pub(crate) format: Format,
}

pub(crate) enum Request {
    Help,
    Run(Box<Arguments>),
}

impl Arguments {
    pub(crate) fn experiments(&self) -> Vec<Experiment> {
        let mut experiments = all_experiments();
        if !self.chosen.is_empty() {
            experiments.retain(|experiment| self.chosen.iter().any(|name| name == experiment.name));
        }
        experiments
    }
}

pub(crate) fn parse(mut words: impl Iterator<Item = String>) -> Result<Request, String> {
    let mut arguments = Arguments::default();
    while let Some(word) = words.next() {
        match word.as_str() {
            "--experiment" => {
                let name = value_of(&word, &mut words)?;
                arguments.chosen.push(parse_experiment(&name)?);
            }
            "--svg" => arguments.svg = Some(value_of(&word, &mut words)?.into()),
            "--threads" => match value_of(&word, &mut words)?.parse() {
                Ok(threads @ 1..) => arguments.context.threads = threads,
                _ => return Err("--threads wants a number".to_owned()),
            },
            "--nodes" => match value_of(&word, &mut words)?.parse() {
                Ok(nodes @ 10..) => arguments.context.nodes = Some(nodes),
                _ => return Err("--nodes wants a number from 10 on".to_owned()),
            },
            "--quick" => arguments.context.quick = true,
            "-o" => arguments.format = parse_format(&value_of(&word, &mut words)?)?,

            // `cargo bench` adds this argument.
            "--bench" => {}
            "--help" | "-h" => return Ok(Request::Help),
            other => return Err(format!("unknown argument {other:?}")),
        }
    }
    Ok(Request::Run(Box::new(arguments)))
}

fn value_of(option: &str, words: &mut impl Iterator<Item = String>) -> Result<String, String> {
    words
        .next()
        .ok_or_else(|| format!("{option} wants a value"))
}

fn parse_experiment(word: &str) -> Result<String, String> {
    let name = word.to_uppercase();
    if !all_experiments().iter().any(|known| known.name == name) {
        return Err(format!("there is no experiment {name:?}"));
    }
    Ok(name)
}

fn parse_format(word: &str) -> Result<Format, String> {
    match word {
        "json" => Ok(Format::Json),
        "table" => Ok(Format::Table),
        other => Err(format!("there is no output {other:?}")),
    }
}

/// Returns them in the order of their numbers.
fn all_experiments() -> Vec<Experiment> {
    let mut experiments = [EXPERIMENTS, &[E15]].concat();
    experiments.sort_by_key(|experiment| (experiment.name.len(), experiment.name));
    experiments
}
