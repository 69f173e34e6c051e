//! Tests `App::on_stream`.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "real nodes and threads run against the real clock; tests panic, in their helpers too"
)]

use std::{
    io::{self, Read, Write},
    thread,
    time::Duration,
};

use nodosum::{App, Node, RegisterError, Stream, StreamError};

use kit::{
    nodes::Lab,
    wait::{TIMEOUT, eventually, for_a_while},
};

/// The handler runs on the second node.
fn pair(cluster: &str) -> (Vec<Node>, [App; 2]) {
    let nodes = Lab::new(cluster).start(2);
    let apps = [0, 1].map(|i| nodes[i].register("files").unwrap());
    (nodes, apps)
}

fn ask(app: &App, to: &Node, question: u8) -> Stream {
    let mut stream = app.open_stream(to.id(), TIMEOUT).unwrap();
    stream.set_read_timeout(Some(TIMEOUT));
    stream.write_all(&[question]).unwrap();
    stream.finish();
    stream
}

fn read_question(stream: &mut Stream) -> io::Result<u8> {
    let mut question = Vec::new();
    stream.read_to_end(&mut question)?;
    Ok(question[0])
}

#[test]
fn only_a_handler_that_succeeds_ends_its_stream_cleanly() {
    let (nodes, apps) = pair("outcomes");
    apps[1]
        .on_stream(1, |stream| {
            let question = read_question(stream)?;
            stream.write_all(b"a part")?;
            match question {
                b'e' => Err(io::Error::other("the disk is broken")),
                b'p' => panic!("this handler fails on purpose"),
                _ => stream.write_all(b", and the rest"),
            }
        })
        .unwrap();

    // The second application asks its own node.
    for app in &apps {
        for (question, expected) in [(b'e', 5), (b'p', 3)] {
            let error = io::read_to_string(ask(app, &nodes[1], question)).unwrap_err();
            assert!(
                matches!(StreamError::of(&error), Some(StreamError::Reset { code }) if *code == Some(expected)),
                "{error}"
            );
        }
        let answer = io::read_to_string(ask(app, &nodes[1], b'o')).unwrap();
        assert_eq!(answer, "a part, and the rest");
    }
    assert_eq!(apps[1].handler_panics(), 2);
}

#[test]
fn streams_wait_while_all_threads_are_busy() {
    let (nodes, [here, there]) = pair("busy");
    let (release, released) = crossbeam_channel::bounded(0);
    there
        .on_stream(2, move |stream| {
            let question = read_question(stream)?;
            released.recv().unwrap();
            stream.write_all(&[question])
        })
        .unwrap();

    let streams = (*b"abc").map(|question| ask(&here, &nodes[1], question));
    eventually("one stream waits", || there.streams().len() == 1);
    for _ in &streams {
        release.send_timeout((), TIMEOUT).unwrap();
    }
    let answers = streams.map(|stream| io::read_to_string(stream).unwrap());
    assert_eq!(answers, ["a", "b", "c"]);
}

#[test]
fn a_stop_waits_for_a_handler_whose_stream_stands_still() {
    const STOP_TIMEOUT: Duration = Duration::from_secs(9);

    let (nodes, [here, there]) = pair("stop");
    let (begin, begun) = crossbeam_channel::bounded(1);
    let helper = nodes[1].client("helper").unwrap();
    let service = nodes[0].register("helper").unwrap();
    service.on_request(1, |_| Ok(b"done".to_vec())).unwrap();
    let peer = nodes[0].id().clone();
    there
        .on_stream(1, move |stream| {
            begin.send(()).unwrap();
            // A stop gives up the idle stream of another thread after a third of its timeout.
            for_a_while(STOP_TIMEOUT / 2);
            let answer = helper.request(&peer, "", TIMEOUT);
            stream.write_all(&answer.map_err(io::Error::other)?)
        })
        .unwrap();

    let stream = ask(&here, &nodes[1], 0);
    begun.recv_timeout(TIMEOUT).unwrap();
    thread::scope(|scope| {
        scope.spawn(|| assert_eq!(io::read_to_string(stream).unwrap(), "done"));
        let report = nodes[1].shutdown(STOP_TIMEOUT);
        assert!(report.unfinished.is_empty(), "{report:?}");
        assert!(report.threads_stuck.is_empty(), "{report:?}");
    });
}

#[test]
fn an_application_has_one_handler_for_streams_and_a_client_has_none() {
    let (nodes, [app, _]) = pair("second");
    app.on_stream(1, |_| Ok(())).unwrap();
    assert_eq!(
        app.on_stream(1, |_| Ok(())),
        Err(RegisterError::HasHandler("files".to_owned()))
    );

    let client = nodes[0].client("other").unwrap();
    assert_eq!(
        client.on_stream(1, |_| Ok(())),
        Err(RegisterError::Client("other".to_owned()))
    );
}
