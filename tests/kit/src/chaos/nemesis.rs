//! Causes random faults, one after the other, in a cluster under constant load. After the last fault, the cluster must
//! recover completely. No process may then have more threads or open files than before the first fault.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use nodosum::unversioned::Rng;

use super::{
    cluster::{Cluster, GOSSIP, Plan, QUIC, Usage, let_pass, span, wait},
    matrix::{DEAD_RETRY, HEAL, Outcome, Terms, conclude, cut},
    network::name_of_host,
    strangers,
    switch::Condition,
};

/// The test never kills the first `LASTING` hosts. So it can measure whether their memory grows.
const LASTING: usize = 3;

/// The time in which caches and queues fill up to their limits. The test ignores how memory grows in this time.
const WARM_UP: Duration = Duration::from_secs(5 * 60);

/// If the memory grows too fast, only a run of at least this length fails. In a shorter run, the memory varies too much
/// to show slow growth.
const LONG_ENOUGH: Duration = Duration::from_secs(60 * 60);

/// The limit for the growth of memory, in bytes per hour.
const MAX_SLOPE: f64 = 1_048_576.0;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Kill,
    Restart,
    Pause,
    Halves,
    Isolation,
    OneWay,
    QuicBlocked,
    GossipBlocked,
    Loss,
    Delay,
    Reorder,
    Duplicate,
    Corrupt,
    BlackHole,
    Strangers,
}

const FAULTS: &[Fault] = &[
    Fault::Kill,
    Fault::Restart,
    Fault::Pause,
    Fault::Halves,
    Fault::Isolation,
    Fault::OneWay,
    Fault::QuicBlocked,
    Fault::GossipBlocked,
    Fault::Loss,
    Fault::Delay,
    Fault::Reorder,
    Fault::Duplicate,
    Fault::Corrupt,
    Fault::BlackHole,
    Fault::Strangers,
];

/// The number of times that leases must change their holder in [`play_leases`].
const HANDOVERS: usize = 10_000;

/// Causes random faults until leases have changed their holder often enough.
pub fn play_leases(terms: &Terms) -> (String, Outcome) {
    play(terms, HANDOVERS, |_| {})
}

/// Causes random faults for the time `terms.length`, and until leases have changed their holder `handovers` times. The
/// default is one minute. Calls `tell` with a description of each fault.
pub fn play(terms: &Terms, handovers: usize, mut tell: impl FnMut(String)) -> (String, Outcome) {
    let plan = Plan {
        // With this pause, seven hosts send about 500 requests per second. The first host sends none. Each of the other
        // six sends to all hosts except itself.
        pause: Duration::from_millis(70),
        // The test sometimes kills the last two of them.
        voters: "n3,n4,n5",
        ..Plan::new(terms.hosts.unwrap_or(7), terms.seed)
    };
    let mut cluster = match Cluster::start(plan) {
        Ok(cluster) => cluster,
        Err(why) => return (String::new(), Err(why)),
    };
    let mut nemesis = Nemesis {
        rng: Rng::new(terms.seed),
        played: BTreeMap::new(),
        memory: Vec::new(),
    };
    let length = terms.length.unwrap_or(Duration::from_secs(60));
    let outcome = nemesis.run(&mut cluster, length, handovers, &mut tell);
    let outcome = outcome.and_then(|seen| conclude(&mut cluster, seen));
    let played = nemesis.played.iter();
    let played: Vec<String> = played
        .map(|(fault, count)| format!("{count} {fault:?}"))
        .collect();
    (
        played.join(", "),
        outcome.map_err(|why| cluster.explain(&why)),
    )
}

struct Nemesis {
    rng: Rng,
    played: BTreeMap<Fault, u64>,
    /// The memory of all hosts that are never killed, and when it was measured.
    memory: Vec<(Instant, u64)>,
}

impl Nemesis {
    fn run(
        &mut self,
        cluster: &mut Cluster,
        length: Duration,
        handovers: usize,
        tell: &mut impl FnMut(String),
    ) -> Outcome {
        let began = Instant::now();
        // After this pause, every connection has been used in both directions.
        let_pass(Duration::from_secs(2))?;
        let before: Vec<Usage> = (0..cluster.hosts.len())
            .map(|host| cluster.usage(host))
            .collect();
        while began.elapsed() < length || cluster.ledger.handovers() < handovers {
            let fault = FAULTS[self.rng.index(FAULTS.len())];
            let seconds = Duration::from_secs(1 + self.rng.below(15));
            let at = span(began.elapsed());
            let what = self.inject(cluster, fault, seconds)?;
            *self.played.entry(fault).or_default() += 1;
            // In one of three cases, the next fault comes before the cluster has recovered.
            let healed = match self.rng.below(3) {
                0 => "not waited for".to_owned(),
                _ => format!("whole after {}", span(cluster.agree(DEAD_RETRY + HEAL)?)),
            };
            let resident = (0..LASTING)
                .map(|host| cluster.usage(host).resident_bytes)
                .sum();
            self.memory.push((Instant::now(), resident));
            tell(format!("{at}: {what}; {healed}, {} MiB", resident >> 20));
        }
        cluster.network.heal();
        let healed = cluster.agree(DEAD_RETRY + HEAL)?;
        for (host, before) in before.iter().enumerate() {
            wait(2 * HEAL, || {
                let now = cluster.usage(host);
                match now.threads <= before.threads && now.descriptors <= before.descriptors {
                    true => Ok(()),
                    false => Err(format!(
                        "{} had {before:?}, has {now:?}",
                        name_of_host(host)
                    )),
                }
            })?;
        }
        let memory = self.judge_memory(began)?;
        let healed = span(healed);
        let handovers = cluster.ledger.handovers();
        Ok(format!(
            "whole {healed} after the last, threads and descriptors as before, {memory}, {handovers} times another holder of \
             a lease"
        ))
    }

