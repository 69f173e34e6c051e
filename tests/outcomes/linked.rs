//! Brings nodes of this process into each state, and makes the [`calls`] there.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Read as _,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use nodosum::{
    App, Builder, EventKind, Events, MemberInfo, MemberStatus, Node, NodeId, Profile, Ready,
    Stream, crossbeam_channel::select, stats::DropReason, testing::Cluster,
};
use parking_lot::{Condvar, Mutex};

use crate::{
    CALL_TIMEOUT, LEASE_TIME,
    calls::{self, Call, Caller, OF_PEER, Watches},
    parallel::{TURN, call_each, play_each, start_together},
    state::{Roles, State},
    stops,
    table::{Claim, Fate, Outcome, Table},
};
use kit::wait::{TIMEOUT, eventually, for_a_while, retry};

/// Long enough that a stopping node gives nothing up.
const STOP_TIMEOUT: Duration = Duration::from_secs(600);

/// A payload that begins with this keeps its handler busy until the state ends.
const HOLD: &[u8] = b"hold";

const INBOX_BYTES: usize = 1 << 20;

pub(crate) fn play() -> Table {
    let mut table = play_each(State::all(), play_state);
    table.extend(stops::of_library::play());
    table
}

fn play_state(state: State) -> Vec<Outcome> {
    let mut scene = start_together(|| Scene::start(state));
    let lease = scene.peer.lease(OF_PEER, TIMEOUT).unwrap();
    let mut watches = scene.watch();
    eventually("the caller sees the holder", || {
        watches.lease.state().holder().is_some()
    });

    scene.enter(state);
    if state == State::CallerNotJoined {
        watches = scene.watch();
    }
    let losses = scene.caller().events();
    let mut outcomes = scene.call_all(state, &watches);

    drop(lease);
    scene.end(state);
    scene.learn_fates(&mut outcomes, &losses);
    outcomes
}

/// What the handlers of one node have done.
#[derive(Default)]
struct Work {
    notes: Mutex<Notes>,
    released: Condvar,
}

#[derive(Default)]
struct Notes {
    ran: BTreeSet<Vec<u8>>,
    held: usize,
    is_released: bool,
}

impl Work {
    fn run(&self, payload: &[u8]) -> Vec<u8> {
        let mut notes = self.notes.lock();
        if payload.starts_with(HOLD) {
            notes.held += 1;
            self.released.wait_while(&mut notes, |it| !it.is_released);
        } else {
            notes.ran.insert(payload.to_vec());
        }
        Vec::new()
    }

    fn has_run(&self, call: &str) -> bool {
        self.notes.lock().ran.contains(call.as_bytes())
    }

    fn await_held(&self, count: usize) {
        eventually("the handlers are busy", || self.notes.lock().held == count);
    }

    fn release(&self) {
        self.notes.lock().is_released = true;
        self.released.notify_all();
    }
}

/// The program that each node runs.
#[derive(Default)]
struct Service {
    apps: BTreeMap<&'static str, App>,
    work: Arc<Work>,
}

impl Service {
    fn start(builder: Builder) -> (Node, Self) {
        let mut service = Self::default();
        for name in calls::MESSAGES
            .iter()
            .map(|(name, _)| *name)
            .chain(["work", "job"])
        {
            let app = builder.register(name).unwrap();
            let work = Arc::clone(&service.work);
            app.on_message(1, move |it| drop(work.run(&it.payload)))
                .unwrap();
            service.apps.insert(name, app);
        }
        for name in ["work", "job"] {
            let work = Arc::clone(&service.work);
            service.apps[name]
                .on_request(1, move |it| Ok(work.run(&it.payload)))
                .unwrap();
        }

        let node = builder.start().unwrap();
        let work = Arc::clone(&service.work);
        node.on_query("work", move |it| Some(work.run(&it.payload)))
            .unwrap();

        let work = Arc::clone(&service.work);
        let app = service.apps["work"].clone();
        let events = node.events();
        thread::spawn(move || while read_channels(&app, &events, &work).is_some() {});
        (node, service)
    }
}

