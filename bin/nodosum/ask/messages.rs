//! The commands `nodosum ping`, `send`, `broadcast`, `request` and `event`. These commands ask the running node to send
//! something to other nodes.

use std::{
    ffi::OsStr,
    io::{self, Read as _},
    os::unix::ffi::OsStrExt as _,
    slice, thread,
    time::Duration,
};

use nodosum::unversioned::json::Json;

use crate::{
    admin::{Client, Command, protocol::MAX_PAYLOAD},
    args::{Event, Message, Ping, Read, Request, Send},
    ask::order,
    print::{Column, Exit, Failure, cannot, is_terminal, print, render, show},
};

const PING_INTERVAL: Duration = Duration::from_secs(1);

const PONG_COLUMNS: [Column; 2] = [
    Column::text("NODE", "node"),
    Column::text("RTT", "rtt_seconds"),
];

pub(crate) fn ping(args: &Ping) -> Result<Exit, Failure> {
    let mut layout = args.read.layout;
    for round in 0..args.count {
        if round > 0 {
            thread::sleep(PING_INTERVAL);
        }
        let node = args.node.clone();
        let command = Command::Ping { node };
        let mut client = Client::ask(&args.read.admin, command, &[], Some(args.timeout))?;
        let rtt = client.object()?["rtt_seconds"].clone();
        let pong = Json::object()
            .with("schema", 1)
            .with("node", &args.node)
            .with("rtt_seconds", rtt);
        let rows = slice::from_ref(&pong);
        print(&render(layout, &PONG_COLUMNS, rows, &pong))?;
        layout.no_header = true;
    }
    Ok(Exit::Done)
}

pub(crate) fn send(args: &Send) -> Result<Exit, Failure> {
    let (to, app) = (args.to.clone(), args.message.app.clone());
    deliver(&args.read, &args.message, Command::Send { to, app })
}

pub(crate) fn broadcast(message: &Message, read: &Read) -> Result<Exit, Failure> {
    let app = message.app.clone();
    deliver(read, message, Command::Broadcast { app })
}

/// A column that shows `ok` or the error for each node.
pub(super) const OUTCOME: Column =
    Column::text("OUTCOME", "error").shown(|row| row["error"].as_str().unwrap_or("ok").to_owned());

/// Sends a message and prints the result for each node.
fn deliver(read: &Read, message: &Message, command: Command) -> Result<Exit, Failure> {
    let payload = payload(&message.payload)?;
    let timeout = Some(message.timeout);
    let delivery = Client::ask(&read.admin, command, &payload, timeout)?.object()?;
    let columns = [Column::text("NODE", "node"), OUTCOME];
    let rows = outcomes(&delivery);
    show(read, &columns, &rows, &delivery)?;
    Ok(exit_of(&delivery, "ok", "failed"))
}

/// Returns the exit code of a command that has sent something to several nodes. `view` is the
/// command's result. `answered` is the JSON key of the list of nodes that answered, and `failed` is
/// the key of the list of nodes that did not.
pub(super) fn exit_of(view: &Json, answered: &str, failed: &str) -> Exit {
    match view.list(failed) {
        [] => Exit::found(view.list(answered)),
        _ => Exit::Failed,
    }
}

/// Returns the table row of one node. `error` is `None` if the command succeeded for that node.
pub(super) fn outcome(node: &Json, error: Option<&str>) -> Json {
    let row = Json::object().with("node", node.clone());
    row.with("error", error)
}

/// Returns one row for each node, sorted by the name of the node.
fn outcomes(delivery: &Json) -> Vec<Json> {
    let ok = delivery.list("ok").iter().map(|node| outcome(node, None));
    let failed = delivery.list("failed").iter().cloned();
    let mut rows: Vec<Json> = ok.chain(failed).collect();
    rows.sort_by(|a, b| order(a, b, &["node"]));
    rows
}

pub(crate) fn request(args: &Request) -> Result<Exit, Failure> {
    let payload = payload(&args.message.payload)?;
    let (to, app) = (args.to.clone(), args.message.app.clone());
    let (command, timeout) = (Command::Request { to, app }, args.message.timeout);
    let mut client = Client::ask(&args.admin, command, &payload, Some(timeout))?;
    let announced = client.object()?;
    let mut answer = client.payload(announced.number("payload_bytes"))?;
    // On a terminal, prints a newline after the reply, so that the prompt starts on a new line. If the output is a file
    // or a pipe, it contains exactly the bytes of the reply.
    if is_terminal() && answer.last().is_some_and(|last| *last != b'\n') {
        answer.push(b'\n');
    }
    print(&answer)
}

/// Sends a small event to every node of the cluster.
pub(crate) fn event(args: &Event) -> Result<Exit, Failure> {
    let payload = payload(&args.payload)?;
    let name = args.name.clone();
    Client::ask(&args.admin, Command::Event { name }, &payload, None)?.object()?;
    Ok(Exit::Done)
}

/// Returns the bytes that the command sends. If `argument` is `-`, this function reads the bytes from standard input.
/// Otherwise `argument` contains the bytes.
pub(crate) fn payload(argument: &OsStr) -> Result<Vec<u8>, Failure> {
    let mut payload = argument.as_bytes().to_vec();
    if argument == "-" {
        payload.clear();
        // Reads at most `MAX_PAYLOAD + 1` bytes. The additional byte shows that the payload is too large.
        let read = io::stdin().take(MAX_PAYLOAD + 1).read_to_end(&mut payload);
        read.map_err(cannot("read standard input"))?;
    }
    if payload.len() as u64 > MAX_PAYLOAD {
        let why = format!("the payload has more than {MAX_PAYLOAD} bytes");
        return Err(Failure::usage(why));
    }
    Ok(payload)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn outcomes_are_listed_by_node_whatever_they_are() {
        let delivery = json!({ "ok": ["n3", "n1"], "failed": [{ "node": "n2", "error": "gone" }] });
        let expected = json!([
            { "node": "n1", "error": null },
            { "node": "n2", "error": "gone" },
            { "node": "n3", "error": null },
        ]);
        assert_eq!(
            Json::List(outcomes(&Json::of(&delivery)))
                .to::<Value>()
                .unwrap(),
            expected
        );
    }
}
