//! Speaks to the admin socket as `docs/ADMIN.md` says.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    os::unix::net::UnixStream,
};

use serde_json::{Value, json};

use crate::actions::running::{LONG, cluster};
use kit::{
    processes::{Running, Site},
    wait::{TIMEOUT, eventually},
};

const MANUAL: &str = include_str!("../../../docs/ADMIN.md");

struct Socket(BufReader<UnixStream>);

impl Socket {
    fn connect(site: &Site) -> Self {
        let stream = UnixStream::connect(site.short_path("n1.sock")).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self(BufReader::new(stream))
    }

    fn ask(site: &Site, mut request: Value, payload: &str) -> Self {
        request["version"] = json!(1);
        request["payload_bytes"] = json!(payload.len());
        let mut socket = Self::connect(site);
        socket.send(&format!("{request}\n{payload}"));
        socket
    }

    fn send(&mut self, text: &str) {
        self.0.get_mut().write_all(text.as_bytes()).unwrap();
    }

    fn reply(&mut self) -> Value {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        serde_json::from_str(&line).unwrap()
    }

    fn payload(&mut self, length: usize) -> String {
        let mut payload = vec![0; length];
        self.0.read_exact(&mut payload).unwrap();
        String::from_utf8(payload).unwrap()
    }

    /// Sends the lines that begin with `>`, and expects those that begin with `<`.
    fn play(&mut self, lines: &[&str]) {
        for line in lines {
            let (direction, text) = line.split_once(' ').unwrap();
            match (direction, serde_json::from_str::<Value>(text)) {
                (">", Ok(mut request)) => {
                    // A busy machine can exceed the times of the manual.
                    for key in ["timeout_seconds", "ttl_seconds"] {
                        if let Some(seconds) = request.get_mut(key) {
                            *seconds = json!(600);
                        }
                    }
                    self.send(&format!("{request}\n"));
                }
                (">", Err(_)) => self.send(text),
                (_, Ok(mut expected)) => {
                    let reply = self.reply();
                    if let Some(timeout) = expected.get_mut("timeout_seconds") {
                        assert!(reply["timeout_seconds"].is_f64());
                        *timeout = reply["timeout_seconds"].clone();
                    }
                    assert_eq!(reply, expected);
                }
                (_, Err(_)) => assert_eq!(self.payload(text.len()), text),
            }
        }
    }
}

/// Returns the lines of the manual's example for `command`.
fn example(command: &str) -> Vec<&'static str> {
    let start = format!("> {{\"version\":1,\"command\":\"{command}\"");
    let text = &MANUAL[MANUAL.find(&start).unwrap()..];
    text.lines().take_while(|line| *line != "```").collect()
}

#[test]
fn the_examples_of_the_manual_are_what_the_node_says() {
    let site = Site::new(crate::PROGRAM, "socket-examples");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    Socket::connect(&site).play(&example("request"));

    let lines = example("state");
    n2.text(&["state", "set", "services/web", "10.0.0.5:8080"]);
    eventually("n1 has the entry", || {
        n1.exit_code(&["state", "list", "services/"]) == 0
    });
    let mut socket = Socket::connect(&site);
    socket.play(&lines[..3]);
    n2.text(&["state", "delete", "services/web"]);
    socket.play(&lines[3..]);

    let lines = example("register");
    let mut socket = Socket::connect(&site);
    socket.play(&lines[..2]);
    let request = [
        &["request", "--to", "n1", "--app", "upper", "hello"][..],
        &LONG,
    ]
    .concat();
    let caller = Running::start(n2.command(&request));
    socket.play(&lines[2..]);
    assert_eq!(caller.line(), "HELLO");

    let lines = example("hold_state");
    let mut socket = Socket::connect(&site);
    socket.play(&lines[..4]);
    eventually("the entry is set", || {
        n1.exit_code(&["state", "get", "services/web"]) == 0
    });
    socket.play(&lines[4..]);
    eventually("the entry is gone", || {
        n1.exit_code(&["state", "get", "services/web"]) == 4
    });
}

#[test]
fn a_client_that_stops_or_declines_has_not_run_the_call_and_any_other_error_fails_it() {
    let site = Site::new(crate::PROGRAM, "socket-refusals");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let _answer = Running::script(&n2, &["answer", "--app", "ask"], "true").ready();

    for (command, app, accept, mut reply, code) in [
        (
            "request",
            "a",
            "requests",
            json!({"error": "bye", "stopping": true}),
            4,
        ),
        ("request", "b", "requests", json!({"error": "no answer"}), 1),
        (
            "query",
            "ask",
            "queries",
            json!({"error": "bye", "stopping": true}),
            0,
        ),
        ("query", "ask", "queries", json!({"error": "no answer"}), 0),
        ("query", "ask", "queries", json!({"error": "stopping"}), 1),
    ] {
        let register = json!({"command": "register", "app": app, "accept": [accept]});
        let mut socket = Socket::ask(&site, register, "");
        assert_eq!(socket.reply()["reply"], "done");
        let mut caller =
            Running::start(n1.command(&[&[command, "--app", app, ""][..], &LONG].concat()));

        reply["command"] = json!("reply");
        reply["id"] = socket.reply()["id"].clone();
        socket.send(&format!("{reply}\n"));

        assert_eq!(caller.exit_code(), Some(code), "{command}: {reply}");
    }
}

