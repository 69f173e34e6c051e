//! Simulates many clusters and looks for bugs: `./run bench sim`.
//!
//! It plays many random scripts, or one script from a seed or a file. A script describes a cluster
//! and what goes wrong in it. The nodes must follow certain rules, for example that they agree at
//! the end. With `--shrink`, the program looks for a shorter script that still breaks a rule.
//!
//! The exit code is 1 if a rule was broken. It is also 1 if the random scripts never caused a
//! situation that they should test.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a program for people: results on stdout, the rest on stderr"
)]

mod search;
#[path = "../../tests/support/sim/mod.rs"]
mod sim;

use std::{collections::BTreeMap, fs, io, io::IsTerminal as _, process::ExitCode, time::Duration};

use sim::{
    campaign::{Plan, Report, campaign},
    credentials,
    generate::generate,
    leases,
    run::run,
    script::Script,
    shrink::{shrink, violation_of},
    state,
    world::Options,
};

const USAGE: &str = "\
usage: ./run bench sim [OPTIONS]

  --seeds N       seeds to play (default 2000)
  --from SEED     the first of them (default 1)
  --nodes A..B    only clusters of A to B nodes
  --threads N     seeds played at the same time (default: one for each core)
  --seed S        play one seed and print everything that happens
  --script FILE   play a script and print everything that happens
  --shrink        with --seed or --script: print the smallest script that still breaks; in a
                  campaign: shrink the first seed that breaks
  --leases        play leases instead of membership; prints what happened
  --state         play shared state instead of membership; prints what happened
  --credentials   play years of certificates instead of membership; prints what happened
  --planted       plant each fault of tests/planted in a copy of the source and count the seeds
                  (default 10000) until one breaks, from three beginnings
  --only NAME     with --planted: this fault alone
  -o json         print the result as JSON

example: ./run bench sim --seeds 20000 --from 1000000
";

#[derive(Default)]
struct Arguments {
    seeds: Option<u64>,
    from: Option<u64>,
    nodes: Option<(usize, usize)>,
    threads: Option<usize>,
    seed: Option<u64>,
    script: Option<String>,
    first: bool,
    leases: bool,
    state: bool,
    credentials: bool,
    planted: bool,
    only: Option<String>,
    shrink: bool,
    json: bool,
}

fn arguments() -> Result<Arguments, String> {
    let mut out = Arguments::default();
    let mut words = std::env::args().skip(1);
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or_else(|| format!("{word} wants a value"));
        let number = |text: String| {
            text.replace('_', "")
                .parse::<u64>()
                .map_err(|_| format!("{text:?} is no number"))
        };
        match word.as_str() {
            "--seeds" => out.seeds = Some(number(value()?)?),
            "--from" => out.from = Some(number(value()?)?),
            "--seed" => out.seed = Some(number(value()?)?),
            "--threads" => out.threads = Some(number(value()?)? as usize),
            "--nodes" => {
                let range = value()?;
                let (low, high) = range.split_once("..").ok_or("--nodes wants A..B")?;
                let low = number(low.to_owned())? as usize;
                let high = number(high.to_owned())? as usize;
                if low == 0 || high < low {
                    return Err(format!("{range} is no range of nodes"));
                }
                out.nodes = Some((low, high));
            }
            "--script" => out.script = Some(value()?),
            "--stop-at-first" => out.first = true,
            "--leases" => out.leases = true,
            "--state" => out.state = true,
            "--credentials" => out.credentials = true,
            "--planted" => out.planted = true,
            "--only" => out.only = Some(value()?),
            "--shrink" => out.shrink = true,
            "-o" => out.json = value()? == "json",
            // `cargo bench` adds this argument.
            "--bench" => {}
            "--help" | "-h" => return Err(String::new()),
            other => return Err(format!("unknown argument {other:?}")),
        }
    }
    Ok(out)
}

