//! Tests what becomes of streams while their peer is silent, with and without `keep_streams_for`.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "real nodes and threads run against the real clock; tests panic, in their helpers too"
)]

use std::{
    io::{Read as _, Write as _},
    thread,
    time::{Duration, Instant},
};

use kit::nodes::{await_event, id};
use nodosum::{
    App, CloseCode, CloseReason, ConnectionState, EventKind, Events, Node, RequestError, Stream,
    StreamError,
    crossbeam_channel::bounded,
    testing::{Cluster, TIMEOUT, eventually},
    unversioned::transport::Config,
};

const HOUR: Duration = Duration::from_secs(3_600);
const IDLE_TIMEOUT: Duration = Duration::from_secs(6);

/// Three nodes, and a stream from `n1` to `n3`.
struct World {
    cluster: Cluster<App>,
    events: Events,
    opened: Stream,
    accepted: Stream,
}

impl World {
    fn start(keep_streams_for: Option<Duration>) -> Self {
        let cluster = Cluster::run(3, move |_, builder| {
            let mut builder = builder
                .transport(Config {
                    idle_timeout: IDLE_TIMEOUT,
                    ping_interval: Duration::from_millis(250),
                    ..Config::default()
                })
                .voters(["n1", "n2", "n3"]);
            if let Some(duration) = keep_streams_for {
                builder = builder.keep_streams_for(duration);
            }
            let app = builder.register("flow")?;
            app.on_request(1, |request| Ok(request.payload.clone()))?;
            Ok((builder.start()?, app))
        });

        let opened = cluster
            .program("n1")
            .open_stream(&id("n3"), TIMEOUT)
            .unwrap();
        let accepted = cluster
            .program("n3")
            .streams()
            .recv_timeout(TIMEOUT)
            .unwrap();
        for stream in [&opened, &accepted] {
            stream.set_read_timeout(Some(TIMEOUT));
            stream.set_write_timeout(Some(TIMEOUT));
        }
        Self {
            events: cluster.node("n1").events(),
            cluster,
            opened,
            accepted,
        }
    }

    /// Waits until `n1` has given `n3` up. Returns the number of messages that it reports as
    /// unacknowledged.
    fn await_disconnection(&self) -> u64 {
        let mut lost = None;
        await_event(&self.events, "disconnection", |kind| {
            if let EventKind::Disconnected {
                node,
                unacknowledged,
                ..
            } = kind
                && *node == id("n3")
            {
                lost = Some(*unacknowledged);
            }
            lost.is_some()
        });
        lost.unwrap()
    }

    fn why_the_stream_ends(&self) -> CloseReason {
        let error = (&self.opened).read(&mut [0]).unwrap_err();
        match StreamError::of(&error) {
            Some(StreamError::Disconnected { reason, .. }) => reason.clone(),
            _ => panic!("{error}"),
        }
    }

    fn connections_to_n3(&self) -> usize {
        let connections = self.cluster.node("n1").connections();
        connections
            .iter()
            .filter(|it| it.peer == Some(id("n3")))
            .count()
    }
}

#[test]
fn by_default_a_stream_ends_with_its_silent_peer() {
    let world = World::start(None);
    world.cluster.partition(&["n3"]);
    assert_eq!(world.why_the_stream_ends(), CloseReason::Idle);
}

#[test]
fn a_kept_stream_outlives_an_outage_and_nothing_else_waits_for_it() {
    let world = World::start(Some(HOUR));
    let World {
        cluster,
        opened,
        accepted,
        ..
    } = &world;
    let [here, there] = ["n1", "n3"].map(|name| cluster.program(name));
    let _held = cluster.node("n3").lease("job", TIMEOUT).unwrap();

    let [caller, server] = ["n1", "n3"].map(|name| cluster.node(name).register("slow").unwrap());
    let (begun, responders) = bounded(1);
    server
        .on_request_later(1, move |_, responder| drop(begun.send(responder)))
        .unwrap();
    let running = caller.request_async(&id("n3"), "", TIMEOUT).unwrap();
    let _unanswered = responders.recv_timeout(TIMEOUT).unwrap();

    cluster.partition(&["n3"]);
    let cut_at = Instant::now();
    here.send(&id("n3"), "lost", TIMEOUT).unwrap();
    there.send(&id("n1"), "lost", TIMEOUT).unwrap();
    let request = here.request_async(&id("n3"), "lost", TIMEOUT).unwrap();
    let bytes: Vec<u8> = (0..=u8::MAX).cycle().take(500_000).collect();
    for mut stream in [opened, accepted] {
        stream.write_all(&bytes).unwrap();
    }

    // The leases have messages in flight too.
    assert!(world.await_disconnection() >= 1);
    // The stream can fill the congestion window before the request leaves, which has then certainly
    // not run.
    let error = request.wait().unwrap_err();
    assert!(
        matches!(
            error,
            RequestError::Disconnected { .. } | RequestError::NotConnected(_)
        ),
        "{error}"
    );
    let error = running.wait().unwrap_err();
    assert!(
        matches!(error, RequestError::Disconnected { .. }),
        "{error}"
    );
    drop(cluster.node("n1").lease("job", TIMEOUT).unwrap());
    cluster.wait_converged();
    eventually("the outage is longer than the idle timeout", || {
        cut_at.elapsed() > IDLE_TIMEOUT * 5 / 4
    });

    cluster.heal();
    cluster.wait_converged();
    for (from, to, name) in [(here, there, "n3"), (there, here, "n1")] {
        assert_eq!(from.request(&id(name), "back", TIMEOUT).unwrap(), b"back");
        from.send_confirmed(&id(name), "first", TIMEOUT).unwrap();
        assert_eq!(
            to.messages().recv_timeout(TIMEOUT).unwrap().payload,
            b"first"
        );
    }
    thread::scope(|scope| {
        for mut stream in [opened, accepted] {
            let bytes = &bytes;
            scope.spawn(move || {
                stream.finish();
                let mut read = Vec::new();
                stream.read_to_end(&mut read).unwrap();
                assert!(read == *bytes);
            });
        }
    });

    eventually("the old connection has ended", || {
        world.connections_to_n3() == 1
    });
    here.send_confirmed(&id("n3"), "second", TIMEOUT).unwrap();
    assert_eq!(
        there.messages().recv_timeout(TIMEOUT).unwrap().payload,
        b"second"
    );
}