#[test]
fn each_command_of_the_manual_takes_its_keys() {
    let site = Site::new(crate::PROGRAM, "socket-commands");
    let [_n1] = cluster(&site, ["n1"]);
    let requests = [
        (json!({"command": "members", "unknown": 1}), "members"),
        (json!({"command": "conns"}), "conns"),
        (json!({"command": "status"}), "status"),
        (
            json!({"command": "tags", "set": {"a": "b"}, "delete": []}),
            "tags",
        ),
        (
            json!({"command": "owners", "key": "k", "count": 1, "tags": {}}),
            "owners",
        ),
        (
            json!({"command": "send", "to": ["n1"], "app": "echo"}),
            "delivery",
        ),
        (json!({"command": "broadcast", "app": "echo"}), "delivery"),
        (json!({"command": "event", "name": "e"}), "done"),
        (
            json!({"command": "query", "name": "echo", "nodes": [], "tags": {}}),
            "answer",
        ),
        (
            json!({"command": "update_state", "set": [{"key": "k", "value_bytes": 2}]}),
            "done",
        ),
        (json!({"command": "tags"}), "tags"),
        (
            json!({"command": "owners", "key": "k", "count": 1}),
            "owners",
        ),
        (
            json!({"command": "owners_across", "across": "zone", "key": "k", "count": 1}),
            "owners",
        ),
        (json!({"command": "query", "name": "echo"}), "answer"),
        (json!({"command": "events"}), "event"),
        (json!({"command": "watch_members"}), "member_view"),
        (json!({"command": "events", "follow": false}), "event"),
        (json!({"command": "watch_events"}), "done"),
        (
            json!({"command": "state", "prefix": "k", "exact": true}),
            "entry",
        ),
    ];
    for (mut request, kind) in requests {
        assert!(MANUAL.contains(&format!("`{}`", request["command"].as_str().unwrap())));
        request["timeout_seconds"] = json!(60);
        let reply = Socket::ask(&site, request.clone(), "hi").reply();
        assert_eq!(reply["reply"], kind, "{request}: {reply}");
    }
}

#[test]
fn an_application_is_told_of_cancelled_calls_and_may_reply_in_any_order() {
    let site = Site::new(crate::PROGRAM, "socket-order");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let register = json!({"command": "register", "app": "job", "accept": ["requests"]});
    let mut app = Socket::ask(&site, register, "");
    assert_eq!(app.reply(), json!({"reply": "done"}));

    let request = ["request", "--to", "n1", "--app", "job", "--timeout", "10m"];
    let first = Running::start(n1.command(&request));
    assert_eq!(app.reply()["id"], 1);
    let second = Running::start(n1.command(&request));
    assert_eq!(app.reply()["id"], 2);
    for (id, node) in [(3, &n1), (4, &n2)] {
        let interrupted = Running::start(node.command(&request));
        assert_eq!(app.reply()["id"], id);
        drop(interrupted);
        assert_eq!(app.reply(), json!({"reply": "cancelled", "id": id}));
    }

    app.play(&[
        r#"> {"command":"reply","id":3}"#,
        r#"> {"command":"reply","id":2,"error":"no"}"#,
        r#"> {"command":"unregister"}"#,
        r#"< {"reply":"end"}"#,
        r#"> {"command":"reply","id":1,"payload_bytes":3}"#,
        "> yes",
    ]);
    second.await_note("n1 answered with an error: no");
    assert_eq!(first.line(), "yes");
}

#[test]
fn requests_beyond_what_a_client_does_in_parallel_wait_in_the_node() {
    let site = Site::new(crate::PROGRAM, "socket-parallel");
    let [_n1] = cluster(&site, ["n1"]);
    let register =
        json!({"command": "register", "app": "job", "accept": ["requests"], "parallel": 1});
    let mut worker = Socket::ask(&site, register, "");
    assert_eq!(worker.reply()["reply"], "done");
    let ask = |payload, seconds: f64| {
        let request =
            json!({"command": "request", "to": "n1", "app": "job", "timeout_seconds": seconds});
        Socket::ask(&site, request, payload)
    };

    let _first = ask("1", 600.0);
    let id = worker.reply()["id"].clone();
    assert_eq!(worker.payload(1), "1");
    assert_eq!(ask("2", 0.5).reply()["reply"], "error");

    let _third = ask("3", 600.0);
    worker.send(&format!("{}\n", json!({"command": "reply", "id": id})));
    assert_eq!(worker.reply()["reply"], "request");
    assert_eq!(worker.payload(1), "3");
}

