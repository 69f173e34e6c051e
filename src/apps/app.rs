//! Applications send and receive messages, requests, datagrams and streams. Their handlers normally run on threads of
//! the node.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use crossbeam_channel::Receiver;

use crate::{
    apps::{
        far::{Caller, FarReply},
        home::Home,
        loopback,
    },
    delivery::{
        inbox::{Datagram, Inbox, Message},
        request::{Answer, PendingRequest, Request, Responder},
        stream::Stream,
    },
    error::{DatagramError, RegisterError, RequestError, SendError, SendErrorKind},
    names::NodeId,
    observe::rows::MemberInfo,
    sys::{
        threads::catch,
        waker::{deadline_after, now},
    },
    transport::{self, Connection, Terms, Then, Untaken, must_not_wait},
};

/// The maximum number of threads that run one handler of an application.
const MAX_WORKERS: usize = 256;

/// An application on a node. [`Node::register`](crate::Node::register) returns it.
///
/// Applications with the same name on different nodes can send each other messages, requests, datagrams and streams.
/// Cloning is cheap, and all clones refer to the same application.
///
/// Received messages wait in an inbox of 1 MiB. If the inbox is full, the node reads no more messages for this
/// application, so the senders must wait. A full inbox does not delay requests or other applications.
///
/// **Missing connections.** If a member is alive but not connected, a call with a time-out waits while the node dials
/// that member. If the member is dead, has left or is unknown, the call fails at once. In a large cluster, the node
/// connects to most members only when you send something to them; see
/// [`max_connections`](crate::Builder::max_connections).
///
/// In an inline handler or a callback of [`request_then`](Self::request_then), a call that would have to wait fails at
/// once. Waiting could block the thread that reads from the peer. To try again, pass the work to another thread.
#[derive(Clone)]
#[must_use = "the application and its handlers end when the last `App` is dropped"]
pub struct App(pub(super) Arc<Registration>);

/// Unregisters the application when the last clone of the [`App`] is dropped.
pub(super) struct Registration {
    pub(super) inbox: Arc<Inbox>,
    pub(super) home: Arc<Home>,
}

impl Registration {
    /// Ends the application. Its handler threads notice that their inbox is closed.
    fn end(&self) {
        if self.home.snapshot.registry.unregister(&self.inbox) {
            self.home.tell_peers();
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        log::debug!(target: "node", app = &*self.inbox.name;
            "the last `App` is dropped, so the application ends");
        self.end();
    }
}

impl fmt::Debug for App {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("App").field(&self.name()).finish()
    }
}

impl App {
    pub(super) fn new(inbox: Arc<Inbox>, home: &Arc<Home>) -> Self {
        let home = Arc::clone(home);
        Self(Arc::new(Registration { inbox, home }))
    }

    /// Returns the application's name.
    pub fn name(&self) -> &str {
        &self.0.inbox.name
    }

    /// Unregisters the application and stops its handlers. Clones of this `App` can still send messages afterwards.
    ///
    /// Dropping the last clone also unregisters the application. But if one of its handlers contains a clone, you must
    /// call `close`. Otherwise, that clone keeps the application registered until the node stops.
    pub fn close(&self) {
        self.0.end();
    }

    /// Returns the reachable nodes that have registered an application with this name, including this node. The list is
    /// sorted by node name.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use nodosum::{Node, ca::Authority};
    /// # let hour = Duration::from_secs(3_600);
    /// # let authority = Authority::new(&"test".parse()?, hour)?;
    /// # let node = Node::builder(authority.identity(&"n1".parse()?, hour)?).start()?;
    /// let app = node.register("orders")?;
    /// assert_eq!(app.members(), [node.id().clone()]);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// The result also contains the peers that have not announced their applications, because they may have this one. A
    /// peer announces its applications shortly after it has connected. A peer that runs the first release of nodosum
    /// never announces them. If a listed peer does not have the application, a request to it returns
    /// [`RequestError::NoHandler`].
    pub fn members(&self) -> Vec<NodeId> {
        let name = self.name();
        let runs =
            |apps: Option<&[String]>| apps.is_none_or(|apps| apps.iter().any(|it| it == name));
        let members = self.0.home.snapshot.members().into_iter();
        let is_reachable =
            |member: &MemberInfo| member.is_self || member.connected || member.on_demand;
        members
            .filter(is_reachable)
            .filter(|member| runs(member.apps()))
            .map(|member| member.node)
            .collect()
    }

