//! Carries out the commands that clients send to the admin socket, and creates the replies.

use std::{
    collections::BTreeMap, io, os::unix::net::UnixStream, str::FromStr as _, time::Duration,
};

use nodosum::{
    App, CommandError, EventError, KeyId, LeaseError, MemberInfo, MemberStatus, Node, NodeId,
    QueryFilter, RegisterError, RequestError, SendErrorKind,
    unversioned::json::{self, Json},
};

use super::{
    holder::{self, VOTERS_TIMEOUT},
    lock,
    protocol::{Command, Envelope, LogChange, Owners},
    server::{write_answers, write_events, write_payload, write_reply},
    wait::wait,
};
use crate::{
    print::{Deadline, Exit, Failure, clock::dates},
    serve::{logging, settings},
    values::MAX_TIMEOUT,
};

/// Carries out the command of `request`, and writes the answer to `client`. The outer error means that the command has
/// failed. The inner error means that a write has failed, because the client has disconnected or reads too slowly.
pub(crate) fn carry_out(
    node: &Node,
    client: &UnixStream,
    request: Envelope,
    payload: Vec<u8>,
) -> Result<io::Result<()>, Failure> {
    let timeout = || {
        let seconds = request.timeout_seconds;
        duration(seconds.ok_or_else(|| Failure::usage("the request has no time-out"))?)
    };
    let (id, cluster) = (node.id(), node.cluster());
    let (kind, object) = match request.command {
        Command::Members => ("members", json::members(id, cluster, &node.members())),
        Command::Conns => ("conns", json::connections(id, &node.connections())),
        Command::Status => ("status", json::status(&node.status())),
        Command::Events { follow } => return Ok(write_events(node, client, follow)),
        Command::Wait(conditions) => {
            wait(node, client, &conditions, timeout()?)?;
            // This key tells the client that the node knows the condition.
            ("done", Json::object().with("voting", conditions.voting))
        }
        Command::Ping { node: peer } => {
            let rtt = ping(node, &peer, timeout()?)?;
            ("pong", Json::object().with("rtt_seconds", rtt))
        }
        Command::Send { mut to, app } => {
            to.sort();
            to.dedup();
            let delivery = send(node, Some(&to), &app, timeout()?, &payload);
            ("delivery", delivery?)
        }
        Command::Broadcast { app } => ("delivery", send(node, None, &app, timeout()?, &payload)?),
        Command::Request { to, app } => {
            let reply = register(node, &app)?.request(&to, payload, timeout()?);
            let reply = reply.map_err(|error| request_failure(node, error))?;
            return Ok(write_payload(client, &reply));
        }
        Command::Join { seeds } => {
            let answered = node.join(&seeds, timeout()?)?;
            ("joined", Json::object().with("answered", answered))
        }
        Command::Leave => {
            let report = node.leave(timeout()?)?;
            let object = Json::object()
                .with_all("confirmed", &report.confirmed)
                .with_all("unconfirmed", &report.unconfirmed);
            ("left", object)
        }
        Command::ForceLeave { node: dead } => done(node.force_leave(&dead))?,
        Command::Explain { node: member } => {
            let explanation = node.explain(&member)?;
            ("explanation", json::explanation(id, &explanation, &dates()))
        }
        Command::Keys => ("keys", json::keys(id, cluster, &node.keys()?)),
        Command::RotateKey => {
            let key = node.rotate_key()?.to_string();
            ("rotated", Json::object().with("key", key))
        }
        Command::RemoveKey { key } => {
            let key = KeyId::from_str(&key).map_err(Failure::usage)?;
            done(node.remove_key(key))?
        }
        Command::Event { name } => done(node.emit_event(&name, payload))?,
        Command::Query(query) => {
            let (filter, absent) = filter(node, query.nodes, query.tags)?;
            let answers = node.query(&query.name, payload, filter, timeout()?)?;
            return Ok(write_answers(client, answers, &absent));
        }
        Command::Owners(Owners { key, count, tags }) => {
            let has = |member: &MemberInfo| {
                let mut wanted = tags.iter();
                wanted.all(|(tag, value)| member.tags.get(tag) == Some(value))
            };
            let owners = node.owners(&key, count as usize, has);
            ("owners", json::owners(id, &key, &owners))
        }
        Command::Lock { name, dialogue } => {
            return lock::serve(node, client, &name, dialogue, timeout()?);
        }
        Command::Leases => ("leases", node.leases(VOTERS_TIMEOUT)?),
        Command::Holder { name, follow } => {
            if follow {
                return Ok(holder::follow(client, &name, &node.watch_lease(&name)?));
            }
            let state = node.lease_state(&name, VOTERS_TIMEOUT)?;
            return Ok(holder::write_holder(client, &name, &state));
        }
        Command::Tags(change) => {
            let tags = node.edit_tags(change.set, change.delete.into_iter().collect())?;
            ("tags", json::tags(id, &tags))
        }
        Command::SetLog(change) => {
            set_log(change)?;
            log(node)?
        }
        Command::Log => log(node)?,
        Command::Settings => ("settings", settings::in_use()),
    };
    Ok(write_reply(client, kind, object))
}

