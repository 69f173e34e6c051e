//! The command line of `./run bench sim`.

use std::{env, ops::RangeInclusive, str::FromStr};

use kit::sim::campaign::{self, Plan};

pub(crate) const USAGE: &str = "\
usage: ./run bench sim [OPTIONS]

  --leases        play leases instead of membership
  --state         play shared state instead of membership
  --credentials   play years of certificates instead of membership
  --seeds N       seeds to play (default 2000)
  --from SEED     the first of them (default 1)
  --nodes A..B    membership: only clusters of A to B nodes
  --threads N     seeds played at the same time (default: one for each core)
  --stop-at-first end the campaign at the first seed that breaks
  --seed S        play one seed and print everything that happens
  --script FILE   play a script and print everything that happens
  --shrink        with --seed or --script: print the smallest script that still breaks; in a
                  campaign: shrink the first seed that breaks
  --planted       plant each fault of tests/planted in a copy of the source and count the seeds
                  (default 10000) until one breaks, from three beginnings
  --only NAME     with --planted: this fault alone
  -o json         print the result as JSON

example: ./run bench sim --seeds 20000 --from 1000000
";

const DEFAULT_SEEDS: u64 = 2_000;

#[derive(Debug, Clone, Copy, Default)]
pub(crate) enum WorldName {
    #[default]
    Cluster,
    Leases,
    State,
    Credentials,
}

#[derive(Debug, Default)]
pub(crate) struct Arguments {
    pub(crate) world: WorldName,
    pub(crate) seeds: Option<u64>,
    from: Option<u64>,
    pub(crate) nodes: Option<RangeInclusive<usize>>,
    threads: Option<usize>,
    stop_at_first: bool,
    pub(crate) seed: Option<u64>,
    pub(crate) script: Option<String>,
    pub(crate) shrink: bool,
    pub(crate) planted: bool,
    pub(crate) only: Option<String>,
    pub(crate) json: bool,
}

impl Arguments {
    /// Returns `None` if the user asks for help.
    pub(crate) fn parse() -> Result<Option<Self>, String> {
        let mut arguments = Self::default();
        let mut words = env::args().skip(1);
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or_else(|| format!("{word} wants a value"));
            match word.as_str() {
                "--leases" => arguments.world = WorldName::Leases,
                "--state" => arguments.world = WorldName::State,
                "--credentials" => arguments.world = WorldName::Credentials,
                "--seeds" => arguments.seeds = Some(number(&value()?)?),
                "--from" => arguments.from = Some(number(&value()?)?),
                "--nodes" => arguments.nodes = Some(node_range(&value()?)?),
                "--threads" => arguments.threads = Some(number(&value()?)?),
                "--stop-at-first" => arguments.stop_at_first = true,
                "--seed" => arguments.seed = Some(number(&value()?)?),
                "--script" => arguments.script = Some(value()?),
                "--shrink" => arguments.shrink = true,
                "--planted" => arguments.planted = true,
                "--only" => arguments.only = Some(value()?),
                "-o" => arguments.json = value()? == "json",
                // `cargo bench` adds this argument.
                "--bench" => {}
                "--help" | "-h" => return Ok(None),
                other => return Err(format!("unknown argument {other:?}")),
            }
        }
        Ok(Some(arguments))
    }

    pub(crate) fn plan(&self) -> Plan {
        let from = self.from.unwrap_or(1);
        Plan {
            seeds: from..from.saturating_add(self.seeds.unwrap_or(DEFAULT_SEEDS)),
            threads: self.threads.unwrap_or_else(campaign::cores).max(1),
            stop_at_first: self.stop_at_first,
        }
    }
}

fn number<T: FromStr>(text: &str) -> Result<T, String> {
    text.replace('_', "")
        .parse()
        .map_err(|_| format!("{text:?} is no number"))
}

fn node_range(text: &str) -> Result<RangeInclusive<usize>, String> {
    let (low, high) = text.split_once("..").ok_or("--nodes wants A..B")?;
    let range = number(low)?..=number(high)?;
    if range.is_empty() || *range.start() == 0 {
        return Err(format!("{text} is no range of nodes"));
    }
    Ok(range)
}
