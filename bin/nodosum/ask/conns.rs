//! `nodosum conns` lists the connections of a running node.

use nodosum::unversioned::json::Json;

use crate::{
    admin::{Command, call, unexpected},
    args::Conns,
    ask::{Order, key_of, order},
    print::{Column, Exit, Failure, render, watch},
};

const COLUMNS: [Column; 21] = [
    Column::text("PEER", "peer"),
    Column::text("SIDE", "side"),
    Column::text("STATE", "state"),
    Column::text("ADDR", "addr"),
    Column::number("RTT", "rtt_seconds"),
    Column::number("MINRTT", "min_rtt_seconds").wide(),
    Column::number("CWND", "cwnd_bytes").wide(),
    Column::number("MTU", "mtu_bytes").wide(),
    Column::number("SENT", "sent_bytes"),
    Column::number("RECEIVED", "received_bytes"),
    Column::number("PKT-OUT", "sent_packets").wide(),
    Column::number("PKT-IN", "received_packets").wide(),
    Column::number("LOST", "lost_packets"),
    Column::number("STREAMS", "streams").wide(),
    Column::number("IDLE", "idle_seconds"),
    Column::number("UP", "up_seconds"),
    Column::number("PING", "last_ping_seconds").wide(),
    Column::number("UNANSWERED", "ping_failures").wide(),
    Column::number("DIALS", "dials").wide(),
    Column::number("NEXT-DIAL", "next_dial_seconds"),
    Column::text("LAST-ERROR", "last_error"),
];

/// The values of `--sort`. Traffic and losses are sorted with the largest number first, because people look for the
/// largest numbers.
pub(crate) const ORDERS: [Order; 7] = [
    ("peer", "peer"),
    ("state", "state"),
    ("rtt", "rtt_seconds"),
    ("up", "up_seconds"),
    ("sent", "-sent_bytes"),
    ("received", "-received_bytes"),
    ("lost", "-lost_packets"),
];

pub(crate) fn run(args: &Conns) -> Result<Exit, Failure> {
    let read = &args.watch.read;
    watch(&args.watch, || {
        let mut view = call(&read.admin, Command::Conns)?;
        let conns = view.list_mut("connections").ok_or_else(unexpected)?;
        select(args, conns);
        let is_filtered = !args.status.is_empty() || args.name.is_some();
        let found = Exit::found(conns);
        let exit = if is_filtered { found } else { Exit::Done };
        let rows = view.list("connections");
        let text = render(read.layout, &COLUMNS, rows, &view);
        Ok((text, exit))
    })
}

/// Removes all connections that do not match the filters. Sorts the other connections in the order that the user has
/// chosen.
fn select(args: &Conns, conns: &mut Vec<Json>) {
    conns.retain(|conn| {
        let state = conn.text("state");
        (args.status.is_empty() || args.status.iter().any(|wanted| wanted == state))
            && args.name.as_ref().is_none_or(|name| {
                let peer = conn["peer"].as_str();
                peer.is_some_and(|peer| name.is_match(peer))
            })
    });
    let key = key_of(&ORDERS, &args.sort);
    conns.sort_by(|a, b| order(a, b, &[key, "peer", "addr"]));
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use serde_json::json;

    use super::*;
    use crate::args;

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
        let mut conns = Json::of(&json!({ "connections": conns }));
        let conns = conns.list_mut("connections").unwrap();
        select(&args, conns);
        let peers = conns.iter().map(|conn| conn.text("peer").to_owned());
        peers.collect()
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
