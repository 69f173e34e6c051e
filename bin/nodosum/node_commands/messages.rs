//! The commands `nodosum ping`, `send`, `broadcast`, `request` and `event`. These commands ask the
//! running node to send something to other nodes.

use std::{
    ffi::OsStr,
    io::{self, Read as _},
    os::unix::ffi::OsStrExt as _,
    thread,
    time::Duration,
};

use nodosum::{
    NodeId,
    unversioned::json::{Payload, SCHEMA, Seconds},
};
use serde::Serialize;

use crate::{
    admin::{Client, Command, Reply, protocol::MAX_PAYLOAD, replies::Delivery, unexpected},
    args::{Event, Message, Ping, Read, Request, Send},
    print::{
        Cell, Column, Exit, Failure, cannot, cell, clean, is_terminal, join, print, render,
        render_one,
    },
};

const PING_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Serialize)]
struct Pong {
    schema: u32,
    node: NodeId,
    rtt_seconds: Seconds,
}

const PONG_COLUMNS: [Column<Pong>; 2] = [
    Column::text("NODE", "node", |row| cell(&row.node)),
    Column::text("RTT", "rtt_seconds", |row| Cell::Seconds(row.rtt_seconds)),
];

pub(crate) fn ping(args: &Ping) -> Result<Exit, Failure> {
    let mut layout = args.read.layout;
    for round in 0..args.count {
        if round > 0 {
            thread::sleep(PING_INTERVAL);
        }

        let command = Command::Ping {
            node: args.node.clone(),
        };
        let mut client = Client::ask(&args.read.admin, command, &[], Some(args.timeout))?;
        let Reply::Pong { rtt_seconds } = client.reply()? else {
            return Err(unexpected());
        };

        let pong = Pong {
            schema: SCHEMA,
            node: args.node.clone(),
            rtt_seconds,
        };
        print(&render_one(layout, &PONG_COLUMNS, &pong))?;
        layout.no_header = true;
    }
    Ok(Exit::Done)
}

pub(crate) fn send(args: &Send) -> Result<Exit, Failure> {
    let command = Command::Send {
        to: args.to.clone(),
        app: args.message.app.clone(),
    };
    deliver(&args.read, &args.message, command)
}

pub(crate) fn broadcast(message: &Message, read: &Read) -> Result<Exit, Failure> {
    let app = message.app.clone();
    deliver(read, message, Command::Broadcast { app })
}

/// The result of a message for one node.
#[derive(Serialize)]
struct Outcome {
    node: NodeId,
    error: Option<String>,
}

const OUTCOME_COLUMNS: [Column<Outcome>; 2] = [
    Column::text("NODE", "node", |row| cell(&row.node)),
    Column::<Outcome>::text("OUTCOME", "error", |row| Cell::optional(row.error.as_ref()))
        .shown(|row| row.error.as_deref().unwrap_or("ok").to_owned()),
];

/// Sends a message and prints the result for each node.
fn deliver(read: &Read, message: &Message, command: Command) -> Result<Exit, Failure> {
    let payload = payload(&message.payload)?;
    let mut client = Client::ask(&read.admin, command, &payload, Some(message.timeout))?;
    let Reply::Delivery(delivery) = client.reply()? else {
        return Err(unexpected());
    };

    print(&render(
        read.layout,
        &OUTCOME_COLUMNS,
        &outcomes(&delivery),
        &delivery,
    ))
    .or_else(Failure::unless_output_closed)?;
    if !delivery.failed.is_empty() {
        return Ok(Exit::Failed);
    }
    Ok(Exit::found(&delivery.ok))
}

/// Returns one row for each node, sorted by the name of the node.
fn outcomes(delivery: &Delivery) -> Vec<Outcome> {
    let ok = delivery.ok.iter().map(|node| Outcome {
        node: node.clone(),
        error: None,
    });
    let failed = delivery.failed.iter().map(|failed| Outcome {
        node: failed.node.clone(),
        error: Some(failed.error.clone()),
    });

    let mut rows: Vec<_> = ok.chain(failed).collect();
    rows.sort_by(|a, b| a.node.cmp(&b.node));
    rows
}

pub(crate) fn request(args: &Request) -> Result<Exit, Failure> {
    let payload = payload(&args.message.payload)?;
    let command = Command::Request {
        to: args.to.clone(),
        app: args.message.app.clone(),
    };
    let mut client = Client::ask(&args.admin, command, &payload, Some(args.message.timeout))?;
    let answer = read_answer(&mut client).map_err(|mut failure| {
        // Without `--to`, only the exit code 1 says that the request may have run.
        if args.to.is_none() && failure.exit == Exit::Unreachable {
            failure.exit = Exit::Failed;
        }
        failure
    })?;

    if is_terminal() {
        return print(&for_terminal(&Payload::new(&answer)));
    }
    print(&answer)
}

fn read_answer(client: &mut Client) -> Result<Vec<u8>, Failure> {
    let Reply::Payload { payload_bytes } = client.reply()? else {
        return Err(unexpected());
    };
    client.payload(payload_bytes)
}

/// Returns the payload as whole lines, without the characters by which a peer could control the
/// terminal.
pub(super) fn for_terminal(payload: &Payload) -> String {
    let mut text = String::new();
    for line in payload.to_string().lines() {
        text += &join(line.split('\t').map(clean), "\t");
        text.push('\n');
    }
    text
}

/// Sends a small event to every node of the cluster.
pub(crate) fn event(args: &Event) -> Result<Exit, Failure> {
    let payload = payload(&args.payload)?;
    let name = args.name.clone();
    Client::ask(&args.admin, Command::Event { name }, &payload, None)?.reply()?;
    Ok(Exit::Done)
}

/// Returns the bytes that the command sends. If `argument` is `-`, this function reads the bytes
/// from standard input. Otherwise `argument` contains the bytes.
pub(crate) fn payload(argument: &OsStr) -> Result<Vec<u8>, Failure> {
    let mut payload = argument.as_bytes().to_vec();
    if argument == "-" {
        payload.clear();
        // Reads at most `MAX_PAYLOAD + 1` bytes. The additional byte shows that the payload is too
        // large.
        io::stdin()
            .take(MAX_PAYLOAD + 1)
            .read_to_end(&mut payload)
            .map_err(cannot("read standard input"))?;
    }
    if payload.len() as u64 > MAX_PAYLOAD {
        let why = format!("the payload has more than {MAX_PAYLOAD} bytes");
        return Err(Failure::usage(why));
    }
    Ok(payload)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn outcomes_are_listed_by_node_whatever_they_are() {
        let delivery = json!({ "schema": 1, "ok": ["n3", "n1"], "failed": [{ "node": "n2", "error": "gone" }] });
        let expected = json!([
            { "node": "n1", "error": null },
            { "node": "n2", "error": "gone" },
            { "node": "n3", "error": null },
        ]);
        assert_eq!(
            json!(outcomes(&serde_json::from_value(delivery).unwrap())),
            expected
        );
    }
}
