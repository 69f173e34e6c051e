//! The experiments. Each has a function that plays its script and counts the results.

use std::{collections::BTreeSet, sync::OnceLock};

use nodosum::{
    MemberStatus,
    unversioned::{membership, mesh, record::VerifiedRecord},
};

use super::{
    arena::{Arena, Hold, Kind, MS, SEC, Setup, What},
    plot::{Plot, Scale, Series},
    report::{Findings, Row, each, mean, percentile},
};

/// The options from the command line, and the results that several experiments use.
pub struct Context {
    pub quick: bool,
    pub threads: usize,
    /// The number of nodes in E3, E5, E7 and E13 to E16. If it is `None`, each of these experiments
    /// uses its own default.
    pub nodes: Option<usize>,
    /// The result of the run that both E4 and E6 use.
    pub tens: OnceLock<Ten>,
}

impl Context {
    pub fn some<T>(&self, all: T, few: T) -> T {
        if self.quick { few } else { all }
    }
}

pub type Experiment = fn(&Context) -> Findings;

/// The experiments' names, titles and functions, in the order in which they are played.
pub const EXPERIMENTS: &[(&str, &str, Experiment)] = &[
    ("E1", "false positives under stress", e1),
    (
        "E2",
        "a crash: first doubt, first verdict, known everywhere",
        e2,
    ),
    ("E3", "bootstrap: everybody joins one seed", e3),
    ("E4", "ten crash at once", e4),
    ("E5", "asymmetric faults", e5),
    ("E6", "bytes while ten crash", e6),
    ("E7", "how fast one piece of news spreads", e7),
    (
        "E8",
        "small clusters: detection, bytes, half of the datagrams lost",
        e8,
    ),
    ("E13", "a restart storm and the state of a node", e13),
    ("E14", "a leave while all queues are full", e14),
];

fn setup(nodes: usize, seed: u64) -> Setup {
    Setup {
        kind: Kind::Whole,
        nodes,
        seed,
        swim: membership::Config::lan(),
        // These experiments are about membership, so every pair of nodes has a connection.
        mesh: mesh::Config {
            max_connections: usize::MAX,
            ..mesh::Config::default()
        },
        latency_us: 200,
        jitter_us: 300,
        loss: 0,
        icmp: true,
    }
}

pub(super) fn seconds(nanos: u64) -> f64 {
    nanos as f64 / SEC as f64
}

/// Returns a curve for a plot, with about a hundred points. `times` are the times of events, in
/// seconds. Each point has a time, and the percentage of events that had happened by then. `all` is
/// the number of events that counts as 100 %.
fn rising(times: &[f64], all: usize) -> Vec<(f64, f64)> {
    let mut times = times.to_vec();
    times.sort_by(f64::total_cmp);
    let step = times.len().div_ceil(100).max(1);
    let last = times.len().checked_sub(1);
    let places = (0..times.len()).step_by(step).chain(last);
    places
        .map(|place| (times[place], (place + 1) as f64 / all as f64 * 100.0))
        .collect()
}

fn series(name: &str, points: Vec<(f64, f64)>) -> Series {
    Series {
        name: name.to_owned(),
        points,
    }
}

// ---- E1

/// The kinds of stress. A stressed member is blocked for the first number of milliseconds, then
/// free for the second number, and so on.
const STRESSES: [(u64, u64); 5] = [
    (512, 64),
    (2_048, 256),
    (8_192, 1_024),
    (16_384, 4_096),
    (32_768, 16_384),
];

struct Stressed {
    count: usize,
    stress: (u64, u64),
    seed: u64,
    hold: Hold,
}

#[derive(Default)]
struct Mistakes {
    /// How often any member declared a healthy member dead.
    all: u64,
    /// How often a healthy member declared another healthy member dead.
    by_healthy: u64,
    /// How often a stressed member was declared dead, although it had not crashed.
    of_stressed: u64,
    first_dead: Option<f64>,
    known: Option<f64>,
}

fn stressed(run: &Stressed, nodes: usize) -> Mistakes {
    const STRESS: u64 = 120 * SEC;
    const AFTER: u64 = 60 * SEC;
    const CRASH: u64 = 20 * SEC;
    let mut arena = Arena::formed(setup(nodes, run.seed));
    arena.run_for(5 * SEC);
    let mut order: Vec<u32> = (0..nodes as u32).collect();
    let mut rng = nodosum::unversioned::Rng::new(run.seed ^ 0x5717_e55e_d000_0000);
    rng.shuffle(&mut order);
    let (stressed, well) = order.split_at(run.count);
    let crashed = well[0];
    let begin = arena.now;
    let (mut held, mut turn) = (false, begin);
    let mut crash_at = Some(begin + CRASH);
    loop {
        let next = turn.min(crash_at.unwrap_or(u64::MAX));
        if next >= begin + STRESS {
            break;
        }
        arena.run_until(next);
        if crash_at == Some(next) {
            arena.crash(crashed);
            crash_at = None;
            continue;
        }
        held = !held;
        for node in stressed {
            if held {
                arena.hold(*node, run.hold);
            } else {
                arena.release(*node);
            }
        }
        turn = next + MS * if held { run.stress.0 } else { run.stress.1 };
    }
    arena.run_until(begin + STRESS);
    stressed.iter().for_each(|node| arena.release(*node));
    arena.run_for(AFTER);
    let mut out = Mistakes::default();
    let mut knowing = Vec::new();
    for told in arena.log.iter().filter(|told| told.what == What::Dead) {
        let by_healthy = !stressed.contains(&told.node);
        if told.of == crashed {
            if told.at >= begin + CRASH && by_healthy {
                knowing.push(seconds(told.at - begin - CRASH));
            }
        } else if stressed.contains(&told.of) {
            out.of_stressed += 1;
        } else {
            out.all += 1;
            out.by_healthy += u64::from(by_healthy);
        }
    }
    knowing.sort_by(f64::total_cmp);
    out.first_dead = knowing.first().copied();
    out.known = knowing.get(well.len() - 2).copied();
    out
}

