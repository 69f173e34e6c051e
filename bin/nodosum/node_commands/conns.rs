//! `nodosum conns` lists the connections of a running node.

use std::cmp::Ordering;

use nodosum::{Side, unversioned::json::Connection};

use super::unknown_last;
use crate::{
    admin::client,
    args::{ConnOrder, Conns},
    print::{self, Cell, Exit, Failure, cell, render, watch},
};

type Column = print::Column<Connection>;

const COLUMNS: [Column; 21] = [
    Column::text("PEER", "peer", |row| Cell::optional(row.peer.as_ref())),
    Column::text("SIDE", "side", |row| {
        Cell::optional(row.side.map(Side::as_str))
    }),
    Column::state("STATE", "state", |row| cell(row.state.as_str())),
    Column::text("ADDR", "addr", |row| cell(row.addr)),
    Column::number("RTT", "rtt_seconds", |row| Cell::seconds(row.rtt_seconds)),
    Column::number("MINRTT", "min_rtt_seconds", |row| {
        Cell::seconds(row.min_rtt_seconds)
    })
    .wide(),
    Column::number("CWND", "cwnd_bytes", |row| Cell::Bytes(row.cwnd_bytes)).wide(),
    Column::number("MTU", "mtu_bytes", |row| Cell::Bytes(row.mtu_bytes)).wide(),
    Column::number("SENT", "sent_bytes", |row| Cell::Bytes(row.sent_bytes)),
    Column::number("RECEIVED", "received_bytes", |row| {
        Cell::Bytes(row.received_bytes)
    }),
    Column::number("PKT-OUT", "sent_packets", |row| cell(row.sent_packets)).wide(),
    Column::number("PKT-IN", "received_packets", |row| {
        cell(row.received_packets)
    })
    .wide(),
    Column::number("LOST", "lost_packets", |row| cell(row.lost_packets)),
    Column::number("STREAMS", "streams", |row| cell(row.streams)).wide(),
    Column::number("IDLE", "idle_seconds", |row| {
        Cell::seconds(row.idle_seconds)
    }),
    Column::number("UP", "up_seconds", |row| Cell::seconds(row.up_seconds)),
    Column::number("PING", "last_ping_seconds", |row| {
        Cell::seconds(row.last_ping_seconds)
    })
    .wide(),
    Column::number("UNANSWERED", "ping_failures", |row| cell(row.ping_failures)).wide(),
    Column::number("DIALS", "dials", |row| cell(row.dials)).wide(),
    Column::number("NEXT-DIAL", "next_dial_seconds", |row| {
        Cell::seconds(row.next_dial_seconds)
    }),
    Column::text("LAST-ERROR", "last_error", |row| {
        Cell::optional(row.last_error.as_ref())
    }),
];

pub(crate) fn run(args: &Conns) -> Result<Exit, Failure> {
    let read = &args.watch.read;
    let is_filtered = !args.status.is_empty() || args.name.is_some();

    watch(read.layout.output, args.watch.interval, || {
        let mut answer = client::conns(&read.admin)?;
        select(args, &mut answer.connections);

        let rows = &answer.connections;
        let exit = if is_filtered {
            Exit::found(rows)
        } else {
            Exit::Done
        };
        Ok((render(read.layout, &COLUMNS, rows, &answer), exit))
    })
}

/// Removes all connections that do not match the filters. Sorts the other connections in the order
/// that the user has chosen.
fn select(args: &Conns, conns: &mut Vec<Connection>) {
    if !args.status.is_empty() {
        conns.retain(|conn| args.status.contains(&conn.state));
    }
    if let Some(name) = &args.name {
        conns.retain(|conn| {
            conn.peer
                .as_ref()
                .is_some_and(|peer| name.is_match(peer.as_str()))
        });
    }

    conns.sort_by(|a, b| {
        compare(args.sort, a, b)
            .then_with(|| a.peer.cmp(&b.peer))
            .then_with(|| a.addr.cmp(&b.addr))
    });
}

/// Traffic and losses are sorted with the largest number first, because people look for the largest
/// numbers.
fn compare(order: ConnOrder, a: &Connection, b: &Connection) -> Ordering {
    match order {
        ConnOrder::Peer => a.peer.cmp(&b.peer),
        ConnOrder::State => a.state.as_str().cmp(b.state.as_str()),
        ConnOrder::Rtt => unknown_last(a.rtt_seconds, b.rtt_seconds),
        ConnOrder::Up => unknown_last(a.up_seconds, b.up_seconds),
        ConnOrder::Sent => b.sent_bytes.cmp(&a.sent_bytes),
        ConnOrder::Received => b.received_bytes.cmp(&a.received_bytes),
        ConnOrder::Lost => b.lost_packets.cmp(&a.lost_packets),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use serde_json::json;

    use super::*;
    use crate::{args, node_commands::samples};

    fn selected(flags: &[&str]) -> Vec<String> {
        let line = ["nodosum", "conns"].iter().chain(flags);
        let args::Command::Conns(args) = args::Cli::parse_from(line).command.unwrap() else {
            panic!("not conns");
        };
        let conns = json!([
            { "peer": "n3", "state": "established", "sent_bytes": 9 },
            { "peer": "n2", "state": "down", "sent_bytes": 5 },
            { "peer": null, "state": "handshaking", "sent_bytes": 7 },
        ]);
        let mut conns = conns
            .as_array()
            .unwrap()
            .iter()
            .map(samples::connection)
            .collect();
        select(&args, &mut conns);
        conns
            .into_iter()
            .map(|conn| conn.peer.map(|peer| peer.to_string()).unwrap_or_default())
            .collect()
    }

    #[test]
    fn filters_keep_what_they_name_and_the_busiest_come_first() {
        assert_eq!(selected(&[]), ["", "n2", "n3"]);
        assert_eq!(selected(&["--status", "down"]), ["n2"]);
        assert_eq!(selected(&["--name", "n"]), ["n2", "n3"]);
        assert_eq!(selected(&["--name", ""]), ["n2", "n3"]);
        assert_eq!(selected(&["--sort", "sent"]), ["n3", "", "n2"]);
    }
}
