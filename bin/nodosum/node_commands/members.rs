//! `nodosum members` lists the members of the cluster.

use std::cmp::Ordering;

use nodosum::{MemberStatus, unversioned::json::Member};

use super::{explain, status::grants_in_words, unknown_last, wanted_tags};
use crate::{
    admin::{Command, Reply, call, client, reach::has_reach, unexpected},
    args::{Admin, MemberOrder, Members},
    print::{self, Cell, Exit, Failure, Format, cell, note, render, watch},
};

type Column = print::Column<Member>;

const COLUMNS: [Column; 14] = [
    Column::text("NODE", "node", |row| cell(&row.node)).shown(marked_name),
    Column::state("STATUS", "status", |row| cell(row.status))
        .shown(|row| status_word(row).to_owned()),
    Column::state("CONN", "connected", |row| cell(row.connected)).shown(connection),
    Column::text("QUIC", "quic_addr", |row| cell(row.quic_addr)),
    Column::text("GOSSIP", "gossip_addr", |row| cell(row.gossip_addr)).wide(),
    Column::number("RTT", "rtt_seconds", |row| Cell::seconds(row.rtt_seconds)),
    Column::number("INC", "incarnation", |row| cell(row.incarnation)).wide(),
    Column::text("VERSION", "version", |row| cell(&row.version)),
    Column::text("CERTIFICATE", "fingerprint_sha256", |row| {
        cell(&row.fingerprint_sha256)
    })
    .wide(),
    Column::text("TAGS", "tags", |row| {
        Cell::list(row.tags.iter().map(|(key, value)| format!("{key}={value}")))
    }),
    Column::number("PROTOCOL", "protocol", |row| cell(row.protocol)).wide(),
    Column::text("CA", "ca", |row| Cell::optional(row.ca.as_ref())).wide(),
    Column::text("KEY", "key_sha256", |row| {
        Cell::optional(row.key_sha256.as_ref())
    })
    .wide(),
    Column::text("GRANTS", "grants", |row| {
        Cell::optional(row.grants.as_deref().map(grants_in_words))
    })
    .shown(limits),
];

/// Returns what a node may do. A guest with an ordinary certificate may do all that a member can.
fn limits(member: &Member) -> String {
    match &member.grants {
        Some(grants) => grants_in_words(grants),
        None if member.guest => "unlimited".to_owned(),
        None => "-".to_owned(),
    }
}

fn marked_name(member: &Member) -> String {
    let mark = if member.is_self { " *" } else { "" };
    format!("{}{mark}", member.node)
}

/// Returns the status as people see it. A suspicion matters more than a stop.
pub(super) fn status_word(member: &Member) -> &'static str {
    match member.status {
        MemberStatus::Alive if member.stopping => "stopping",
        MemberStatus::Alive if member.guest => "guest",
        status => status.as_str(),
    }
}

fn connection(member: &Member) -> String {
    let word = if member.is_self {
        "self"
    } else if member.connected {
        "up"
    } else if member.on_demand {
        "on demand"
    } else {
        "down"
    };
    word.to_owned()
}

/// Returns the columns to show. A table for people has the grants only if it lists a guest.
pub(crate) fn columns(format: Format, members: &[Member]) -> Vec<Column> {
    let mut columns = Vec::from(COLUMNS);
    if !format.is_table() {
        return columns;
    }

    let grants = columns.pop().expect("the grants are the last column");
    if !members.iter().any(|it| it.guest) {
        return columns;
    }

    // The tags vary most in width, so they end the lines of the narrow table.
    let mut place = columns.len();
    if format != Format::Wide {
        let tags = columns.iter().position(|it| it.has_title("TAGS"));
        place = tags.expect("the tags have a column");
    }
    columns.insert(place, grants);
    columns
}

