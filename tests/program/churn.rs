//! Tests that nodes and addresses which are gone cost a running node nothing.
//!
//! 200 short-lived nodes come and go here, and with `NODOSUM_FULL=1` as many as in a day with one
//! every 7 s.
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    clippy::print_stderr,
    reason = "tests fail by panicking, run against the real clock, and say what they have measured"
)]

use std::{
    collections::VecDeque,
    fs,
    net::SocketAddr,
    ops::Range,
    thread,
    time::{Duration, Instant},
};

use nodosum::{Ready, ca::CertificateAuthority};
use rustix::process::Signal;

use kit::{
    nodes::id,
    ports::free_addr,
    processes::{Node, Site},
    wait::{TIMEOUT, eventually},
    web,
};

/// The time of a join is the median of so many.
const LAST_JOINS: usize = 50;

/// So many nodes are killed between two measurements, because each death takes seconds. The others
/// leave.
const KILLED: usize = 2;

const MAX_LEAVING: usize = 4;

/// What the allocator may keep of the peaks in between. A member that is never forgotten takes
/// 25 kB.
const MEMORY_TOLERANCE_KB: u64 = 4_096;

const DAY: Duration = Duration::from_secs(86_400);

#[derive(Debug)]
struct Footprint {
    resident_kb: u64,
    metric_lines: usize,
    roster_bytes: u64,
}

struct Observed<'a> {
    site: &'a Site,
    node: &'a Node<'a>,
    http: SocketAddr,
    authority: CertificateAuthority,
}

impl Observed<'_> {
    /// Returns the median time of the last joins.
    fn come_and_go(&self, numbers: Range<usize>) -> Duration {
        let mut joins = Vec::new();
        let batch = numbers.len() / KILLED;
        for first in numbers.step_by(batch) {
            let (job, took) = self.join(first);
            joins.push(took);
            job.abort();
            self.node.await_event("member_dead", job.id().as_str(), 1);

            // A leave mostly waits, so the next node need not.
            thread::scope(|scope| {
                let mut leaves = VecDeque::new();
                for number in first + 1..first + batch {
                    let (job, took) = self.join(number);
                    joins.push(took);
                    leaves.push_back(scope.spawn(move || job.shutdown(TIMEOUT)));
                    if leaves.len() == MAX_LEAVING {
                        leaves.pop_front().unwrap().join().unwrap();
                    }
                }
            });
        }

        let mut last = joins.split_off(joins.len() - LAST_JOINS);
        last.sort();
        last[last.len() / 2]
    }

    fn join(&self, number: usize) -> (nodosum::Node, Duration) {
        let name = id(&format!("job-{number}"));
        let identity = self.authority.identity(&name, DAY).unwrap();
        let builder = nodosum::Node::builder(identity)
            .bind(SocketAddr::from(([127, 0, 0, 1], 0)))
            .seed(&self.node.quic);

        let began = Instant::now();
        let job = builder.start().unwrap();
        job.wait_ready(Ready::Joined, TIMEOUT).unwrap();
        (job, began.elapsed())
    }

    fn footprint_at_rest(&self) -> Footprint {
        let roster = self.site.path("state/roster");
        eventually("all short-lived nodes are forgotten", || {
            let saved = fs::read(&roster).unwrap();
            !String::from_utf8_lossy(&saved).contains("job-")
                && !self.node.text(&["members"]).contains("job-")
        });

        let metrics = web::get(self.http, "/metrics").body;
        assert!(!metrics.contains("job-"), "{metrics}");

        let status = fs::read_to_string(format!("/proc/{}/status", self.node.pid())).unwrap();
        let resident = status.lines().find(|it| it.starts_with("VmRSS:")).unwrap();
        Footprint {
            resident_kb: resident.split_whitespace().nth(1).unwrap().parse().unwrap(),
            metric_lines: metrics.lines().count(),
            roster_bytes: fs::metadata(roster).unwrap().len(),
        }
    }
}

