//! What `nodosum watch` knows at present, and the JSON that its command gets.

use std::time::Duration;

use nodosum::{MemberStatus, unversioned::json};

use crate::{
    admin::{
        Command, Reply,
        protocol::StateSelection,
        replies::{Holder, MemberView, WatchedMember},
    },
    args::script_commands::Watch,
    node_commands::state::Replica,
};

pub(super) enum View<'a> {
    Members {
        filters: &'a Watch,
        latest: Option<MemberView>,
    },
    State {
        prefix: &'a str,
        grace: Option<Duration>,
        keep_missing: bool,
        replica: Replica,
    },
    Lease {
        name: &'a str,
        latest: Option<Holder>,
    },
}

impl<'a> View<'a> {
    pub(super) fn new(args: &'a Watch) -> Self {
        if let Some(prefix) = &args.state {
            return Self::State {
                prefix,
                grace: args.grace,
                keep_missing: args.keep_missing,
                replica: Replica::default(),
            };
        }
        if let Some(name) = &args.lease {
            return Self::Lease { name, latest: None };
        }
        Self::Members {
            filters: args,
            latest: None,
        }
    }

    /// Returns the request whose replies keep this view current.
    pub(super) fn request(&self) -> Command {
        match *self {
            Self::Members { .. } => Command::WatchMembers,
            Self::State {
                prefix,
                grace,
                keep_missing,
                ..
            } => Command::State(StateSelection {
                prefix: prefix.to_owned(),
                exact: false,
                follow: true,
                grace_seconds: grace.map(|it| it.as_secs_f64()),
                keep_missing,
            }),
            Self::Lease { name, .. } => Command::Holder {
                name: name.to_owned(),
                follow: true,
            },
        }
    }

    /// Returns true if the view may have changed.
    pub(super) fn apply(&mut self, reply: Reply) -> bool {
        match (self, reply) {
            (Self::Members { filters, latest }, Reply::MemberView(mut view)) => {
                view.members.retain(|member| passes(filters, member));
                replace(latest, view)
            }
            (Self::State { replica, .. }, reply) => replica.apply(&reply),
            (Self::Lease { latest, .. }, Reply::Holder(holder)) => replace(latest, holder),
            _ => false,
        }
    }

    /// Notes that the node is out of reach. Returns true if that changes the view.
    ///
    /// The last members and entries are still the best guess, and an empty view would take a whole
    /// service down. But a lease expires, and acting on a former holder does harm.
    pub(super) fn disconnect(&mut self) -> bool {
        match self {
            Self::Members { .. } => false,
            Self::State { replica, .. } => {
                replica.start_over();
                false
            }
            Self::Lease { name, latest } => replace(latest, Holder::unknown(name)),
        }
    }

    /// Returns `None` before the first view has arrived.
    pub(super) fn to_json(&self) -> Option<String> {
        match self {
            Self::Members { latest, .. } => latest.as_ref().map(json::line),
            Self::State { replica, .. } => replica.listing().as_ref().map(json::line),
            Self::Lease { latest, .. } => latest.as_ref().map(json::line),
        }
    }
}

fn passes(filters: &Watch, member: &WatchedMember) -> bool {
    // The last view stays in use while the local node restarts, so that node does not drop out of
    // it.
    if member.stopping && !member.is_self && !filters.status.contains(&MemberStatus::Left) {
        return false;
    }

    let name = member.node.as_str();
    filters.status.contains(&member.status)
        && filters.name.as_ref().is_none_or(|it| it.is_match(name))
        && filters
            .tags
            .iter()
            .all(|(tag, value)| member.tags.get(tag) == Some(value))
}

/// Returns true if `new` differs from what it replaces.
fn replace<T: PartialEq>(latest: &mut Option<T>, new: T) -> bool {
    let has_changed = latest.as_ref() != Some(&new);
    *latest = Some(new);
    has_changed
}
