//! Times each feature through the library, the commands and the admin socket, at its usual size and
//! at ten times that: `./run bench features`.
//!
//! A *workload* builds a cluster in which one thing has a given size, such as the number of keys,
//! and times some operations in it. An operation whose cost grows with something that it does not
//! use, or grows faster than what it uses, stands out in the last column.

#![expect(clippy::print_stdout, reason = "a program for people")]
#![expect(
    clippy::disallowed_methods,
    reason = "real processes run against the real clock"
)]
#![expect(clippy::unwrap_used, reason = "an operation that fails has no cost")]

mod calls;
mod cluster;
mod cost;
mod crowd;
mod leases;
mod scene;
mod state;
mod trust;
mod tunnels;
mod waiting;

use std::time::Duration;

use clap::Parser;
use kit::{
    processes::{Program, Site},
    report::{Format, Machine, Table, digits},
};
use nodosum::unversioned::raise_open_files_limit;

use self::scene::{Row, Scene};

const PROGRAM: Program = Program {
    path: env!("CARGO_BIN_EXE_nodosum"),
    scratch: env!("CARGO_TARGET_TMPDIR"),
};

struct Workload {
    name: &'static str,
    /// What the size counts.
    unit: &'static str,
    usual_size: usize,
    play: fn(&Scene<'_>, usize),
}

#[rustfmt::skip]
const WORKLOADS: &[Workload] = &[
    Workload { name: "payloads", unit: "bytes", usual_size: 10_000, play: calls::payloads },
    Workload { name: "bursts", unit: "messages", usual_size: 200, play: calls::bursts },
    Workload { name: "datagrams", unit: "bytes", usual_size: 100, play: calls::datagrams },
    Workload { name: "streams", unit: "bytes", usual_size: 500_000, play: calls::streams },
    Workload { name: "ports", unit: "bytes", usual_size: 500_000, play: tunnels::ports },
    Workload { name: "relays", unit: "bytes", usual_size: 500_000, play: tunnels::relays },
    Workload { name: "senders", unit: "blocked senders", usual_size: 100, play: waiting::senders },
    Workload { name: "receipts", unit: "waiting threads", usual_size: 100, play: waiting::receipts },
    Workload { name: "handlers", unit: "threads", usual_size: 25, play: waiting::handlers },
    Workload { name: "polls", unit: "messages", usual_size: 1_000, play: waiting::polls },
    Workload { name: "members", unit: "members", usual_size: 4, play: cluster::members },
    Workload { name: "shards", unit: "members", usual_size: 4, play: cluster::shards },
    Workload { name: "guests", unit: "guests", usual_size: 10, play: cluster::guests },
    Workload { name: "visits", unit: "members", usual_size: 4, play: cluster::visits },
    Workload { name: "crowd", unit: "guests", usual_size: 100, play: crowd::guests },
    Workload { name: "orders", unit: "members", usual_size: 4, play: trust::members },
    Workload { name: "denials", unit: "denials", usual_size: 50, play: trust::denials },
    Workload { name: "succession", unit: "members", usual_size: 2, play: trust::succession },
    Workload { name: "keys", unit: "keys", usual_size: 400, play: state::keys },
    Workload { name: "values", unit: "bytes", usual_size: 100_000, play: state::values },
    Workload { name: "watches", unit: "watches", usual_size: 300, play: state::watches },
    Workload { name: "kept", unit: "kept entries", usual_size: 400, play: state::kept },
    Workload { name: "leases", unit: "held leases", usual_size: 100, play: leases::held },
    Workload { name: "waiters", unit: "waiters", usual_size: 100, play: leases::waiters },
    Workload { name: "observers", unit: "watched leases", usual_size: 300, play: leases::watched },
];

/// Times each feature at its usual size and at ten times that
#[derive(Parser)]
#[command(bin_name = "./run bench features")]
struct Arguments {
    /// Play only these workloads
    #[arg(value_parser = WORKLOADS.iter().map(|it| it.name).collect::<Vec<_>>())]
    workloads: Vec<String>,
    /// How long each operation is repeated at each size
    #[arg(long, default_value_t = 1_000)]
    milliseconds: u64,
    /// `cargo bench` passes this.
    #[arg(long, hide = true)]
    bench: bool,
}

fn main() {
    let arguments = Arguments::parse();
    let period = Duration::from_millis(arguments.milliseconds);
    raise_open_files_limit().unwrap();

    print!("{}", Machine::detect().render("features", Format::Table));
    println!("Each cell has the cost of one operation in µs, at the usual and the tenfold size.");

    let site = Site::new(PROGRAM, "features");
    for workload in WORKLOADS {
        let names = &arguments.workloads;
        if !names.is_empty() && !names.iter().any(|name| name == workload.name) {
            continue;
        }

        let sizes = [workload.usual_size, 10 * workload.usual_size];
        let [usual, tenfold] = sizes.map(|size| {
            let scene = Scene::start(&site, period);
            (workload.play)(&scene, size);
            scene.into_rows()
        });

        let Workload { name, unit, .. } = workload;
        let title = format!("{name}: {} and {} {unit}", sizes[0], sizes[1]);
        print!("\n{}", table(&title, &usual, &tenfold).text());
    }
}

fn table(title: &str, usual: &[Row], tenfold: &[Row]) -> Table {
    let mut table = Table::new([title, "through", "time", "CPU time", "growth of CPU time"]);
    for (small, large) in usual.iter().zip(tenfold) {
        table.add_row([
            small.operation.to_owned(),
            format!("{:?}", small.interface).to_lowercase(),
            format!("{} → {}", micros(small.cost.time), micros(large.cost.time)),
            format!("{} → {}", micros(small.cost.cpu), micros(large.cost.cpu)),
            format!("{:.1}", large.cost.cpu.div_duration_f64(small.cost.cpu)),
        ]);
    }
    table
}

fn micros(time: Duration) -> String {
    digits(time.as_secs_f64() * 1e6)
}