#[test]
fn short_lived_nodes_leave_nothing_behind() {
    let is_full = std::env::var_os("NODOSUM_FULL").is_some();
    // The figures after the first total are the baseline. Memory still rises by megabytes during
    // the first thousand.
    let totals: &[usize] = if is_full {
        &[1_000, 2_000, 4_000, 6_000, 8_000, 10_000, 12_400]
    } else {
        &[100, 200]
    };

    let site = Site::new(crate::PROGRAM, "churn");
    let http = free_addr();
    let mut nodes = ["n1", "n2", "n3"].map(|name| site.node(name).flags(&["--remember-for", "5s"]));
    let [first, others @ ..] = &mut nodes;
    first.add_flags(&["--state-dir", "state", "--http", &http.to_string()]);
    first.start();
    for node in others {
        node.add_flags(&["--seed", &first.quic]);
        node.start();
    }
    first.wait(3, 2, TIMEOUT);

    let read = |file| fs::read_to_string(site.path(file)).unwrap();
    let observed = Observed {
        site: &site,
        node: first,
        http,
        authority: CertificateAuthority::from_pem(&read("ca/ca.pem"), &read("ca/ca.key")).unwrap(),
    };

    let mut gone = totals[0];
    let early_join = observed.come_and_go(0..gone);
    let early = observed.footprint_at_rest();
    eprintln!("after {gone}: {early:?}, a join takes {early_join:?}");

    for &total in &totals[1..] {
        let late_join = observed.come_and_go(gone..total);
        let late = observed.footprint_at_rest();
        eprintln!("after {total}: {late:?}, a join takes {late_join:?}");
        gone = total;

        assert!(late.resident_kb <= early.resident_kb + MEMORY_TOLERANCE_KB);
        assert!(late.metric_lines <= early.metric_lines * 11 / 10);
        assert!(late.roster_bytes <= early.roster_bytes * 11 / 10);
    }
}

fn seeds(node: &Node<'_>) -> Vec<(String, bool)> {
    let status = node.status();
    let seeds = status["seeds"].as_array().unwrap().iter();
    seeds
        .map(|it| {
            (
                it["seed"].as_str().unwrap().to_owned(),
                it["connected"] == true,
            )
        })
        .collect()
}

fn has_seed_problem(node: &Node<'_>) -> bool {
    let status = node.status();
    let problems = status["problems"].as_array().unwrap();
    problems.iter().any(|it| it["kind"] == "seed_unreachable")
}

#[test]
fn a_reload_removes_a_mistyped_join_unless_the_node_is_alone() {
    let site = Site::new(crate::PROGRAM, "mistyped");
    let [mut n1, mut n2] = ["n1", "n2"].map(|name| site.node(name));
    n1.start();
    n2.start();

    let typo = free_addr().to_string();
    assert_ne!(n2.exit_code(&["join", &typo]), 0);
    n2.text(&["reload"]);
    assert_eq!(seeds(&n2), [(typo, false)]);

    n2.text(&["join", &n1.quic]);
    n2.wait(2, 1, TIMEOUT);
    assert!(has_seed_problem(&n2));

    n2.text(&["reload"]);
    assert_eq!(seeds(&n2), [(n1.quic.clone(), true)]);
    assert!(!has_seed_problem(&n2));
}

#[test]
fn the_address_of_a_join_is_no_problem_when_its_member_has_left() {
    let site = Site::new(crate::PROGRAM, "retired");
    let [mut n1, mut n2, mut n3] = ["n1", "n2", "n3"].map(|name| site.node(name));
    n1.start();
    n2.start();
    n2.text(&["join", &n1.quic]);
    n3.add_flags(&["--seed", &n1.quic]);
    n3.start();
    n2.wait(3, 2, TIMEOUT);

    n1.signal(Signal::TERM);
    n1.ended(TIMEOUT);
    eventually("a seed from the settings is a problem", || {
        has_seed_problem(&n3)
    });
    eventually("the address has failed", || {
        n2.status()["seeds"][0]["last_error"].is_string()
    });
    assert!(!has_seed_problem(&n2));
}
