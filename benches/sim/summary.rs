//! Shows the report of a campaign, for people or as JSON.

use kit::sim::{Group, Recovery, campaign::Report};
use serde_json::{Value, json};

const SECONDS_PER_HOUR: f64 = 3_600.0;

pub(crate) fn print(report: &Report, threads: usize) {
    let seconds = report.took.as_secs_f64().max(0.001);
    let seeds_per_core_hour = report.seeds as f64 / seconds * SECONDS_PER_HOUR / threads as f64;
    println!(
        "seeds            {:>14}   {seeds_per_core_hour:.0} an hour and core",
        report.seeds
    );
    println!("violations       {:>14}", report.violations.len());
    println!("node-hours       {:>14.1}", node_hours(report));
    println!(
        "events           {:>14}   {:.0} a second",
        report.events,
        report.events as f64 / seconds
    );
    if report.trace != 0 {
        println!("trace            {:>14x}", report.trace & 0xffff_ffff_ffff);
    }
    print_recoveries(report);

    for group in Group::ALL {
        let counts = report.tally.group(group);
        if counts.is_empty() {
            continue;
        }
        println!("{}", group.name());
        for (name, count) in counts {
            println!("  {name:<30} {count:>14}");
        }
    }
    println!("took {seconds:.1} s");
}

fn print_recoveries(report: &Report) {
    let closest = report
        .recoveries
        .iter()
        .max_by_key(|(_, recovery)| percent_of_limit(recovery));
    let Some((seed, closest)) = closest else {
        return;
    };

    let mut times: Vec<_> = report
        .recoveries
        .values()
        .map(|recovery| recovery.took)
        .collect();
    times.sort_unstable();
    let [p50, p99, max] =
        [50, 99, 100].map(|percent| times[(times.len() - 1) * percent / 100].as_secs_f64());

    println!(
        "agreement        p50 {p50:.1} s, p99 {p99:.1} s, at most {max:.1} s after the faults"
    );
    println!(
        "closest to bound {:>12} %   seed {seed}",
        percent_of_limit(closest)
    );
}

fn percent_of_limit(recovery: &Recovery) -> u128 {
    recovery.took.as_millis() * 100 / recovery.limit.as_millis().max(1)
}

fn node_hours(report: &Report) -> f64 {
    report.node_time.as_secs_f64() / SECONDS_PER_HOUR
}

pub(crate) fn json(world: &str, report: &Report) -> Value {
    let unconverged = report
        .violations
        .values()
        .filter(|why| why.starts_with("no agreement"))
        .count();
    let mut object = json!({
        "schema": 1,
        "bench": world,
        "seeds": report.seeds,
        "violations": report.violations.len(),
        "unconverged": unconverged,
        "first_seed": report.violations.keys().next(),
        "node_hours": node_hours(report),
        "seconds": report.took.as_secs_f64(),
        "events": report.events,
        "missing": report.missing,
    });
    for group in Group::ALL {
        object[group.name()] = json!(report.tally.group(group));
    }
    object
}
