//! One member in a hundred loses datagrams in one direction only. Do healthy members suffer?

use std::time::Duration;

use nodosum::MemberStatus;

use super::{
    Context, Experiment, Findings, SECOND, WARM_UP,
    findings::series,
    statistics::{percentage, seconds},
};
use crate::{
    report::plot::{Plot, Scale},
    sim::network::{Effect, Hosts, Links},
    worlds::arena::{Arena, ChangeKind, Setup},
};

pub(super) const E5: Experiment = Experiment {
    name: "E5",
    title: "asymmetric faults",
    run,
};

/// Spreads the faulty members over the cluster.
const FAULTY_STRIDE: usize = 97;
/// To save time, only one in this many healthy members is asked for its view.
const OBSERVER_STRIDE: usize = 7;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
enum Direction {
    Ingress,
    Egress,
}

#[derive(Clone, Copy)]
enum Schedule {
    /// On for this long, off for as long, and so on.
    Alternating(Duration),
    From(Duration),
}

impl Schedule {
    fn is_on(self, elapsed: Duration) -> bool {
        match self {
            Self::Alternating(length) => (elapsed.as_secs() / length.as_secs()).is_multiple_of(2),
            Self::From(begin) => elapsed >= begin,
        }
    }
}

struct Fault {
    name: &'static str,
    description: &'static str,
    plot_file: &'static str,
    direction: Direction,
    loss_percent: u64,
    schedule: Schedule,
}

const FAULTS: [Fault; 3] = [
    Fault {
        name: "ingress_flip_flop",
        description: "nothing received for 20 s in 40",
        plot_file: "E5-flip-flop",
        direction: Direction::Ingress,
        loss_percent: 100,
        schedule: Schedule::Alternating(Duration::from_secs(20)),
    },
    Fault {
        name: "egress_80",
        description: "80 % of what is sent is lost from 90 s on",
        plot_file: "E5-egress",
        direction: Direction::Egress,
        loss_percent: 80,
        schedule: Schedule::From(Duration::from_secs(90)),
    },
    Fault {
        name: "ingress_80",
        description: "80 % of what is received is lost from 90 s on",
        plot_file: "E5-ingress",
        direction: Direction::Ingress,
        loss_percent: 80,
        schedule: Schedule::From(Duration::from_secs(90)),
    },
];

/// The members of a run.
struct Roles {
    nodes: usize,
    faulty: Vec<usize>,
}

impl Roles {
    fn new(nodes: usize) -> Self {
        let count = (nodes / 100).max(1);
        Self {
            nodes,
            faulty: (0..count).map(|number| number * FAULTY_STRIDE).collect(),
        }
    }

    fn is_healthy(&self, node: usize) -> bool {
        !self.faulty.contains(&node)
    }

    fn healthy(&self) -> impl Iterator<Item = usize> {
        (0..self.nodes).filter(|node| self.is_healthy(*node))
    }

    fn faulty_links(&self, direction: Direction) -> Links {
        let all = Hosts::of(0..self.nodes);
        let faulty = Hosts::of(self.faulty.iter().copied());
        match direction {
            Direction::Ingress => Links::OneWay {
                from: all,
                to: faulty,
            },
            Direction::Egress => Links::OneWay {
                from: faulty,
                to: all,
            },
        }
    }
}

#[derive(Default)]
struct Outcome {
    /// How often a healthy member declared a healthy member dead.
    healthy_removed: usize,
    /// How often a faulty member did so.
    healthy_removed_by_faulty: usize,
    /// How often a healthy member declared a faulty member dead.
    verdicts_on_faulty: usize,
    /// How often the status of any member changed in the view of a healthy one.
    transitions: usize,
    /// A curve over seconds: the percentage of faulty members that an average healthy member does
    /// not see alive.
    not_alive: Vec<(f64, f64)>,
}

fn run(context: &Context) -> Findings {
    let roles = Roles::new(context.size(1_000, 20));
    let length = Duration::from_secs(context.choose(500, 60));
    let outcomes = context.play_all(E5.name, &FAULTS, |fault| play(fault, &roles, length));

    let nodes = roles.nodes;
    let healthy = roles.healthy().count() as f64;
    let hours = seconds(length) / 3_600.0;
    let mut findings = Findings::default();
    for (fault, outcome) in FAULTS.iter().zip(outcomes) {
        let name = fault.name;
        for (metric, count) in [
            ("healthy_removed", outcome.healthy_removed),
            (
                "healthy_removed_by_faulty",
                outcome.healthy_removed_by_faulty,
            ),
            ("verdicts_on_faulty", outcome.verdicts_on_faulty),
        ] {
            findings.add(format!("{name}_{metric}"), nodes, count as f64, "events");
        }

        let rate = outcome.transitions as f64 / healthy / hours;
        findings.add(
            format!("{name}_transitions"),
            nodes,
            rate,
            "per node and hour",
        );
        let apart = outcome
            .not_alive
            .last()
            .map_or(0.0, |(_, percent)| *percent);
        findings.add(format!("{name}_faulty_apart_at_the_end"), nodes, apart, "%");

        findings.plots.push(Plot {
            file: fault.plot_file,
            title: format!("E5: {nodes} members, at 1 % {}", fault.description),
            x: ("seconds", Scale::Linear),
            y: ("faulty members not held alive, %", Scale::Linear),
            series: vec![series("nodosum", outcome.not_alive)],
        });
    }
    findings
}

fn play(fault: &Fault, roles: &Roles, length: Duration) -> Outcome {
    let mut arena = Arena::formed(Setup::with_defaults(roles.nodes, 1));
    arena.run_for(WARM_UP);
    arena.start_log();

    let mut outcome = Outcome::default();
    let mut elapsed = Duration::ZERO;
    while elapsed < length {
        arena.network.heal();
        if fault.schedule.is_on(elapsed) {
            let links = roles.faulty_links(fault.direction);
            let percent = fault.loss_percent;
            arena.network.begin(links, Effect::Loss { percent });
        }

        arena.run_for(SECOND);
        elapsed += SECOND;
        if elapsed.as_secs().is_multiple_of(SAMPLE_INTERVAL.as_secs()) {
            let percent = percent_not_alive(&arena, roles);
            outcome.not_alive.push((seconds(elapsed), percent));
        }
    }

    outcome.count_changes(&arena, roles);
    outcome
}

fn percent_not_alive(arena: &Arena, roles: &Roles) -> f64 {
    let mut views = 0;
    let mut not_alive = 0;
    for observer in roles.healthy().step_by(OBSERVER_STRIDE) {
        for &member in &roles.faulty {
            views += 1;
            if arena.status(observer, member) != Some(MemberStatus::Alive) {
                not_alive += 1;
            }
        }
    }
    percentage(not_alive, views)
}

impl Outcome {
    fn count_changes(&mut self, arena: &Arena, roles: &Roles) {
        for death in arena.log.deaths() {
            match (
                roles.is_healthy(death.observer),
                roles.is_healthy(death.member),
            ) {
                (true, true) => self.healthy_removed += 1,
                (false, true) => self.healthy_removed_by_faulty += 1,
                (true, false) => self.verdicts_on_faulty += 1,
                (false, false) => {}
            }
        }

        self.transitions = arena
            .log
            .changes()
            .filter(|change| {
                change.kind != ChangeKind::Updated && roles.is_healthy(change.observer)
            })
            .count();
    }
}