fn ping(node: &Node, peer: &NodeId, timeout: Duration) -> Result<Duration, Failure> {
    node.ping(peer, timeout).map_err(|error| match error {
        RequestError::Timeout { peer, timeout } => {
            Failure::failed(format!("no answer from {peer} within {timeout:?}"))
        }
        error => request_failure(node, error),
    })
}

fn request_failure(node: &Node, error: RequestError) -> Failure {
    match error {
        RequestError::TooLarge { .. } => Failure::usage(error),
        RequestError::NotConnected(peer) => absence(node, &peer),
        RequestError::NoHandler { .. } => Failure::failed(error)
            .hint("'nodosum run' answers \"echo\"; others are what programs register"),
        // The arm `_` also handles variants that later versions of the library add.
        _ => Failure::failed(error),
    }
}

/// Returns an error that explains why this node has no connection to `peer`.
fn absence(node: &Node, peer: &NodeId) -> Failure {
    let found = match node.explain(peer) {
        Ok(found) => found,
        Err(error) => return error.into(),
    };
    let (status, why) = (found.membership.status, found.connection.last_error);
    let why = why.map(|why| format!(": {why}")).unwrap_or_default();
    Failure::failed(format!("no connection to {peer}, which is {status}{why}"))
}

/// Returns an [`App`] that only sends. Its messages and requests go to the application `name` on other nodes.
fn register(node: &Node, name: &str) -> Result<App, Failure> {
    node.register_sender(name).map_err(|error| match error {
        RegisterError::Invalid(_) => Failure::usage(error),
        _ => Failure::failed(error),
    })
}

/// Sends `payload` to the nodes in `to`. If `to` is `None`, this function sends `payload` to all other members.
/// In the returned JSON object, `ok` lists the nodes that have acknowledged the message, and `failed` lists the others.
fn send(
    node: &Node,
    to: Option<&[NodeId]>,
    app: &str,
    timeout: Duration,
    payload: &[u8],
) -> Result<Json, Failure> {
    let deadline = Deadline::after(timeout);
    let app = register(node, app)?;
    let delivery = match to {
        Some(nodes) => app.send_many(nodes, payload, timeout),
        None => app.broadcast(payload, timeout),
    };
    let failed = delivery.failed.into_iter().map(|(peer, error)| {
        let why = match error {
            SendErrorKind::NotConnected(_) => absence(node, &peer).message,
            _ => error.to_string(),
        };
        failure((peer, why))
    });
    let (mut ok, mut failed) = (Vec::new(), failed.collect::<Vec<_>>());
    for peer in delivery.ok {
        match app.flush(&peer, deadline.remaining()) {
            Ok(()) => ok.push(peer),
            Err(error) => {
                let why = format!("sent, but not acknowledged: {error}");
                failed.push(failure((peer, why)));
            }
        }
    }
    Ok(Json::object()
        .with("schema", 1)
        .with_all("ok", &ok)
        .with_all("failed", failed))
}