/// Runs the next stream, datagram or event. Returns `None` when the node has stopped.
fn read_channels(app: &App, events: &Events, work: &Work) -> Option<()> {
    select! {
        recv(app.streams()) -> stream => {
            let mut payload = Vec::new();
            if stream.ok()?.read_to_end(&mut payload).is_ok() {
                work.run(&payload);
            }
        }
        recv(app.datagrams()) -> datagram => {
            work.run(&datagram.ok()?.payload);
        }
        recv(events.receiver()) -> event => {
            if let EventKind::UserEvent { payload, .. } = event.ok()?.kind {
                work.run(&payload);
            }
        }
    }
    Some(())
}

struct Scene {
    cluster: Cluster<Service>,
    roles: Roles,
    /// The cluster forgets these two when the peer crashes.
    peer: Node,
    work: Arc<Work>,
    /// Both ends of the stream that holds up a stop.
    streams: Vec<Stream>,
}

impl Scene {
    fn start(state: State) -> Self {
        let roles = state.roles();
        let cluster = Cluster::run(roles.nodes, move |name, mut builder| {
            if !state.needs_verdict() {
                builder = builder.profile(Profile::Wan);
            }
            builder = builder
                .voters(roles.voters)
                .lease_time(LEASE_TIME)
                .max_connections(roles.max_connections);
            if state == State::WithoutApplication && name.as_str() == roles.peer {
                return Ok((builder.start()?, Service::default()));
            }
            Ok(Service::start(builder))
        });

        let peer = cluster.node(roles.peer).clone();
        peer.state().set(OF_PEER, "").unwrap();
        for node in cluster.nodes() {
            node.wait_voting(TIMEOUT).unwrap();
            node.wait_ready(Ready::InContact, TIMEOUT).unwrap();
        }
        cluster.wait_converged();

        Self {
            work: Arc::clone(&cluster.program(roles.peer).work),
            cluster,
            roles,
            peer,
            streams: Vec::new(),
        }
    }

    fn caller(&self) -> &Node {
        self.cluster.node(self.roles.caller)
    }

    fn app(&self, name: &str) -> &App {
        let apps = &self.cluster.program(self.roles.caller).apps;
        apps.get(name).unwrap_or_else(|| &apps["work"])
    }

    fn watch(&self) -> Watches {
        let state = self.caller().state().watch(OF_PEER);
        // The first batch has what is there already.
        let _ = state.try_recv();
        Watches {
            events: self.caller().events(),
            state,
            lease: self.caller().watch_lease(OF_PEER).unwrap(),
        }
    }