fn e1(context: &Context) -> Findings {
    let nodes = context.some(100, 16);
    let counts: &[usize] = context.some(&[1, 4, 8, 16, 32], &[2]);
    let stresses: &[(u64, u64)] = context.some(&STRESSES, &STRESSES[2..3]);
    let mut runs = Vec::new();
    for count in counts {
        for stress in stresses {
            runs.push(Stressed {
                count: *count,
                stress: *stress,
                seed: 1,
                hold: Hold::Deaf,
            });
        }
    }
    let results = each("E1", context.threads, &runs, |run| stressed(run, nodes));

    let mut findings = Findings::default();
    for (metric, value) in [
        ("false_positives", (|m| m.all) as fn(&Mistakes) -> u64),
        ("false_positives_at_healthy", |m| m.by_healthy),
        ("verdicts_on_stressed", |m| m.of_stressed),
    ] {
        for (count, results) in counts.iter().zip(results.chunks(stresses.len())) {
            let sum: u64 = results.iter().map(value).sum();
            let metric = format!("{metric}_stressed_{count}");
            findings
                .rows
                .push(Row::new("E1", metric, nodes, "events").ours(sum as f64));
        }
        let sum: u64 = results.iter().map(value).sum();
        findings
            .rows
            .push(Row::new("E1", metric, nodes, "events").ours(sum as f64));
    }

    for (metric, value) in [
        (
            "crash_first_dead",
            (|m| m.first_dead) as fn(&Mistakes) -> Option<f64>,
        ),
        ("crash_known_to_healthy", |m| m.known),
    ] {
        let times: Vec<f64> = results
            .iter()
            .map(|result| value(result).unwrap_or(f64::INFINITY))
            .collect();
        for percent in [50.0, 99.0] {
            let row = Row::new("E1", format!("{metric}_p{percent:.0}"), nodes, "s");
            findings.rows.push(row.ours(percentile(&times, percent)));
        }
    }

    findings.notes.push(format!(
        "{} runs of 120 s of stress and 60 s after; blocked/gap in ms: {stresses:?}",
        runs.len()
    ));
    findings
}

// ---- E2

struct Crashes {
    nodes: usize,
    crashes: usize,
    seed: u64,
}

#[derive(Default)]
struct Detections {
    suspected: Vec<f64>,
    dead: Vec<f64>,
    known: Vec<f64>,
    mistakes: u64,
}

/// Crashes some members of a cluster, one after the other, and measures how soon the others notice.
fn crashes(run: &Crashes) -> Detections {
    let mut arena = Arena::formed(setup(run.nodes, run.seed));
    arena.run_for(3 * SEC);
    let mut out = Detections::default();
    let mut gone: Vec<u32> = Vec::new();
    for _ in 0..run.crashes {
        let wait = arena.rng.below(2 * SEC);
        arena.run_for(wait);
        let victim = loop {
            let victim = arena.rng.below(run.nodes as u64) as u32;
            if !gone.contains(&victim) {
                break victim;
            }
        };
        gone.push(victim);
        let (at, first) = (arena.now, arena.log.len());
        arena.crash(victim);
        let survivors = arena.running();
        // Waits until all survivors have declared the victim dead, but at most 300 s. That is long
        // enough: even among 1,000 members, a suspicion lasts 72 s at most.
        for _ in 0..300 {
            arena.run_for(SEC);
            let dead = arena.log[first..]
                .iter()
                .filter(|told| told.what == What::Dead && told.of == victim)
                .count();
            if dead >= survivors {
                break;
            }
        }
        let told = &arena.log[first..];
        let when = |what: What| -> Vec<f64> {
            told.iter()
                .filter(|told| told.what == what && told.of == victim)
                .map(|told| seconds(told.at - at))
                .collect()
        };
        out.suspected.push(
            when(What::Suspect)
                .first()
                .copied()
                .unwrap_or(f64::INFINITY),
        );
        let dead = when(What::Dead);
        out.dead
            .push(dead.first().copied().unwrap_or(f64::INFINITY));
        out.known
            .push(dead.get(survivors - 1).copied().unwrap_or(f64::INFINITY));
        out.mistakes += told
            .iter()
            .filter(|told| told.what == What::Dead && told.of != victim)
            .count() as u64;
    }
    out
}

fn e2(context: &Context) -> Findings {
    let plan: &[(usize, usize, u64)] =
        context.some(&[(10, 4, 50), (100, 20, 10), (1_000, 10, 1)], &[(8, 2, 1)]);
    let mut findings = Findings::default();
    let mut medians = Vec::new();
    for &(nodes, count, seeds) in plan {
        let runs: Vec<Crashes> = (1..=seeds)
            .map(|seed| Crashes {
                nodes,
                crashes: count,
                seed,
            })
            .collect();
        let mut all = Detections::default();
        for result in each("E2", context.threads, &runs, crashes) {
            all.suspected.extend(result.suspected);
            all.dead.extend(result.dead);
            all.known.extend(result.known);
            all.mistakes += result.mistakes;
        }

        for (metric, times) in [
            ("first_suspect", &all.suspected),
            ("first_dead", &all.dead),
            ("known_everywhere", &all.known),
        ] {
            for percent in [50.0, 99.0] {
                let row = Row::new("E2", format!("{metric}_p{percent:.0}"), nodes, "s");
                findings.rows.push(row.ours(percentile(times, percent)));
            }
        }
        let row = Row::new("E2", "false_positives", nodes, "events");
        findings.rows.push(row.ours(all.mistakes as f64));
        medians.push((nodes as f64, percentile(&all.known, 50.0)));
    }

    findings.plots.push(Plot {
        file: "E2",
        title: "E2: from a crash until every survivor knows (median)".to_owned(),
        x: ("members", Scale::Log),
        y: ("seconds", Scale::Linear),
        series: vec![series("nodosum", medians)],
    });
    findings
}

