//! Readiness follows from whether the voters answer, problems from what they answer, and the
//! manual's steps keep a job running.

use std::{fs, process::Child, time::Duration};

use rustix::process::Signal;

use kit::{
    processes::{Node, Site, first_line, send_signal},
    wait::{TIMEOUT, eventually, promptly},
};

const THREE: &str = "n1,n2,n3";

fn start<'site>(site: &'site Site, name: &str, flags: &[&str], seed: &Node<'_>) -> Node<'site> {
    let common = ["--profile", "local", "--seed", &seed.quic];
    let mut node = site.node(name).flags(&common).flags(flags);
    node.start();
    node
}

fn stop(node: &mut Node<'_>) {
    node.signal(Signal::TERM);
    node.ended(TIMEOUT);
}

fn await_voting(node: &Node<'_>) {
    node.text(&["wait", "--voting", "--quorum", "--timeout", "60s"]);
}

fn voting_three(site: &Site) -> [Node<'_>; 3] {
    let nodes = site.three("local");
    nodes.iter().for_each(await_voting);
    nodes
}

fn is_ready(node: &Node<'_>) -> bool {
    node.exit_code(&["wait", "--joined", "--quorum", "--timeout", "0s"]) == 0
}

/// Returns the message of the node's problem of this kind.
fn problem(node: &Node<'_>, kind: &str) -> Option<String> {
    let status = node.status();
    let mut problems = status["problems"].as_array().unwrap().iter();
    let found = problems.find(|it| it["kind"] == kind)?;
    Some(found["message"].as_str().unwrap().to_owned())
}

fn names(node: &Node<'_>, kind: &str, voter: &str) -> bool {
    problem(node, kind).is_some_and(|message| message.contains(voter))
}

fn job_on(node: &Node<'_>) -> Child {
    let mut job = node.follow(&["lock", "job", "--", "sh", "-c", "echo; exec sleep 600"]);
    first_line(&mut job);
    job
}

#[test]
fn an_update_that_loses_the_voters_is_a_problem_of_the_last_one_until_it_is_undone() {
    let site = Site::new(crate::PROGRAM, "voters-lost");
    let [n1, mut n2, mut n3] = voting_three(&site);

    stop(&mut n3);
    let _n3 = start(&site, "n3", &[], &n1);
    eventually("n1 says why n3 does not vote", || {
        names(&n1, "voter_missing", "n3 does not vote: it has no voters")
    });
    assert!(is_ready(&n1));

    stop(&mut n2);
    let mut n2 = start(&site, "n2", &[], &n1);
    n1.wait(3, 2, TIMEOUT);
    eventually("n1 has no quorum", || {
        names(&n1, "no_quorum", "n2: it has no voters")
    });

    stop(&mut n2);
    let _n2 = start(&site, "n2", &["--voter", THREE], &n1);
    eventually("the problem ends", || problem(&n1, "no_quorum").is_none());
}

/// Returns the level of each finding about leases in which `doctor` names the voter.
fn findings_about(node: &Node<'_>, voter: &str) -> Vec<String> {
    let report = node.client(&["doctor", "-o", "json"]).stdout;
    let report: serde_json::Value = serde_json::from_slice(&report).unwrap();
    report["findings"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|it| it["subject"] == "leases" && it["told"].as_str().unwrap().contains(voter))
        .map(|it| it["level"].as_str().unwrap().to_owned())
        .collect()
}

#[test]
fn doctor_names_a_missing_voter_once_with_and_without_a_quorum() {
    let site = Site::new(crate::PROGRAM, "voters-doctor");
    let [n1, mut n2, mut n3] = voting_three(&site);

    stop(&mut n3);
    eventually("doctor warns of n3 once", || {
        names(&n1, "voter_missing", "n3") && findings_about(&n1, "n3") == ["warn"]
    });

    stop(&mut n2);
    eventually("doctor fails because of n2 once", || {
        names(&n1, "no_quorum", "n2") && findings_about(&n1, "n2") == ["fail"]
    });
}