pub(crate) fn run(args: &Members) -> Result<Exit, Failure> {
    wanted_tags(&args.tags)?;
    let read = &args.watch.read;
    if args.explain
        && let Some(node) = &args.node
    {
        return explain::run(read, node.clone());
    }

    watch(read.layout.output, args.watch.interval, || {
        let mut answer = client::members(&read.admin)?;
        add_reachable_guests(&read.admin, &mut answer.members)?;
        select(args, &mut answer.members);
        let columns = columns(read.layout.output, &answer.members);

        // An empty list gives the exit code `Unmet`. Only a filter can empty the list, because the
        // node itself is a member.
        let exit = Exit::found(&answer.members);
        Ok((
            render(read.layout, &columns, &answer.members, &answer),
            exit,
        ))
    })
}

/// Adds the other guests that the node may reach, which only its members know.
fn add_reachable_guests(admin: &Admin, members: &mut Vec<Member>) -> Result<(), Failure> {
    let own = members.iter().find(|member| member.is_self);
    let grants = own.iter().flat_map(|own| own.grants.iter().flatten());
    if !has_reach(grants.map(String::as_str)) {
        return Ok(());
    }

    match call(admin, Command::ReachableGuests) {
        Ok(Reply::Members(guests)) => {
            // A member that has left may have come back as a guest.
            members.retain(|member| guests.members.iter().all(|guest| guest.node != member.node));
            members.extend(guests.members);
        }
        Ok(_) => return Err(unexpected()),
        Err(failure) => note(&format!(
            "warning: cannot list the other guests: {}",
            failure.message
        )),
    }
    Ok(())
}

/// Removes all members that do not match the filters. Sorts the other members in the order that the
/// user has chosen.
fn select(args: &Members, members: &mut Vec<Member>) {
    if !args.status.is_empty() {
        members.retain(|member| args.status.iter().any(|word| has_status(member, word)));
    }
    if let Some(node) = &args.node {
        members.retain(|member| member.node == *node);
    }
    if let Some(name) = &args.name {
        members.retain(|member| name.is_match(member.node.as_str()));
    }
    for (key, value) in &args.tags {
        members.retain(|member| member.tags.get(key) == Some(value));
    }
    if let Some(app) = &args.app {
        members.retain(|member| may_run(member, app));
    }

    members.sort_by(|a, b| compare(args.sort, a, b).then_with(|| a.node.cmp(&b.node)));
}

/// Matches the status in JSON and the one in the table, so a member that is `stopping` is also
/// `alive`.
fn has_status(member: &Member, word: &str) -> bool {
    word == member.status.as_str() || word == status_word(member)
}

/// This is the rule of `App::members`.
fn may_run(member: &Member, app: &String) -> bool {
    // The record of a member that is gone still lists its applications.
    let is_reachable = member.is_self || member.connected || member.on_demand;
    is_reachable && member.apps.as_ref().is_none_or(|apps| apps.contains(app))
}

fn compare(order: MemberOrder, a: &Member, b: &Member) -> Ordering {
    match order {
        MemberOrder::Node => a.node.cmp(&b.node),
        MemberOrder::Status => a.status.cmp(&b.status),
        MemberOrder::Rtt => unknown_last(a.rtt_seconds, b.rtt_seconds),
        MemberOrder::Incarnation => a.incarnation.cmp(&b.incarnation),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use serde_json::json;

    use super::*;
    use crate::{args, node_commands::samples, print::Layout};

    fn members() -> Vec<Member> {
        let member = |node: &str, status: &str, rtt: Option<f64>, zone: &str| {
            samples::member(&json!({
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
        let names = members.iter().map(|member| member.node.to_string());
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
        // n2 is connected, but has sent no list of its applications. So it matches every `--app`
        // filter.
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
        let mut members = vec![samples::member(&member)];
        select(&args, &mut members);
        assert_eq!(members.len(), 1);
    }

    #[test]
    fn the_table_marks_the_node_itself_and_escapes_tags() {
        let columns = columns(Format::Table, &members());
        let text = render(Layout::default(), &columns, &members(), &());
        assert_eq!(
            text,
            "NODE  STATUS  CONN  QUIC                RTT  VERSION  TAGS\n\
             n3    dead    down  127.0.0.1:7946        -  0.1.0    zone=b\n\
             n2    alive   up    127.0.0.1:7946  0.40 ms  0.1.0    zone=a\n\
             n1 *  alive   self  127.0.0.1:7946        -  0.1.0    zone=a\\u{1b}[31m\n"
        );
    }
}
