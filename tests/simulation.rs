//! Tests simulated clusters: with scripts that once found a bug, and with a thousand random ones.

#[path = "support/sim/mod.rs"]
mod sim;

use std::{fs, path::Path};

use sim::{
    campaign::{Plan, campaign},
    generate::generate,
    leases, planted,
    run::run,
    script::Script,
    state,
    world::Options,
};

const FIRST_SEED: u64 = 1;
const SEEDS: u64 = 1_000;

fn threads() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

#[test]
fn a_thousand_clusters_hold_every_invariant_and_agree_after_their_faults() {
    let plan = Plan {
        from: FIRST_SEED,
        seeds: SEEDS,
        nodes: None,
        threads: threads(),
        stop_at_first: false,
    };
    let report = campaign(&plan, &|_| {});
    println!("{:#?}", report.tally);
    println!(
        "{} seeds, {} entries of the agenda, {:?}",
        report.seeds, report.events, report.took
    );
    let replay = "replay one with ./run bench sim --seed SEED, shrink it with --shrink";
    assert!(
        report.violations.is_empty(),
        "{:#?}\n{replay}",
        report.violations
    );
    let missing = report.missing();
    assert!(missing.is_empty(), "these never happened: {missing:?}");
}

#[test]
fn a_seed_is_the_same_run_every_time() {
    for seed in FIRST_SEED..FIRST_SEED + 40 {
        let play = || {
            let script = generate(seed, None);
            let options = Options::of(&script);
            run(script, options).hash
        };
        assert_eq!(play(), play(), "seed {seed}");
    }
}

#[test]
fn a_script_survives_being_written_and_read() {
    for seed in 0..300 {
        let script = generate(seed, None);
        let read: Script = script.to_string().parse().expect("its own text");
        assert_eq!(read, script, "seed {seed}");
    }
}

#[test]
fn what_was_broken_once_stays_mended() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scenarios/bugs");
    let mut files: Vec<_> = fs::read_dir(folder)
        .expect("the kept scripts")
        .map(|entry| entry.expect("readable").path())
        .collect();
    files.sort();
    for file in files {
        let text = fs::read_to_string(&file).expect("readable");
        let script: Script = text.parse().expect("a script");
        let options = Options::of(&script);
        let violation = run(script, options).violation;
        assert_eq!(violation, None, "{}", file.display());
    }
}

/// Separates four of nine members from the other five. All members have joined through `n1`, which
/// is one of the five. The test runs four times, with separations of 10 s to one hour. In the last
/// run, the members forget their dead members before the separation ends.
#[test]
fn partitions_of_any_length_heal_without_anybody_doing_anything() {
    for (seconds, tombstone) in [(10, 86_400), (120, 86_400), (3_600, 86_400), (3_600, 600)] {
        let end = 30_000 + seconds * 1_000;
        let mut text = format!(
            "seed 11\nnodes 9 lan\n\
             network latency 500us jitter 200us clocks 200ppm icmp no\n\
             skewed none\ntombstone {tombstone}s\nfaults-end {end}ms\n"
        );
        for node in 1..=9 {
            text += &format!("{node}00ms start n{node} via n1\n");
        }
        text += &format!("30000ms..{end}ms block n1-n5 -> n6-n9\n");
        text += &format!("30000ms..{end}ms block n6-n9 -> n1-n5\n");
        let script: Script = text.parse().expect("a script");
        let options = Options::of(&script);
        let outcome = run(script, options);
        assert_eq!(
            outcome.violation, None,
            "{seconds} s, tombstones {tombstone} s"
        );
        let agreed = outcome.agreed_after.expect("an agreement");
        println!("{seconds} s, tombstones {tombstone} s: agreed {agreed:?} after it");
        let deaths = outcome.tally.transitions["dead"];
        assert!(
            seconds < 60 || deaths >= 40,
            "each side gave the other up: {deaths}"
        );
    }
}

#[test]
fn every_planted_fault_still_fits_the_source() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let plants = planted::all(root).expect("readable");
    assert!(
        plants.len() >= 15,
        "only {} faults are planted",
        plants.len()
    );
    assert_eq!(planted::apply(root, &plants).err(), None);
}

#[test]
fn five_hundred_clusters_grant_free_leases_and_never_have_two_holders() {
    let report = leases::campaign(FIRST_SEED, 500, threads(), false);
    println!("{:#?}", report.tally);
    let replay = "replay one with ./run bench sim --leases --seeds 1 --from SEED";
    let violations = report.violations.clone();
    assert!(violations.is_empty(), "{violations:#?}\n{replay}");
    let missing = report.missing();
    assert!(missing.is_empty(), "these never happened: {missing:?}");
}

#[test]
fn three_hundred_clusters_show_only_published_state_and_agree_after_their_faults() {
    let report = state::campaign(FIRST_SEED, 300, threads(), false);
    println!("{:#?}", report.tally);
    let replay = "replay one with ./run bench sim --state --seeds 1 --from SEED";
    let violations = &report.violations;
    assert!(violations.is_empty(), "{violations:#?}\n{replay}");
    let missing = report.missing();
    assert!(missing.is_empty(), "these never happened: {missing:?}");
}

#[test]
fn a_hundred_clusters_keep_their_members_in_and_outsiders_out_for_years() {
    let report = sim::credentials::campaign(FIRST_SEED, 100, threads(), false);
    println!("{:#?}", report.tally);
    let replay = "replay one with ./run bench sim --credentials --seeds 1 --from SEED";
    let violations = &report.violations;
    assert!(violations.is_empty(), "{violations:#?}\n{replay}");
    let missing = report.missing();
    assert!(missing.is_empty(), "these never happened: {missing:?}");

    let again = || sim::credentials::campaign(FIRST_SEED, 10, 1, false).tally;
    assert_eq!(
        again(),
        again(),
        "a seed repeats its run, whatever the keys are"
    );
}
