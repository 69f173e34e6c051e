//! Streams from one guest to another, through a member.

use std::{
    io::{self, ErrorKind, Read as _, Write as _},
    thread,
    time::Duration,
};

use kit::nodes::{Lab, id};
use nodosum::{
    App, Node, Ready, RequestError, SendErrorKind, Stream,
    errors::StreamError,
    testing::{TIMEOUT, eventually},
};

use super::{guest_builder, in_contact};

/// A laptop that may call `ssh` on the host `edge-7`, and their member.
struct Scene {
    lab: Lab,
    member: Node,
    laptop: Node,
    host: Node,
    caller: App,
    server: App,
}

impl Scene {
    fn new(name: &str) -> Self {
        let lab = Lab::new(name);
        let member = in_contact(lab.builder("n1"));
        let host = guest(&lab, "edge-7", &["serve:ssh", "serve:db"], &member);
        let laptop = guest(&lab, "laptop", &["call:*", "reach:edge-*"], &member);
        Self {
            caller: laptop.client("ssh").unwrap(),
            server: host.register("ssh").unwrap(),
            lab,
            member,
            laptop,
            host,
        }
    }

    /// Returns the caller's and the host's end of a new stream.
    fn open(&self) -> [Stream; 2] {
        let ends = [
            self.caller.open_stream(self.host.id(), TIMEOUT).unwrap(),
            self.server.streams().recv_timeout(TIMEOUT).unwrap(),
        ];
        for end in &ends {
            end.set_read_timeout(Some(TIMEOUT));
            end.set_write_timeout(Some(TIMEOUT));
        }
        ends
    }

    /// Returns a new stream for each of the two ends that can go first.
    fn both_ways(&self) -> [[Stream; 2]; 2] {
        let [caller, host] = self.open();
        [self.open(), [host, caller]]
    }
}

fn guest(lab: &Lab, name: &str, grants: &[&str], member: &Node) -> Node {
    let guest = in_contact(guest_builder(lab, name, grants, member));
    eventually("the member lists its guest", || {
        member.member(guest.id()).is_some_and(|it| it.connected)
    });
    guest
}

#[track_caller]
fn reason<T>(outcome: io::Result<T>) -> StreamError {
    let error = outcome.err().expect("the call fails");
    StreamError::of(&error)
        .unwrap_or_else(|| panic!("{error}"))
        .clone()
}

/// Writes until nothing has moved for a while, and returns the number of bytes.
fn fill(mut stream: &Stream) -> usize {
    stream.set_write_timeout(Some(Duration::from_millis(500)));
    let mut written = 0;
    while let Ok(count) = stream.write(&[0; 64 << 10]) {
        written += count;
        assert!(written < 64 << 20, "nothing holds the writer back");
    }
    written
}

#[test]
fn each_end_sees_the_other_guest_and_each_direction_has_its_own_end() {
    let scene = Scene::new("ends");
    let [caller, host] = scene.open();
    assert_eq!((caller.peer(), host.peer()), (&id("edge-7"), &id("laptop")));
    assert_eq!([caller.relay(), host.relay()], [Some(&id("n1")); 2]);

    let large: Vec<u8> = (0..251).cycle().take(3 << 20).collect();
    for [mut first, mut second] in scene.both_ways() {
        first.write_all(b"hello").unwrap();
        first.finish();
        assert_eq!(io::read_to_string(&second).unwrap(), "hello");
        first.finish_confirmed(TIMEOUT).unwrap();

        let mut received = Vec::new();
        thread::scope(|scope| {
            scope.spawn(|| {
                second.write_all(&large).unwrap();
                second.finish_confirmed(TIMEOUT).unwrap();
            });
            first.read_to_end(&mut received).unwrap();
        });
        assert!(received == large);
    }
}

