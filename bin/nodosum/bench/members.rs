//! Measures a cluster of hundreds or thousands of members on this machine.
//!
//! The nodes are spread over several processes. Each of them has few connections, like a node of a
//! large cluster on a host of its own. The module [`host`](super::host) is one such process.
//!
//! 1. All nodes start at the same time, with the first one as their seed. They have *converged*
//!    when each sees all others alive.
//! 2. Then the cluster is idle, which shows what membership costs.
//! 3. Nodes send requests to members to which they have no connection.
//! 4. One node sends a request to every member at once.
//! 5. Every node sends requests to random members for a while. Each must be answered once, or fail.
//! 6. One process with ten nodes is killed. The others must notice that, and call nobody else dead.

#![expect(
    clippy::disallowed_methods,
    clippy::print_stderr,
    reason = "real nodes run against the real clock, and people wait for them"
)]

use std::{
    io::Write,
    thread,
    time::{Duration, Instant, SystemTime},
};

use nodosum::ca::CertificateAuthority;
use serde::de::DeserializeOwned;

use super::{
    child::{Child, bench_command},
    host::{Crowd, Order, Outcomes, Start, VALID_FOR, text},
    row::{Row, Value},
};
use crate::args::BenchFormat as Format;

/// The number of nodes that are killed at the end.
const KILLED: usize = 10;

/// The number of requests to members without a connection.
const REQUESTS: usize = 200;

/// The number of requests in the steady load. Most need a handshake.
const STEADY_REQUESTS: usize = 2_000;

/// How long the nodes may take to see each other, and to notice the killed ones.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(600);

/// How often the progress is printed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(20);

/// How long the cluster is idle before and during the measurement.
const IDLE: Duration = Duration::from_secs(20);

/// Runs all steps and prints a line for each result.
pub(crate) fn run(crowd: &Crowd, format: Format, out: &mut dyn Write) -> Result<(), String> {
    let killed = KILLED.min(crowd.members / 4);
    let mut run = Run {
        crowd,
        survivors: crowd.members - killed,
        hosts: Vec::new(),
        format,
        out,
    };

    run.form()?;
    run.idle()?;
    run.first_requests()?;
    run.load()?;
    run.crash()
}

struct Run<'a> {
    crowd: &'a Crowd,
    /// The number of nodes that are not killed. The last host has all others.
    survivors: usize,
    hosts: Vec<Child>,
    format: Format,
    out: &'a mut dyn Write,
}