// ---- E3

struct Bootstrap {
    /// For each second: the mean and the first percentile of the cluster sizes that the nodes
    /// report.
    sizes: Vec<(f64, f64)>,
    converged: f64,
    distinct: usize,
}

fn bootstrap(nodes: usize, seed: u64) -> Bootstrap {
    const LIMIT: u64 = 150;
    let mut arena = Arena::new(setup(nodes, seed));
    arena.start(0, None);
    arena.run_until(10 * SEC);
    for node in 1..nodes as u32 {
        arena.start(node, Some(0));
    }
    let mut seen = BTreeSet::new();
    let mut sizes = Vec::new();
    let mut converged = f64::INFINITY;
    for second in 1..=LIMIT {
        arena.run_until((10 + second) * SEC);
        let all: Vec<usize> = (0..nodes as u32).map(|node| arena.size_at(node)).collect();
        seen.extend(all.iter().copied());
        let values: Vec<f64> = all.iter().map(|size| *size as f64).collect();
        sizes.push((mean(&values), percentile(&values, 1.0)));
        if all.iter().all(|size| *size == nodes) {
            converged = second as f64;
            break;
        }
    }
    Bootstrap {
        sizes,
        converged,
        distinct: seen.len(),
    }
}

fn e3(context: &Context) -> Findings {
    let asked = context.nodes.map(|nodes| vec![nodes]);
    let plan = asked.unwrap_or_else(|| context.some(vec![500, 2_000], vec![20]));
    let results = each("E3", context.threads, &plan, |nodes| bootstrap(*nodes, 1));
    let mut findings = Findings::default();
    for (result, nodes) in results.iter().zip(&plan) {
        findings
            .rows
            .push(Row::new("E3", "equal_views_after", *nodes, "s").ours(result.converged));
        findings.rows.push(
            Row::new("E3", "different_sizes_seen", *nodes, "sizes").ours(result.distinct as f64),
        );
    }
    if let (Some(ours), Some(nodes)) = (results.last(), plan.last()) {
        let line = |result: &Bootstrap, least: bool| {
            result
                .sizes
                .iter()
                .enumerate()
                .map(|(second, (mean, low))| {
                    (second as f64 + 1.0, if least { *low } else { *mean })
                })
                .collect()
        };
        findings.plots.push(Plot {
            file: "E3",
            title: format!("E3: members known to a node while {nodes} join one seed"),
            x: ("seconds since the joiners started", Scale::Linear),
            y: ("members known", Scale::Linear),
            series: vec![
                series("nodosum, mean", line(ours, false)),
                series("nodosum, worst 1 %", line(ours, true)),
            ],
        });
    }
    findings
}

// ---- E4 and E6

/// The results of one run in which ten of a thousand members crashed.
pub struct Ten {
    known: f64,
    first: f64,
    /// A verdict is a survivor's decision that a crashed member is dead. Each point has a time in
    /// seconds, and the percentage of all verdicts that existed at this time.
    verdicts: Vec<(f64, f64)>,
    /// For each survivor: the number of different cluster sizes that it reported after the crashes,
    /// minus one. The experiment looks at the sizes once per second.
    steps: Vec<f64>,
    distinct: usize,
    mistakes: u64,
    idle: Traffic,
    change: Traffic,
}

#[derive(Default)]
struct Traffic {
    sent: Vec<f64>,
    received: Vec<f64>,
    /// Bytes per second and node for syncs, in which two nodes exchange their member lists.
    syncs: f64,
    /// Bytes per second and node for other traffic of connections, such as handshakes and pings.
    quic: f64,
}

fn traffic(arena: &Arena, time: u64) -> Traffic {
    let nodes = arena.running() as f64;
    let per_node = |bytes: u64| bytes as f64 / nodes / seconds(time);
    Traffic {
        sent: arena.samples.iter().map(|s| s.sent as f64).collect(),
        received: arena.samples.iter().map(|s| s.received as f64).collect(),
        syncs: per_node(arena.nodes.iter().map(|node| node.sync_bytes).sum()),
        quic: per_node(arena.nodes.iter().map(|node| node.quic_bytes).sum()),
    }
}

