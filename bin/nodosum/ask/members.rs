//! `nodosum members` lists the members of the cluster.

use nodosum::unversioned::json::Json;

use crate::{
    admin::{Command, call, unexpected},
    args::Members,
    ask::{Order, explain, key_of, order},
    print::{Column, Exit, Failure, render, watch},
};

pub(crate) const COLUMNS: [Column; 10] = [
    Column::text("NODE", "node").shown(|member| {
        let mark = if member.holds("self") { " *" } else { "" };
        format!("{}{mark}", member.text("node"))
    }),
    Column::text("STATUS", "status"),
    Column::text("CONN", "connected").shown(|member| {
        let text = match member {
            member if member.holds("self") => "self",
            member if member.holds("connected") => "up",
            member if member.holds("on_demand") => "on demand",
            _ => "down",
        };
        text.to_owned()
    }),
    Column::text("QUIC", "quic_addr"),
    Column::text("GOSSIP", "gossip_addr").wide(),
    Column::number("RTT", "rtt_seconds"),
    Column::number("INC", "incarnation").wide(),
    Column::text("VERSION", "version"),
    Column::text("CERTIFICATE", "fingerprint_sha256").wide(),
    Column::text("TAGS", "tags"),
];

pub(crate) const ORDERS: [Order; 4] = [
    ("node", "node"),
    ("status", "status"),
    ("rtt", "rtt_seconds"),
    ("incarnation", "incarnation"),
];

pub(crate) fn run(args: &Members) -> Result<Exit, Failure> {
    let read = &args.watch.read;
    if let Some(node) = args.node.as_ref().filter(|_| args.explain) {
        return explain::run(read, node.clone());
    }
    watch(&args.watch, || {
        let mut view = call(&read.admin, Command::Members)?;
        let members = view.list_mut("members").ok_or_else(unexpected)?;
        select(args, members);
        // An empty list gives the exit code `Unmet`. Only a filter can empty the list, because the node itself
        // is a member.
        let exit = Exit::found(members);
        let text = render(read.layout, &COLUMNS, view.list("members"), &view);
        Ok((text, exit))
    })
}

/// Removes all members that do not match the filters. Sorts the other members in the order that the user has chosen.
fn select(args: &Members, members: &mut Vec<Json>) {
    members.retain(|member| {
        let (node, status) = (member.text("node"), member.text("status"));
        let has = |(key, value): &(String, String)| {
            member["tags"][key.as_str()].as_str() == Some(value.as_str())
        };
        let runs = |app: &String| {
            let mut apps = member.list("apps").iter();
            // This is the rule of `App::members`.
            let is_reachable = member.holds("connected") || member.holds("on_demand");
            let is_silent = is_reachable && member["apps"].is_null();
            is_silent || apps.any(|it| it.as_str() == Some(app))
        };
        (args.status.is_empty() || args.status.iter().any(|wanted| wanted == status))
            && args.node.as_ref().is_none_or(|it| it.as_str() == node)
            && args.name.as_ref().is_none_or(|name| name.is_match(node))
            && args.tags.iter().all(has)
            && args.app.as_ref().is_none_or(runs)
    });
    let key = key_of(&ORDERS, &args.sort);
    members.sort_by(|a, b| order(a, b, &[key, "node"]));
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use serde_json::json;

    use super::*;
    use crate::{args, print::Layout};

    fn members() -> Vec<Json> {
        let member = |node: &str, status: &str, rtt: Option<f64>, zone: &str| {
            Json::of(&json!({
                "node": node, "status": status, "quic_addr": "127.0.0.1:7946", "incarnation": 1,
                "tags": {"zone": zone}, "self": node == "n1", "connected": rtt.is_some(),
                "rtt_seconds": rtt, "version": "0.1.0",
                "apps": (node == "n1").then_some(["orders"]),
            }))
        };
        vec![
            member("n3", "dead", None, "b"),
            member("n2", "alive", Some(0.000_4), "a"),
            member("n1", "alive", None, "a\u{1b}[31m"),
        ]
    }

    fn selected(flags: &[&str]) -> Vec<String> {
        let line = ["nodosum", "members"].iter().chain(flags);
        let args::Command::Members(args) = args::Cli::parse_from(line).command.unwrap() else {
            panic!("not members");
        };
        let mut members = members();
        select(&args, &mut members);
        let names = members.iter().map(|member| member.text("node").to_owned());
        names.collect()
    }

    #[test]
    fn filters_keep_what_they_name_and_rows_come_in_the_order_asked_for() {
        assert_eq!(selected(&[]), ["n1", "n2", "n3"]);
        assert_eq!(selected(&["--status", "dead,left"]), ["n3"]);
        assert_eq!(selected(&["n2"]), ["n2"]);
        assert_eq!(selected(&["n2", "--status", "dead"]), [""; 0]);
        assert_eq!(
            selected(&["--name", "^n[12]$", "--sort", "rtt"]),
            ["n2", "n1"]
        );
        assert_eq!(selected(&["--tag", "zone=b"]), ["n3"]);
        assert_eq!(selected(&["--tag", "zone=c"]), [""; 0]);
        // n2 is connected, but has sent no list of its applications. So it matches every `--app` filter.
        assert_eq!(selected(&["--app", "orders"]), ["n1", "n2"]);
        assert_eq!(selected(&["--app", "other"]), ["n2"]);
        assert_eq!(selected(&["--sort", "status"]), ["n1", "n2", "n3"]);
    }

    #[test]
    fn a_member_that_is_connected_on_demand_may_run_any_application() {
        let line = ["nodosum", "members", "--app", "orders"];
        let args::Command::Members(args) = args::Cli::parse_from(line).command.unwrap() else {
            panic!("not members");
        };
        let member = json!({ "node": "n9", "connected": false, "on_demand": true, "apps": null });
        let mut members = vec![Json::of(&member)];
        select(&args, &mut members);
        assert_eq!(members.len(), 1);
    }

    #[test]
    fn the_table_marks_the_node_itself_and_escapes_tags() {
        let text = render(Layout::default(), &COLUMNS, &members(), &Json::default());
        assert_eq!(
            text,
            "NODE  STATUS  CONN  QUIC                RTT  VERSION  TAGS\n\
             n3    dead    down  127.0.0.1:7946        -  0.1.0    zone=b\n\
             n2    alive   up    127.0.0.1:7946  0.40 ms  0.1.0    zone=a\n\
             n1 *  alive   self  127.0.0.1:7946        -  0.1.0    zone=a\\u{1b}[31m\n"
        );
    }
}
