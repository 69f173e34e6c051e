//! Tests that a forked child never acts for the node of its parent, and never hangs on it.

use std::{
    collections::BTreeMap,
    fmt::{Debug, Display},
    fs,
    io::{self, Read, Write},
    panic::{AssertUnwindSafe, catch_unwind},
    pin::pin,
    process::Command,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    task::{Context, Poll, Waker},
    thread,
    time::Duration,
};

use crossbeam_channel::{Receiver, RecvTimeoutError};
use fork::Fork;
use kit::{
    nodes::{Lab, full_mesh},
    wait::{TIMEOUT, eventually, retry},
};
use log::{LevelFilter, Log, Metadata, Record};
use nodosum::{
    Answers, App, Campaign, Events, Lease, LeaseWatch, MemberWatch, Message, Node, NodeId,
    PendingReply, QueryFilter, QueryHandler, QueryResponder, Ready, Receipt, Replies, ReplyFuture,
    Request, Responder, StartError, State, StateWatch, Stream,
};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use seccompiler::SeccompAction;

use crate::sandbox;

/// A call that does not fail at once outlasts the child.
const FOREVER: Duration = Duration::from_secs(3_600);

/// Runs `work` in a child, and expects it to succeed.
#[track_caller]
fn in_child(work: impl FnOnce()) {
    match fork::fork().unwrap() {
        Fork::Child => run_as_child(work),
        Fork::Parent(child) => assert_eq!(await_exit(child), 0),
    }
}

fn run_as_child(work: impl FnOnce()) -> ! {
    let outcome = catch_unwind(AssertUnwindSafe(work));
    signal_hook::low_level::exit(i32::from(outcome.is_err()))
}

#[track_caller]
fn await_exit(child: i32) -> i32 {
    let child = Pid::from_raw(child).unwrap();
    let exited = retry(TIMEOUT, || {
        waitpid(Some(child), WaitOptions::NOHANG).unwrap().ok_or(())
    });
    let Ok((_, status)) = exited else {
        kill_process(child, Signal::KILL).unwrap();
        panic!("the child hangs");
    };
    let signal = status.terminating_signal();
    assert_ne!(
        signal,
        Some(libc::SIGSYS),
        "the child has used a socket or a file"
    );
    status.exit_status().unwrap()
}

/// Kills this process when it sends, receives, wakes a thread of its parent, or changes a file.
fn forbid_effects() {
    let calls = [
        libc::SYS_sendto,
        libc::SYS_sendmsg,
        libc::SYS_sendmmsg,
        libc::SYS_recvfrom,
        libc::SYS_recvmsg,
        libc::SYS_recvmmsg,
        libc::SYS_shutdown,
        libc::SYS_epoll_ctl,
        libc::SYS_flock,
        libc::SYS_fsync,
    ];
    let mut calls: BTreeMap<_, _> = calls.into_iter().map(|it| (it, Vec::new())).collect();
    // Standard error stays open, for the message of a panic.
    calls.insert(libc::SYS_write, vec![sandbox::beyond_standard_error()]);
    seccompiler::apply_filter(&sandbox::filter(calls, SeccompAction::KillProcess)).unwrap();
}

#[track_caller]
fn names_the_fork<T: Debug>(outcome: Result<T, impl Display>) {
    let error = outcome.map_err(|it| it.to_string()).unwrap_err();
    assert!(error.contains("forked"), "{error}");
}

#[track_caller]
fn is_disconnected<T: Debug>(channel: &Receiver<T>) {
    let error = channel.recv_timeout(FOREVER).unwrap_err();
    assert_eq!(error, RecvTimeoutError::Disconnected);
}

/// One of each kind of value that a program can keep, all with work in flight.
struct Handles {
    node: Node,
    app: App,
    state: State,
    state_watch: StateWatch,
    member_watch: MemberWatch,
    events: Events,
    lease: Lease,
    campaign: Campaign,
    lease_watch: LeaseWatch,
    stream: Stream,
    message: Message,
    request: Request,
    responder: Responder,
    pending: PendingReply,
    future: ReplyFuture,
    replies: Replies,
    query_handler: QueryHandler,
    query_responder: QueryResponder,
    answers: Answers,
    /// The receipts of a message that has arrived, and of one that waits for room in its inbox.
    receipts: [Receipt; 2],
}

