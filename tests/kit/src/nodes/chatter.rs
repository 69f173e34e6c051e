//! Background traffic that must survive whatever else a test does to the nodes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use nodosum::{App, EventKind, Events, Node, NodeId};

use crate::wait::{TIMEOUT, eventually};

const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Constantly sends messages and requests from each node to the next one, in a ring.
pub struct Chatter {
    stop: Arc<AtomicBool>,
    received: Arc<AtomicUsize>,
    talkers: Vec<JoinHandle<usize>>,
    events: Vec<(NodeId, Events)>,
    /// Keeps the handlers registered after the talkers have stopped.
    _apps: Vec<App>,
}

impl Chatter {
    pub fn begin(nodes: &[Node]) -> Self {
        let received = Arc::default();
        let apps: Vec<App> = nodes.iter().map(|node| listen(node, &received)).collect();

        let stop = Arc::new(AtomicBool::new(false));
        let mut talkers = Vec::new();
        for (index, app) in apps.iter().enumerate() {
            let app = app.clone();
            let next = nodes[(index + 1) % nodes.len()].id().clone();
            let stop = Arc::clone(&stop);
            talkers.push(thread::spawn(move || talk(&app, &next, &stop)));
        }

        Self {
            stop,
            received,
            talkers,
            events: nodes
                .iter()
                .map(|node| (node.id().clone(), node.events()))
                .collect(),
            _apps: apps,
        }
    }

    /// Checks that every message was handled, every request was answered, and no connection between
    /// these nodes closed.
    pub fn end(self) {
        self.stop.store(true, Relaxed);
        let sent: usize = self
            .talkers
            .into_iter()
            .map(|talker| talker.join().unwrap())
            .sum();
        eventually("every message is handled", || {
            self.received.load(Relaxed) == sent
        });
        assert!(sent > 0);

        let names: Vec<&NodeId> = self.events.iter().map(|(name, _)| name).collect();
        for (name, events) in &self.events {
            while let Ok(event) = events.receiver().recv_timeout(Duration::ZERO) {
                if let EventKind::MemberDead { node, .. }
                | EventKind::MemberLeft { node, .. }
                | EventKind::Disconnected { node, .. } = &event.kind
                {
                    assert!(!names.contains(&node), "{name}: {:?}", event.kind);
                }
            }
        }
    }
}

/// Registers an application that echoes requests and counts messages.
fn listen(node: &Node, received: &Arc<AtomicUsize>) -> App {
    let app = node.register("talk").unwrap();
    app.on_request(2, |request| Ok(request.payload.clone()))
        .unwrap();

    let received = Arc::clone(received);
    app.on_message(1, move |_| {
        received.fetch_add(1, Relaxed);
    })
    .unwrap();
    app
}

/// Sends messages and requests until `stop` is set. Returns the number of messages.
fn talk(app: &App, to: &NodeId, stop: &AtomicBool) -> usize {
    let mut sent = 0;
    while !stop.load(Relaxed) {
        app.send(to, "a message", CALL_TIMEOUT).unwrap();
        let answer = app.request(to, "a question", CALL_TIMEOUT).unwrap();
        assert_eq!(answer, b"a question");
        sent += 1;
    }

    app.send_confirmed(to, "the last message", TIMEOUT).unwrap();
    sent + 1
}
