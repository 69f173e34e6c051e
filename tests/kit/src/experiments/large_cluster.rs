//! Thousands of members have few connections each.
//!
//! They join through one seed, ten of them crash, the network is partitioned into halves for a
//! minute, and one member changes its tags. How long does it take each time until all agree again?

use std::time::Duration;

use nodosum::MemberStatus;

use super::{
    Context, Experiment, Findings, SECOND,
    statistics::{completed_after, seconds_or_infinity},
};
use crate::{
    sim::network::{Effect, Hosts, Links},
    worlds::arena::{Arena, ChangeKind, Setup},
};

pub(super) const E16: Experiment = Experiment {
    name: "E16",
    title: "thousands of members with few connections each",
    run,
};

const MAX_CONNECTIONS: usize = 32;
const VICTIMS: usize = 10;

const PARTITION_TIME: Duration = Duration::from_secs(60);
/// Lets the connections settle after the views have converged.
const PAUSE: Duration = Duration::from_secs(30);
const STEP: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(600);

fn run(context: &Context) -> Findings {
    let nodes = context.size(5_000, 60);
    let mut run = Run {
        arena: Arena::new(Setup::limited(nodes, 1, MAX_CONNECTIONS)),
        nodes,
        findings: Findings::default(),
    };
    run.join();
    run.crash();
    run.partition();
    run.change_tags();
    run.findings
}

struct Run {
    arena: Arena,
    nodes: usize,
    findings: Findings,
}

impl Run {
    fn join(&mut self) {
        self.arena.start(0, None);
        self.arena.run_for(SECOND);
        for node in 1..self.nodes {
            self.arena.start(node, Some(0));
        }
        let took = self.arena.wait_for(STEP, TIMEOUT, Arena::has_converged);
        self.add_time("joined_after", took);

        self.arena.run_for(PAUSE);
        self.add_count("connections_at_most", self.arena.most_connections(), "");
    }

    fn crash(&mut self) {
        let stride = self.nodes / (VICTIMS + 1);
        let victims: Vec<usize> = (0..VICTIMS).map(|number| 1 + number * stride).collect();
        self.arena.start_log();
        for &victim in &victims {
            self.arena.crash(victim);
        }

        let expected = VICTIMS * self.arena.running();
        let took = self.arena.wait_for(STEP, TIMEOUT, |arena| {
            arena.log.times(ChangeKind::Dead, &victims).len() >= expected
        });
        self.add_time("crash_known_after", took);

        let mistakes = self.arena.log.false_positives(&victims);
        self.add_count("crash_mistakes", mistakes, "events");
        self.arena.stop_log();
    }

    fn partition(&mut self) {
        let near = 0..self.nodes / 2;
        let far = near.end..self.nodes;
        let links = Links::BothWays(Hosts::of(near), Hosts::of(far.clone()));
        let partition = self.arena.network.begin(links, Effect::Block);
        self.arena.run_for(PARTITION_TIME);

        let missed = far
            .filter(|member| self.arena.status(0, *member) != Some(MemberStatus::Alive))
            .count();
        self.add_count("parted_from_the_first", missed, "nodes");

        self.arena.network.end(partition);
        let took = self.arena.wait_for(STEP, TIMEOUT, Arena::has_converged);
        self.add_time("healed_after", took);
        self.arena.run_for(PAUSE);
    }

    fn change_tags(&mut self) {
        let others = self.arena.running() - 1;
        self.arena.start_log();
        self.arena.set_tag(0, "new".to_owned());
        self.arena.wait_for(STEP, TIMEOUT, |arena| {
            arena.log.times(ChangeKind::Updated, &[0]).len() >= others
        });

        let arrivals = self.arena.log.times(ChangeKind::Updated, &[0]);
        self.add_time("change_known_after", completed_after(&arrivals, others));
    }

    fn add_time(&mut self, metric: &str, time: Option<Duration>) {
        self.findings
            .add(metric, self.nodes, seconds_or_infinity(time), "s");
    }

    fn add_count(&mut self, metric: &str, count: usize, unit: &'static str) {
        self.findings.add(metric, self.nodes, count as f64, unit);
    }
}
