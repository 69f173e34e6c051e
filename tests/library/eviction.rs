//! Tests which connections make room for others in a cluster that is larger than `max_connections`.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "real nodes and threads run against the real clock; tests panic, in their helpers too"
)]

use std::{
    io::{Read as _, Write as _},
    time::Duration,
};

use nodosum::{
    App, EventKind, Node, NodeId, Profile, Ready, RequestError, SendErrorKind, Stream,
    crossbeam_channel::bounded, unversioned::transport::Config,
};

use kit::{
    nodes::{Lab, await_event, has_many_descriptors},
    wait::{TIMEOUT, eventually},
};

const SECOND: Duration = Duration::from_secs(1);

struct Member {
    node: Node,
    echo: App,
    work: App,
}

impl Member {
    fn id(&self) -> &NodeId {
        self.node.id()
    }
}

fn start(name: &str, count: usize, max_connections: usize) -> Vec<Member> {
    let lab = Lab::new(name);
    let config = Config {
        // Work that an eviction would cut off does not survive for long.
        drain_timeout: SECOND / 10,
        workers: 1,
        ..Config::default()
    };

    let mut members: Vec<Member> = Vec::new();
    for number in 1..=count {
        let seed = members.first().map(|it| it.node.quic_addr().to_string());
        let builder = lab
            .builder(&format!("n{number}"))
            .profile(Profile::Lan)
            .transport(config.clone())
            .max_connections(max_connections)
            .seeds(seed);
        let echo = builder.register("echo").unwrap();
        echo.on_inline_request(|request| Ok(request.payload.clone()))
            .unwrap();
        let work = builder.register("work").unwrap();
        let node = builder.start().unwrap();
        node.wait_ready(Ready::Started, TIMEOUT).unwrap();
        members.push(Member { node, echo, work });
    }

    for member in &members {
        member
            .node
            .wait_ready(Ready::Members(count), TIMEOUT)
            .unwrap();
        member.node.wait_ready(Ready::FullMesh, TIMEOUT).unwrap();
    }
    members
}

/// Returns the members to which `of` connects only on demand.
fn on_demand<'a>(of: &Member, members: &'a [Member]) -> Vec<&'a Member> {
    let rows = of.node.members();
    let is_on_demand = |it: &&Member| rows.iter().any(|row| row.node == *it.id() && row.on_demand);
    members.iter().filter(is_on_demand).collect()
}

fn is_connected(from: &Member, to: &Member) -> bool {
    from.node.peers().iter().any(|peer| peer.node == *to.id())
}

fn open_stream(from: &Member, to: &Member) -> (Stream, Stream) {
    let opened = from.work.open_stream(to.id(), TIMEOUT).unwrap();
    let accepted = to.work.streams().recv_timeout(TIMEOUT).unwrap();
    accepted.set_read_timeout(Some(TIMEOUT));
    (opened, accepted)
}

#[test]
fn a_connection_with_work_in_flight_is_never_evicted() {
    let members = start("busy", 12, 3);
    let here = &members[0];
    let far = on_demand(here, &members);
    let [consumer, server, subscriber, client, idle @ ..] = &far[..] else {
        panic!("too few members are on demand");
    };
    let busy = [consumer, server, subscriber, client];

    let mut sent = 0;
    here.echo.request(consumer.id(), "", TIMEOUT).unwrap();
    while here
        .work
        .send(consumer.id(), vec![0; 10_000], SECOND / 2)
        .is_ok()
    {
        sent += 1;
    }

    let (held, responders) = bounded(2);
    for member in [here, server] {
        let held = held.clone();
        let hold = move |_, responder| held.send(responder).unwrap();
        member.work.on_request_later(1, hold).unwrap();
    }
    let outgoing = here.work.request_async(server.id(), "", TIMEOUT).unwrap();
    let incoming = client.work.request_async(here.id(), "", TIMEOUT).unwrap();
    let responders = [0; 2].map(|_| responders.recv_timeout(TIMEOUT).unwrap());

    let (mut opened, mut accepted) = open_stream(here, subscriber);

    let events = here.node.events();
    for other in idle.iter().cycle().take(20) {
        here.echo.request(other.id(), "", TIMEOUT).unwrap();
        eventually("an idle connection is evicted", || {
            !is_connected(here, other)
        });
    }
    for member in busy {
        let connections = here.node.connections();
        let to_member = connections
            .iter()
            .filter(|it| it.peer.as_ref() == Some(member.id()));
        assert_eq!(to_member.count(), 1, "{}", member.id());
    }
    while let Ok(event) = events.receiver().try_recv() {
        let is_about_busy = busy.iter().any(|it| event.kind.node() == Some(it.id()));
        match &event.kind {
            EventKind::Disconnected { reason, .. } => {
                assert!(!is_about_busy && reason.contains("evicted"), "{event:?}");
            }
            EventKind::MessagesMissed { .. } => panic!("{event:?}"),
            _ => {}
        }
    }

    for _ in 0..sent {
        consumer.work.messages().recv_timeout(TIMEOUT).unwrap();
    }
    for responder in responders {
        responder.reply(Ok(b"late".to_vec()));
    }
    assert_eq!(outgoing.wait().unwrap(), b"late");
    assert_eq!(incoming.wait().unwrap(), b"late");
    opened.write_all(b"x").unwrap();
    accepted.read_exact(&mut [0]).unwrap();
    drop((opened, accepted));

    eventually("the node returns to its limit", || {
        here.node.peers().len() <= 3
    });
    eventually("evictions are counted as such", || {
        let connections = here.node.stats().connections;
        assert_eq!(
            connections.errors.values().sum::<u64>(),
            0,
            "{connections:?}"
        );
        connections
            .closed
            .get("evicted")
            .is_some_and(|count| *count >= 20)
    });
}