fn ten(nodes: usize, victims: usize, seed: u64) -> Ten {
    const IDLE: u64 = 20 * SEC;
    const WATCHED: u64 = 60;
    let mut arena = Arena::formed(setup(nodes, seed));
    arena.run_for(5 * SEC);
    arena.meter();
    arena.run_for(IDLE);
    let idle = traffic(&arena, IDLE);
    arena.meter();
    let (at, first) = (arena.now, arena.log.len());
    let gone: Vec<u32> = (0..victims).map(|n| (n * 97 % nodes) as u32).collect();
    gone.iter().for_each(|node| arena.crash(*node));
    let mut seen = BTreeSet::new();
    let mut steps: Vec<BTreeSet<usize>> = vec![BTreeSet::new(); nodes];
    for _ in 0..WATCHED {
        arena.run_for(SEC);
        for node in 0..nodes as u32 {
            if arena.is_running(node) {
                // A suspected member still counts as a member.
                let dead = gone
                    .iter()
                    .filter(|of| {
                        !matches!(
                            arena.status(node, **of),
                            Some(MemberStatus::Alive | MemberStatus::Suspect)
                        )
                    })
                    .count();
                seen.insert(nodes - dead);
                steps[node as usize].insert(nodes - dead);
            }
        }
    }
    let change = traffic(&arena, WATCHED * SEC);
    let dead: Vec<&super::arena::Told> = arena.log[first..]
        .iter()
        .filter(|told| told.what == What::Dead)
        .collect();
    let verdicts: Vec<f64> = dead
        .iter()
        .filter(|told| gone.contains(&told.of))
        .map(|told| seconds(told.at - at))
        .collect();
    let complete = verdicts.len() >= victims * arena.running();
    Ten {
        known: if complete {
            percentile(&verdicts, 100.0)
        } else {
            f64::INFINITY
        },
        first: verdicts.first().copied().unwrap_or(f64::INFINITY),
        verdicts: rising(&verdicts, victims * arena.running()),
        steps: steps
            .iter()
            .filter(|sizes| !sizes.is_empty())
            .map(|sizes| sizes.len() as f64 - 1.0)
            .collect(),
        distinct: seen.len(),
        mistakes: dead.iter().filter(|told| !gone.contains(&told.of)).count() as u64,
        idle,
        change,
    }
}

fn tens(context: &Context) -> (usize, &Ten) {
    let (nodes, victims) = context.some((1_000, 10), (30, 2));
    (nodes, context.tens.get_or_init(|| ten(nodes, victims, 1)))
}

fn e4(context: &Context) -> Findings {
    let (nodes, result) = tens(context);
    let mut findings = Findings::default();
    let mut row = |metric: &str, value: &dyn Fn(&Ten) -> f64, unit| {
        findings
            .rows
            .push(Row::new("E4", metric, nodes, unit).ours(value(result)));
    };
    row("first_dead", &|ten| ten.first, "s");
    row("all_known_everywhere", &|ten| ten.known, "s");
    row(
        "steps_at_a_node_p50",
        &|ten| percentile(&ten.steps, 50.0),
        "sizes",
    );
    row(
        "steps_at_a_node_max",
        &|ten| percentile(&ten.steps, 100.0),
        "sizes",
    );
    row("different_sizes_seen", &|ten| ten.distinct as f64, "sizes");
    row("false_positives", &|ten| ten.mistakes as f64, "events");
    findings.plots.push(Plot {
        file: "E4",
        title: format!("E4: how the verdicts on the crashed come in, {nodes} members"),
        x: ("seconds since they crashed", Scale::Linear),
        y: ("verdicts at survivors, %", Scale::Linear),
        series: vec![series("nodosum", result.verdicts.clone())],
    });
    findings
}

fn e6(context: &Context) -> Findings {
    let (nodes, result) = tens(context);
    let mut findings = Findings::default();
    // Each entry has a direction, a percentile and a published figure in B/s. The percentile 0
    // stands for the mean. The figures show the traffic of memberlist when ten members crash. They
    // are from the paper on Rapid, another membership protocol (USENIX ATC'18).
    let published = [
        ("sent", 50.0, None),
        ("sent", 0.0, Some(640.0)),
        ("sent", 99.0, Some(6_400.0)),
        ("sent", 100.0, Some(8_040.0)),
        ("received", 0.0, Some(540.0)),
        ("received", 99.0, Some(5_610.0)),
        ("received", 100.0, Some(7_360.0)),
    ];
    for (phase, of) in [
        ("idle", (|ten| &ten.idle) as fn(&Ten) -> &Traffic),
        ("change", |ten| &ten.change),
    ] {
        for (direction, percent, limit) in published {
            let value = |ten: &Ten| {
                let traffic = of(ten);
                let values = match direction {
                    "sent" => &traffic.sent,
                    _ => &traffic.received,
                };
                if percent == 0.0 {
                    mean(values)
                } else {
                    percentile(values, percent)
                }
            };
            let what = match percent as u32 {
                0 => "mean".to_owned(),
                100 => "max".to_owned(),
                percent => format!("p{percent}"),
            };
            let mut row = Row::new(
                "E6",
                format!("{phase}_gossip_{direction}_{what}"),
                nodes,
                "B/s",
            )
            .ours(value(result));
            if let (Some(limit), "change") = (limit, phase) {
                row = row.other("memberlist_published", limit);
            }
            findings.rows.push(row);
        }
        findings.rows.push(
            Row::new("E6", format!("{phase}_syncs_sent_mean"), nodes, "B/s").ours(of(result).syncs),
        );
        findings.rows.push(
            Row::new("E6", format!("{phase}_quic_sent_mean"), nodes, "B/s").ours(of(result).quic),
        );
    }
    let line = |ten: &Ten| {
        [
            1.0, 5.0, 10.0, 25.0, 50.0, 75.0, 90.0, 95.0, 99.0, 99.9, 100.0,
        ]
        .map(|percent| (percent, percentile(&ten.change.sent, percent)))
        .to_vec()
    };
    findings.plots.push(Plot {
        file: "E6",
        title: format!("E6: bytes a node sends in a second, {nodes} members, 10 crash"),
        x: ("percentile of nodes and seconds", Scale::Linear),
        y: ("bytes a second", Scale::Log),
        series: vec![
            series("nodosum", line(result)),
            series(
                "memberlist, published",
                vec![(99.0, 6_400.0), (100.0, 8_040.0)],
            ),
        ],
    });
    findings
}

// ---- E5

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Program {
    /// The faulty members receive nothing for 20 s, then everything for 20 s, and so on.
    FlipFlop,
    /// From 90 s on, the network loses 80 % of what the faulty members send.
    Egress,
    /// From 90 s on, the network loses 80 % of what is sent to the faulty members.
    Ingress,
}