/// The other ends of that work.
struct Peer {
    node: Node,
    app: App,
    bulk: App,
    stream: Stream,
    pending: PendingReply,
    responders: [Responder; 3],
}

/// Makes the application pass its requests to the returned channel.
fn hand_over_requests(app: &App) -> Receiver<(Request, Responder)> {
    let (sender, requests) = crossbeam_channel::bounded(2);
    app.on_request_later(1, move |request, responder| {
        sender.send((request, responder)).unwrap();
    })
    .unwrap();
    requests
}

fn set_up(lab: &Lab) -> (Handles, Peer) {
    let start = |name: &str, seed: Option<&Node>| {
        let seed = seed.map(|it| it.quic_addr().to_string());
        let builder = lab.builder(name).voters(["n2"]).seeds(seed);
        builder.lease_time(Duration::from_secs(5)).start().unwrap()
    };
    let other = start("n2", None);
    let node = start("n1", Some(&other));
    full_mesh(&[node.clone(), other.clone()], TIMEOUT);
    let [app, other_app] = [&node, &other].map(|it| it.register("work").unwrap());
    let [requests, other_requests] = [&app, &other_app].map(hand_over_requests);
    let lease = node.lease("leader", TIMEOUT).unwrap();

    let stream = app.open_stream(other.id(), TIMEOUT).unwrap();
    let other_stream = other_app.streams().recv_timeout(TIMEOUT).unwrap();
    for text in ["taken", "waiting"] {
        other_app.send_confirmed(node.id(), text, TIMEOUT).unwrap();
    }

    let other_pending = other_app.request_async(node.id(), "", FOREVER).unwrap();
    let (request, responder) = requests.recv_timeout(TIMEOUT).unwrap();
    let pending = app.request_async(other.id(), "", FOREVER).unwrap();
    let future = app.try_request(other.id(), "", FOREVER).unwrap();
    let replies = app.request_many(std::slice::from_ref(other.id()), "", FOREVER);
    let responders = [(); 3].map(|()| other_requests.recv_timeout(TIMEOUT).unwrap().1);

    let (sender, queries) = crossbeam_channel::bounded(1);
    let query_handler = node
        .on_query_later("load", move |_, responder| sender.send(responder).unwrap())
        .unwrap();
    let filter = QueryFilter::default().node(node.id().clone());
    let answers = node
        .query("load", "", filter, nodosum::MAX_QUERY_TIMEOUT)
        .unwrap();

    let bulk = other.register("bulk").unwrap();
    let client = node.client("bulk").unwrap();
    let receipts = [(); 2].map(|()| {
        let sent = client.send_async(other.id(), vec![0; 600_000], TIMEOUT);
        sent.unwrap()
    });
    receipts[0].wait(TIMEOUT).unwrap();

    let state = node.state();
    state.set("key", "value").unwrap();
    let handles = Handles {
        receipts,
        state_watch: state.watch(""),
        state,
        member_watch: node.watch_members(),
        replies,
        events: node.events(),
        lease,
        campaign: node.campaign("leader").unwrap(),
        lease_watch: node.watch_lease("leader").unwrap(),
        stream,
        message: app.messages().recv_timeout(TIMEOUT).unwrap(),
        request,
        responder,
        pending,
        future: future.withdraw_on_drop(),
        query_handler,
        query_responder: queries.recv_timeout(TIMEOUT).unwrap(),
        answers,
        app,
        node,
    };
    let peer = Peer {
        node: other,
        app: other_app,
        bulk,
        stream: other_stream,
        pending: other_pending,
        responders,
    };
    (handles, peer)
}