    /// Sends a message to the application with the same name on the node `to`, which can also be this node itself. If
    /// the receiver reads too slowly, this call waits until there is room for the message, but not longer than
    /// `timeout`. It also waits for a connection; see [`App`].
    ///
    /// `Ok` means that the message is waiting to be sent. It does not mean that the peer has received the message. Call
    /// [`flush`](Self::flush) to wait until the peer has received all messages. Before the process ends, call
    /// [`Node::shutdown`](crate::Node::shutdown), because messages that are still waiting would be lost.
    ///
    /// While the connection is open, the peer gets the messages of this application in order. No message arrives twice.
    /// If the connection ends, some messages can be lost. The event [`Disconnected`](crate::EventKind::Disconnected)
    /// contains the number of messages that the peer has not acknowledged, and the peer gets the event
    /// [`MessagesMissed`](crate::EventKind::MessagesMissed).
    ///
    /// # Errors
    ///
    /// [`SendError`] if the node does not send the message. The error contains the payload.
    pub fn send(
        &self,
        to: &NodeId,
        payload: impl Into<Vec<u8>>,
        timeout: Duration,
    ) -> Result<(), SendError> {
        let (payload, deadline) = (payload.into(), deadline_after(now(), timeout));
        self.send_bytes(to, &payload, Some(deadline), deadline, Connection::send)
            .map_err(|kind| SendError { kind, payload })
    }

    /// Sends a message and increments the application's `sent` counter. If `to` is a peer, calls `send`
    /// with the connection to it. If `to` is this node, puts the message directly into the inbox.
    pub(super) fn send_bytes(
        &self,
        to: &NodeId,
        payload: &[u8],
        connect_by: Option<Instant>,
        deadline: Instant,
        send: impl Fn(&Connection, &Arc<str>, &[u8], Instant) -> Result<(), Untaken<SendErrorKind>>,
    ) -> Result<(), SendErrorKind> {
        let name = &self.0.inbox.name;
        if *to == self.0.home.node {
            self.0.home.send_to_self(name, payload, deadline)?;
        } else {
            self.0
                .home
                .snapshot
                .on_current(to, connect_by, deadline, |connection| {
                    send(connection, name, payload, deadline)
                })?;
        }
        self.0.inbox.figures.sent.fetch_add(1, Relaxed);
        Ok(())
    }

    /// Sends a message, and waits until it is in the inbox of the receiving application. For many messages, it is
    /// faster to call `send` for each, and then to wait for all of them with one [`flush`](Self::flush).
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use nodosum::{Node, ca::Authority};
    /// # let hour = Duration::from_secs(3_600);
    /// # let authority = Authority::new(&"test".parse()?, hour)?;
    /// # let node = Node::builder(authority.identity(&"n1".parse()?, hour)?).start()?;
    /// let app = node.register("orders")?;
    /// app.send_confirmed(node.id(), "sold", Duration::from_secs(5))?;
    /// assert_eq!(app.messages().len(), 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`SendError`]. After [`SendErrorKind::Timeout`], [`SendErrorKind::Disconnected`] and
    /// [`SendErrorKind::WouldDeadlock`], the message may have arrived all the same. After any other error, it has not
    /// arrived.
    pub fn send_confirmed(
        &self,
        to: &NodeId,
        payload: impl Into<Vec<u8>>,
        timeout: Duration,
    ) -> Result<(), SendError> {
        let (payload, deadline) = (payload.into(), deadline_after(now(), timeout));
        let send = Connection::send_confirmed;
        self.send_bytes(to, &payload, Some(deadline), deadline, send)
            .map_err(|kind| SendError { kind, payload })
    }

