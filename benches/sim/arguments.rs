//! The command line of `./run bench sim`.

use std::{env, ops::RangeInclusive, str::FromStr};

use kit::sim::campaign::{self, Plan};

pub(crate) const USAGE: &str = "\
usage: ./run bench sim [OPTIONS]

  --leases        play leases instead of membership
  --state         play shared state instead of membership
  --credentials   play years of certificates instead of membership
  --load          play overloaded services, links and replicas instead of membership
  --transport     play messages, requests and streams over real QUIC instead of membership
  --healthy       play all kinds of calls among dials and evictions, without any fault
  --aftermath     play membership with and without churn, and compare what remains
  --splits        play large clusters of which a third or 45 % is cut off (default: 45 nodes)
  --contact       play cuts among restarts, joiners and jobs, and check who is in contact
  --seeds N       seeds to play (default 2000)
  --from SEED     the first of them (default 1)
  --nodes A..B    membership, splits and contact: only clusters of A to B nodes
  --threads N     seeds played at the same time (default: one for each core)
  --stop-at-first end the campaign at the first seed that breaks
  --seed S        play one seed and print everything that happens
  --script FILE   play a script and print everything that happens
  --shrink        with --seed or --script: print the smallest script that still breaks; in a
                  campaign: shrink the first seed that breaks
  --planted       plant each fault of tests/planted in a copy of the source and count the seeds
                  (default 10000) until one breaks, from three beginnings
  --only NAME     with --planted: this fault alone
  -o json         print the result of a campaign as JSON

example: ./run bench sim --seeds 20000 --from 1000000
";

const DEFAULT_SEEDS: u64 = 2_000;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum WorldName {
    #[default]
    Cluster,
    Leases,
    State,
    Credentials,
    Load,
    Transport,
    Healthy,
    Aftermath,
    Splits,
    Contact,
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
                "--leases" => arguments.choose(WorldName::Leases)?,
                "--state" => arguments.choose(WorldName::State)?,
                "--load" => arguments.choose(WorldName::Load)?,
                "--transport" => arguments.choose(WorldName::Transport)?,
                "--healthy" => arguments.choose(WorldName::Healthy)?,
                "--aftermath" => arguments.choose(WorldName::Aftermath)?,
                "--splits" => arguments.choose(WorldName::Splits)?,
                "--contact" => arguments.choose(WorldName::Contact)?,
                "--credentials" => arguments.choose(WorldName::Credentials)?,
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
                "-o" => arguments.json = is_json(&value()?)?,
                // `cargo bench` adds this argument.
                "--bench" => {}
                "--help" | "-h" => return Ok(None),
                other => return Err(format!("unknown argument {other:?}")),
            }
        }

        arguments.check()?;
        Ok(Some(arguments))
    }

    fn choose(&mut self, world: WorldName) -> Result<(), String> {
        if self.world != WorldName::Cluster {
            return Err(
                "choose one of --leases, --state, --credentials, --load, --transport, --healthy, --aftermath, --splits and --contact".into(),
            );
        }
        self.world = world;
        Ok(())
    }

    /// Refuses options that would have no effect, because the run would then pass without the test
    /// that was asked for.
    fn check(&self) -> Result<(), &'static str> {
        let plays_one = self.seed.is_some() || self.script.is_some();
        if self.plan().seeds.is_empty() {
            return Err("--seeds and --from leave no seed to play");
        }
        if self.seed.is_some() && self.script.is_some() {
            return Err("choose one of --seed and --script");
        }
        if plays_one && (self.seeds.is_some() || self.from.is_some() || self.json || self.planted) {
            return Err("--seeds, --from, --planted and -o json are only for campaigns");
        }
        if self.nodes.is_some()
            && !matches!(
                self.world,
                WorldName::Cluster | WorldName::Splits | WorldName::Contact
            )
        {
            return Err("--nodes is only for membership, splits and contact");
        }
        if self.only.is_some() && !self.planted {
            return Err("--only needs --planted");
        }
        Ok(())
    }

    /// Returns the command that plays this seed of the campaign again.
    pub(crate) fn replay(&self, seed: u64) -> String {
        let world = match self.world {
            WorldName::Cluster => "",
            WorldName::Leases => " --leases",
            WorldName::State => " --state",
            WorldName::Load => " --load",
            WorldName::Transport => " --transport",
            WorldName::Healthy => " --healthy",
            WorldName::Aftermath => " --aftermath",
            WorldName::Splits => " --splits",
            WorldName::Contact => " --contact",
            WorldName::Credentials => " --credentials",
        };
        let nodes = match &self.nodes {
            Some(nodes) => format!(" --nodes {}..{}", nodes.start(), nodes.end()),
            None => String::new(),
        };
        format!("./run bench sim{world}{nodes} --seed {seed}")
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

fn is_json(format: &str) -> Result<bool, String> {
    match format {
        "json" => Ok(true),
        "table" => Ok(false),
        other => Err(format!("there is no output {other:?}")),
    }
}

fn node_range(text: &str) -> Result<RangeInclusive<usize>, String> {
    let (low, high) = text.split_once("..").ok_or("--nodes wants A..B")?;
    let range = number(low)?..=number(high)?;
    if range.is_empty() || *range.start() == 0 {
        return Err(format!("{text} is no range of nodes"));
    }
    Ok(range)
}