    /// Causes one fault, waits, and repairs it.
    fn inject(
        &mut self,
        cluster: &mut Cluster,
        fault: Fault,
        lasts: Duration,
    ) -> Result<String, String> {
        let hosts = cluster.hosts.len();
        let all: Vec<usize> = (0..hosts).collect();
        let mortal = LASTING + self.rng.index(hosts - LASTING);
        let victim = self.rng.index(hosts);
        let name = name_of_host(victim);
        let percent = 5 + self.rng.below(30);
        let everywhere = |change: &dyn Fn(&mut Condition)| {
            cluster.network.change(&all, &all, change);
        };
        let what = match fault {
            Fault::Kill => {
                cluster.kill(mortal);
                let waited = let_pass(lasts);
                cluster.spawn(mortal)?;
                waited?;
                return Ok(format!(
                    "{} killed for {}",
                    name_of_host(mortal),
                    span(lasts)
                ));
            }
            Fault::Restart => {
                cluster.leave(mortal)?;
                cluster.spawn(mortal)?;
                return Ok(format!("{} restarted", name_of_host(mortal)));
            }
            Fault::Pause => {
                cluster.pause(victim);
                let waited = let_pass(lasts);
                cluster.resume(victim);
                waited?;
                return Ok(format!("{name} stood still for {}", span(lasts)));
            }
            Fault::Halves => {
                let mut order = all.clone();
                self.rng.shuffle(&mut order);
                cut(cluster, |from, to| {
                    (order[from] < hosts / 2) != (order[to] < hosts / 2)
                });
                "halves".to_owned()
            }
            Fault::Isolation => {
                cut(cluster, |from, to| (from == victim) != (to == victim));
                format!("{name} alone")
            }
            Fault::OneWay => {
                let other = (victim + 1) % hosts;
                cut(cluster, |from, to| from == victim && to == other);
                format!("{name} does not reach {}", name_of_host(other))
            }
            Fault::QuicBlocked | Fault::GossipBlocked => {
                let port = if fault == Fault::QuicBlocked {
                    QUIC
                } else {
                    GOSSIP
                };
                let block = |way: &mut Condition| way.blocked_port = Some(port);
                cluster.network.change(&all, &[victim], block);
                cluster.network.change(&[victim], &all, block);
                format!("port {port} of {name} blocked")
            }
            Fault::Loss => {
                everywhere(&|way| way.loss_percent = percent);
                format!("{percent} % lost")
            }
            Fault::Delay => {
                everywhere(&|way| {
                    way.delay = Duration::from_millis(percent);
                    way.jitter = Duration::from_millis(percent);
                });
                format!("{percent} to {} ms late", 2 * percent)
            }
            Fault::Reorder => {
                everywhere(&|way| way.reorder_percent = percent);
                format!("{percent} % overtaken")
            }
            Fault::Duplicate => {
                everywhere(&|way| way.duplicate_percent = percent);
                format!("{percent} % doubled")
            }
            Fault::Corrupt => {
                everywhere(&|way| way.corrupt_percent = percent);
                format!("{percent} % corrupted")
            }
            Fault::BlackHole => {
                everywhere(&|way| way.max_bytes = Some(1_300));
                "large packets vanish".to_owned()
            }
            Fault::Strangers => {
                let (sent, _) = strangers::flood(cluster, victim, lasts, || {})?;
                return Ok(format!("{sent} handshakes of strangers at {name}"));
            }
        };
        let_pass(lasts)?;
        cluster.network.heal();
        Ok(format!("{what} for {}", span(lasts)))
    }

    fn judge_memory(&self, began: Instant) -> Result<String, String> {
        let warm = began + WARM_UP;
        let points = self.memory.iter().filter(|(at, _)| *at >= warm);
        let points: Vec<(f64, f64)> = points
            .map(|(at, bytes)| {
                (
                    (*at - warm).as_secs_f64() / 3_600.0,
                    *bytes as f64 / LASTING as f64,
                )
            })
            .collect();
        let Some(slope) = slope(&points) else {
            return Ok("too short to tell how memory grows".to_owned());
        };
        let seen = format!("memory {:+.2} MiB an hour and process", slope / 1_048_576.0);
        match began.elapsed() < LONG_ENOUGH || slope < MAX_SLOPE {
            true => Ok(seen),
            false => Err(seen),
        }
    }
}

/// Returns the slope of the line that fits the points best (least squares).
fn slope(points: &[(f64, f64)]) -> Option<f64> {
    let count = points.len() as f64;
    let mean_x = points.iter().map(|(x, _)| x).sum::<f64>() / count;
    let mean_y = points.iter().map(|(_, y)| y).sum::<f64>() / count;
    let above: f64 = points
        .iter()
        .map(|(x, y)| (x - mean_x) * (y - mean_y))
        .sum();
    let below: f64 = points.iter().map(|(x, _)| (x - mean_x).powi(2)).sum();
    (points.len() > 2 && below > 0.0).then(|| above / below)
}
