//! Tests the code that decides which nodes connect to each other, in the world of [`kit::worlds::mesh`].

use std::time::Duration;

use kit::{
    sim::{
        Group, Tally,
        campaign::{self, Plan},
    },
    worlds::mesh::{MeshWorld, Simulation},
};

/// Plays a scenario with many seeds, and returns what has happened in all runs. A failure names its seed.
#[track_caller]
fn play(seeds: u64, sizes: &'static [usize], scenario: fn(&mut Simulation)) -> Tally {
    let plan = Plan {
        stop_at_first: true,
        ..Plan::new(0..seeds)
    };
    let report = campaign::run(&MeshWorld { sizes, scenario }, &plan, &|_| {});
    assert!(report.has_passed(), "by seed: {:#?}", report.violations);
    report.tally
}

#[test]
fn nodes_that_start_together_end_with_one_connection_per_pair() {
    let tally = play(2_000, &[2, 3], |simulation| {
        simulation.join_all();
        simulation.introduce_all(Duration::from_millis(20));
        simulation.run_for(Duration::from_secs(20));

        simulation.assert_converged();
        assert_eq!(simulation.disconnections(), 0, "a crossing was visible");
    });

    assert!(
        tally.get(Group::Counts, "drained") > 0,
        "no dial crossed: {tally:?}"
    );
    assert_eq!(tally.get(Group::Transitions, "superseded"), 0, "{tally:?}");
}

#[test]
fn after_any_faults_every_pair_has_one_connection_in_use_at_both_ends() {
    let tally = play(4_000, &[2, 3], |simulation| {
        simulation.introduce_all(Duration::from_millis(200));
        simulation.begin_faults();
        simulation.run_for(Duration::from_secs(40));
        simulation.end_faults();

        // The last cut comes within 20 s. It is noticed within 15 s, and dialing again takes up to 20 s.
        simulation.run_for(Duration::from_secs(20 + 15 + 20));
        simulation.assert_converged();
    });

    let required = [
        (Group::Transitions, "connected"),
        (Group::Transitions, "replaced"),
        (Group::Transitions, "disconnected"),
        (Group::Counts, "drained"),
        (Group::Acts, "restarts"),
        (Group::Faults, "refused_late"),
        (Group::Faults, "cut"),
    ];
    for (group, name) in required {
        assert!(tally.get(group, name) > 0, "never happened: {name}");
    }
    assert_eq!(
        tally.get(Group::Transitions, "superseded"),
        0,
        "an honest restart was taken for a second process"
    );
}

#[test]
fn a_killed_and_restarted_node_is_connected_again_well_within_ten_seconds() {
    play(2_000, &[2], |simulation| {
        let seed = simulation.seed();
        simulation.introduce_all(Duration::from_millis(50));
        simulation.run_for(Duration::from_secs(1 + seed % 60));
        simulation.assert_converged();

        let victim = (seed % 2) as usize;
        for _ in 0..5 {
            simulation.kill(victim);
            simulation.run_for(Duration::from_millis(100));
            simulation.restart(victim);
            simulation.run_for(Duration::from_secs(8));
            assert!(simulation.are_connected(0, 1), "not connected after 8 s");
        }

        simulation.run_for(Duration::from_secs(30));
        simulation.assert_converged();
    });
}

#[test]
fn a_restart_heals_although_only_one_side_learns_of_it() {
    play(2_000, &[2], |simulation| {
        let seed = simulation.seed();
        simulation.introduce_all(Duration::from_millis(50));
        simulation.run_for(Duration::from_secs(5));

        let victim = (seed % 2) as usize;
        simulation.kill(victim);
        simulation.run_for(Duration::from_millis(100));
        simulation.start(victim);
        if seed % 4 < 2 {
            simulation.announce(0, 1);
        } else {
            simulation.announce(1, 0);
        }

        simulation.run_for(Duration::from_secs(9));
        assert!(simulation.are_connected(0, 1), "not connected after 9 s");
    });
}

#[test]
fn a_worn_connection_gives_way_to_one_that_both_ends_use_whichever_of_them_asks() {
    let tally = play(300, &[2], |simulation| {
        let seed = simulation.seed();
        simulation.introduce_all(Duration::from_millis(50));
        simulation.run_for(Duration::from_secs(5 + seed % 60));

        let worn = [0, 1].map(|node| simulation.current(node, 1 - node).expect("connected"));
        for (node, id) in worn.into_iter().enumerate() {
            // Depending on the seed, one end or both ends ask for a new connection.
            if seed % 3 != node as u64 {
                simulation.replace(node, id);
            }
        }
        simulation.run_for(Duration::from_secs(10));

        simulation.assert_converged();
        for (node, id) in worn.into_iter().enumerate() {
            assert_ne!(simulation.current(node, 1 - node), Some(id));
        }
        assert_eq!(simulation.disconnections(), 0, "somebody noticed");
    });

    assert!(tally.get(Group::Transitions, "replaced") > 0, "{tally:?}");
}