impl Program {
    fn name(self) -> &'static str {
        match self {
            Self::FlipFlop => "ingress_flip_flop",
            Self::Egress => "egress_80",
            Self::Ingress => "ingress_80",
        }
    }

    fn title(self) -> &'static str {
        match self {
            Self::FlipFlop => "nothing received for 20 s in 40",
            Self::Egress => "80 % of what is sent is lost from 90 s on",
            Self::Ingress => "80 % of what is received is lost from 90 s on",
        }
    }
}

struct Asymmetric {
    /// How often a healthy member declared a healthy member dead.
    removed: u64,
    /// How often a faulty member declared a healthy member dead.
    removed_by_faulty: u64,
    /// How often a healthy member declared a faulty member dead.
    of_faulty: u64,
    /// How often a healthy member reported any change of a member.
    transitions: u64,
    /// The share of the faulty members that an average healthy member considers suspect, dead or
    /// gone. Each point has a time in seconds and this share, from 0 to 1.
    apart: Vec<(f64, f64)>,
}

fn asymmetric(program: Program, nodes: usize, time: u64) -> Asymmetric {
    let mut arena = Arena::formed(setup(nodes, 1));
    arena.run_for(5 * SEC);
    let faulty: Vec<u32> = (0..(nodes / 100).max(1)).map(|n| (n * 97) as u32).collect();
    let begin = arena.now;
    let mut apart = Vec::new();
    for second in 0..time {
        let (ingress, egress) = match program {
            Program::FlipFlop if second / 20 % 2 == 0 => (100, 0),
            Program::Egress if second >= 90 => (0, 80),
            Program::Ingress if second >= 90 => (80, 0),
            Program::FlipFlop | Program::Egress | Program::Ingress => (0, 0),
        };
        faulty
            .iter()
            .for_each(|node| arena.lose(*node, ingress, egress));
        arena.run_for(SEC);
        if second % 5 == 4 {
            let (mut gone, mut all) = (0_u32, 0_u32);
            for node in (0..nodes as u32)
                .filter(|node| !faulty.contains(node))
                .step_by(7)
            {
                for of in &faulty {
                    all += 1;
                    gone += u32::from(arena.status(node, *of) != Some(MemberStatus::Alive));
                }
            }
            apart.push((second as f64 + 1.0, f64::from(gone) / f64::from(all.max(1))));
        }
    }
    let mut out = Asymmetric {
        removed: 0,
        removed_by_faulty: 0,
        of_faulty: 0,
        transitions: 0,
        apart,
    };
    for told in arena.log.iter().filter(|told| told.at >= begin) {
        let (by_faulty, of_faulty) = (faulty.contains(&told.node), faulty.contains(&told.of));
        let dead = u64::from(told.what == What::Dead);
        match (by_faulty, of_faulty) {
            (false, false) => out.removed += dead,
            (true, false) => out.removed_by_faulty += dead,
            (false, true) => out.of_faulty += dead,
            (true, true) => {}
        }
        let counts = matches!(
            told.what,
            What::Up | What::Dead | What::Left | What::Suspect | What::Alive
        );
        out.transitions += u64::from(counts && !by_faulty);
    }
    out
}

fn e5(context: &Context) -> Findings {
    let (nodes, time) = context.some((1_000, 500), (20, 60));
    let nodes = context.nodes.unwrap_or(nodes);
    let programs = [Program::FlipFlop, Program::Egress, Program::Ingress];
    let results = each("E5", context.threads, &programs, |program| {
        asymmetric(*program, nodes, time)
    });
    let mut findings = Findings::default();
    let healthy = (nodes - (nodes / 100).max(1)) as f64;
    for (result, program) in results.iter().zip(programs) {
        let mut row = |metric: &str, value: &dyn Fn(&Asymmetric) -> f64, unit| {
            let name = program.name();
            findings
                .rows
                .push(Row::new("E5", format!("{name}_{metric}"), nodes, unit).ours(value(result)));
        };
        row("healthy_removed", &|a| a.removed as f64, "events");
        row(
            "healthy_removed_by_faulty",
            &|a| a.removed_by_faulty as f64,
            "events",
        );
        row("verdicts_on_faulty", &|a| a.of_faulty as f64, "events");
        let hours = time as f64 / 3_600.0;
        row(
            "transitions",
            &|a| a.transitions as f64 / healthy / hours,
            "per node and hour",
        );
        row(
            "faulty_apart_at_the_end",
            &|a| a.apart.last().map_or(0.0, |(_, share)| share * 100.0),
            "%",
        );
        let title = format!("E5: {nodes} members, at 1 % {}", program.title());
        findings.plots.push(Plot {
            file: match program {
                Program::FlipFlop => "E5-flip-flop",
                Program::Egress => "E5-egress",
                Program::Ingress => "E5-ingress",
            },
            title,
            x: ("seconds", Scale::Linear),
            y: ("faulty members not held alive, %", Scale::Linear),
            series: vec![series(
                "nodosum",
                result
                    .apart
                    .iter()
                    .map(|(at, share)| (*at, share * 100.0))
                    .collect(),
            )],
        });
    }
    findings
}

// ---- E7

#[derive(Default)]
struct Spread {
    /// For each change: how many seconds passed until all members had it.
    known: Vec<f64>,
    /// For each change and member: how many seconds passed until the member had it.
    heard: Vec<f64>,
}