/// Returns the filter that selects the nodes for a query. The returned `Vec` names the selected nodes that cannot
/// answer, because they are dead or have left the cluster.
fn filter(
    node: &Node,
    nodes: Vec<NodeId>,
    tags: BTreeMap<String, String>,
) -> Result<(QueryFilter, Vec<NodeId>), Failure> {
    let mut filter = QueryFilter::all();
    let mut absent = Vec::new();
    for member in nodes {
        let status = node.explain(&member)?.membership.status;
        filter = filter.node(member.clone());
        if matches!(status, MemberStatus::Dead | MemberStatus::Left) {
            absent.push(member);
        }
    }
    let with_tag = |filter: QueryFilter, (key, value)| filter.tag(key, value);
    Ok((tags.into_iter().fold(filter, with_tag), absent))
}

/// Returns the reply that contains the current log filter of the node.
fn log(node: &Node) -> Result<(&'static str, Json), Failure> {
    let object = Json::object().with("schema", 1).with("node", node.id());
    let object = logging::in_force(object);
    let object = object.ok_or_else(|| Failure::failed("this node logs nothing"))?;
    Ok(("log", object))
}

/// Returns the reply to a command that returns no data.
fn done<E: Into<Failure>>(outcome: Result<(), E>) -> Result<(&'static str, Json), Failure> {
    let done = outcome.map(|()| ("done", Json::object()));
    done.map_err(Into::into)
}

/// Returns a JSON object with the name of a node and the error for this node.
pub(crate) fn failure((node, error): (NodeId, String)) -> Json {
    Json::object().with("node", &node).with("error", error)
}

fn duration(seconds: f64) -> Result<Duration, Failure> {
    Duration::try_from_secs_f64(seconds)
        .ok()
        .filter(|duration| *duration <= MAX_TIMEOUT)
        .ok_or_else(|| Failure::usage(format!("{seconds} is no time-out in seconds")))
}

impl From<CommandError> for Failure {
    fn from(error: CommandError) -> Self {
        use CommandError as E;
        match error {
            E::UnknownMember(_) => {
                Self::new(Exit::Unmet, error).hint("'nodosum members' lists those there are")
            }
            E::NotDead { .. } | E::UnknownKey(_) | E::KeyInUse(_) => Self::new(Exit::Unmet, error),
            E::InvalidSeed(_) | E::TagsTooLarge(_) => Self::usage(error),
            // The arm `_` also handles variants that later versions of the library add.
            _ => Self::failed(error),
        }
    }
}

impl From<LeaseError> for Failure {
    fn from(error: LeaseError) -> Self {
        let exit = match error {
            LeaseError::Taken(_) => Exit::LEASE_HELD,
            LeaseError::NoMajority(_) => Exit::LEASE_UNAVAILABLE,
            LeaseError::NoVoters => Exit::Configuration,
            LeaseError::Stopped => Exit::Unreachable,
            _ => Exit::Failed,
        };
        Self::new(exit, error)
    }
}

impl From<EventError> for Failure {
    fn from(error: EventError) -> Self {
        use EventError as E;
        match error {
            E::InvalidName(_) | E::InvalidTimeout(_) => Self::usage(error),
            E::TooLarge { .. } | E::FilterTooLarge { .. } => Self::usage(error),
            // The arm `_` also handles variants that later versions of the library add.
            _ => Self::failed(error),
        }
    }
}

fn set_log(change: LogChange) -> Result<(), Failure> {
    let (filter, seconds) = (change.filter, change.for_seconds);
    let checked = filter.as_deref().map(logging::check_filter).transpose();
    checked.map_err(Failure::usage)?;
    logging::set_other(filter.clone(), seconds.map(duration).transpose()?);
    match filter.as_deref() {
        Some(filter) => log::info!(target: "admin", filter, seconds; "log filter set"),
        None => log::info!(target: "admin", "log filter of the configuration is back"),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_finite_time_outs_of_at_most_a_day_are_taken() {
        assert_eq!(duration(0.25).unwrap(), Duration::from_millis(250));
        for bad in [-1.0, f64::NAN, f64::INFINITY, 1e300, 86_401.0] {
            assert!(duration(bad).is_err(), "{bad} was taken");
        }
    }
}
