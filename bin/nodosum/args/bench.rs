//! The flags of `nodosum bench`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand, ValueEnum};
use jiff::SignedDuration;
use nodosum::unversioned::transport::MAX_WORKERS;

use crate::values::Item;

/// The maximum number of connections. A cluster with this number of connections has 92 nodes. With
/// more connections, most systems would reach their default limits for sockets and threads.
const MAX_CONNECTIONS: usize = 4_096;

/// The allowed duration of a run. A shorter one would not give useful results.
const MEASURED: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(86_400);

#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "\
Example:
  nodosum bench --shape star --peers 1,8,64 --workers 0,2 --svg workers.svg
  taskset -c 0 nodosum bench --peers 256 --workers 0,1,2,4
  nodosum bench --members 1000
  nodosum bench -o json >a.json; nodosum bench -o json >b.json; nodosum bench compare a.json b.json

A mesh counts both ends of its connections, and their callers. A star counts only the one node that
answers. With --rate, requests are evenly spaced and timed from when they were due (open loop);
without, each waits for the last reply. A row with ! had no steady load on all its connections."
)]
pub(crate) struct Bench {
    #[command(subcommand)]
    pub(crate) command: Option<BenchCommand>,
    /// A cluster with N connections, or one node with N peers
    #[arg(long, value_enum, value_name = "SHAPE", default_value = "mesh")]
    pub(crate) shape: BenchShape,
    /// Numbers of connections; for a star, the default is 1,8,64,256
    #[arg(
        long,
        value_name = "N,N,...",
        value_delimiter = ',',
        default_value = "1,2,4,8,16,32,64,128,256,512,1024",
        default_value_if("shape", "star", "1,8,64,256"),
        value_parser = Item(connections)
    )]
    pub(crate) peers: Vec<usize>,
    /// Worker threads per node, 0 = one per connection
    #[arg(
        long,
        value_name = "N,N,...",
        value_delimiter = ',',
        default_value = "0",
        value_parser = Item(workers)
    )]
    pub(crate) workers: Vec<usize>,
    /// Threads per node that run the handler, 0 = inline
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = workers)]
    pub(crate) handler_threads: usize,
    /// Duration of a run, after its warm-up
    #[arg(long = "for", value_name = "DURATION", default_value = "3s", value_parser = measured)]
    pub(crate) measured: Duration,
    /// Runs per measurement
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) runs: u32,
    /// Fixed number of requests per second, over all connections
    #[arg(long, value_name = "N", value_parser = rate)]
    pub(crate) rate: Option<f64>,
    /// Bytes of a request and of its reply
    #[arg(long, value_name = "BYTES", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    pub(crate) payload: u32,
    /// How to print the results
    #[arg(
        short,
        long,
        value_enum,
        value_name = "FORMAT",
        default_value = "table"
    )]
    pub(crate) output: BenchFormat,
    /// Measure one cluster with so many members instead, in several processes
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(20..=5_000))]
    pub(crate) members: Option<u16>,
    /// Connections that each of the --members may have
    #[arg(long, value_name = "N", default_value_t = 24, requires = "members")]
    pub(crate) max_connections: u16,
    /// How many of the --members share a process, and with it their checks of signatures
    #[arg(long, value_name = "N", default_value_t = 50, requires = "members", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) per_process: u16,
    /// Be one of these processes
    #[arg(long, hide = true, requires = "members")]
    pub(crate) crowd: bool,
    /// Plot the results into this file
    #[arg(long, value_name = "FILE")]
    pub(crate) svg: Option<PathBuf>,
    /// Measure this number of connections in this process and print the results
    #[arg(long, hide = true, value_parser = connections)]
    pub(crate) point: Option<usize>,
    /// Be the measured node of a star
    #[arg(long, hide = true)]
    pub(crate) hub: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum BenchShape {
    Mesh,
    Star,
}

impl BenchShape {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Mesh => "mesh",
            Self::Star => "star",
        }
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum BenchCommand {
    /// Compare two files of `-o json`
    #[command(after_help = "Example:\n  nodosum bench compare before.json after.json")]
    Compare {
        /// The earlier results
        before: PathBuf,
        /// The later results
        after: PathBuf,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum BenchFormat {
    Table,
    // One JSON object on each line.
    Json,
}

fn connections(text: &str) -> Result<usize, String> {
    text.parse()
        .ok()
        .filter(|number| (1..=MAX_CONNECTIONS).contains(number))
        .ok_or_else(|| format!("a number of connections is 1 to {MAX_CONNECTIONS}"))
}

fn workers(text: &str) -> Result<usize, String> {
    text.parse()
        .ok()
        .filter(|number| *number <= MAX_WORKERS)
        .ok_or_else(|| format!("a number of threads is 0 to {MAX_WORKERS}"))
}

fn measured(text: &str) -> Result<Duration, String> {
    let duration = text
        .parse::<SignedDuration>()
        .ok()
        .and_then(|duration| Duration::try_from(duration).ok())
        .ok_or("write it with a unit, such as 500ms or 3s")?;
    if MEASURED.contains(&duration) {
        Ok(duration)
    } else {
        Err("must be between 100ms and a day".to_owned())
    }
}

fn rate(text: &str) -> Result<f64, String> {
    text.parse()
        .ok()
        .filter(|rate| (1.0..=1e9).contains(rate))
        .ok_or_else(|| "a rate is 1 to 1000000000 requests a second".to_owned())
}
