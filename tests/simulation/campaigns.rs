//! Tests simulated clusters: with scripts that once found a bug, and with random ones.

use std::{env, fs, path::Path};

use kit::{
    sim::{
        Group, Outcome, World,
        campaign::{self, Plan},
        planted, play,
    },
    worlds::{
        cluster::{AftermathWorld, ClusterWorld, ContactWorld, Script, SplitWorld},
        credentials::CredentialsWorld,
        leases::LeasesWorld,
        load::LoadWorld,
        state::StateWorld,
    },
};

const CLUSTERS: ClusterWorld = ClusterWorld { nodes: None };

/// Returns how many of a test's seeds to play: all of them in `./run test --thorough`, a few in the
/// unoptimised build of a plain `./run test`, and otherwise a quarter.
fn share_of(seeds: u64) -> u64 {
    if env::var_os("KIT_ALL_SEEDS").is_some() {
        seeds
    } else if env::var_os("KIT_FEW_SEEDS").is_some() {
        seeds.div_ceil(200)
    } else {
        seeds / 4
    }
}

/// `option` selects the world in `./run bench sim`. A share of the seeds may be too few to tell
/// what never happens, and the campaign then checks only the invariants.
#[track_caller]
fn assert_campaign_passes<W: World>(world: &W, seeds: u64, option: &str) {
    assert!(
        seeds >= W::COVERAGE.min_seeds,
        "too few seeds to tell what never happens"
    );
    let report = campaign::run(world, &Plan::new(1..1 + share_of(seeds)), &|_| {});

    let replay = format!(
        "replay one with ./run bench sim {option} --seed SEED, and shrink it with --shrink"
    );
    assert!(
        report.violations.is_empty(),
        "{:#?}\n{replay}",
        report.violations
    );
    assert!(
        report.missing.is_empty(),
        "these never happened: {:?}",
        report.missing
    );
}

fn play_seed<W: World>(world: &W, seed: u64) -> Outcome {
    play(world, &world.generate(seed), false)
}

#[test]
fn clusters_hold_every_invariant_and_agree_after_their_faults() {
    assert_campaign_passes(&CLUSTERS, 1_000, "");
}

#[test]
fn clusters_are_the_same_after_churn_as_without_it() {
    assert_campaign_passes(&AftermathWorld, 100, "--aftermath");
}

#[test]
fn only_the_larger_side_of_a_large_cluster_stays_in_contact() {
    assert_campaign_passes(&SplitWorld::default(), 20, "--splits");
}

#[test]
fn at_most_one_side_of_a_cut_is_in_contact() {
    assert_campaign_passes(&ContactWorld::default(), 400, "--contact");
}

#[test]
fn a_seed_is_the_same_run_every_time() {
    for seed in 1..=share_of(40) {
        let trace = || play_seed(&CLUSTERS, seed).trace;
        assert_eq!(trace(), trace(), "seed {seed}");
    }
}

#[test]
fn a_script_survives_being_written_and_read() {
    for seed in 0..300 {
        let script = CLUSTERS.generate(seed);
        let read: Script = script.to_string().parse().expect("its own text");
        assert_eq!(read, script, "seed {seed}");
    }
}

#[test]
fn a_script_that_names_a_stranger_is_refused_with_its_line() {
    let read = "nodes 3 lan\n0ms start n1 via n1,n4".parse::<Script>();

    assert_eq!(read, Err("line 2: there is no n4 among 3 nodes".into()));
}

#[test]
fn what_was_broken_once_stays_mended() {
    play_kept_scripts(&CLUSTERS, "bugs");
}

#[test]
fn an_outdated_roll_gives_no_contact() {
    play_kept_scripts(&ContactWorld::default(), "contact");
}

fn play_kept_scripts(world: &impl World<Script = Script>, folder: &str) {
    let scenarios = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scenarios");
    let mut files: Vec<_> = fs::read_dir(scenarios.join(folder))
        .expect("the kept scripts")
        .map(|entry| entry.expect("readable").path())
        .collect();
    files.sort();
    for file in files {
        let text = fs::read_to_string(&file).expect("readable");
        let script: Script = text
            .parse()
            .unwrap_or_else(|why| panic!("{} is no script of a cluster: {why}", file.display()));
        let violation = play(world, &script, false).violation;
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
        let outcome = play(&CLUSTERS, &script, false);
        assert_eq!(
            outcome.violation, None,
            "{seconds} s, tombstones {tombstone} s"
        );
        let agreed = outcome.recovery.expect("an agreement").took;
        println!("{seconds} s, tombstones {tombstone} s: agreed {agreed:?} after it");
        let deaths = outcome.tally.get(Group::Transitions, "dead");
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
fn clusters_grant_free_leases_and_never_have_two_holders() {
    assert_campaign_passes(&LeasesWorld, 500, "--leases");
}

#[test]
fn clusters_show_only_published_state_and_agree_after_their_faults() {
    assert_campaign_passes(&StateWorld, 300, "--state");
}

#[test]
fn clusters_keep_their_members_in_and_outsiders_out_for_years() {
    assert_campaign_passes(&CredentialsWorld, 100, "--credentials");

    for seed in 1..=share_of(10) {
        let tally = || play_seed(&CredentialsWorld, seed).tally;
        assert_eq!(
            tally(),
            tally(),
            "a seed repeats its run, whatever the keys are"
        );
    }
}

#[test]
fn overloaded_services_keep_answering_and_starve_nobody() {
    assert_campaign_passes(&LoadWorld, 100, "--load");
}