    /// Waits until the node `to` has received all messages that this application has sent to it before this call. A
    /// message is received when it is in the inbox of the peer's application. If the connection was lost, this call
    /// waits for a new connection; see [`App`].
    ///
    /// # Errors
    ///
    /// - [`SendErrorKind::Timeout`] if the peer did not receive all messages in time.
    /// - [`SendErrorKind::NotConnected`] if there was no connection to the peer in time.
    /// - [`SendErrorKind::NoApplication`] if the peer has no application with this name.
    /// - [`SendErrorKind::Disconnected`] if messages were lost because their connection ended.
    /// - [`SendErrorKind::WouldDeadlock`] in an inline handler, if messages are still under way.
    ///
    /// A `flush` that is waiting when messages are lost reports the loss. If no `flush` is waiting, the first `flush`
    /// after the peer has reconnected reports it. Later calls do not report the same loss again.
    ///
    /// The local node may remove the peer from its list of members before the peer reconnects. Then `flush` does not
    /// report the loss. Only the event [`Disconnected`](crate::EventKind::Disconnected) reports it.
    pub fn flush(&self, to: &NodeId, timeout: Duration) -> Result<(), SendErrorKind> {
        if *to == self.0.home.node {
            // Messages to this node itself are in the inbox at once.
            return Ok(());
        }

        let deadline = deadline_after(now(), timeout);
        let snapshot = &self.0.home.snapshot;
        let name = &self.0.inbox.name;
        // Only idle connections are evicted, so there is rarely a reason to dial again.
        if snapshot
            .evicted(to)
            .is_some_and(|past| past.is_flushed(name, deadline))
        {
            return Ok(());
        }

        snapshot.on_current(to, Some(deadline), deadline, |connection| {
            Ok(connection.flush(name, deadline)?)
        })
    }

