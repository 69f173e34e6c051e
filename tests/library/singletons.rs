//! Tests a service that only the holder of a lease runs: the calls to it, and the handover of its
//! state by `examples/handover.rs`.

#![expect(clippy::disallowed_methods, reason = "a test starts its own threads")]

use std::{
    collections::BTreeSet,
    error::Error,
    fs,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use kit::nodes::id;
use nodosum::{
    App, Builder, CampaignEvent, Lease, LeaseError, LeaseState, Node, NodeId, RequestError,
    crossbeam_channel::TryRecvError,
    testing::{Cluster, TIMEOUT, eventually},
};
use parking_lot::Mutex;

use self::handover::Holder;
use crate::manual::assert_shown;

#[path = "../../examples/handover.rs"]
#[allow(unreachable_pub, reason = "the example is a library")]
mod handover;

/// It is long enough for a busy host.
const LEASE_TIME: Duration = Duration::from_secs(4);

const VOTERS: [&str; 3] = ["n1", "n2", "n3"];

fn with_voters(builder: Builder) -> Builder {
    builder.voters(VOTERS).lease_time(LEASE_TIME)
}

/// Answers while the test has given it the lease.
struct Server {
    app: App,
    lease: Arc<Mutex<Option<Lease>>>,
    refusals: Arc<AtomicUsize>,
}

/// Starts three voters, and the guest `n4`. `runs` gets each request that a handler runs.
fn servers(runs: &Arc<Mutex<Vec<Vec<u8>>>>) -> Cluster<Server> {
    let runs = Arc::clone(runs);
    Cluster::run(4, move |name, builder| {
        let server = Server {
            app: builder.register("jobs")?,
            lease: Arc::default(),
            refusals: Arc::default(),
        };
        let lease = Arc::clone(&server.lease);
        let refusals = Arc::clone(&server.refusals);
        let runs = Arc::clone(&runs);
        server.app.on_request(1, move |request| {
            if !lease.lock().as_ref().is_some_and(Lease::is_held) {
                refusals.fetch_add(1, Relaxed);
                return request.refuse();
            }
            runs.lock().push(request.payload.clone());
            match &request.payload[..] {
                b"bad" => Err("it has failed halfway".into()),
                _ => Ok(Vec::new()),
            }
        })?;

        let builder = if "n4" == name {
            builder.guest()
        } else {
            builder
        };
        Ok((with_voters(builder).start()?, server))
    })
}

fn lead(cluster: &Cluster<Server>, name: &str) {
    let lease = cluster.node(name).lease("leader", TIMEOUT).unwrap();
    *cluster.program(name).lease.lock() = Some(lease);
}

#[test]
fn a_request_waits_for_a_holder_that_is_ready_and_is_not_repeated_after_an_error() {
    let runs = Arc::default();
    let cluster = servers(&runs);
    let app = &cluster.program("n4").app;
    let leader = cluster.node("n4").watch_lease("leader").unwrap();
    let short = Duration::from_millis(300);

    let error = app.request_holder(&leader, "early", short).unwrap_err();
    assert_eq!(error, RequestError::NoHolder("leader".into()));
    assert!(!error.may_have_run());

    thread::scope(|scope| {
        let caller = scope.spawn(|| app.request_holder(&leader, "patient", TIMEOUT));
        let lease = cluster.node("n2").lease("leader", TIMEOUT).unwrap();
        let server = cluster.program("n2");
        eventually("the holder is asked again", || {
            server.refusals.load(Relaxed) > 1
        });

        let refused = app.request_holder(&leader, "impatient", 10 * short);
        assert_eq!(refused, Err(RequestError::Overloaded(id("n2"))));

        *server.lease.lock() = Some(lease);
        assert_eq!(caller.join().unwrap(), Ok((id("n2"), Vec::new())));
    });

    let error = app.request_holder(&leader, "bad", TIMEOUT).unwrap_err();
    assert!(matches!(error, RequestError::Remote { .. }), "{error}");
    assert_eq!(*runs.lock(), [&b"patient"[..], b"bad"]);

    // The calls have left the changes in the channel.
    assert!(leader.try_recv().is_ok());
    let nobody = cluster.node("n4").watch_lease("other").unwrap();
    thread::scope(|scope| {
        let caller = scope.spawn(|| app.request_holder(&nobody, "", 10 * TIMEOUT));
        cluster.node("n4").abort();
        assert_eq!(caller.join().unwrap(), Err(RequestError::Stopped));
    });
    assert_eq!(nobody.last().filter(|it| it.holder().is_some()), None);
}

#[test]
fn requests_follow_the_lease_through_handovers_a_partition_and_a_restart_and_none_runs_twice() {
    let runs = Arc::default();
    let mut cluster = servers(&runs);
    let app = cluster.program("n4").app.clone();
    let leader = cluster.node("n4").watch_lease("leader").unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let outcomes = Arc::new(Mutex::new(Vec::new()));

    let caller = thread::spawn({
        let stop = Arc::clone(&stop);
        let outcomes = Arc::clone(&outcomes);
        move || {
            for number in (0_u32..).take_while(|_| !stop.load(Relaxed)) {
                let outcome = app.request_holder(&leader, number.to_be_bytes(), TIMEOUT);
                outcomes.lock().push(outcome.map(|(node, _)| node));
                kit::wait::for_a_while(Duration::from_millis(5));
            }
        }
    });
    let await_reply_of = |name: &str| {
        eventually(name, || outcomes.lock().last() == Some(&Ok(id(name))));
    };

    for name in ["n1", "n2", "n3", "n1"] {
        cluster.programs().for_each(|it| *it.lease.lock() = None);
        lead(&cluster, name);
        await_reply_of(name);
    }
    assert!(outcomes.lock().iter().all(Result::is_ok));

    cluster.partition(&["n1"]);
    lead(&cluster, "n2");
    await_reply_of("n2");
    cluster.heal();
    cluster.wait_converged();

    cluster.restart("n2");
    lead(&cluster, "n3");
    await_reply_of("n3");
    stop.store(true, Relaxed);
    caller.join().unwrap();

    let runs = runs.lock();
    let distinct: BTreeSet<&Vec<u8>> = runs.iter().collect();
    assert_eq!(distinct.len(), runs.len(), "a request has run twice");
    for (number, outcome) in (0_u32..).zip(outcomes.lock().iter()) {
        match outcome {
            Ok(_) => assert!(distinct.contains(&number.to_be_bytes().to_vec())),
            Err(error) => assert!(error.may_have_run(), "it has not waited: {error}"),
        }
    }
}

#[test]
fn a_poll_of_a_campaign_does_not_wait_for_the_voters() {
    // No voter votes within the test, so a call that waited for them would take a second or more.
    let cluster = Cluster::start_with(1, |_, builder| {
        builder.voters(["n1"]).lease_time(Duration::from_secs(600))
    });
    let campaign = cluster.node("n1").campaign("leader").unwrap();
    let outcome = kit::wait::promptly(Duration::from_millis(500), || campaign.wait(Duration::ZERO));
    assert!(matches!(outcome, Err(LeaseError::NoMajority(_))));
    assert_eq!(campaign.try_recv().unwrap_err(), TryRecvError::Empty);
}

#[test]
fn a_poll_finds_a_lease_that_was_gained_and_a_call_without_time_still_asks_the_voters() {
    let cluster = Cluster::start_with(3, |_, builder| with_voters(builder));
    let mut campaign = cluster.node("n1").campaign("leader").unwrap();
    eventually("a poll succeeds", || campaign.wait(Duration::ZERO).is_ok());
    assert!(matches!(campaign.next(), Some(CampaignEvent::Gained(_))));

    cluster
        .nodes()
        .for_each(|it| it.wait_voting(TIMEOUT).unwrap());
    assert!(cluster.node("n2").lease("free", Duration::ZERO).is_ok());
}

#[test]
fn the_stop_of_a_test_cluster_gives_back_the_lease_of_the_program_but_not_that_of_the_test() {
    let mut cluster = servers(&Arc::default());
    lead(&cluster, "n4");
    let kept = cluster.node("n4").lease("kept", TIMEOUT).unwrap();
    // A release would reach the voters before the leave does.
    cluster.stop("n4");
    assert!(!kept.is_held());

    let state = |name| cluster.node("n1").lease_state(name, TIMEOUT).unwrap();
    assert_eq!(state("leader"), LeaseState::Free);
    assert!(state("kept").holder().is_some());
}

/// Starts three voters that keep the value of the application `counter`.
fn keepers(test: &str) -> Cluster<App> {
    let dir =
        PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(format!("{test}-{}", std::process::id()));
    let _ = fs::remove_dir_all(&dir);
    fs::create_dir_all(&dir).unwrap();
    Cluster::run(3, move |name, builder| {
        let app = builder.register("counter")?;
        handover::keep(&app, dir.join(name.as_str()))?;
        Ok((with_voters(builder).start()?, app))
    })
}

fn count(node: &Node, app: &App, keepers: &[NodeId]) -> Result<u64, Box<dyn Error>> {
    let mut holder = Holder::take_over(node.lease("counter", TIMEOUT)?, app, keepers)?;
    let next = holder.value().parse().unwrap_or(0) + 1;
    holder.save(&next.to_string())?;
    Ok(next)
}

fn count_on(cluster: &Cluster<App>, name: &str) -> u64 {
    count(cluster.node(name), cluster.program(name), &VOTERS.map(id)).unwrap()
}

#[test]
fn each_holder_has_the_last_write_also_beside_a_frozen_keeper_and_after_restarts() {
    let page = include_str!("../../docs/LEASES.md");
    assert_shown(page, "fn count(", include_str!("singletons.rs"));

    let mut cluster = keepers("handover");
    for (expected, name) in (1..=30).zip(VOTERS.iter().cycle()) {
        assert_eq!(count_on(&cluster, name), expected);
    }

    cluster.partition(&["n3"]);
    assert_eq!(count_on(&cluster, "n1"), 31);
    assert_eq!(count_on(&cluster, "n2"), 32);
    cluster.heal();
    cluster.wait_converged();

    // n3 has missed the last writes, and is now part of each majority.
    cluster.pause("n1");
    assert_eq!(count_on(&cluster, "n3"), 33);
    cluster.resume("n1");

    for name in VOTERS {
        cluster.restart(name);
    }
    cluster.wait_converged();
    assert_eq!(count_on(&cluster, "n1"), 34);
}

#[test]
fn a_holder_that_was_replaced_saves_nothing() {
    let cluster = keepers("handover-fence");
    let lease = cluster.node("n1").lease("counter", TIMEOUT).unwrap();
    let mut old = Holder::take_over(lease, cluster.program("n1"), &VOTERS.map(id)).unwrap();
    old.save("7").unwrap();

    cluster.partition(&["n1"]);
    assert_eq!(count_on(&cluster, "n2"), 8);
    cluster.heal();
    cluster.wait_converged();

    assert!(!old.lease.is_held());
    let error = old.save("100").unwrap_err().to_string();
    assert!(error.contains("a later holder"), "{error}");
    assert_eq!(count_on(&cluster, "n1"), 9);
}