impl Run<'_> {
    fn form(&mut self) -> Result<(), String> {
        let members = self.crowd.members;
        let cluster = "crowd".parse().map_err(text)?;
        let ca = CertificateAuthority::new(&cluster, VALID_FOR).map_err(text)?;

        let began = Instant::now();
        let mut seed = None;
        let mut from = 0;
        while from < members {
            // The first node starts alone, because the others need its address.
            let to = if from == 0 {
                1
            } else if from < self.survivors {
                self.survivors.min(from + self.crowd.per_process)
            } else {
                members
            };

            let mut host = spawn_host(self.crowd)?;
            host.send(&Order::Start(Start {
                certificate: ca.certificate_pem(),
                key: ca.key_pem(),
                seed: seed.clone(),
                nodes: from..to,
            }))?;
            if from == 0 {
                seed = Some(host.receive()?);
            }
            self.hosts.push(host);
            from = to;
        }

        // All others start at the same time, as after a power cut.
        for host in &mut self.hosts[1..] {
            host.receive::<String>()?;
        }
        self.wait_for(&Order::CountConverged, members)?;

        let took = Value::Time(began.elapsed());
        self.print(
            "convergence",
            &format!("{members} members see each other after"),
            took,
        )?;
        let cpu = Value::CpuSeconds(self.cpu_seconds() / members as f64);
        self.print(
            "convergence_cpu_per_node",
            "CPU time until then, per node",
            cpu,
        )
    }

    fn idle(&mut self) -> Result<(), String> {
        self.ask_all::<()>(&Order::Subscribe)?;
        thread::sleep(IDLE);

        let cpu_before = self.cpu_seconds();
        let began = Instant::now();
        thread::sleep(IDLE);
        let cpus = (self.cpu_seconds() - cpu_before) / began.elapsed().as_secs_f64();
        self.print("idle_cpus", "CPUs in use while idle", Value::Cpus(cpus))?;

        let memory: f64 = self.hosts.iter().filter_map(Child::memory).sum();
        let per_node = memory / self.crowd.members as f64;
        self.print("memory_per_node", "memory per node", Value::Bytes(per_node))?;

        let connections = self.ask_all::<usize>(&Order::MostConnections)?;
        let most = connections.into_iter().max().unwrap_or(0);
        self.print(
            "most_connections",
            "connections per node, at most",
            Value::Count(most),
        )
    }

    fn first_requests(&mut self) -> Result<(), String> {
        let order = Order::FirstRequests {
            count: REQUESTS.div_ceil(self.hosts.len()),
            among: self.survivors,
        };

        // One process after the other, because two CPUs cannot open hundreds of connections at the
        // same time.
        let mut times = Vec::new();
        for host in &mut self.hosts {
            times.extend(host.ask::<Vec<Duration>>(&order)?);
        }
        times.sort_unstable();

        let median = Value::Latency(quantile(&times, 0.5));
        let p99 = Value::Latency(quantile(&times, 0.99));
        self.print(
            "first_reply_p50",
            "first reply of a member without a connection, median",
            median,
        )?;
        self.print("first_reply_p99", "the same, 99th percentile", p99)
    }

    fn load(&mut self) -> Result<(), String> {
        let began = Instant::now();
        let handled_before = self.sum(&Order::CountHandled)?;
        let last = self.hosts.last_mut().expect("the cluster has formed");
        let mut total: Outcomes = last.ask(&Order::AskEverybody)?;
        let what = format!(
            "one node asks all at once: {} replies after",
            total.answered
        );
        self.print("ask_all", &what, Value::Time(began.elapsed()))?;

        let per_node = STEADY_REQUESTS.div_ceil(self.crowd.members);
        for outcomes in self.ask_all::<Outcomes>(&Order::SteadyLoad { per_node })? {
            total.answered += outcomes.answered;
            total.failed += outcomes.failed;
        }
        let handled = self.sum(&Order::CountHandled)? - handled_before;
        self.print(
            "failed_requests",
            "with a steady load after it: answered, failed, handled",
            Value::Requests {
                answered: total.answered,
                failed: total.failed,
                handled,
            },
        )
    }

    fn crash(&mut self) -> Result<(), String> {
        // The connections that the load has opened must not help with the crash.
        self.wait_for(&Order::CountWithinLimit, self.crowd.members)?;
        thread::sleep(IDLE);

        let killed = self.crowd.members - self.survivors;
        let killed_at = SystemTime::now();
        drop(self.hosts.pop());
        self.wait_for(&Order::CountAware { deaths: killed }, self.survivors)?;

        let mut noticed_at = self
            .ask_all::<Vec<SystemTime>>(&Order::LastDeaths)?
            .concat();
        noticed_at.sort_unstable();
        let [half, all] = [quantile(&noticed_at, 0.5), noticed_at.last().copied()].map(|at| {
            let delay = at.and_then(|at| at.duration_since(killed_at).ok());
            Value::Time(delay.unwrap_or_default())
        });
        self.print(
            "crash_known_to_half",
            &format!("{killed} killed members are dead for half of the others after"),
            half,
        )?;
        self.print("crash_known_to_all", "the same, for all others", all)?;

        let false_positives = self.sum(&Order::CountFalseDeaths {
            survivors: self.survivors,
        })?;
        self.print(
            "false_deaths",
            "times that a living member was declared dead",
            Value::Count(false_positives),
        )
    }

    /// Waits until the processes together count `wanted` nodes.
    fn wait_for(&mut self, order: &Order, wanted: usize) -> Result<(), String> {
        let began = Instant::now();
        let mut reported_at = began;
        loop {
            let count = self.sum(order)?;
            if count == wanted {
                return Ok(());
            }
            if began.elapsed() > CONVERGENCE_TIMEOUT {
                return Err(format!("{order:?}: only {count} of {wanted} nodes in time"));
            }

            if reported_at.elapsed() > PROGRESS_INTERVAL {
                reported_at = Instant::now();
                let mut alive = self.ask_all::<Vec<usize>>(&Order::AliveMembers)?.concat();
                alive.sort_unstable();
                eprintln!(
                    "after {:.0} s, {count} of {wanted} nodes; half of them see {} members, a tenth at most {}",
                    began.elapsed().as_secs_f64(),
                    quantile(&alive, 0.5).unwrap_or(0),
                    quantile(&alive, 0.1).unwrap_or(0),
                );
            }
            thread::sleep(Duration::from_millis(250));
        }
    }

    /// Asks all processes at the same time, and returns all answers.
    fn ask_all<T: DeserializeOwned>(&mut self, order: &Order) -> Result<Vec<T>, String> {
        for host in &mut self.hosts {
            host.send(order)?;
        }
        self.hosts.iter_mut().map(Child::receive).collect()
    }

    fn sum(&mut self, order: &Order) -> Result<usize, String> {
        Ok(self.ask_all::<usize>(order)?.iter().sum())
    }

    fn cpu_seconds(&self) -> f64 {
        self.hosts
            .iter()
            .filter_map(Child::cpu_time)
            .sum::<Duration>()
            .as_secs_f64()
    }

    fn print(&mut self, metric: &'static str, label: &str, value: Value) -> Result<(), String> {
        let row = Row {
            metric,
            label,
            value,
        };
        let line = row.render(self.crowd, self.format);
        self.out.write_all(line.as_bytes()).map_err(text)?;
        self.out.flush().map_err(text)
    }
}

fn quantile<T: Copy>(sorted: &[T], share: f64) -> Option<T> {
    sorted.get((sorted.len() as f64 * share) as usize).copied()
}

/// Starts a process for some of the nodes.
fn spawn_host(crowd: &Crowd) -> Result<Child, String> {
    let mut command = bench_command()?;
    command
        .args(["--members", &crowd.members.to_string()])
        .args(["--max-connections", &crowd.max_connections.to_string()])
        .arg("--crowd")
        // Nodes on hosts of their own share no lock of the allocator. Here, a thread that waits for
        // a CPU with such a lock would stop other nodes. The default of glibc is eight locks for
        // each CPU.
        .env("MALLOC_ARENA_MAX", (4 * crowd.per_process).to_string());
    Child::spawn(&mut command)
}