#[test]
fn a_kept_stream_outlives_a_pause_of_its_peer() {
    let world = World::start(Some(HOUR));
    world.cluster.pause("n3");
    (&world.opened).write_all(b"x").unwrap();
    world.await_disconnection();

    world.cluster.resume("n3");
    (&world.accepted).read_exact(&mut [0]).unwrap();
    (&world.accepted).write_all(b"y").unwrap();
    (&world.opened).read_exact(&mut [0]).unwrap();
}

#[test]
fn a_kept_stream_ends_when_its_time_is_over() {
    let keep_for = IDLE_TIMEOUT * 4 / 3;
    let world = World::start(Some(keep_for));
    world.cluster.partition(&["n3"]);
    let cut_at = Instant::now();
    assert_eq!(world.why_the_stream_ends(), CloseReason::Idle);
    assert!(cut_at.elapsed() > IDLE_TIMEOUT);
}

#[test]
fn a_kept_stream_ends_when_its_peer_has_restarted() {
    let mut world = World::start(Some(HOUR));
    world.cluster.partition(&["n3"]);
    world.await_disconnection();
    world.cluster.crash("n3");
    world.cluster.restart("n3");
    world.cluster.heal();

    let reason = world.why_the_stream_ends();
    let of_a_restart = [
        CloseReason::Local(CloseCode::Superseded),
        CloseReason::Reset,
        CloseReason::Refused,
    ];
    assert!(of_a_restart.contains(&reason), "{reason}");
    world.cluster.wait_converged();
    world
        .cluster
        .program("n1")
        .request(&id("n3"), "", TIMEOUT)
        .unwrap();
}

#[test]
fn a_kept_stream_ends_when_its_peer_is_forced_out() {
    let world = World::start(Some(HOUR));
    world.cluster.partition(&["n3"]);
    world.await_disconnection();
    world.cluster.wait_converged();

    world.cluster.node("n1").force_leave(&id("n3")).unwrap();
    assert_eq!(
        world.why_the_stream_ends(),
        CloseReason::Local(CloseCode::SILENT)
    );
}

#[test]
fn streams_that_are_dropped_just_before_or_during_an_outage_arrive_and_are_not_reported() {
    for is_during in [false, true] {
        let World {
            cluster,
            events,
            opened,
            accepted,
        } = World::start(Some(HOUR));
        let [here, there] = ["n1", "n3"].map(|name| cluster.program(name));
        drop(accepted);
        opened.finish_confirmed(TIMEOUT).unwrap();
        drop(opened);
        cluster.node("n1").ping(&id("n3"), TIMEOUT).unwrap();

        if is_during {
            cluster.partition(&["n3"]);
        }
        here.open_stream(&id("n3"), TIMEOUT)
            .unwrap()
            .write_all(b"file")
            .unwrap();
        if !is_during {
            eventually("it has arrived", || !there.streams().is_empty());
            cluster.node("n1").ping(&id("n3"), TIMEOUT).unwrap();
            cluster.partition(&["n3"]);
        }
        eventually("both have given the other up", || {
            let is_disconnected = |from: &str, to: &str| {
                cluster
                    .node(from)
                    .peers()
                    .iter()
                    .all(|it| it.node != id(to))
            };
            is_disconnected("n1", "n3") && is_disconnected("n3", "n1")
        });

        cluster.heal();
        let mut file = Vec::new();
        let mut stream = there.streams().recv_timeout(TIMEOUT).unwrap();
        stream.read_to_end(&mut file).unwrap();
        assert_eq!(file, b"file");
        drop(stream);

        eventually("the old connections have ended", || {
            let mut connections = cluster.nodes().flat_map(Node::connections);
            connections.all(|it| it.state != ConnectionState::Draining)
        });
        let mut kinds = events.receiver().try_iter().map(|it| it.kind);
        assert!(!kinds.any(|kind| matches!(kind, EventKind::StreamsLost { .. })));
    }
}