fn use_node(node: &Node, peer: &NodeId) {
    names_the_fork(node.wait_ready(Ready::Started, FOREVER));
    names_the_fork(node.wait_for(1, |_| true, FOREVER));
    names_the_fork(node.wait_voting(FOREVER));
    names_the_fork(node.contact());
    names_the_fork(node.register("other"));
    names_the_fork(node.client("other"));
    names_the_fork(node.ping(peer, FOREVER));
    names_the_fork(node.join_cluster(&["127.0.0.1:1"], FOREVER));
    names_the_fork(node.edit_seeds(Vec::new(), Vec::new()));
    names_the_fork(node.force_leave(peer));
    names_the_fork(node.explain(peer));
    names_the_fork(node.keys());
    names_the_fork(node.rotate_key());
    names_the_fork(node.set_tags(BTreeMap::new()));
    names_the_fork(node.set_denied([]));
    names_the_fork(node.emit_event("event", ""));
    names_the_fork(node.query("load", "", QueryFilter::default(), TIMEOUT));
    names_the_fork(node.on_query("other", |_| None));
    names_the_fork(node.on_query_later("other", |_, _| {}));
    names_the_fork(node.lease("other", FOREVER));
    names_the_fork(node.campaign("other"));
    names_the_fork(node.lease_state("leader", FOREVER));
    names_the_fork(node.list_leases(FOREVER));
    names_the_fork(node.leave(FOREVER));
    is_disconnected(node.events().receiver());
    assert_eq!(node.watch_members().next(), None);

    assert!(node.members().is_empty() && node.peers().is_empty());
    assert!(node.connections().is_empty() && node.closed_connections().is_empty());
    assert!(node.owners("key", 1, |_| true).is_empty());
    assert!(node.round_trip_times(FOREVER).is_empty());
    assert!(node.stats().apps.is_empty() && node.denied().is_empty());
    assert!(!node.status().ready && !node.majority());
    assert!(node.problems()[0].to_string().contains("forked"));
    assert_eq!(node.quic_addr().ip(), node.gossip_addr().ip());

    node.request_renewal();
    assert!(!node.shutdown(FOREVER).left);
    node.abort();
}

fn use_app(app: &App, own: &NodeId, peer: &NodeId) {
    for to in [own, peer] {
        names_the_fork(app.send(to, "", FOREVER));
        names_the_fork(app.send_confirmed(to, "", FOREVER));
        names_the_fork(app.send_async(to, "", FOREVER));
        names_the_fork(app.request(to, "", FOREVER));
        names_the_fork(app.request_async(to, "", FOREVER));
        names_the_fork(app.request_then(to, "", FOREVER, drop));
        names_the_fork(app.try_request(to, "", FOREVER));
        names_the_fork(app.request_any(&app.by_load(std::slice::from_ref(to)), "", FOREVER));
        let mut replies = app.request_many(std::slice::from_ref(to), "", FOREVER);
        names_the_fork(replies.next().unwrap().1);
        names_the_fork(app.open_stream(to, FOREVER));
        names_the_fork(app.send_datagram(to, b""));
        let delivery = app.send_many(std::slice::from_ref(to), b"", FOREVER);
        names_the_fork(Err::<(), _>(&delivery.failed[0].1));
    }
    names_the_fork(app.on_message(1, drop));
    names_the_fork(app.on_inline_message(drop));
    names_the_fork(app.on_stream(1, |_| Ok(())));
    names_the_fork(app.limit_queue_time(FOREVER));
    is_disconnected(app.messages());
    is_disconnected(app.streams());
    is_disconnected(app.datagrams());

    assert_eq!(app.name(), "work");
    assert!(app.members().is_empty());
    assert!(app.broadcast(b"", FOREVER).ok.is_empty());
    app.limit_concurrency(1);
    app.close();
}

impl Handles {
    fn use_in_child(mut self, peer: &NodeId) {
        use_app(&self.app, self.node.id(), peer);

        names_the_fork(self.state.set("key", "of the child"));
        names_the_fork(self.state.wait_synced(FOREVER));
        names_the_fork(self.state.wait_replicated(FOREVER));
        assert!(self.state.scan("").is_empty() && self.state.incomplete().is_some());
        assert_eq!(self.state.watch("").next(), None);
        assert_eq!(self.state_watch.next(), None);
        assert_eq!(self.member_watch.next(), None);
        assert!(self.member_watch.incomplete().is_some());
        assert!(self.events.next().is_none());

        assert!(!self.lease.is_held() && self.lease.loss().is_some());
        is_disconnected(self.lease.lost());
        names_the_fork(self.lease.release(FOREVER));
        names_the_fork(self.campaign.wait(FOREVER));
        is_disconnected(self.campaign.receiver());
        is_disconnected(self.lease_watch.receiver());
        names_the_fork(self.app.request_holder(&self.lease_watch, "", FOREVER));

        names_the_fork(self.stream.write(b"of the child"));
        names_the_fork(self.stream.read(&mut [0]));
        names_the_fork(self.stream.flush());
        names_the_fork(self.stream.finish_confirmed(FOREVER));
        self.stream.reset(0);
        self.stream.stop();

        assert!(self.request.is_given_up());
        self.responder.reply(Ok(b"of the child".to_vec()));
        self.query_responder.reply(Ok(b"of the child".to_vec()));
        assert_eq!(self.answers.next(), None);

        assert_eq!(self.receipts[0].wait(FOREVER), Ok(()));
        let error = self.receipts[1].wait(FOREVER).unwrap_err();
        assert!(error.may_have_arrived(), "the parent is sending it");
        names_the_fork(Err::<(), _>(error));

        assert!(self.pending.wait_ready(FOREVER));
        let error = self.pending.wait().unwrap_err();
        assert!(error.may_have_run(), "the parent has sent it");
        names_the_fork(poll(self.future));
        names_the_fork(self.replies.next().unwrap().1);

        use_node(&self.node, peer);
    }

