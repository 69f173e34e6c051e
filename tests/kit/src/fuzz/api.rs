//! The fuzz target for the public interface, on two real nodes.

use std::{io::Write as _, sync::LazyLock, time::Duration};

use nodosum::{
    App, Builder, Fingerprint, Node, Profile, QueryFilter, Ready, Stream, ca::CertificateAuthority,
};

use super::{
    input::Input,
    names::{cluster, node},
};

const MAX_CALLS: usize = 16;

/// The timeout of calls that may fail.
const SHORT_TIMEOUT: Duration = Duration::from_millis(50);

/// The timeout of calls that must succeed.
const TIMEOUT: Duration = Duration::from_secs(30);

const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
const VALID_FOR: Duration = Duration::from_secs(86_400);

/// Calls the public functions in any order and with any arguments.
pub(super) fn play(data: &[u8]) {
    // All inputs share the nodes. Each finds them as the previous one left them.
    static PAIR: LazyLock<[Member; 2]> = LazyLock::new(start_pair);

    let mut input = Input::new(data);
    let mut handles = Handles::default();
    for _ in 0..MAX_CALLS {
        if input.is_empty() {
            break;
        }
        let caller = input.index(2);
        PAIR[caller].call(&PAIR[1 - caller], &mut input, &mut handles);
        for member in &*PAIR {
            member.drain();
        }
    }

    let answer = PAIR[0]
        .app
        .request(PAIR[1].node.id(), "still there", TIMEOUT);
    assert_eq!(answer.as_deref(), Ok(&b"still there"[..]));
}

fn start_pair() -> [Member; 2] {
    let authority = CertificateAuthority::new(&cluster(), VALID_FOR).unwrap();
    let first = builder(&authority, 0).start().unwrap();
    let seed = first.quic_addr().to_string();
    let second = builder(&authority, 1).seed(seed).start().unwrap();

    for node in [&first, &second] {
        node.wait_ready(Ready::Peers(1), JOIN_TIMEOUT).unwrap();
    }
    [first, second].map(Member::new)
}

fn builder(authority: &CertificateAuthority, index: usize) -> Builder {
    let identity = authority.identity(&node(index), VALID_FOR).unwrap();
    Node::builder(identity).profile(Profile::Local)
}

/// What the calls of one input have opened. It stays open until the input ends.
#[derive(Default)]
struct Handles {
    apps: Vec<App>,
    streams: Vec<Stream>,
}

impl Handles {
    fn write_to_streams(&mut self, payload: &[u8]) {
        for stream in &mut self.streams {
            stream.set_write_timeout(Some(SHORT_TIMEOUT));
            let _ = stream.write(payload);
        }
    }

    fn end_latest_stream(&mut self, number: u8) {
        let Some(stream) = self.streams.pop() else {
            return;
        };
        match number % 3 {
            0 => stream.finish(),
            1 => stream.reset(number.into()),
            _ => stream.stop(),
        }
    }
}

/// A node, and its application that echoes requests.
struct Member {
    node: Node,
    app: App,
}

impl Member {
    fn new(node: Node) -> Self {
        let app = node.register("echo").unwrap();
        app.on_request(1, |request| Ok(request.payload.clone()))
            .unwrap();
        Self { node, app }
    }

    fn call(&self, other: &Self, input: &mut Input<'_>, handles: &mut Handles) {
        let Self { node, app } = self;
        let peer = other.node.id();

        // One byte gives the length of the text, its repetitions in the payload, and any number
        // that the call needs.
        let number = input.byte();
        let text = String::from_utf8_lossy(input.bytes(usize::from(number % 16))).into_owned();
        let payload = text.as_bytes().repeat(1 + usize::from(number));

        match input.byte() % 14 {
            0 => assert_eq!(app.request(peer, payload.clone(), TIMEOUT), Ok(payload)),
            1 => app.send(peer, payload, TIMEOUT).unwrap(),
            2 => {
                let _ = app.send_datagram(peer, &payload);
            }
            3 => {
                let _ = node.emit_event(&text, payload);
            }
            4 => drop(node.query(&text, payload, QueryFilter::default(), SHORT_TIMEOUT)),
            5 => {
                let _ = node.set_tags([(text.clone(), text)].into());
            }
            6 => handles.apps.extend(node.register(&text)),
            7 => handles.streams.extend(app.open_stream(peer, TIMEOUT)),
            8 => handles.write_to_streams(&payload),
            9 => handles.end_latest_stream(number),
            10 => {
                let _ = node.edit_seeds(Vec::new(), vec![text]);
            }
            11 => node.set_denied([Fingerprint([number; 32])]).unwrap(),
            12 => drop(app.request_async(peer, payload, SHORT_TIMEOUT)),
            _ => {
                let _ = node.members();
                let _ = node.stats();
                let _ = node.status();
                let _ = node.connections();
                let _ = node.explain(peer);
            }
        }
    }

    /// Reads everything that has arrived, because otherwise the senders would have to wait.
    fn drain(&self) {
        while self.app.messages().try_recv().is_ok() {}
        while self.app.datagrams().try_recv().is_ok() {}
        while self.app.streams().try_recv().is_ok() {}
    }
}