    fn enter(&mut self, state: State) {
        let Roles {
            caller,
            peer,
            third,
            ..
        } = self.roles;
        let to = &self.peer.id().clone();

        match state {
            State::Healthy => {}
            State::InHandler
            | State::InThread
            | State::InMain
            | State::InMainAfterClose
            | State::InWorker => unreachable!("no call is made in this state"),
            State::WithoutApplication => self.await_unlisted(),
            State::FullInbox => {
                let mut payload = HOLD.to_vec();
                payload.resize(INBOX_BYTES, 0);
                for (name, _) in calls::MESSAGES {
                    self.app(name)
                        .send_confirmed(to, &*payload, TIMEOUT)
                        .unwrap();
                }
                hold_request(self.app("work"), to);
                self.work.await_held(calls::MESSAGES.len() + 1);
            }
            State::StoppingWithRequest => {
                hold_request(&self.cluster.program(third).apps["job"], to);
                self.work.await_held(1);
                self.stop_peer();
            }
            State::StoppingWithMessage => {
                self.app("job").send_confirmed(to, HOLD, TIMEOUT).unwrap();
                self.work.await_held(1);
                self.stop_peer();
            }
            State::StoppingWithStream => {
                let near = self.cluster.program(third).apps["job"].open_stream(to, TIMEOUT);
                let far = self.cluster.program(peer).apps["job"]
                    .streams()
                    .recv_timeout(TIMEOUT);
                self.streams = vec![near.unwrap(), far.unwrap()];
                self.stop_peer();
            }
            State::Left => {
                self.cluster.stop(peer);
                self.cluster.wait_converged();
            }
            // These do not last, so they begin right before the calls.
            State::Paused | State::JustCrashed => {}
            State::Dead => {
                self.cluster.crash(peer);
                self.cluster.wait_converged();
            }
            State::Restarted => {
                self.peer = self.cluster.restart(peer).clone();
                self.work = Arc::clone(&self.cluster.program(peer).work);
                self.peer.wait_voting(TIMEOUT).unwrap();
                self.cluster.wait_converged();
            }
            State::Denied => {
                let certificate = self.member().unwrap().certificate;
                for name in [caller, third] {
                    self.cluster.node(name).set_denied([certificate]).unwrap();
                }
                eventually("the peer is out", || {
                    self.member()
                        .is_none_or(|it| it.status == MemberStatus::Left)
                        && self.caller().peers().len() == 1
                });
                // The caller may have taken the third node's roll while that still had the peer.
                self.caller().state().wait_synced(TIMEOUT).unwrap();
            }
            State::Unconnected => eventually("the peer is unconnected", || {
                self.member()
                    .is_some_and(|it| it.on_demand && !it.connected)
            }),
            State::CallerNotJoined => {
                self.cluster.partition(&[caller]);
                self.cluster.restart(caller);
            }
            State::CallerCutOff => {
                self.cluster.partition(&[caller]);
                self.cluster.wait_converged();
            }
            State::CallerStopping => {
                hold_request(&self.cluster.program(third).apps["job"], self.caller().id());
                self.cluster.program(caller).work.await_held(1);
                begin_stop(self.caller());
            }
            State::CallerLeft => {
                self.caller().leave(TIMEOUT).unwrap();
                eventually("the peers are gone", || self.caller().peers().is_empty());
                // A connection stays listed for a moment after its peer. Later, a peer's redial is
                // listed until the reactor refuses it, so only this wait can demand an empty list.
                eventually("the connections close", || {
                    let rows = self.caller().connections();
                    rows.iter()
                        .all(|row| row.state != nodosum::ConnectionState::Established)
                });
            }
        }
    }

    fn member(&self) -> Option<MemberInfo> {
        self.caller()
            .members()
            .into_iter()
            .find(|it| it.node == *self.peer.id())
    }

    fn stop_peer(&self) {
        begin_stop(&self.peer);
        eventually("the caller hears of the stop", || {
            self.member()
                .is_some_and(|it| it.apps() == Some(&[]) || !it.status.is_here())
        });
        // All that the peer has said about its stop comes before the answer.
        let _ = self.caller().ping(self.peer.id(), TIMEOUT);
    }

    fn await_unlisted(&self) {
        eventually("the peer is not listed", || {
            !self.app("work").members().contains(self.peer.id())
        });
    }

    fn call_all(&mut self, state: State, watches: &Watches) -> Vec<Outcome> {
        let turn = TURN.lock();
        match state {
            State::Paused => self.cluster.pause(self.roles.peer),
            State::JustCrashed => {
                // The whole host is gone, so it reports no closed port.
                self.cluster.partition(&[self.roles.peer]);
                self.cluster.crash(self.roles.peer);
            }
            _ => {}
        }

        let began = Instant::now();
        let mut outcomes = Vec::from_iter(calls::LISTS.iter().map(|it| self.call(it, watches)));
        let together = calls::MESSAGES.iter().chain(calls::OTHERS);
        outcomes.extend(call_each(turn, together, |it| self.call(it, watches)));

        // No event says that work will not run, so each state lasts for one timeout.
        for_a_while(CALL_TIMEOUT.saturating_sub(began.elapsed()));
        for outcome in &mut outcomes {
            outcome.has_run = self.work.has_run(&outcome.call);
            if self.reports_refusal(&outcome.call) {
                outcome.fate = Fate::ReportedLost;
            }
        }

        outcomes.extend(calls::LAST.iter().map(|it| self.call(it, watches)));
        outcomes
    }