#[test]
fn beyond_the_hard_limit_the_caller_learns_the_limit() {
    if !has_many_descriptors() {
        return;
    }
    // So many nodes would hold up the timer thread, which all tests of a process share.
    kit::alone(|| {
        let members = start("hard-limit", 68, 6);
        let here = &members[0];
        eventually("only persistent connections and a few more", || {
            here.node.peers().len() <= 6
        });

        // Every connection becomes busy, the permanent ones first.
        let mut others: Vec<&Member> = members[1..].iter().collect();
        let far = on_demand(here, &members);
        others.sort_by_key(|it| far.iter().any(|far| far.id() == it.id()));
        let (served, beyond) = others.split_at(64);
        let mut streams: Vec<_> = served.iter().map(|to| open_stream(here, to)).collect();
        eventually("the idle connections are gone", || {
            beyond.iter().all(|it| !is_connected(here, it))
        });

        let peer = beyond[0].id().clone();
        let error = here.work.open_stream(&peer, SECOND / 5).unwrap_err();
        assert!(error.to_string().contains("hard limit of 64"), "{error}");
        assert_eq!(error, SendErrorKind::TooManyConnections { peer, max: 64 });
        eventually("a caller at the other end learns it too", || {
            let error = beyond[1]
                .echo
                .request(here.id(), "", SECOND / 2)
                .unwrap_err();
            assert!(!error.may_have_run(), "{error}");
            error == RequestError::PeerFull(here.id().clone())
        });
        assert_eq!(here.node.peers().len(), 64);

        streams.truncate(60);
        here.echo.request(beyond[0].id(), "", TIMEOUT).unwrap();
        beyond[1].echo.request(here.id(), "", TIMEOUT).unwrap();
        members.iter().for_each(|member| member.node.abort());
    });
}

#[test]
fn a_receipt_after_an_eviction_needs_no_connection_and_still_reports_a_refusal() {
    let members = start("receipts", 8, 3);
    let here = &members[0];
    let far = on_demand(here, &members);
    let [willing, unwilling, first, second, ..] = far[..] else {
        panic!("too few members are on demand");
    };
    unwilling.work.close();
    let [taken, refused] =
        [willing, unwilling].map(|to| here.work.send_async(to.id(), "x", TIMEOUT).unwrap());
    eventually("both connections are evicted", || {
        for other in [first, second] {
            here.echo.request(other.id(), "", TIMEOUT).unwrap();
        }
        !is_connected(here, willing) && !is_connected(here, unwilling)
    });

    assert_eq!(taken.wait(Duration::ZERO), Ok(()));
    let error = refused.wait(Duration::ZERO).unwrap_err();
    assert!(
        matches!(error, SendErrorKind::NoApplication { .. }),
        "{error}"
    );
}

#[test]
fn the_smallest_limits_work() {
    for max_connections in [1, 2] {
        let members = start("smallest", 5, max_connections);
        for from in &members {
            for to in &members {
                assert_eq!(from.echo.request(to.id(), "x", TIMEOUT).unwrap(), b"x");
            }
        }
    }
}

#[test]
fn a_ping_reaches_members_without_a_connection_and_a_wait_for_all_says_why_it_fails() {
    let members = start("pings", 8, 3);
    let here = &members[0].node;
    for other in &members[1..] {
        here.ping(other.id(), TIMEOUT).unwrap();
    }

    eventually("the node returns to its limit", || here.peers().len() <= 3);
    let error = here
        .wait_ready(Ready::Peers(7), Duration::ZERO)
        .unwrap_err();
    assert!(error.to_string().contains("max_connections (3"), "{error}");
}

#[test]
fn a_shutdown_sends_the_requests_that_wait_for_a_connection() {
    let members = start("last-words", 8, 3);
    let here = &members[0];
    let events = members[1].node.events();
    let others = members[1..].iter();
    let pending = others.map(|to| here.echo.request_async(to.id(), "x", TIMEOUT).unwrap());
    let pending: Vec<_> = pending.collect();

    here.node.shutdown(TIMEOUT);
    for reply in pending {
        assert_eq!(reply.wait().unwrap(), b"x");
    }
    await_event(&events, "the leave", |kind| kind.name() == "member_left");
}