/// Changes the tags of some members, one after the other, and measures how fast each change
/// spreads.
fn spread(nodes: usize, loss: u64, changes: usize) -> Spread {
    let mut setup = setup(nodes, 1);
    setup.loss = loss;
    let mut arena = Arena::formed(setup);
    arena.run_for(5 * SEC);
    let mut out = Spread::default();
    for change in 0..changes {
        let node = (change * 31 % nodes) as u32;
        let (at, first) = (arena.now, arena.log.len());
        arena.set_tags(node, change.to_string());
        let mut heard: Vec<f64> = Vec::new();
        for _ in 0..60 {
            arena.run_for(SEC / 4);
            heard = arena.log[first..]
                .iter()
                .filter(|told| told.what == What::Updated && told.of == node)
                .map(|told| seconds(told.at - at))
                .collect();
            if heard.len() >= nodes - 1 {
                break;
            }
        }
        out.known.push(if heard.len() >= nodes - 1 {
            percentile(&heard, 100.0)
        } else {
            f64::INFINITY
        });
        out.heard.extend(heard);
        arena.run_for(2 * SEC);
    }
    out
}

fn e7(context: &Context) -> Findings {
    let largest = context.nodes.unwrap_or(1_000);
    let plan = &context.some(vec![(30, 20), (largest, 5)], vec![(20, 2)]);
    let mut runs = Vec::new();
    for (nodes, changes) in plan {
        for loss in [0, 50] {
            runs.push((*nodes, *changes, loss));
        }
    }
    let results = each("E7", context.threads, &runs, |(nodes, changes, loss)| {
        spread(*nodes, *loss, *changes)
    });
    let mut findings = Findings::default();
    for (result, &(nodes, _, loss)) in results.iter().zip(&runs) {
        for percent in [50.0, 100.0] {
            let formula = match (nodes, loss) {
                (30, 0) => Some(1.8),
                (30, 50) => Some(3.4),
                (1_000, 0) => Some(2.2),
                (1_000, 50) => Some(4.4),
                _ => None,
            };
            let name = if percent < 100.0 { "p50" } else { "max" };
            let mut row = Row::new(
                "E7",
                format!("known_everywhere_loss_{loss}_{name}"),
                nodes,
                "s",
            )
            .ours(percentile(&result.known, percent));
            if let Some(formula) = formula {
                row = row.other("serf_formula", formula);
            }
            findings.rows.push(row);
        }
    }
    let largest = plan.last().map_or(0, |(nodes, _)| *nodes);
    findings.plots.push(Plot {
        file: "E7",
        title: format!("E7: how one change spreads among {largest} members"),
        x: ("seconds", Scale::Linear),
        y: ("members that know of it, %", Scale::Linear),
        series: runs
            .iter()
            .zip(&results)
            .filter(|((nodes, ..), _)| *nodes == largest)
            .rev()
            .map(|((nodes, changes, loss), result)| {
                let points = rising(&result.heard, changes * (nodes - 1));
                series(&format!("{loss} % lost"), points)
            })
            .collect(),
    });
    findings
}

// ---- E8

struct Small {
    known: f64,
    bytes: f64,
    mistakes: u64,
}

fn small(nodes: usize, loss: u64, seed: u64) -> Small {
    let mut setup = setup(nodes, seed);
    setup.loss = loss;
    let mut arena = Arena::formed(setup);
    arena.run_for(5 * SEC);
    arena.meter();
    arena.run_for(30 * SEC);
    let traffic = traffic(&arena, 30 * SEC);
    let (at, first) = (arena.now, arena.log.len());
    arena.crash(0);
    arena.run_for(60 * SEC);
    let known: Vec<f64> = arena.log[first..]
        .iter()
        .filter(|told| told.what == What::Dead && told.of == 0)
        .map(|told| seconds(told.at - at))
        .collect();
    let mistakes = arena
        .log
        .iter()
        .filter(|told| told.what == What::Dead && (told.of != 0 || told.at < at))
        .count() as u64;
    Small {
        known: if known.len() + 1 >= nodes {
            percentile(&known, 100.0)
        } else {
            f64::INFINITY
        },
        bytes: mean(&traffic.sent) + mean(&traffic.received),
        mistakes,
    }
}

fn e8(context: &Context) -> Findings {
    // Each entry has the number of members, the percentage of lost datagrams, and the limits for
    // time and traffic. The limits are from the tests of chitchat, another membership library.
    let plan: &[(usize, u64, f64, f64)] = context.some(
        &[
            (10, 0, 10.0, 15_000.0),
            (10, 50, f64::NAN, 15_000.0),
            (20, 0, 10.0, 25_000.0),
            (40, 0, 10.0, 50_000.0),
            (100, 0, 10.0, 120_000.0),
            (100, 50, 15.0, 120_000.0),
        ],
        &[(10, 0, 10.0, 15_000.0)],
    );
    let seeds = context.some(5, 1);
    let mut runs = Vec::new();
    for (nodes, loss, ..) in plan {
        for seed in 1..=seeds {
            runs.push((*nodes, *loss, seed));
        }
    }
    let results = each("E8", context.threads, &runs, |(nodes, loss, seed)| {
        small(*nodes, *loss, *seed)
    });
    let mut findings = Findings::default();
    for (nodes, loss, time, bytes) in plan {
        let of = |value: &dyn Fn(&Small) -> f64| -> Vec<f64> {
            runs.iter()
                .zip(&results)
                .filter(|(run, _)| (run.0, run.1) == (*nodes, *loss))
                .map(|(_, result)| value(result))
                .collect()
        };
        let mut row = |metric: &str, value: f64, limit: f64, unit| {
            findings.rows.push(
                Row::new("E8", format!("{metric}_loss_{loss}"), *nodes, unit)
                    .ours(value)
                    .other("chitchat_limit", limit),
            );
        };
        row(
            "crash_known_everywhere_max",
            percentile(&of(&|s| s.known), 100.0),
            *time,
            "s",
        );
        row("gossip_both_ways", mean(&of(&|s| s.bytes)), *bytes, "B/s");
        row(
            "false_positives",
            of(&|s| s.mistakes as f64).iter().sum(),
            0.0,
            "events",
        );
    }
    let line = |lost: u64| {
        let points = plan.iter().filter(|(_, loss, ..)| *loss == lost);
        let points = points.map(|(nodes, ..)| {
            let times: Vec<f64> = runs
                .iter()
                .zip(&results)
                .filter(|(run, _)| (run.0, run.1) == (*nodes, lost))
                .map(|(_, result)| result.known)
                .collect();
            (*nodes as f64, percentile(&times, 100.0))
        });
        points.collect::<Vec<_>>()
    };
    findings.plots.push(Plot {
        file: "E8",
        title: "E8: from a crash until everybody knows, the worst of five runs".to_owned(),
        x: ("members", Scale::Log),
        y: ("seconds", Scale::Linear),
        series: vec![
            series("nodosum", line(0)),
            series("nodosum, 50 % lost", line(50)),
        ],
    });
    findings
}