#[test]
fn only_the_far_application_confirms_a_stream() {
    let scene = Scene::new("confirm");
    for [mut writer, mut reader] in scene.both_ways() {
        writer.write_all(b"ab").unwrap();
        writer.finish();
        reader.read_exact(&mut [0]).unwrap();
        let early = writer.finish_confirmed(Duration::from_millis(300));
        assert_eq!(early.unwrap_err().kind(), ErrorKind::TimedOut);

        reader.stop();
        assert_eq!(
            reason(writer.finish_confirmed(TIMEOUT)),
            StreamError::NotRead
        );
    }

    for [mut writer, mut reader] in scene.both_ways() {
        writer.write_all(b"ab").unwrap();
        reader.read_exact(&mut [0; 2]).unwrap();
        drop(reader);
        // The writer learns that without finishing.
        writer.await_stop(TIMEOUT).unwrap();
        assert_eq!(reason(writer.write(b"c")), StreamError::NotRead);
    }
}

#[test]
fn a_reset_keeps_its_code_and_ignored_bytes_cause_one() {
    let scene = Scene::new("reset");
    for [first, mut second] in scene.both_ways() {
        first.reset(42);
        assert_eq!(
            reason(second.read(&mut [0])),
            StreamError::Reset { code: Some(42) }
        );
    }

    for [mut writer, reader] in scene.both_ways() {
        writer.write_all(b"unread").unwrap();
        reader.peek(&mut [0]).unwrap();
        drop(reader);
        assert_eq!(
            reason(writer.read(&mut [0])),
            StreamError::Reset { code: Some(4) }
        );
    }
}

#[test]
fn a_paused_reader_stops_its_writer_and_no_other_stream_and_still_learns_of_a_reset() {
    let scene = Scene::new("paused");
    let [[writer, reader], [given_up, ignoring]] = scene.both_ways();
    let written = fill(&writer);
    fill(&given_up);

    let [mut caller, mut host] = scene.open();
    caller.write_all(b"x").unwrap();
    host.read_exact(&mut [0]).unwrap();

    given_up.reset(7);
    eventually("the reset passes", || ignoring.check_not_cut().is_err());
    writer.finish();
    assert_eq!(
        io::copy(&mut &reader, &mut io::sink()).unwrap(),
        written as u64
    );
}

#[test]
fn a_refusal_of_the_host_names_the_application() {
    let scene = Scene::new("refusal");
    let db = scene.laptop.client("db").unwrap();
    let missing = StreamError::NoApplication {
        app: "db".to_owned(),
    };

    for _ in 0..20 {
        let mut stream = db.open_stream(scene.host.id(), TIMEOUT).unwrap();
        stream.set_read_timeout(Some(TIMEOUT));
        assert_eq!(reason(stream.read(&mut [0])), missing);
        assert_eq!(reason(stream.finish_confirmed(TIMEOUT)), missing);
    }
    assert_eq!(scene.member.shutdown(TIMEOUT).streams_lost, 0);
}

#[test]
fn a_missing_grant_is_named_and_a_missing_host_is_not_connected() {
    let scene = Scene::new("missing");
    let lacks = |node: &Node, app: &str, to: &str| match node
        .client(app)
        .unwrap()
        .open_stream(&id(to), TIMEOUT)
    {
        Err(SendErrorKind::NotGranted(error)) => error.to_string(),
        other => panic!("{other:?}"),
    };

    let error = lacks(&scene.laptop, "ssh", "vault");
    assert!(error.contains("guests do not see each other") && error.ends_with("reach:vault"));
    assert!(lacks(&scene.laptop, "logs", "edge-7").ends_with("serve:logs"));
    let mute = guest(&scene.lab, "mute", &["reach:*"], &scene.member);
    assert!(lacks(&mute, "ssh", "edge-7").ends_with("call:ssh"));

    let absent = scene.caller.open_stream(&id("edge-8"), TIMEOUT);
    assert_eq!(
        absent.err(),
        Some(SendErrorKind::NotConnected(id("edge-8")))
    );
    let request = scene.caller.request(scene.host.id(), "", TIMEOUT);
    assert_eq!(request, Err(RequestError::NotConnected(id("edge-7"))));
}

