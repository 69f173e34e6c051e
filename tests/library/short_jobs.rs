//! Runs the manual's code for programs that call others right after their start.

use std::{error::Error, net::UdpSocket, time::Duration};

use nodosum::{EventKind, Node, Ready};

use crate::manual::assert_shown;
use kit::{
    nodes::{Lab, await_event},
    wait::{TIMEOUT, promptly},
};

/// Whether a job is ahead of its connections is a race, so several run.
const JOBS: usize = 3;

fn place_one_order(node: &Node, order: &[u8]) -> Result<Vec<u8>, Box<dyn Error>> {
    let orders = node.client("orders")?;
    let replicas = orders.wait_for_members(1, TIMEOUT)?;
    let (_, receipt) = orders.request_any(&orders.by_load(&replicas), order, TIMEOUT)?;
    Ok(receipt)
}

fn announce(node: &Node) -> Result<(), Box<dyn Error>> {
    node.wait_ready(Ready::InContact, Duration::from_secs(30))?;
    node.emit_event("deploy", "1.4.2")?;
    node.shutdown(Duration::from_secs(5));
    Ok(())
}

#[test]
fn the_manual_shows_the_jobs_that_are_tested() {
    let test = include_str!("short_jobs.rs");
    assert_shown(
        include_str!("../../docs/PROGRAMS.md"),
        "fn place_one_order",
        test,
    );
    assert_shown(
        include_str!("../../src/node/calls.rs"),
        "node.wait_ready(Ready::",
        test,
    );
}

#[test]
fn the_first_request_of_a_job_finds_a_replica_that_is_no_seed() {
    let lab = Lab::new("first-request");
    let nodes = lab.start(8);
    let replica = nodes[7].register("orders").unwrap();
    replica.on_request(1, |_| Ok(b"done".to_vec())).unwrap();

    for number in 0..JOBS {
        let seeds = nodes[..3].iter().map(|it| it.quic_addr().to_string());
        let job = lab
            .builder(&format!("job{number}"))
            .seeds(seeds)
            .start()
            .unwrap();
        job.wait_ready(Ready::InContact, TIMEOUT).unwrap();
        assert_eq!(place_one_order(&job, b"an apple").unwrap(), b"done");
        job.shutdown(TIMEOUT);
    }
}

#[test]
fn a_waiting_call_does_not_wait_for_the_dial_of_the_member_with_the_lower_name() {
    /// The time for which the node with the higher name otherwise leaves the dial to its peer.
    const GRACE: Duration = Duration::from_secs(3);

    let lab = Lab::new("first-dial");
    let nodes = lab.start_as(&["db1", "db2"]);
    let replica = nodes[1].register("orders").unwrap();
    replica.on_request(1, |_| Ok(Vec::new())).unwrap();

    let mut jobs = Vec::new();
    promptly(GRACE, || {
        // No dial of a member reaches the job.
        let black_hole = UdpSocket::bind("127.0.0.1:0").unwrap();
        let job = lab
            .builder(&format!("web{}", jobs.len()))
            .advertise(black_hole.local_addr().unwrap())
            .seed(nodes[0].quic_addr())
            .start()
            .unwrap();
        job.wait_ready(Ready::Members(3), TIMEOUT).unwrap();

        let orders = job.client("orders").unwrap();
        let reply = orders.request(nodes[1].id(), "", TIMEOUT);
        jobs.push((job, black_hole));
        reply.unwrap();
    });
}

#[test]
fn the_event_of_a_job_that_stops_at_once_reaches_every_member() {
    let lab = Lab::new("last-event");
    let nodes = lab.start(8);
    let subscribers: Vec<_> = nodes.iter().map(Node::events).collect();

    for number in 0..JOBS {
        let builder = lab.builder(&format!("job{number}"));
        let job = builder
            .seed(nodes[0].quic_addr().to_string())
            .start()
            .unwrap();
        announce(&job).unwrap();

        for events in &subscribers {
            await_event(
                events,
                "event of the job",
                |kind| matches!(kind, EventKind::UserEvent { from, .. } if from == job.id()),
            );
        }
    }
}