// ---- E13

struct Storm {
    converged: f64,
    /// Bytes of memory per node in the cluster before the restarts.
    formed: f64,
    /// The most bytes of memory per node during the restarts.
    peak: f64,
    /// Bytes of memory for one member's record. All nodes of this process share one copy.
    record: f64,
    news: usize,
    members: usize,
    in_flight: usize,
    /// Each point has a time in seconds, and the percentage of the restarted members whose new
    /// records an average node has at this time.
    current: Vec<(f64, f64)>,
    /// Every half second: kilobytes of memory per node.
    state: Vec<(f64, f64)>,
}

/// Returns the bytes of memory that this process takes, as the kernel counts them.
fn resident() -> f64 {
    /// The size of a memory page on all machines that run these experiments.
    const PAGE: f64 = 4_096.0;
    std::fs::read_to_string("/proc/self/statm")
        .ok()
        .and_then(|text| text.split(' ').nth(1)?.parse::<f64>().ok())
        .map_or(f64::NAN, |pages| pages * PAGE)
}

/// Returns the bytes that a record takes in memory. The result includes reference counts, but not
/// what the allocator adds.
fn record_bytes(record: &VerifiedRecord) -> usize {
    const COUNTS: usize = 2 * size_of::<usize>();
    let shared = [
        record.record.cluster.as_str().len(),
        record.record.node.as_str().len(),
        size_of::<VerifiedRecord>(),
    ];
    let shared: usize = shared.iter().map(|bytes| bytes + COUNTS).sum();
    let signed = record.signed.payload.len() + record.signed.signature.len();
    shared + signed + record.record.version.len()
}

fn storm(nodes: usize) -> Storm {
    const SEEDS: u64 = 3;
    /// `Storm::current` is the average of about this many nodes, to save time. The check that
    /// ends the run looks at all nodes.
    const WATCHED: usize = 100;
    let before = resident();
    // Small runs can free more memory than they take, so negative results become 0. NaN stays NaN.
    let taken = || (resident() - before).clamp(0.0, f64::INFINITY) / nodes as f64;
    let mut setup = setup(nodes, 1);
    setup.kind = Kind::Bare;
    let mut arena = Arena::formed(setup);
    arena.keeps_log = false;
    arena.run_for(2 * SEC);
    let formed = taken();
    let restarting: Vec<u32> = (0..nodes as u32).filter(|node| node % 10 >= 7).collect();
    let at = arena.now;
    restarting.iter().for_each(|node| arena.crash(*node));
    arena.run_for(SEC);
    for node in &restarting {
        let seed = arena.rng.below(SEEDS) as u32;
        arena.start(*node, Some(seed));
    }
    let mut out = Storm {
        converged: f64::INFINITY,
        formed,
        peak: 0.0,
        record: 0.0,
        news: 0,
        members: 0,
        in_flight: 0,
        current: Vec::new(),
        state: Vec::new(),
    };
    for _ in 0..360 {
        arena.run_for(SEC / 2);
        let time = seconds(arena.now - at);
        let state = taken();
        out.peak = out.peak.max(state);
        out.state.push((time, state / 1_000.0));
        let swims = || arena.nodes.iter().filter_map(|node| node.swim());
        let news = swims().map(membership::Swim::pending_news).max();
        out.news = out.news.max(news.unwrap_or(0));
        out.in_flight = out.in_flight.max(arena.agenda());
        let watched = swims().step_by(nodes.div_ceil(WATCHED));
        let shares = watched.map(|swim| current(swim, &restarting, &arena) as f64);
        let share = mean(&shares.collect::<Vec<_>>()) / restarting.len() as f64;
        out.current.push((time, share * 100.0));
        let is_whole = (0..nodes as u32).all(|node| arena.size_at(node) == nodes);
        if is_whole
            && share >= 1.0
            && swims().all(|swim| current(swim, &restarting, &arena) == restarting.len())
        {
            out.members = swims()
                .map(|swim| swim.members().count())
                .max()
                .unwrap_or(0);
            let records = swims().map(|swim| record_bytes(swim.me()) as f64);
            out.record = mean(&records.collect::<Vec<_>>());
            out.converged = time;
            break;
        }
    }
    out
}

/// Returns the number of restarted members whose new record the node `swim` has.
fn current(swim: &membership::Swim, restarted: &[u32], arena: &Arena) -> usize {
    let is_current = |node: &&u32| {
        let own = arena.nodes[**node as usize]
            .swim()
            .map(membership::Swim::me);
        own.is_some_and(|own| {
            swim.member(&own.record.node)
                .is_some_and(|member| member.record.record.boot == own.record.boot)
        })
    };
    restarted.iter().filter(is_current).count()
}