    fn finish_in_parent(mut self, mut peer: Peer) {
        assert!(self.lease.is_held());
        assert!(peer.node.lease("leader", Duration::ZERO).is_err());

        drop(peer.bulk.messages().recv_timeout(TIMEOUT).unwrap());
        assert_eq!(self.receipts[1].wait(TIMEOUT), Ok(()));

        self.stream.write_all(b"whole").unwrap();
        self.stream.finish();
        assert_eq!(io::read_to_string(&mut peer.stream).unwrap(), "whole");

        assert_eq!(self.message.payload, b"taken");
        assert_eq!(self.app.messages().try_recv().unwrap().payload, b"waiting");
        assert!(peer.app.messages().is_empty());

        self.responder.reply(Ok(b"reply".to_vec()));
        assert_eq!(peer.pending.wait().unwrap(), b"reply");
        for responder in peer.responders {
            responder.reply(Ok(b"reply".to_vec()));
        }
        assert_eq!(self.pending.wait().unwrap(), b"reply");

        self.query_responder.reply(Ok(b"answer".to_vec()));
        assert_eq!(self.answers.next().unwrap().1, b"answer");
        drop(self.query_handler);

        self.state.wait_replicated(TIMEOUT).unwrap();
        let value = peer.node.state().get(self.node.id(), "key");
        assert_eq!(value.unwrap(), "value");
        assert_eq!(self.node.peers().len(), 1);
    }
}

fn poll(future: ReplyFuture) -> Result<Vec<u8>, nodosum::RequestError> {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(outcome) => outcome,
        Poll::Pending => panic!("the future would wait for ever"),
    }
}

/// Sends requests until `is_done`, and checks each reply.
fn chatter(from: &Node, to: &Node, is_done: &AtomicBool, replies: &AtomicUsize) {
    let name = format!("echo-{}", to.id());
    let server = to.register(&name).unwrap();
    server.on_request(2, |it| Ok(it.payload.clone())).unwrap();

    let client = from.client(&name).unwrap();
    while !is_done.load(SeqCst) {
        let payload = replies.fetch_add(1, SeqCst).to_le_bytes();
        assert_eq!(client.request(to.id(), payload, TIMEOUT).unwrap(), payload);
    }
}

#[test]
fn children_that_use_or_drop_every_handle_under_traffic_take_nothing_from_their_parent() {
    kit::alone(|| {
        let (handles, peer) = set_up(&Lab::new("forks"));
        let nodes = [&handles.node, &peer.node].map(Node::downgrade);
        let is_done = AtomicBool::new(false);
        let replies = AtomicUsize::new(0);

        let mut handles = Some(handles);
        thread::scope(|scope| {
            for (from, to) in [(0, 1), (1, 0)] {
                let [from, to] = [from, to].map(|it| nodes[it].upgrade().unwrap());
                let (is_done, replies) = (&is_done, &replies);
                scope.spawn(move || chatter(&from, &to, is_done, replies));
            }

            let forks = catch_unwind(AssertUnwindSafe(|| {
                eventually("requests flow", || replies.load(SeqCst) > 10);
                for round in 0..200 {
                    in_child(|| {
                        forbid_effects();
                        let handles = handles.take().unwrap();
                        if round % 2 == 0 {
                            handles.use_in_child(peer.node.id());
                        }
                    });
                }
            }));
            is_done.store(true, SeqCst);
            forks.unwrap();
        });

        // Without the threads above, the child has the last `Node`.
        in_child(|| {
            forbid_effects();
            drop(handles.take());
        });
        handles.unwrap().finish_in_parent(peer);
    });
}

