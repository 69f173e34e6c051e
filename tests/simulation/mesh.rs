//! Tests what random scripts cannot tell about connections: that nobody notices a change, and that
//! a restart heals soon.

use kit::{
    sim::{Group, Tally},
    worlds::cluster::play_without_ending,
};

const SEEDS: u64 = 300;

/// Plays the acts. After `end_ms`, each pair must have exactly one connection, and both ends must
/// use it.
#[track_caller]
fn play(seed: u64, nodes: u64, acts: &str, end_ms: u64) -> Tally {
    let text = format!(
        "seed {seed}\nnodes {nodes} lan\nfaults-end {end_ms}ms\n\
         network latency 500us jitter 2000us clocks 200ppm icmp yes\n{acts}"
    );
    let outcome = play_without_ending(text.parse().expect("a script"));

    assert_eq!(outcome.violation, None, "{text}");
    let superseded = outcome.tally.get(Group::Transitions, "superseded_boot");
    assert_eq!(
        superseded, 0,
        "a node is taken for a second process: {text}"
    );
    outcome.tally
}

#[test]
fn nobody_notices_that_the_dials_of_nodes_that_start_together_cross() {
    let mut drains = 0;
    for seed in 0..SEEDS {
        let nodes = 2 + seed / 4 % 2;
        let acts: String = (1..=nodes)
            .map(|node| format!("0ms start n{node} via n1-n{nodes}\n"))
            .collect();
        let tally = play(seed, nodes, &acts, 20_000);

        let disconnections = tally.get(Group::Transitions, "disconnected");
        assert_eq!(disconnections, 0, "seed {seed}");
        drains += tally.get(Group::Counts, "drains");
    }
    assert!(drains > 0, "no dials crossed");
}

#[test]
fn a_node_that_restarts_again_and_again_is_connected_within_eight_seconds() {
    for seed in 0..SEEDS {
        let victim = 1 + seed % 2;
        let mut acts = String::from("0ms start n1 via n1\n0ms start n2 via n1\n");
        if seed % 4 < 2 {
            // Without seeds, only the survivor knows whom to dial.
            acts += "900ms.. no-names\n";
        }
        let mut at = 1_000 * (1 + seed % 60);
        for _ in 0..=seed % 5 {
            let back_at = at + 100;
            acts += &format!("{at}ms..{back_at}ms crash n{victim} memory lost moved no host yes\n");
            at = back_at + 8_000;
        }
        play(seed, 2, &acts, at);
    }
}

#[test]
fn a_worn_connection_is_replaced_unnoticed_whichever_end_asks() {
    for seed in 0..SEEDS {
        let at = 1_000 * (5 + seed % 60);
        let mut acts = String::from("0ms start n1 via n1\n0ms start n2 via n1\n");
        // Depending on the seed, one end or both ends ask.
        for node in [1, 2].into_iter().filter(|node| seed % 3 != *node) {
            acts += &format!("{at}ms wear n{node}\n");
        }
        let tally = play(seed, 2, &acts, at + 10_000);

        let count = |name| tally.get(Group::Transitions, name);
        assert!(count("replaced") >= 2, "seed {seed}: an end keeps it");
        assert_eq!(count("disconnected"), 0, "seed {seed}");
    }
}
