//! Measures how long a change takes to reach all nodes, in the same way for both systems.

use std::{
    process::Command,
    thread,
    time::{Duration, Instant},
};

use rustix::process::Signal;

use crate::{Outcome, run, watcher::Watcher};

const EVENTS: usize = 9;
/// How many nodes change their tags, how many are killed, and how many are frozen.
const REPEATS: usize = 3;

/// The pause between two measurements, in which the gossip about the first ends.
const PAUSE: Duration = Duration::from_millis(1_500);

/// A cluster that has formed. Its nodes are named `n0`, `n1` and so on.
pub(crate) trait Cluster {
    /// Has the lines in which each node reports what it learns.
    fn watcher(&self) -> &Watcher;

    fn send_event(&self, node: usize) -> Change;

    fn set_tags(&self, node: usize) -> Change;

    fn signal(&self, node: usize, signal: Signal) -> Outcome<()>;

    /// Returns a part of the line in which a node declares `victim` dead.
    fn death_line(&self, victim: usize) -> String;
}

/// How to make one node tell the others something.
pub(crate) struct Change {
    pub(crate) command: Command,
    /// A part of the line in which a node reports the change.
    pub(crate) line: String,
    /// Whether the node that makes the change must report it too.
    pub(crate) waits_for_origin: bool,
}

/// The median times of one system.
pub(crate) struct Times {
    pub(crate) event: Duration,
    pub(crate) tags: Duration,
    pub(crate) killed: Duration,
    pub(crate) frozen: Duration,
}

impl Times {
    pub(crate) fn of(cluster: &dyn Cluster, nodes: usize) -> Outcome<Self> {
        let mut bench = Bench {
            cluster,
            running: nodes,
        };
        Ok(Self {
            event: median_of(EVENTS, |node| {
                bench.time_change(node, cluster.send_event(node))
            })?,
            tags: median_of(REPEATS, |node| {
                bench.time_change(node, cluster.set_tags(node))
            })?,
            killed: median_of(REPEATS, |_| bench.time_failure(Signal::KILL))?,
            frozen: median_of(REPEATS, |_| bench.time_failure(Signal::STOP))?,
        })
    }
}

struct Bench<'a> {
    cluster: &'a dyn Cluster,
    /// The nodes below this number are still running.
    running: usize,
}

impl Bench<'_> {
    fn time_change(&self, origin: usize, change: Change) -> Outcome<Duration> {
        let reporters = (0..self.running).filter(|node| *node != origin || change.waits_for_origin);

        let began = self.begin();
        run(change.command)?;
        let ended = self
            .cluster
            .watcher()
            .await_lines(reporters, &change.line, 1)?;
        Ok(ended - began)
    }

    /// Sends a signal to the last running node, and measures the time until the others have
    /// declared it dead.
    fn time_failure(&mut self, signal: Signal) -> Outcome<Duration> {
        self.running -= 1;
        let victim = self.running;
        let line = self.cluster.death_line(victim);

        let began = self.begin();
        self.cluster.signal(victim, signal)?;
        let ended = self
            .cluster
            .watcher()
            .await_lines(0..self.running, &line, 1)?;
        Ok(ended - began)
    }

    /// Lets the previous measurement die down, and returns the time at which the next one begins.
    fn begin(&self) -> Instant {
        thread::sleep(PAUSE);
        self.cluster.watcher().discard_lines();
        Instant::now()
    }
}

fn median_of(count: usize, measure: impl FnMut(usize) -> Outcome<Duration>) -> Outcome<Duration> {
    let mut times = (0..count).map(measure).collect::<Outcome<Vec<_>>>()?;
    times.sort();
    Ok(times[count / 2])
}