#[test]
fn a_guest_lists_the_guests_that_it_may_reach_and_no_others() {
    let scene = Scene::new("list");
    let _vault = guest(&scene.lab, "vault", &["serve:ssh"], &scene.member);

    eventually("the list has the host's application", || {
        let listed = scene.laptop.reachable_guests(TIMEOUT).unwrap();
        assert!(listed.iter().map(|it| &it.node).eq([scene.host.id()]));
        listed[0].apps() == Some(&["ssh".to_owned()])
    });
    assert_eq!(scene.laptop.member(scene.host.id()), None);
    let refused = scene.host.reachable_guests(TIMEOUT);
    assert!(matches!(refused, Err(RequestError::NotGranted(_))));
}

#[test]
fn a_caller_finds_the_one_member_that_has_the_host() {
    let lab = Lab::new("search");
    let first = in_contact(lab.builder("n1").max_guests(1));
    let second = in_contact(lab.builder("n2").seed(first.quic_addr().to_string()));
    let laptop = guest(&lab, "laptop", &["call:ssh", "reach:*"], &first);
    laptop.wait_ready(Ready::FullMesh, TIMEOUT).unwrap();
    let host = guest(&lab, "edge-7", &["serve:ssh"], &second);
    let _ssh = host.register("ssh").unwrap();

    let stream = laptop
        .client("ssh")
        .unwrap()
        .open_stream(host.id(), TIMEOUT);
    assert_eq!(stream.unwrap().relay(), Some(second.id()));
}

#[test]
fn a_denial_of_either_end_cuts_the_stream() {
    for denied in ["laptop", "edge-7"] {
        let scene = Scene::new("denial");
        let [mut caller, mut host] = scene.open();
        caller.write_all(b"x").unwrap();
        host.read_exact(&mut [0]).unwrap();

        let certificate = scene.member.member(&id(denied)).unwrap().certificate;
        scene.member.set_denied([certificate]).unwrap();

        let [mut cut_off, mut other] = if denied == "laptop" {
            [caller, host]
        } else {
            [host, caller]
        };
        assert_eq!(
            cut_off.read(&mut [0]).unwrap_err().kind(),
            ErrorKind::ConnectionAborted
        );
        let lost = StreamError::RelayLost {
            peer: id(denied),
            relay: id("n1"),
        };
        assert_eq!(reason(other.read(&mut [0])), lost);
        assert_eq!(reason(other.flush()), lost);
    }
}

#[test]
fn one_caller_gets_a_thousand_streams_to_a_host_and_leaves_room_for_the_next() {
    let scene = Scene::new("fair");
    let mut held = Vec::new();
    let refusal = loop {
        match scene.caller.open_stream(scene.host.id(), TIMEOUT) {
            Ok(stream) => held.push((
                stream,
                scene.server.streams().recv_timeout(TIMEOUT).unwrap(),
            )),
            Err(error) => break error,
        }
    };
    assert!(
        matches!(refusal, SendErrorKind::TooManyStreams { .. }),
        "{refusal}"
    );
    assert_eq!(held.len(), 1_008);
    let problems = scene.member.problems();
    assert!(
        problems.iter().any(|it| it.kind.as_str() == "overloaded"),
        "{problems:?}"
    );

    let other = guest(&scene.lab, "other", &["call:ssh", "reach:*"], &scene.member);
    let _stream = other
        .client("ssh")
        .unwrap()
        .open_stream(scene.host.id(), TIMEOUT)
        .unwrap();
    assert_eq!(
        scene.server.streams().recv_timeout(TIMEOUT).unwrap().peer(),
        other.id()
    );

    held.clear();
    eventually("the places are free", || {
        scene.caller.open_stream(scene.host.id(), TIMEOUT).is_ok()
    });
    assert_eq!(scene.member.shutdown(TIMEOUT).threads_stuck, [""; 0]);
}
