//! `nodosum deny` locks a node, a key or a token out of the whole cluster, lifts that again, and
//! lists what is denied.

use nodosum::{
    Denied, NodeId,
    unversioned::{
        credentials::Orders,
        trust::Issuer,
        wire::orders::{Audience, Denial},
    },
};

use super::{
    keys,
    orders::{await_saved, fetch, signer, submit},
};
use crate::{
    admin::{
        Client, Command, Reply, call,
        orders::{Aim, DenialRow, entry_of},
        protocol::Whom,
        unexpected,
    },
    args::Deny,
    print::{self, Cell, Exit, Failure, cannot, cell, clean, join, note, plural, print, render},
};

/// The maximum number of nodes that the command names in one line.
const MAX_NAMED: usize = 10;

type Column = print::Column<DenialRow>;

const COLUMNS: [Column; 4] = [
    Column::text("DENIED", "entry", |row| cell(&row.entry)),
    Column::text("BY", "source", |row| cell(&row.source)),
    Column::text("CA", "ca", |row| Cell::optional(row.ca.as_ref())),
    Column::text("KEY", "key", |row| Cell::optional(row.key.as_ref())).wide(),
];

pub(crate) fn run(args: &Deny) -> Result<Exit, Failure> {
    let whom = match (&args.node, args.key, args.token) {
        (Some(node), ..) => Whom::Node(node.clone()),
        (_, Some(key), _) => Whom::Key(key.to_string()),
        (.., Some(token)) if args.keep_nodes => Whom::Joins(token.to_string()),
        (.., Some(token)) => Whom::Token(token.to_string()),
        (None, None, None) => return list(args),
    };

    let admin = &args.read.admin;
    let ca = signer(admin, args.ca.as_deref())?;
    let orders = fetch(admin, &ca)?;
    if args.lift {
        lift(args, &ca, orders, &whom.to_denied()?)
    } else {
        deny(args, &ca, orders, whom)
    }
}

fn deny(args: &Deny, ca: &Issuer, mut orders: Orders, whom: Whom) -> Result<Exit, Failure> {
    let admin = &args.read.admin;
    let denied = whom.to_denied()?;
    let entry = entry_of(&denied);
    let Reply::Aim(aim) = call(admin, Command::Aim { whom })? else {
        return Err(unexpected());
    };

    let key = aim.key.as_deref().map(str::parse).transpose();
    let denial = Denial::new(denied.clone(), key.map_err(|_| unexpected())?)
        .map_err(cannot("make an order"))?;
    let audience = if aim.is_for_guests {
        Audience::All
    } else {
        Audience::Members
    };
    let new = orders.deny(ca, denial, audience)?;
    submit(admin, &new)?;
    if !new.is_empty() {
        explain(&denied, &aim);
    }

    let summary = format!("{entry} is denied, but not all members have saved the order");
    let members = await_saved(admin, args.timeout, &summary)?;

    // Only now can no member pass a new key on to the denied node.
    let has_no_keys = matches!(denied, Denied::Joins(_))
        || (!aim.hits.is_empty() && aim.hits.iter().all(|hit| hit.is_limited));
    if !has_no_keys {
        keys::replace_all(admin, args.timeout).map_err(|failure| {
            let message = format!(
                "{entry} is denied, but may know a gossip key: {}",
                failure.message
            );
            Failure::new(failure.exit, message).hint("repeat the command")
        })?;
    }
    print(&format!(
        "{entry} is denied on {}\n",
        plural(members, "member")
    ))
}

/// Says whom a new denial hits, and what it leaves open.
fn explain(denied: &Denied, aim: &Aim) {
    if let Denied::Joins(_) = denied {
        return;
    }
    if aim.hits.is_empty() {
        note(
            "warning: the order matches no member and no connected guest; it applies to whoever comes",
        );
        if let Denied::Node(_) = denied {
            note(
                "warning: if that host has a join token, it can return under another name; close the token with: nodosum deny --token HASH --keep-nodes",
            );
        }
        return;
    }

    let names = first_of(aim.hits.iter().map(|hit| &hit.node));
    note(&format!("locking out {names}"));
    if !aim.outdated_guests.is_empty() {
        note(&format!(
            "warning: these guests run a version that knows no orders; upgrade them, or use their denied_file: {}",
            first_of(aim.outdated_guests.iter())
        ));
    }

    for hit in &aim.hits {
        let node = &hit.node;
        if hit.is_issuer {
            note(&format!(
                "warning: {node} has the key of the CA, and can lift this order or be any other node; if it is stolen, only a new CA by hand helps"
            ));
        }
        if let Some(token) = &hit.token
            && !matches!(denied, Denied::Token(_))
        {
            note(&format!(
                "warning: {node} can return under another name while its join token is valid; close the token with: nodosum deny --token {} --keep-nodes",
                clean(token)
            ));
        }
    }
}

fn first_of<'a>(nodes: impl ExactSizeIterator<Item = &'a NodeId>) -> String {
    let more = nodes.len().saturating_sub(MAX_NAMED);
    let names = join(nodes.take(MAX_NAMED), ", ");
    if more == 0 {
        return names;
    }
    format!("{names} and {more} more")
}

fn lift(args: &Deny, ca: &Issuer, mut orders: Orders, denied: &Denied) -> Result<Exit, Failure> {
    let admin = &args.read.admin;
    let entry = entry_of(denied);
    let new = orders.lift(ca, denied)?;
    if new.is_empty() && !orders.has_lifted(denied) {
        return Err(Failure::new(Exit::Unmet, format!("no order denies {entry}")).hint(
            "'nodosum deny --list' shows the denials; a line of denied_file must be taken out of that file",
        ));
    }
    submit(admin, &new)?;

    let summary = format!("the denial of {entry} is lifted, but not all members have saved that");
    let members = await_saved(admin, args.timeout, &summary)?;
    print(&format!(
        "no order denies {entry} on {}\n",
        plural(members, "member")
    ))
}

fn list(args: &Deny) -> Result<Exit, Failure> {
    let mut client = Client::ask(&args.read.admin, Command::Denials, &[], Some(args.timeout))?;
    let Reply::Denials(list) = client.reply()? else {
        return Err(unexpected());
    };

    let shown = print(&render(args.read.layout, &COLUMNS, &list.denials, &list));
    for member in &list.unconfirmed {
        note(&format!(
            "warning: {} has not confirmed the orders: {}",
            member.node,
            clean(&member.error)
        ));
    }
    shown
}
