//! Applications, with their messages, requests and datagrams.

use crate::*;

mod app {
    use crate::*;

    fn name(this: &App) -> &str {
        App::name(this)
    }

    fn close(this: &App) {
        App::close(this)
    }

    fn members(this: &App) -> Vec<NodeId> {
        App::members(this)
    }

    fn send(
        this: &App,
        to: &NodeId,
        payload: impl Into<Vec<u8>>,
        timeout: Duration,
    ) -> Result<(), SendError> {
        App::send(this, to, payload, timeout)
    }

    fn send_async(
        this: &App,
        to: &NodeId,
        payload: impl Into<Vec<u8>>,
        timeout: Duration,
    ) -> Result<Receipt, SendError> {
        App::send_async(this, to, payload, timeout)
    }

    fn send_confirmed(
        this: &App,
        to: &NodeId,
        payload: impl Into<Vec<u8>>,
        timeout: Duration,
    ) -> Result<(), SendError> {
        App::send_confirmed(this, to, payload, timeout)
    }

    fn request(
        this: &App,
        to: &NodeId,
        payload: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> Result<Vec<u8>, RequestError> {
        App::request(this, to, payload, timeout)
    }

    fn request_any(
        this: &App,
        candidates: &[NodeId],
        payload: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> Result<(NodeId, Vec<u8>), RequestError> {
        App::request_any(this, candidates, payload, timeout)
    }

    fn request_any_idempotent(
        this: &App,
        candidates: &[NodeId],
        payload: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> Result<(NodeId, Vec<u8>), RequestError> {
        App::request_any_idempotent(this, candidates, payload, timeout)
    }

    fn request_async(
        this: &App,
        to: &NodeId,
        payload: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> Result<PendingReply, RequestError> {
        App::request_async(this, to, payload, timeout)
    }

    fn request_then(
        this: &App,
        to: &NodeId,
        payload: impl AsRef<[u8]>,
        timeout: Duration,
        callback: impl FnOnce(Result<Vec<u8>, RequestError>) + Send + 'static,
    ) -> Result<(), RequestError> {
        App::request_then(this, to, payload, timeout, callback)
    }

    fn open_stream(this: &App, to: &NodeId, timeout: Duration) -> Result<Stream, SendErrorKind> {
        App::open_stream(this, to, timeout)
    }

    fn streams(this: &App) -> &Receiver<Stream> {
        App::streams(this)
    }

    fn send_datagram(this: &App, to: &NodeId, payload: &[u8]) -> Result<(), DatagramError> {
        App::send_datagram(this, to, payload)
    }

    fn max_datagram_bytes(this: &App, to: &NodeId) -> Result<usize, DatagramError> {
        App::max_datagram_bytes(this, to)
    }

    fn datagrams(this: &App) -> &Receiver<Datagram> {
        App::datagrams(this)
    }

    fn dropped_datagrams(this: &App) -> u64 {
        App::dropped_datagrams(this)
    }

    fn messages(this: &App) -> &Receiver<Message> {
        App::messages(this)
    }

    fn inbox_bytes(this: &App) -> usize {
        App::inbox_bytes(this)
    }

    fn send_many(this: &App, to: &[NodeId], payload: &[u8], timeout: Duration) -> Delivery {
        App::send_many(this, to, payload, timeout)
    }

    fn broadcast(this: &App, payload: &[u8], timeout: Duration) -> Delivery {
        App::broadcast(this, payload, timeout)
    }

    fn on_message(
        this: &App,
        workers: usize,
        handler: impl Fn(Message) + Send + Sync + 'static,
    ) -> Result<(), RegisterError> {
        App::on_message(this, workers, handler)
    }

    fn on_request(
        this: &App,
        workers: usize,
        handler: impl Fn(&Request) -> Result<Vec<u8>, String> + Send + Sync + 'static,
    ) -> Result<(), RegisterError> {
        App::on_request(this, workers, handler)
    }

    fn on_request_later(
        this: &App,
        workers: usize,
        handler: impl Fn(Request, Responder) + Send + Sync + 'static,
    ) -> Result<(), RegisterError> {
        App::on_request_later(this, workers, handler)
    }

    fn handler_panics(this: &App) -> u64 {
        App::handler_panics(this)
    }

    fn on_inline_request(
        this: &App,
        handler: impl Fn(&Request) -> Result<Vec<u8>, String> + Send + Sync + 'static,
    ) -> Result<(), RegisterError> {
        App::on_inline_request(this, handler)
    }

    fn on_inline_message(
        this: &App,
        handler: impl Fn(Message) + Send + Sync + 'static,
    ) -> Result<(), RegisterError> {
        App::on_inline_message(this, handler)
    }

    fn try_request(
        this: &App,
        to: &NodeId,
        payload: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> Result<ReplyFuture, RequestError> {
        App::try_request(this, to, payload, timeout)
    }

    fn try_request_then(
        this: &App,
        to: &NodeId,
        payload: impl AsRef<[u8]>,
        timeout: Duration,
        callback: impl FnOnce(Result<Vec<u8>, RequestError>) + Send + 'static,
    ) -> Result<(), RequestError> {
        App::try_request_then(this, to, payload, timeout, callback)
    }

    fn limit_concurrency(this: &App, requests: usize) {
        App::limit_concurrency(this, requests)
    }

    fn limit_queue_time(this: &App, limit: Duration) -> Result<(), RegisterError> {
        App::limit_queue_time(this, limit)
    }

    fn by_load(this: &App, candidates: &[NodeId]) -> Vec<NodeId> {
        App::by_load(this, candidates)
    }

    fn on_stream(
        this: &App,
        workers: usize,
        handler: impl Fn(&mut Stream) -> io::Result<()> + Send + Sync + 'static,
    ) -> Result<(), RegisterError> {
        App::on_stream(this, workers, handler)
    }

    fn wait_for_members(
        this: &App,
        count: usize,
        timeout: Duration,
    ) -> Result<Vec<NodeId>, NotReady> {
        App::wait_for_members(this, count, timeout)
    }
}

mod datagram {
    use crate::*;

    fn shape(value: &Datagram) {
        let _: &NodeId = &value.from;
        let _: &Vec<u8> = &value.payload;
    }
}

mod datagram_error {
    use crate::*;

    fn shape() {
        let _ = DatagramError::NotConnected(any::<NodeId>());
        let _ = DatagramError::TooLarge {
            bytes: any::<usize>(),
            max: any::<usize>(),
        };
        let _ = DatagramError::Full(any::<NodeId>());
        let _ = DatagramError::Stopped;
    }
}

mod delivery {
    use crate::*;

    fn shape(value: &Delivery) {
        let _: &Vec<NodeId> = &value.ok;
        let _: &Vec<(NodeId, SendErrorKind)> = &value.failed;
        let _: &Vec<Receipt> = &value.receipts;
    }
}

mod receipt {
    use crate::*;

    fn wait(this: &Receipt, timeout: Duration) -> Result<(), SendErrorKind> {
        Receipt::wait(this, timeout)
    }
}

mod message {
    use crate::*;

    fn shape(value: &Message) {
        let _: &NodeId = &value.from;
        let _: &Vec<u8> = &value.payload;
    }
}

mod pending_reply {
    use crate::*;

    fn wait(this: PendingReply) -> Result<Vec<u8>, RequestError> {
        PendingReply::wait(this)
    }

    fn wait_ready(this: &PendingReply, timeout: Duration) -> bool {
        PendingReply::wait_ready(this, timeout)
    }

    fn is_ready(this: &PendingReply) -> bool {
        PendingReply::is_ready(this)
    }
}

mod register_error {
    use crate::*;

    fn shape() {
        let _ = RegisterError::Taken(any::<String>());
        let _ = RegisterError::Invalid(any::<String>());
        let _ = RegisterError::HasHandler(any::<String>());
        let _ = RegisterError::TooMany(any::<usize>());
        let _ = RegisterError::Thread(any::<String>());
        let _ = RegisterError::Stopped;
        let _ = RegisterError::Client(any::<String>());
    }
}

mod reply_future {
    use crate::*;

    fn withdraw_on_drop(this: ReplyFuture) -> ReplyFuture {
        ReplyFuture::withdraw_on_drop(this)
    }
}

mod request {
    use crate::*;

    fn deadline(this: &Request) -> Instant {
        Request::deadline(this)
    }

    fn is_given_up(this: &Request) -> bool {
        Request::is_given_up(this)
    }

    fn refuse(this: &Request) -> Result<Vec<u8>, String> {
        Request::refuse(this)
    }

    fn shape(value: &Request) {
        let _: &NodeId = &value.from;
        let _: &Vec<u8> = &value.payload;
    }
}

mod request_error {
    use crate::*;

    fn may_have_run(this: &RequestError) -> bool {
        RequestError::may_have_run(this)
    }

    fn shape() {
        let _ = RequestError::NotConnected(any::<NodeId>());
        let _ = RequestError::Timeout {
            peer: any::<NodeId>(),
            timeout: any::<Duration>(),
        };
        let _ = RequestError::Disconnected {
            peer: any::<NodeId>(),
            reason: any::<String>(),
        };
        let _ = RequestError::Remote {
            peer: any::<NodeId>(),
            message: any::<String>(),
        };
        let _ = RequestError::NoHandler {
            peer: any::<NodeId>(),
            app: any::<String>(),
        };
        let _ = RequestError::TooLarge {
            bytes: any::<usize>(),
            max: any::<usize>(),
        };
        let _ = RequestError::WouldDeadlock(any::<NodeId>());
        let _ = RequestError::Busy(any::<NodeId>());
        let _ = RequestError::TooManyConnections {
            peer: any::<NodeId>(),
            max: any::<usize>(),
        };
        let _ = RequestError::PeerFull(any::<NodeId>());
        let _ = RequestError::NoCandidate;
        let _ = RequestError::ToItself(any::<NodeId>());
        let _ = RequestError::Stopped;
        let _ = RequestError::Overloaded(any::<NodeId>());
        let _ = RequestError::Inherited;
    }
}

mod responder {
    use crate::*;

    fn reply(this: Responder, outcome: Result<Vec<u8>, String>) {
        Responder::reply(this, outcome)
    }

    fn refuse(this: Responder) {
        Responder::refuse(this)
    }
}

mod send_error {
    use crate::*;

    fn shape(value: &SendError) {
        let _: &SendErrorKind = &value.kind;
        let _: &Vec<u8> = &value.payload;

        let _ = SendError {
            kind: any(),
            payload: any(),
        };
    }
}

mod send_error_kind {
    use crate::*;

    fn may_have_arrived(this: &SendErrorKind) -> bool {
        SendErrorKind::may_have_arrived(this)
    }

    fn shape() {
        let _ = SendErrorKind::NotConnected(any::<NodeId>());
        let _ = SendErrorKind::Timeout(any::<NodeId>());
        let _ = SendErrorKind::TooLarge {
            bytes: any::<usize>(),
            max: any::<usize>(),
        };
        let _ = SendErrorKind::Disconnected {
            peer: any::<NodeId>(),
            reason: any::<String>(),
        };
        let _ = SendErrorKind::NoApplication {
            peer: any::<NodeId>(),
            app: any::<String>(),
        };
        let _ = SendErrorKind::TooManyStreams {
            peer: any::<NodeId>(),
            max: any::<usize>(),
        };
        let _ = SendErrorKind::TooManyConnections {
            peer: any::<NodeId>(),
            max: any::<usize>(),
        };
        let _ = SendErrorKind::PeerFull(any::<NodeId>());
        let _ = SendErrorKind::WouldDeadlock(any::<NodeId>());
        let _ = SendErrorKind::Stopped;
    }
}

#[test]
fn the_text_of_overloaded_keeps_its_phrases() {
    let text = RequestError::Overloaded("n1".parse().unwrap()).to_string();

    assert!(text.starts_with("n1 is overloaded"), "{text}");
    assert!(text.ends_with("did not run the request"), "{text}");
}

#[test]
fn an_error_of_sending_keeps_its_reason_and_its_doubt() {
    let peer: NodeId = "n1".parse().unwrap();
    for (kind, io_kind, is_doubtful) in [
        (
            SendErrorKind::Timeout(peer.clone()),
            io::ErrorKind::TimedOut,
            true,
        ),
        (
            SendErrorKind::NotConnected(peer),
            io::ErrorKind::NotConnected,
            false,
        ),
    ] {
        let error = io::Error::from(kind.clone());
        assert_eq!(error.kind(), io_kind);
        assert_eq!(error.downcast::<SendErrorKind>().unwrap(), kind);

        let payload = Vec::new();
        assert_eq!(SendError { kind, payload }.may_have_arrived(), is_doubtful);
    }
}

mod replies {
    use crate::*;

    type Reply = (NodeId, Result<Vec<u8>, RequestError>);

    fn request_many(
        app: &App,
        to: &[NodeId],
        payload: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> Replies {
        App::request_many(app, to, payload, timeout)
    }

    fn recv_timeout(this: &mut Replies, timeout: Duration) -> Result<Reply, RecvTimeoutError> {
        Replies::recv_timeout(this, timeout)
    }

    fn iterate(this: Replies) -> impl ExactSizeIterator<Item = Reply> {
        this
    }
}

fn not_allowed(peer: NodeId, app: String) -> RequestError {
    RequestError::NotAllowed { peer, app }
}