    fn call(&self, (name, call): &Call, watches: &Watches) -> Outcome {
        let third = self.cluster.node(self.roles.third);
        let began = Instant::now();
        let returned = call(&Caller {
            name,
            node: self.caller(),
            app: self.app(name),
            peer: self.peer.id(),
            both: &[self.peer.id().clone(), third.id().clone()],
            peer_addr: &self.peer.quic_addr().to_string(),
            watches,
        });
        let took = began.elapsed();
        let has_waited = took >= CALL_TIMEOUT * 19 / 20;
        // These also wait for the handler of the third node, which a busy host can delay.
        let asks_third = *name == "query" || name.starts_with("request_any");
        Outcome {
            call: (*name).to_owned(),
            result: returned.result,
            claim: returned.claim,
            detail: format!("after {took:.1?} {}", returned.error),
            has_waited,
            is_slow: has_waited || (!asks_third && took >= CALL_TIMEOUT / 3),
            has_run: false,
            fate: Fate::Unknown,
        }
    }

    /// A plain send returns before the refusal comes, so the counter reports it.
    fn reports_refusal(&self, call: &str) -> bool {
        is_message(call) && self.has_dropped(call, DropReason::NoApplication)
    }

    /// Lets everything run that the state has held back.
    fn end(&mut self, state: State) {
        self.streams.clear();
        for service in self.cluster.programs() {
            service.work.release();
        }
        if state == State::Paused {
            self.cluster.resume(self.roles.peer);
        }
        self.peer.shutdown(CALL_TIMEOUT / 4);
    }

    fn learn_fates(&self, outcomes: &mut [Outcome], losses: &Events) {
        let mut events = Vec::new();
        // Work whose fate stays unknown shows in its cell.
        let _ = retry(TIMEOUT / 4, || {
            events.extend(losses.receiver().try_iter().map(|it| it.kind));
            events.retain(|it| it.node() == Some(self.peer.id()));

            let mut result = Ok(());
            for outcome in &mut *outcomes {
                if self.work.has_run(&outcome.call) {
                    outcome.fate = Fate::Ran;
                } else if events.iter().any(|it| self.reports_loss(it, &outcome.call)) {
                    outcome.fate = Fate::ReportedLost;
                } else if outcome.claim == Claim::Accepted && outcome.fate == Fate::Unknown {
                    result = Err(());
                }
            }
            result
        });
    }

    fn reports_loss(&self, event: &EventKind, call: &str) -> bool {
        match event {
            EventKind::Disconnected {
                unacknowledged: 1..,
                ..
            }
            | EventKind::Unacknowledged { .. } => is_message(call) && self.has_lost_messages(call),
            EventKind::StreamsLost { .. } => call == "open_stream",
            _ => false,
        }
    }

    /// An event names no application, so it could be about the message of another call.
    fn has_lost_messages(&self, app: &str) -> bool {
        self.has_dropped(app, DropReason::Unacknowledged)
            || self.has_dropped(app, DropReason::NoApplication)
    }

    fn has_dropped(&self, app: &str, reason: DropReason) -> bool {
        let stats = self.caller().stats();
        let dropped = &stats.apps[app].dropped;
        dropped.get(&reason).is_some_and(|count| *count > 0)
    }
}

fn is_message(call: &str) -> bool {
    calls::MESSAGES.iter().any(|(name, _)| *name == call)
}

fn hold_request(app: &App, to: &NodeId) {
    app.request_then(to, HOLD, STOP_TIMEOUT, drop).unwrap();
}

fn begin_stop(node: &Node) {
    let stopping = node.clone();
    thread::spawn(move || stopping.shutdown(STOP_TIMEOUT));
    eventually("the stop begins", || node.status().leaving);
}