/// The memory that one node may use for each member, in bytes. Members' records do not count.
const STATE_CAP_PER_MEMBER: f64 = 256.0;
/// The memory that one node may use in addition, whatever the number of members, in bytes.
const STATE_CAP_FIXED: f64 = 65_536.0;

fn e13(context: &Context) -> Findings {
    let nodes = context.nodes.unwrap_or_else(|| context.some(1_500, 30));
    let ours = &storm(nodes);
    let mut findings = Findings::default();
    let mut row = |metric: &str, value: &dyn Fn(&Storm) -> f64, unit| {
        findings
            .rows
            .push(Row::new("E13", metric, nodes, unit).ours(value(ours)));
    };
    row("equal_views_after", &|storm| storm.converged, "s");
    row("news_at_most", &|storm| storm.news as f64, "pieces");
    row("members_at_most", &|storm| storm.members as f64, "members");
    row("agenda_at_most", &|storm| storm.in_flight as f64, "entries");
    let cap = STATE_CAP_FIXED + STATE_CAP_PER_MEMBER * nodes as f64;
    // With `--quick`, this program does not check the memory cap. The clusters are then so small
    // that a large part of the measured memory consists of unused parts of memory pages.
    if !context.quick && (ours.peak.is_nan() || ours.peak > cap) {
        let (peak, cap) = (ours.peak / 1_000.0, cap / 1_000.0);
        let missed = format!("a node had {peak:.0} kB at most, more than the cap of {cap:.0} kB");
        findings.missed.push(missed);
    }
    if !ours.converged.is_finite() {
        let missed = "views were not equal after three minutes".to_owned();
        findings.missed.push(missed);
    }
    for (metric, value) in [
        ("state_cap", cap),
        ("state_formed", ours.formed),
        ("state_peak", ours.peak),
        ("records_of_all", ours.record * nodes as f64),
    ] {
        findings
            .rows
            .push(Row::new("E13", metric, nodes, "B per node").ours(value));
        findings.rows.push(
            Row::new("E13", format!("{metric}_per_member"), nodes, "B").ours(value / nodes as f64),
        );
    }
    findings.plots.push(Plot {
        file: "E13",
        title: format!("E13: three of ten start again at once, {nodes} members"),
        x: ("seconds since they crashed", Scale::Linear),
        y: ("new records that a node has, %", Scale::Linear),
        series: vec![series("nodosum", ours.current.clone())],
    });
    findings.plots.push(Plot {
        file: "E13-state",
        title: format!("E13: what a node keeps in memory, {nodes} members"),
        x: ("seconds since they crashed", Scale::Linear),
        y: ("kB a node, records not counted", Scale::Linear),
        series: vec![series("nodosum", ours.state.clone())],
    });
    findings
}

// ---- E14

struct Leave {
    /// The percentage of the members that knew of the leave after one second.
    within: f64,
    last: f64,
    queued: f64,
    known: Vec<(f64, f64)>,
}

/// Measures how long it takes until everybody knows that a member left. Meanwhile all nodes have
/// more news than they can send.
fn leave(over_connections: bool, nodes: usize) -> Leave {
    let mut setup = setup(nodes, 1);
    setup.kind = Kind::Bare;
    let mut arena = Arena::formed(setup);
    arena.run_for(SEC / 2);
    for node in 0..nodes as u32 {
        arena.set_tags(node, "v".repeat(64));
    }
    arena.run_for(SEC / 2);
    let queued: Vec<f64> = arena
        .nodes
        .iter()
        .filter_map(|node| node.swim())
        .map(|swim| swim.pending_news() as f64)
        .collect();
    let (at, first) = (arena.now, arena.log.len());
    arena.leave(0);
    if over_connections {
        arena.tell_everybody(0);
    }
    let mut known: Vec<f64> = Vec::new();
    for _ in 0..40 {
        arena.run_for(SEC / 4);
        known = arena.log[first..]
            .iter()
            .filter(|told| told.what == What::Left && told.of == 0)
            .map(|told| seconds(told.at - at))
            .collect();
        if known.len() + 1 >= nodes {
            break;
        }
    }
    let within = known.iter().filter(|at| **at <= 1.0).count() as f64;
    let last = if known.len() + 1 >= nodes {
        percentile(&known, 100.0)
    } else {
        f64::INFINITY
    };
    Leave {
        within: within / (nodes - 1) as f64 * 100.0,
        last,
        queued: percentile(&queued, 50.0),
        known: rising(&known, nodes - 1),
    }
}

fn e14(context: &Context) -> Findings {
    let nodes = context.nodes.unwrap_or_else(|| context.some(3_600, 30));
    let results = each("E14", 1, &[false, true], |over_connections| {
        leave(*over_connections, nodes)
    });
    let mut findings = Findings::default();
    let mut row = |metric: &str, value: &dyn Fn(&Leave) -> f64, unit| {
        findings.rows.push(
            Row::new("E14", metric, nodes, unit)
                .ours(value(&results[1]))
                .other("nodosum_gossip_only", value(&results[0])),
        );
    };
    row("known_within_1_s", &|leave| leave.within, "%");
    row("known_everywhere", &|leave| leave.last, "s");
    row("queued_news_p50", &|leave| leave.queued, "pieces");
    findings.plots.push(Plot {
        file: "E14",
        title: format!("E14: who knows of a leave while all queues are full, {nodes} members"),
        // The scale is logarithmic, because connections take milliseconds and gossip takes many
        // seconds.
        x: ("seconds since the leave", Scale::Log),
        y: ("members that know, %", Scale::Linear),
        series: [
            ("nodosum", &results[1]),
            ("nodosum, gossip alone", &results[0]),
        ]
        .into_iter()
        .map(|(name, leave)| series(name, leave.known.clone()))
        .collect(),
    });
    findings
}