#[test]
fn the_first_node_that_gets_voters_is_ready_while_the_others_run() {
    let site = Site::new(crate::PROGRAM, "voters-new");
    let mut n1 = site.node("n1").flags(&["--profile", "local"]);
    n1.start();
    let n2 = start(&site, "n2", &["--voter", THREE], &n1);

    await_voting(&n2);
    eventually("n2 says why it gets no lease", || {
        names(&n2, "no_quorum", "n1: it has no voters")
    });

    stop(&mut n1);
    eventually("n2 is not ready alone", || !is_ready(&n2));
}

#[test]
fn a_voter_whose_lease_time_the_others_refuse_is_ready_and_has_a_problem() {
    let site = Site::new(crate::PROGRAM, "voters-time");
    let [n1, _n2, mut n3] = voting_three(&site);

    stop(&mut n3);
    let n3 = start(&site, "n3", &["--voter", THREE, "--lease-time", "5s"], &n1);
    n3.text(&["wait", "--voting", "--timeout", "60s"]);
    eventually("n3 has no quorum", || names(&n3, "no_quorum", "n1"));
    await_voting(&n3);
}

#[test]
fn a_node_that_names_only_itself_as_voter_is_not_ready_and_the_voters_report_no_quorum() {
    let site = Site::new(crate::PROGRAM, "voters-conflict");
    let [n1, _n2, _n3] = voting_three(&site);

    let mut odd = start(&site, "odd", &["--voter", "odd"], &n1);
    eventually("n1 says why it grants no lease", || {
        names(&n1, "no_quorum", "(odd) could each grant")
    });
    odd.text(&["wait", "--voting", "--timeout", "60s"]);
    assert!(!is_ready(&odd));
    assert!(is_ready(&n1));

    stop(&mut odd);
    eventually("the problem ends", || problem(&n1, "no_quorum").is_none());
}

#[test]
fn a_lost_voter_stays_a_problem_and_the_steps_of_the_manual_replace_it_under_a_running_job() {
    let site = Site::new(crate::PROGRAM, "voters-replaced");
    let [mut n1, mut n2, mut n3] = voting_three(&site);
    let worker = start(&site, "worker", &["--voter", THREE], &n1);
    let mut job = job_on(&worker);

    n3.kill();
    eventually("n3 is dead", || n1.status_of("n3") == "dead");
    n1.text(&["force-leave", "n3"]);
    eventually("n3 is forced out", || n1.status_of("n3") == "left");
    assert!(names(&n1, "voter_missing", "n3"));

    // A new host has a new key, and no state.
    fs::remove_dir_all(site.path("n3")).unwrap();
    let n3 = start(&site, "n3", &["--voter", THREE], &n1);
    await_voting(&n3);
    eventually("the problem ends", || {
        [&n1, &n2, &worker]
            .iter()
            .all(|node| problem(node, "voter_missing").is_none())
    });

    stop(&mut n1);
    let n1 = start(&site, "n1", &["--voter", THREE], &n3);
    await_voting(&n1);
    stop(&mut n2);
    await_voting(&start(&site, "n2", &["--voter", THREE], &n3));

    assert_eq!(job.try_wait().unwrap(), None, "the job has ended");
    send_signal(&job, Signal::TERM);
    job.wait().unwrap();
}

#[test]
fn a_voter_that_has_just_started_is_one_warning_with_a_remedy_that_waits_for_its_vote() {
    let site = Site::new(crate::PROGRAM, "voters-starting");
    let mut n1 = site
        .node("n1")
        .flags(&["--voter", "n1", "--lease-time", "10m"]);
    n1.start();

    eventually("n1 reports its own wait", || {
        names(&n1, "voter_missing", "n1 does not vote yet")
    });
    assert_eq!(findings_about(&n1, "voter n1"), ["warn"]);
    assert!(n1.text(&["doctor"]).contains("nodosum wait --voting"));
}

#[test]
fn lock_gives_up_at_its_timeout_while_the_voters_hang() {
    let site = Site::new(crate::PROGRAM, "voters-frozen");
    let [n1, n2, n3] = voting_three(&site);
    n2.signal(Signal::STOP);
    n3.signal(Signal::STOP);

    // Without a timeout, the voters get 6 s for an answer.
    promptly(Duration::from_secs(3), || {
        let code = n1.exit_code(&["lock", "job", "--timeout", "200ms", "--", "true"]);
        assert_eq!(code, 69);
    });
}