fn main() -> ExitCode {
    let arguments = match arguments() {
        Ok(arguments) => arguments,
        Err(why) if why.is_empty() => {
            print!("{USAGE}");
            return ExitCode::SUCCESS;
        }
        Err(why) => {
            eprintln!("{why}\n\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    if arguments.planted {
        return search::run(arguments.only.as_deref(), arguments.seeds, arguments.json)
            .unwrap_or_else(|why| {
                eprintln!("{why}");
                ExitCode::from(2)
            });
    }
    if arguments.leases || arguments.state || arguments.credentials {
        return play_core(&arguments);
    }
    let script = match (&arguments.script, arguments.seed) {
        (Some(file), _) => fs::read_to_string(file)
            .map_err(|error| error.to_string())
            .and_then(|text| text.parse::<Script>())
            .map(Some),
        (None, Some(seed)) => Ok(Some(generate(seed, arguments.nodes))),
        (None, None) => Ok(None),
    };
    match script {
        Err(why) => {
            eprintln!("{why}");
            ExitCode::from(2)
        }
        Ok(Some(script)) if arguments.shrink => print_shrunk(script),
        Ok(Some(script)) => play(script),
        Ok(None) => run_campaign(&arguments),
    }
}

/// The number of threads that play seeds.
fn threads(arguments: &Arguments) -> usize {
    let all = || std::thread::available_parallelism().map_or(1, usize::from);
    arguments.threads.unwrap_or_else(all)
}

/// Plays leases, certificates or shared state, and prints the seeds that broke a rule.
fn play_core(arguments: &Arguments) -> ExitCode {
    let from = arguments.from.unwrap_or(1);
    let seeds = arguments.seeds.unwrap_or(2_000);
    let (bench, violations, tally) = if arguments.leases {
        let report = leases::campaign(from, seeds, threads(arguments), arguments.first);
        ("leases", report.violations, report.tally)
    } else if arguments.credentials {
        let report = credentials::campaign(from, seeds, threads(arguments), arguments.first);
        ("credentials", report.violations, report.tally)
    } else {
        let report = state::campaign(from, seeds, threads(arguments), arguments.first);
        ("state", report.violations, report.tally)
    };

    let first = violations.first_key_value();
    if arguments.json {
        let first = first.map_or_else(|| "null".to_owned(), |(seed, _)| seed.to_string());
        println!("{{\"schema\":1,\"bench\":\"{bench}\",\"first_seed\":{first},\"seeds\":{seeds}}}");
    } else {
        println!("{seeds} seeds, {} violations", violations.len());
        for (what, count) in &tally {
            println!("  {what:<20} {count:>12}");
        }
    }
    for (seed, why) in violations.iter().take(20) {
        eprintln!("seed {seed}: {why}");
    }

    if first.is_some() {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    }
}

/// Plays one script and prints everything that happens.
fn play(script: Script) -> ExitCode {
    print!("{script}");
    let options = Options {
        verbose: true,
        ..Options::of(&script)
    };
    let outcome = run(script, options);
    println!(
        "hash {:016x}, {} entries of the agenda",
        outcome.hash, outcome.events
    );
    match outcome.violation {
        Some(why) => {
            println!("VIOLATION: {why}");
            ExitCode::FAILURE
        }
        None => {
            println!(
                "agreed {:?} after the faults",
                outcome.agreed_after.unwrap_or_default()
            );
            ExitCode::SUCCESS
        }
    }
}

fn print_shrunk(script: Script) -> ExitCode {
    if violation_of(&script).is_none() {
        eprintln!("this script breaks nothing");
        return ExitCode::SUCCESS;
    }
    let (small, why) = shrink(script, &violation_of);
    print!("# {why}\n{small}");
    ExitCode::FAILURE
}

fn run_campaign(arguments: &Arguments) -> ExitCode {
    let plan = Plan {
        from: arguments.from.unwrap_or(1),
        seeds: arguments.seeds.unwrap_or(2_000),
        nodes: arguments.nodes,
        threads: threads(arguments),
        stop_at_first: arguments.first,
    };
    let shows = io::stderr().is_terminal();
    let step = (plan.seeds / 100).max(1);
    let mut report = campaign(&plan, &|done| {
        if shows && done % step == 0 {
            let filled = (done * 40 / plan.seeds) as usize;
            eprint!("\r[{:<40}] {done}/{} seeds", "#".repeat(filled), plan.seeds);
        }
    });
    if shows {
        eprintln!();
    }
    let missing = report.missing();
    if arguments.json {
        println!("{}", json(&report, &missing));
    } else {
        print_report(&mut report, plan.threads);
    }
    for (seed, why) in report.violations.iter().take(20) {
        eprintln!("seed {seed}: {why}");
    }
    if !missing.is_empty() {
        eprintln!("never happened: {}", missing.join(", "));
    }
    if let (true, Some((seed, _))) = (arguments.shrink, report.violations.first_key_value()) {
        return print_shrunk(generate(*seed, arguments.nodes));
    }
    if report.violations.is_empty() && missing.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn print_report(report: &mut Report, threads: usize) {
    let seconds = report.took.as_secs_f64().max(0.001);
    let hours = report.tally.node_seconds as f64 / 3_600.0;
    let per_core = report.seeds as f64 / seconds * 3_600.0 / threads as f64;
    println!(
        "seeds            {:>14}   {per_core:.0} an hour and core",
        report.seeds
    );
    println!("violations       {:>14}", report.violations.len());
    println!("not converged    {:>14}", report.unconverged);
    println!(
        "node-hours       {hours:>14.1}   {:.0} an hour of computing",
        hours / seconds * 3_600.0
    );
    println!(
        "agenda           {:>14}   {:.0} entries a second",
        report.events,
        report.events as f64 / seconds
    );
    let [half, most, all] = [50, 99, 100].map(|percent| report.quantile(percent).as_secs_f64());
    let (share, seed) = report.closest;
    println!(
        "agreement        p50 {half:.1} s, p99 {most:.1} s, at most {all:.1} s after the faults"
    );
    println!("closest to bound {:>13} %   seed {seed}", share / 10);
    let (events, seed) = report.heaviest;
    println!("heaviest         {events:>14}   seed {seed}");
    println!("trace            {:>14x}", report.hash & 0xffff_ffff_ffff);
    let tables = [
        ("transitions", &report.tally.transitions),
        ("faults", &report.tally.faults),
        ("acts", &report.tally.acts),
        ("counts", &report.tally.counts),
    ];
    for (title, table) in tables {
        println!("{title}");
        for (name, count) in table {
            println!("  {name:<20} {count:>12}");
        }
    }
    let tally = &report.tally;
    println!(
        "  datagrams {}, bytes {}, frames {}, health pings {}, dials {}",
        tally.datagrams, tally.bytes, tally.frames, tally.pings, tally.dials
    );
    println!("took {:?}", Duration::from_secs_f64(seconds));
}

fn json(report: &Report, missing: &[&str]) -> String {
    let object = |table: &BTreeMap<&'static str, u64>| {
        let fields: Vec<String> = table
            .iter()
            .map(|(name, count)| format!("\"{name}\":{count}"))
            .collect();
        format!("{{{}}}", fields.join(","))
    };
    let missing: Vec<String> = missing.iter().map(|name| format!("\"{name}\"")).collect();
    let first = report.violations.first_key_value();
    format!(
        "{{\"schema\":1,\"bench\":\"sim\",\"seeds\":{},\"violations\":{},\"unconverged\":{},\
         \"first_seed\":{},\"node_hours\":{:.3},\"seconds\":{:.3},\"events\":{},\
         \"transitions\":{},\"faults\":{},\"missing\":[{}]}}",
        report.seeds,
        report.violations.len(),
        report.unconverged,
        first.map_or_else(|| "null".to_owned(), |(seed, _)| seed.to_string()),
        report.tally.node_seconds as f64 / 3_600.0,
        report.took.as_secs_f64(),
        report.events,
        object(&report.tally.transitions),
        object(&report.tally.faults),
        missing.join(",")
    )
}