#[test]
fn a_child_can_start_a_node_unless_its_parent_has_one() {
    kit::alone(|| {
        let lab = Lab::new("children");
        let start_two = || {
            let nodes = lab.start(2);
            nodes[0].ping(nodes[1].id(), TIMEOUT).unwrap();
        };
        let start_in_vain = || {
            let error = lab.builder("child").start().unwrap_err();
            assert!(matches!(error, StartError::Forked), "{error}");
        };

        let count_threads = || fs::read_dir("/proc/self/task").unwrap().count();
        let own_threads = count_threads();

        let node = lab.builder("parent").start().unwrap();
        in_child(start_in_vain);
        in_child(|| in_child(start_in_vain));
        node.shutdown(TIMEOUT);
        in_child(start_two);

        // A dropped node waits only briefly for its threads.
        drop(lab.start(2));
        eventually("the threads end", || count_threads() == own_threads);
        in_child(start_two);

        // The child would lack the handler's thread.
        let builder = lab.builder("parent");
        let app = builder.register("work").unwrap();
        app.on_message(1, drop).unwrap();
        in_child(start_in_vain);
        drop((app, builder));
        in_child(start_two);
    });
}

#[test]
fn a_daemon_can_prepare_its_node_before_the_fork() {
    kit::alone(|| {
        let builder = Lab::new("daemon").builder("n1");
        let app = builder.register("echo").unwrap();
        let state = builder.state();
        state.set("key", "value").unwrap();

        in_child(|| {
            app.on_request(1, |it| Ok(it.payload.clone())).unwrap();
            let node = builder.start().unwrap();
            assert_eq!(app.request(node.id(), "hi", TIMEOUT).unwrap(), b"hi");
            assert!(state.get(node.id(), "key").is_some());
        });
    });
}

#[test]
fn a_child_that_returns_from_a_handler_exits_and_does_not_reply() {
    kit::alone(|| {
        let handler = |_: &Request| match fork::fork().unwrap() {
            Fork::Child => {
                forbid_effects();
                Ok(b"of the child".to_vec())
            }
            Fork::Parent(child) => Ok(await_exit(child).to_string().into_bytes()),
        };

        let nodes = Lab::new("handlers").start(2);
        let [pooled, inline] = ["pooled", "inline"].map(|it| nodes[1].register(it).unwrap());
        pooled.on_request(2, handler).unwrap();
        inline.on_inline_request(handler).unwrap();
        for name in ["pooled", "inline"] {
            let client = nodes[0].client(name).unwrap();
            assert_eq!(client.request(nodes[1].id(), "", TIMEOUT).unwrap(), b"0");
        }
    });
}

#[test]
fn a_command_that_forks_does_not_disturb_its_parent() {
    use std::os::unix::process::CommandExt as _;

    kit::alone(|| {
        let nodes = Lab::new("commands").start(2);
        // With a user to switch to, `std` forks instead of calling `posix_spawn`.
        let user = rustix::process::getuid().as_raw();
        assert!(Command::new("true").uid(user).status().unwrap().success());

        nodes[0].ping(nodes[1].id(), TIMEOUT).unwrap();
        nodes[0].register("later").unwrap().close();
    });
}

static LINES: Mutex<Vec<String>> = Mutex::new(Vec::new());

struct Logger;

impl Log for Logger {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        LINES.lock().unwrap().push(record.args().to_string());
    }

    fn flush(&self) {}
}

#[test]
fn a_child_logs_one_line_and_survives_a_logger_that_was_locked() {
    kit::alone(|| {
        log::set_logger(&Logger).unwrap();
        log::set_max_level(LevelFilter::Error);
        let node = Lab::new("logs").builder("n1").start().unwrap();

        in_child(|| {
            names_the_fork(node.register("first"));
            eventually("the line is logged", || !LINES.lock().unwrap().is_empty());
            names_the_fork(node.register("second"));
            let lines = LINES.lock().unwrap();
            assert!(matches!(&lines[..], [line] if line.contains("forked")));
        });

        let _locked = LINES.lock().unwrap();
        in_child(|| names_the_fork(node.register("first")));
    });
}
