//! Tests leases on real nodes, and the command `nodosum lock`. `src/lease/tests.rs` and the
//! simulator test the rules.

use std::{
    io::{BufRead as _, BufReader},
    thread,
    time::Duration,
};

use nodosum::{LeaseError, Node};
use rustix::process::{Pid, Signal, kill_process};

use kit::{
    nodes::{full_mesh, id},
    processes::{meshed, send_signal},
    wait::TIMEOUT,
};

const VOTERS: [&str; 3] = ["n1", "n2", "n3"];

/// Starts the voters and `n4`.
fn four(lab: &kit::nodes::Lab) -> Vec<Node> {
    let mut nodes: Vec<Node> = Vec::new();
    for name in ["n1", "n2", "n3", "n4"] {
        let seeds = nodes.first().map(|first| first.quic_addr().to_string());
        let builder = lab.builder(name).seeds(seeds).voters(VOTERS);
        nodes.push(builder.start().unwrap());
    }
    full_mesh(&nodes, TIMEOUT);
    nodes
}

#[test]
fn a_lease_goes_from_holder_to_holder_and_ends_without_a_majority() {
    let lab = kit::nodes::Lab::new("leases");
    let mut nodes = four(&lab);
    let first = nodes[3].lease("job", TIMEOUT).unwrap();
    assert!(first.is_held());
    let taken = Some(LeaseError::Taken(id("n4")));
    assert_eq!(nodes[0].lease("job", Duration::ZERO).err(), taken);
    // Another thread of the same node also has to wait.
    assert_eq!(nodes[3].lease("job", Duration::ZERO).err(), taken);
    assert!(nodes[3].lease("another job", Duration::ZERO).is_ok());

    let fence = first.fencing_token();
    let second = thread::scope(|scope| {
        let waiting = scope.spawn(|| nodes[0].lease("job", TIMEOUT).unwrap());
        thread::sleep(Duration::from_millis(100));
        assert!(first.is_held() && !waiting.is_finished());
        drop(first);
        waiting.join().unwrap()
    });
    assert!(second.fencing_token() > fence);

    for voter in nodes.drain(1..3) {
        voter.abort();
    }
    assert!(
        !second
            .lost()
            .recv_timeout(TIMEOUT)
            .unwrap_err()
            .is_timeout()
    );
    assert!(!second.is_held());
    // The remaining voter soon knows that nobody holds the lease.
    let mut tries = (0..10).map(|_| nodes[1].lease("job", Duration::ZERO));
    let why = tries.find_map(|it| match it {
        Err(LeaseError::NoMajority(why)) => Some(why),
        _ => None,
    });
    let why = why.unwrap();
    assert!(why.contains("n2: ") && !why.contains("n1: "), "{why}");
    nodes[0].abort();
    let stopped = nodes[0].lease("job", TIMEOUT).err();
    assert_eq!(stopped, Some(LeaseError::Stopped));
}

#[test]
fn nodes_without_the_right_settings_say_what_is_missing() {
    let lab = kit::nodes::Lab::new("no-leases");
    let old = lab.builder("n1").start().unwrap();
    let missing = old.lease("job", TIMEOUT).err();
    assert_eq!(missing, Some(LeaseError::NoVoters));
    let seeds = [old.quic_addr().to_string()];
    let builder = lab.builder("n2").seeds(seeds).voters(["n1"]);
    let nodes = [old, builder.start().unwrap()];
    full_mesh(&nodes, TIMEOUT);
    let new = &nodes[1];
    let Err(LeaseError::NoMajority(why)) = new.lease("job", Duration::ZERO) else {
        panic!("n1 has no voters");
    };
    assert_eq!(why, "n1: it has no voters, or is old");
    for name in [String::new(), "x".repeat(129)] {
        let invalid = new.lease(&name, TIMEOUT).err();
        assert_eq!(invalid, Some(LeaseError::InvalidName));
    }
    assert!(new.register("nodosum.lease").is_err());
}

#[test]
fn lock_runs_a_command_on_one_node_and_returns_its_exit_code() {
    let lab = kit::processes::Site::new(crate::PROGRAM, "lock");
    let [n1, n2, _n3] = lab.three("local");
    let script = "test $NODOSUM_FENCE -gt 1000000; exit $((7 + $?))";
    assert_eq!(n1.exit_code(&["lock", "job", "--", "sh", "-c", script]), 7);
    assert_eq!(n1.exit_code(&["lock", "job", "--", "no-such-program"]), 127);
    let mut holder = n1.follow(&["lock", "job", "--", "sh", "-c", "echo; exec sleep 3"]);
    let mut line = String::new();
    let mut lines = BufReader::new(holder.stdout.take().unwrap());
    lines.read_line(&mut line).unwrap();
    let output = n2.client(&["lock", "job", "--no-wait", "--", "true"]);
    let told = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(75), "{told}");
    assert!(told.contains("n1 holds the lease"), "{told}");
    assert_eq!(n2.exit_code(&["lock", "job", "--", "true"]), 0);
    assert!(holder.wait().unwrap().success());
}

#[test]
fn no_process_of_a_command_outlives_its_lease() {
    let lab = kit::processes::Site::new(crate::PROGRAM, "outlive");
    let mut nodes = lab.three("local");
    // All processes ignore TERM. One has its own session, and one loses its parent.
    let script = "trap '' TERM; echo $PPID; echo $$; setsid sleep 1000 & echo $!; \
                  (sleep 1000 & echo $!); wait";
    // A process that nobody has reaped yet has the state Z.
    let living = "for pid; do case $(cut -d' ' -f3 /proc/$pid/stat 2>&-) in '' | Z) ;; \
                  *) exit 9; esac; done";
    for victim in ["lock", "guard", "hung node", "hung lock, dead node"] {
        let mut lock = nodes[2].follow(&["lock", "job", "--", "sh", "-c", script]);
        let lines = BufReader::new(lock.stdout.take().unwrap()).lines();
        let pids: Vec<String> = lines.take(4).map(Result::unwrap).collect();
        let kill = |pid| kill_process(pid, Signal::KILL).unwrap();
        match victim {
            "lock" => kill(Pid::from_child(&lock)),
            "guard" => kill(Pid::from_raw(pids[0].parse().unwrap()).unwrap()),
            "hung node" => nodes[2].signal(Signal::STOP),
            _ => {
                send_signal(&lock, Signal::STOP);
                nodes[2].kill();
            }
        }
        let mut next = vec!["lock", "job", "--", "sh", "-c", living, "sh"];
        next.extend(pids.iter().map(String::as_str));
        let code = nodes[0].exit_code(&next);
        assert_eq!(code, 0, "after the end of: {victim}");
        let _ = kill_process(Pid::from_child(&lock), Signal::CONT);
        lock.wait().unwrap();
        match victim {
            "hung node" => nodes[2].signal(Signal::CONT),
            "hung lock, dead node" => nodes[2].start(),
            _ => {}
        }
        meshed(&nodes, TIMEOUT);
    }
}