#[test]
fn nonsense_from_a_client_is_an_error_and_frees_what_it_had() {
    let site = Site::new(crate::PROGRAM, "socket-nonsense");
    let [n1] = cluster(&site, ["n1"]);
    let register = json!({"command": "register", "app": "job", "accept": ["messages", "queries"]});
    let hold = json!({"command": "hold_state", "key": "key"});
    let nonsense = [
        (&register, "hello\n"),
        (&hold, "\n"),
        (
            &register,
            "{\"command\":\"reply\",\"id\":1,\"payload_bytes\":99999999999}\n",
        ),
        (&hold, "{\"command\":\"set\"}\n{\"command\":\"dance\"}\n"),
        (
            &hold,
            "{\"command\":\"set\",\"payload_bytes\":99999999999}\n",
        ),
    ];
    for (request, text) in nonsense {
        let mut socket = Socket::ask(&site, request.clone(), "");
        assert_eq!(socket.reply()["reply"], "done");
        socket.send(text);
        assert_eq!(socket.reply()["exit"], "usage", "{text}");
    }
    assert_eq!(n1.json(&["state", "list"])["entries"], json!([]));

    for request in [
        json!({"command": "register", "app": "job", "accept": []}),
        json!({"command": "hold_state", "key": "key", "ttl_seconds": 0}),
        json!({"command": "update_state", "set": [{"key": "k", "value_bytes": 3}]}),
        json!({"command": "update_state", "set": [{"key": "k", "value_bytes": 1}]}),
        json!({"command": "dance"}),
    ] {
        let reply = Socket::ask(&site, request.clone(), "hi").reply();
        assert_eq!(reply["exit"], "usage", "{request}");
    }
}

#[test]
fn the_examples_of_a_stream_are_what_the_node_says() {
    let site = Site::new(crate::PROGRAM, "socket-stream");
    let [_n1, n2] = cluster(&site, ["n1", "n2"]);
    let _accept = Running::script(&n2, &["accept", "--app", "upper"], "tr a-z A-Z").ready();
    Socket::connect(&site).play(&example("stream"));

    let register = json!({"command": "register", "app": "logs", "accept": ["streams"]});
    let mut app = Socket::ask(&site, register, "");
    assert_eq!(app.reply()["reply"], "done");
    let open = ["stream", "--to", "n1", "--app", "logs"];
    let take = |id: &Value| Socket::ask(&site, json!({"command": "take_stream", "id": id}), "");

    let mut caller = Running::start(n2.command(&open));
    let offer = app.reply();
    assert_eq!(
        (&offer["reply"], &offer["from"]),
        (&json!("stream"), &json!("n2"))
    );
    take(&offer["id"]).play(&[
        r#"< {"reply":"done"}"#,
        r#"< {"reply":"finished"}"#,
        r#"> {"command":"finish"}"#,
        r#"< {"reply":"end"}"#,
    ]);
    assert_eq!(caller.exit_code(), Some(0));
    assert_eq!(take(&offer["id"]).reply()["exit"], "unmet");

    // Neither nonsense nor half a chunk ends a stream cleanly.
    for last_words in [
        "nonsense\n",
        "{\"command\":\"data\",\"payload_bytes\":9}\nhalf",
    ] {
        let mut caller = Running::start(n2.command(&open));
        let mut socket = take(&app.reply()["id"]);
        socket.play(&[r#"< {"reply":"done"}"#]);
        socket.send(last_words);
        drop(socket);
        assert_eq!(caller.exit_code(), Some(1));
    }

    let mut declined = Running::start(n2.command(&open));
    let id = app.reply()["id"].clone();
    app.send(&format!("{}\n", json!({"command": "reply", "id": id})));
    assert_eq!(declined.exit_code(), Some(1));

    let mut untaken = Running::start(n2.command(&open));
    app.reply();
    drop(app);
    assert_eq!(untaken.exit_code(), Some(1));
}

#[test]
fn streams_beyond_the_limit_are_refused_and_shut_out_no_other_client() {
    let site = Site::new(crate::PROGRAM, "socket-stream-limit");
    let [n1] = cluster(&site, ["n1"]);
    let register = json!({"command": "register", "app": "idle", "accept": ["streams"]});
    let mut app = Socket::ask(&site, register, "");
    assert_eq!(app.reply()["reply"], "done");
    let open = || {
        let request =
            json!({"command": "stream", "to": "n1", "app": "idle", "timeout_seconds": 60});
        let mut socket = Socket::ask(&site, request, "");
        let reply = socket.reply();
        (socket, reply)
    };

    let mut streams = Vec::from_iter((0..256).map(|_| open()));
    assert!(streams.iter().all(|(_, reply)| reply["reply"] == "done"));
    let (_, refusal) = open();
    assert_eq!(
        refusal["message"],
        "too many clients have a stream; the limit is 256"
    );
    assert!(n1.asks("n1"));

    streams.pop();
    eventually("the place is free", || open().1["reply"] == "done");
}