    /// Sends a request to the application with the same name on the node `to`, which can also be this node itself.
    /// Waits for the reply. This call also waits for a connection; see [`App`]. But it never sends the request twice:
    /// if the connection ends before the reply, it returns [`RequestError::Disconnected`].
    ///
    /// # Errors
    ///
    /// [`RequestError`], for example [`RequestError::NotConnected`] if there was no connection in time. After some
    /// errors, the peer may have carried out the request; see [`RequestError::may_have_run`].
    pub fn request(
        &self,
        to: &NodeId,
        payload: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> Result<Vec<u8>, RequestError> {
        let terms = Terms::new(&self.0.inbox, timeout);
        self.ask(to, payload.as_ref(), &terms, terms.deadline)
    }

    /// Sends a request and waits for the reply until `terms.deadline`. If there is no connection to
    /// `to`, waits for one only until `connect_by`.
    fn ask(
        &self,
        to: &NodeId,
        payload: &[u8],
        terms: &Terms<'_>,
        connect_by: Instant,
    ) -> Result<Vec<u8>, RequestError> {
        if *to != self.0.home.node {
            self.0
                .home
                .snapshot
                .on_current(to, Some(connect_by), terms.deadline, |it| {
                    it.request(payload, terms)
                })?
        } else if must_not_wait() {
            Err(RequestError::WouldDeadlock(to.clone()))
        } else {
            self.0.home.request_of_self(payload, terms)?.wait()
        }
    }

    /// Sends a request to one of the `candidates`. Returns the reply and the node that sent it.
    ///
    /// This function asks the candidates in order. It asks the next one only if the previous one has certainly not
    /// carried out the request; see [`RequestError::may_have_run`]. So at most one node carries out the request.
    ///
    /// The whole call takes at most `timeout`. If a candidate is alive but not connected, this function waits for the
    /// connection, but not for the whole time: with three candidates and a `timeout` of 3 s, the first one has 1 s to
    /// connect.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use nodosum::{Node, ca::Authority};
    /// # let hour = Duration::from_secs(3_600);
    /// # let authority = Authority::new(&"test".parse()?, hour)?;
    /// # let node = Node::builder(authority.identity(&"n1".parse()?, hour)?).start()?;
    /// let app = node.register("orders")?;
    /// app.on_request(1, |_| Ok(b"done".to_vec()))?;
    /// // Nobody knows the first candidate, so it cannot have carried out the request.
    /// let candidates = ["stranger".parse()?, node.id().clone()];
    /// let error = app.request(&candidates[0], "x", Duration::from_secs(5)).unwrap_err();
    /// assert!(!error.may_have_run());
    /// let (who, reply) = app.request_any(&candidates, "x", Duration::from_secs(5))?;
    /// assert_eq!((&who, &reply[..]), (node.id(), &b"done"[..]));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`RequestError::NoCandidate`] if the list is empty. Otherwise, the error of the last candidate that was asked.
    pub fn request_any(
        &self,
        candidates: &[NodeId],
        payload: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> Result<(NodeId, Vec<u8>), RequestError> {
        self.try_each(candidates, payload.as_ref(), timeout, false)
    }

    /// Does the same as [`request_any`](Self::request_any), but goes on to the next candidate after every error. So
    /// several nodes may carry out the request. Use this function if that does no harm, for example for a request that
    /// only reads.
    ///
    /// The candidates share the time: with three candidates and a `timeout` of 3 s, the first one has 1 s to reply.
    ///
    /// # Errors
    ///
    /// The same errors as for [`request_any`](Self::request_any).
    pub fn request_any_idempotent(
        &self,
        candidates: &[NodeId],
        payload: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> Result<(NodeId, Vec<u8>), RequestError> {
        self.try_each(candidates, payload.as_ref(), timeout, true)
    }

    fn try_each(
        &self,
        candidates: &[NodeId],
        payload: &[u8],
        timeout: Duration,
        is_idempotent: bool,
    ) -> Result<(NodeId, Vec<u8>), RequestError> {
        let deadline = deadline_after(now(), timeout);
        let mut outcome = Err(RequestError::NoCandidate);
        for (tried, candidate) in candidates.iter().enumerate() {
            let left = deadline.saturating_duration_since(now());
            let others = u32::try_from(candidates.len() - tried).unwrap_or(u32::MAX);
            let share = left / others;
            let terms = Terms::new(&self.0.inbox, if is_idempotent { share } else { left });
            outcome = self
                .ask(candidate, payload, &terms, terms.started_at + share)
                .map(|reply| (candidate.clone(), reply));
            let is_final = |error: &RequestError| error.may_have_run() && !is_idempotent;
            if outcome.as_ref().err().is_none_or(is_final) {
                break;
            }
        }
        outcome
    }

    /// Sends a request, but does not wait for the reply. To get the reply, call [`PendingReply::wait`] on the returned
    /// value. This call may wait for room in the send queue, and for the peer to reconnect; see [`App`].
    ///
    /// # Errors
    ///
    /// [`RequestError`] if the node could not send the request. [`PendingReply::wait`] returns all later errors.
    pub fn request_async(
        &self,
        to: &NodeId,
        payload: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> Result<PendingReply, RequestError> {
        let payload = payload.as_ref();
        if self.is_far(to, timeout) {
            let (reply, caller) = FarReply::new(to);
            self.request_far(to, payload, timeout, caller)?;
            return Ok(PendingReply(Pending::Far(Box::new(reply))));
        }
        let terms = &Terms::new(&self.0.inbox, timeout);
        if *to == self.0.home.node {
            let pending = self.0.home.request_of_self(payload, terms)?;
            return Ok(PendingReply(Pending::OfSelf(pending)));
        }
        let pending = self.request_async_on(to, payload, terms)?;
        Ok(PendingReply(Pending::OfPeer(pending)))
    }

    /// Sends a request to a peer from the calling thread.
    pub(super) fn request_async_on(
        &self,
        to: &NodeId,
        payload: &[u8],
        terms: &Terms<'_>,
    ) -> Result<transport::SentRequest, RequestError> {
        let snapshot = &self.0.home.snapshot;
        snapshot.on_current(to, Some(terms.deadline), terms.deadline, |connection| {
            connection.request_async(payload, terms)
        })
    }

    /// Sends a request, but does not wait for the reply. If this function returns `Ok`, the node later calls `then`
    /// once, with the reply or with an error. This call may wait for room in the send queue, and for the peer to
    /// reconnect; see [`App`].
    ///
    /// Normally, `then` runs on the thread that reads from the peer. While `then` is running, the node reads nothing
    /// else from this peer. So `then` must not block; see [`on_request_inline`](Self::on_request_inline).
    ///
    /// `then` can send messages and requests, but it cannot wait for a reply. If `then` calls
    /// [`request`](Self::request), that call returns the error [`WouldDeadlock`](RequestError::WouldDeadlock).
    ///
    /// Several replies from a peer can arrive together. The node then calls several `then` functions, one after the
    /// other. Afterwards, it sends all messages and requests of these functions to the peer together. This saves time.
    ///
    /// # Errors
    ///
    /// [`RequestError`] if the node could not send the request. In this case, the node does not call `then`.
    pub fn request_then(
        &self,
        to: &NodeId,
        payload: impl AsRef<[u8]>,
        timeout: Duration,
        then: impl FnOnce(Result<Vec<u8>, RequestError>) + Send + 'static,
    ) -> Result<(), RequestError> {
        let payload = payload.as_ref();
        let inbox = Arc::clone(&self.0.inbox);
        let then: Then = Box::new(move |outcome| {
            contain(&inbox, || then(outcome));
        });
        if self.is_far(to, timeout) {
            return self.request_far(to, payload, timeout, Caller::Then(Some(then)));
        }
        let terms = Terms::new(&self.0.inbox, timeout);
        self.request_then_on(to, payload, &terms, &mut Some(then))
    }

    /// Sends a request from the calling thread. Unlike `request_far`, this function blocks while the
    /// node dials a far member.
    ///
    /// Takes the callback out of `then`. If sending to a peer fails, the callback stays in `then`, so
    /// the caller can try again.
    pub(super) fn request_then_on(
        &self,
        to: &NodeId,
        payload: &[u8],
        terms: &Terms<'_>,
        then: &mut Option<Then>,
    ) -> Result<(), RequestError> {
        if *to == self.0.home.node {
            let then = then.take().unwrap_or_else(|| Box::new(drop));
            let home = &self.0.home;
            return home.request_of_self_then(payload, terms, then);
        }
        self.0
            .home
            .snapshot
            .on_current(to, Some(terms.deadline), terms.deadline, |it| {
                it.request_then(payload, terms, then)
            })
    }

    /// Opens a byte stream to the application with the same name on the node `to`.
    ///
    /// The peer's application gets the stream from [`streams`](Self::streams), even before you have written to it.
    ///
    /// This call waits only for a connection, for at most `timeout`; see [`App`]. Reads and writes have their own
    /// time-outs. A stream to this node itself arrives at once.
    ///
    /// # Errors
    ///
    /// [`SendErrorKind`] if there is no connection, or if 64 streams to the peer are already open.
    ///
    /// The peer can also refuse the stream later. Reads and writes then return an error. The peer refuses the stream if
    /// it has no such application, or if 64 streams are already waiting for the application.
    pub fn open_stream(&self, to: &NodeId, timeout: Duration) -> Result<Stream, SendErrorKind> {
        if *to == self.0.home.node {
            return self.0.home.open_stream_to_self(&self.0.inbox.name);
        }
        let deadline = deadline_after(now(), timeout);
        let pipe = self
            .0
            .home
            .snapshot
            .on_current(to, Some(deadline), deadline, |connection| {
                connection.open_stream(&self.0.inbox.name, deadline)
            })?;
        Ok(Stream::new(Arc::new(pipe)))
    }

    /// Returns the channel with the streams that peers have opened to this application. Call `recv` on the channel, or
    /// use it in `crossbeam_channel::select!`. The channel has room for 64 streams. If it is full, the node refuses new
    /// streams. If a peer opens several streams at once, they can arrive in any order.
    pub fn streams(&self) -> &Receiver<Stream> {
        &self.0.inbox.streams
    }

    /// Sends a datagram to the application with the same name on the node `to`. This call does not
    /// wait. A datagram can be lost, and datagrams can arrive in any order (RFC 9221). No datagram
    /// arrives twice. If there is no connection yet, this call fails, but the node starts to connect,
    /// so that a later call can succeed.
    ///
    /// # Errors
    ///
    /// [`DatagramError`] if the node could not send the datagram. `Ok` does not guarantee delivery: the
    /// network can lose the datagram, and the peer drops it if its application reads too slowly.
    pub fn send_datagram(&self, to: &NodeId, payload: &[u8]) -> Result<(), DatagramError> {
        let name = &self.0.inbox.name;
        if *to == self.0.home.node {
            self.0.home.send_datagram_to_self(name, payload)?;
        } else {
            let connection = self.datagram_connection(to)?;
            connection.send_datagram(name, payload)?;
        }
        self.0.inbox.figures.sent.fetch_add(1, Relaxed);
        Ok(())
    }

    /// Returns the maximum size in bytes of a datagram to the node `to`. This is at least 1,100 bytes. With the default
    /// settings, the size soon grows to about 1,400 bytes where the network allows it. It can change while the nodes
    /// are connected.
    ///
    /// # Errors
    ///
    /// [`DatagramError::NotConnected`] or [`DatagramError::Stopped`].
    pub fn max_datagram_bytes(&self, to: &NodeId) -> Result<usize, DatagramError> {
        if *to == self.0.home.node {
            return Ok(loopback::MAX_DATAGRAM_BYTES);
        }
        let connection = self.datagram_connection(to)?;
        Ok(connection.max_datagram_bytes(&self.0.inbox.name))
    }

    fn datagram_connection(&self, to: &NodeId) -> Result<Arc<Connection>, DatagramError> {
        let connection = self.0.home.snapshot.connection(to);
        connection.map_err(|kind| match kind {
            SendErrorKind::Stopped => DatagramError::Stopped,
            _ => DatagramError::NotConnected(to.clone()),
        })
    }

    /// Returns the channel with the received datagrams. Call `recv` on the channel, or use it in
    /// `crossbeam_channel::select!`. The channel has room for 1,024 datagrams. If it is full, the node drops new
    /// datagrams; see [`dropped_datagrams`](Self::dropped_datagrams).
    pub fn datagrams(&self) -> &Receiver<Datagram> {
        &self.0.inbox.datagrams
    }

    /// Returns how many received datagrams the node has dropped because this application reads too slowly.
    pub fn dropped_datagrams(&self) -> u64 {
        self.0.inbox.dropped_datagrams.load(Relaxed)
    }

    /// Returns the channel with the received messages. Call `recv` on the channel, or use it in
    /// `crossbeam_channel::select!`.
    ///
    /// If you clone the receiver, each message goes to only one of the clones. A message takes up room in the inbox
    /// until you drop it. The channel ends when the node stops or when you close the application.
    pub fn messages(&self) -> &Receiver<Message> {
        &self.0.inbox.messages
    }

    /// Starts `workers` threads that call `handler` for each received message. With more than one thread, messages from
    /// the same peer can be handled at the same time.
    ///
    /// If the handler panics, the node logs and counts the panic, and the thread continues with the next message. If
    /// the handler contains a clone of this `App`, the clone keeps the application registered. In that case, call
    /// [`close`](Self::close) when you no longer need the application.
    ///
    /// # Errors
    ///
    /// - [`RegisterError::HasHandler`] if the application already has a handler for messages.
    /// - [`RegisterError::Thread`] if the system cannot start a thread.
    /// - [`RegisterError::Stopped`] if the node has stopped.
    pub fn on_message(
        &self,
        workers: usize,
        handler: impl Fn(Message) + Send + Sync + 'static,
    ) -> Result<(), RegisterError> {
        let handle = move |inbox: &Inbox, message| {
            contain(inbox, || handler(message));
        };
        self.serve(workers, handle, |it| (&it.takes_messages, &it.messages))
    }

    /// Starts `workers` threads that call `handler` for each received request. So the application handles at most
    /// `workers` requests at the same time. The handler may block, for example to ask another node.
    ///
    /// The handler returns the reply. If it returns an `Err` or panics, the requester gets [`RequestError::Remote`],
    /// and must assume that the request may have been carried out. So if your handler refuses a request before it does
    /// anything, return an `Ok` reply that says so. The node logs and counts each panic.
    ///
    /// If the handler contains a clone of this `App`, the clone keeps the application registered. In that case, call
    /// [`close`](Self::close) when you no longer need the application.
    ///
    /// # Errors
    ///
    /// The same errors as for [`on_message`](Self::on_message).
    pub fn on_request(
        &self,
        workers: usize,
        handler: impl Fn(&Request) -> Result<Vec<u8>, String> + Send + Sync + 'static,
    ) -> Result<(), RegisterError> {
        let handle = move |inbox: &Inbox, pending: PendingRequest| {
            if let Some((request, responder)) = pending.begin() {
                // `contain` catches a panic of the handler and counts it. This happens before the reply, so the
                // panic is already counted when the requester gets the error.
                let outcome = contain(inbox, || handler(&request));
                // Frees the request's memory first, because `reply` can block if the requester reads slowly.
                drop(request);
                responder.reply(reply_of(outcome));
            }
        };
        self.serve(workers, handle, |it| (&it.takes_requests, &it.requests))
    }

    /// Starts `workers` threads that call `handler` for each received request. The handler can give the reply later,
    /// from any thread, with the [`Responder`]. So a handler does not have to wait for other nodes, and two
    /// applications can ask each other without using up all threads.
    ///
    /// Each request takes up room in the inbox until its reply. The inbox has room for 1 MiB, and each request counts
    /// as its payload plus 256 bytes. If the inbox is full, the requesters must wait.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use nodosum::{Node, ca::Authority};
    /// # let hour = Duration::from_secs(3_600);
    /// # let authority = Authority::new(&"test".parse()?, hour)?;
    /// # let node = Node::builder(authority.identity(&"n1".parse()?, hour)?).start()?;
    /// let app = node.register("slow")?;
    /// app.on_request_later(1, |request, responder| {
    ///     std::thread::spawn(move || responder.reply(Ok(request.payload)));
    /// })?;
    /// let reply = app.request(node.id(), "hello", Duration::from_secs(5))?;
    /// assert_eq!(reply, b"hello");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// The same errors as for [`on_message`](Self::on_message).
    pub fn on_request_later(
        &self,
        workers: usize,
        handler: impl Fn(Request, Responder) + Send + Sync + 'static,
    ) -> Result<(), RegisterError> {
        let handle = move |inbox: &Inbox, pending: PendingRequest| {
            if let Some((request, responder)) = pending.begin() {
                contain(inbox, || handler(request, responder));
            }
        };
        self.serve(workers, handle, |it| (&it.takes_requests, &it.requests))
    }

    /// Sets a handler for requests. The handler must **never block**, because it runs on the thread that has read the
    /// request. If there is also a handler from [`on_request`](Self::on_request), that handler gets no more requests.
    ///
    /// Such an inline handler is fast, because the request and the reply do not have to pass through another thread.
    /// But while the handler is running, the node reads nothing else from the peer. The library cannot check that the
    /// handler never blocks. It prevents only one mistake: a handler that waits for a reply gets the error
    /// [`WouldDeadlock`](RequestError::WouldDeadlock).
    ///
    /// The handler can also run on a thread of your application. While such a thread waits for a reply or uses a
    /// [`Stream`], it also reads other data from the peer. If this data contains a request, the same thread calls the
    /// handler. So the handler must not take a lock that your thread holds at that time. On threads of the node, the
    /// handler has a stack of only 512 KiB.
    pub fn on_request_inline(
        &self,
        handler: impl Fn(&Request) -> Result<Vec<u8>, String> + Send + Sync + 'static,
    ) {
        let inbox = Arc::downgrade(&self.0.inbox);
        self.0.inbox.set_inline_requests(Arc::new(move |request| {
            let inbox = inbox.upgrade();
            let outcome = inbox.and_then(|inbox| contain(&inbox, || handler(request)));
            Answer::Reply(reply_of(outcome))
        }));
    }

    /// Sets a handler for messages. The handler must **never block**, because it runs on the thread that has read the
    /// message; see [`on_request_inline`](Self::on_request_inline). The handler gets the messages of each peer in
    /// order.
    pub fn on_message_inline(&self, handler: impl Fn(Message) + Send + Sync + 'static) {
        let inbox = Arc::downgrade(&self.0.inbox);
        self.0.inbox.set_inline_messages(Arc::new(move |message| {
            if let Some(inbox) = inbox.upgrade() {
                contain(&inbox, || handler(message));
            }
        }));
    }

    /// Starts the threads that handle messages or requests. If one thread cannot start, this function stops the others.
    ///
    /// `kind` picks two fields of the inbox, either for messages or for requests: the flag that says whether a handler
    /// is already set, and the channel that the threads read.
    fn serve<T: 'static>(
        &self,
        workers: usize,
        handle: impl Fn(&Inbox, T) + Send + Sync + 'static,
        kind: fn(&Inbox) -> (&AtomicBool, &Receiver<T>),
    ) -> Result<(), RegisterError> {
        let (is_served, _) = kind(&self.0.inbox);
        if is_served.swap(true, Relaxed) {
            return Err(RegisterError::HasHandler(self.name().to_owned()));
        }
        let (workers, handle) = (workers.clamp(1, MAX_WORKERS), Arc::new(handle));
        // Either all threads run or none does. Each thread first waits for a signal from `begin`. If one
        // thread cannot start, this function returns and drops `begin`, which ends the others.
        let (begin, begun) = crossbeam_channel::bounded(workers);
        for _ in 0..workers {
            let (inbox, handle) = (Arc::clone(&self.0.inbox), Arc::clone(&handle));
            let begun = begun.clone();
            let body = move || {
                let Ok(()) = begun.recv() else { return };
                while !inbox.is_gone()
                    && let Ok(item) = kind(&inbox).1.recv()
                {
                    handle(&inbox, item);
                }
            };
            let started = self.0.home.workers.start(body);
            started.inspect_err(|_| is_served.store(false, Relaxed))?;
        }
        for _ in 0..workers {
            let _ = begin.send(());
        }
        Ok(())
    }

    /// Returns how many times a handler of this application has panicked.
    pub fn handler_panics(&self) -> u64 {
        self.0.inbox.handler_panics.load(Relaxed)
    }

    /// Returns the number of bytes that messages take up in the inbox. A message counts until the application drops it.
    pub fn inbox_bytes(&self) -> usize {
        self.0.inbox.message_budget.held()
    }
}

/// A reply that you have not read yet. If you drop this value, the node no longer waits for the reply. The peer may
/// still carry out the request.
#[must_use = "nobody waits for the reply after this value is dropped"]
pub struct PendingReply(Pending);

enum Pending {
    OfPeer(transport::SentRequest),
    OfSelf(loopback::OwnRequest),
    /// A request that was queued to wait for an on-demand connection.
    Far(Box<FarReply>),
}

impl fmt::Debug for PendingReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PendingReply")
            .field("is_ready", &self.is_ready())
            .finish()
    }
}

impl PendingReply {
    /// Waits for the reply until the request times out. The time-out started when you called [`App::request_async`].
    ///
    /// # Errors
    ///
    /// The same errors as for [`App::request`].
    pub fn wait(self) -> Result<Vec<u8>, RequestError> {
        match self.0 {
            Pending::OfPeer(pending) => pending.wait(),
            Pending::OfSelf(pending) => pending.wait(),
            Pending::Far(pending) => pending.wait(),
        }
    }

    /// Returns true if the reply or an error has arrived. [`wait`](Self::wait) then returns immediately.
    pub fn is_ready(&self) -> bool {
        match &self.0 {
            Pending::OfPeer(pending) => pending.is_ready(),
            Pending::OfSelf(pending) => pending.is_ready(),
            Pending::Far(pending) => pending.is_ready(),
        }
    }
}

/// Converts the result of [`contain`] to a reply. `None` means that the handler has panicked.
fn reply_of(outcome: Option<Result<Vec<u8>, String>>) -> Result<Vec<u8>, String> {
    outcome.unwrap_or_else(|| Err("the handler panicked".to_owned()))
}

/// Runs code of the application. If that code panics, this function logs and counts the panic, and returns `None`.
fn contain<T>(inbox: &Inbox, body: impl FnOnce() -> T) -> Option<T> {
    match catch(body) {
        Ok(value) => Some(value),
        Err(why) => {
            inbox.handler_panics.fetch_add(1, Relaxed);
            inbox.figures.handler_panics.fetch_add(1, Relaxed);
            log::error!(target: "node", app = &*inbox.name, panic = why.as_str(); "a handler panicked");
            None
        }
    }
}
