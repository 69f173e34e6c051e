//! Streams.

use crate::*;

mod stream {
    use crate::*;

    fn peer(this: &Stream) -> &NodeId {
        Stream::peer(this)
    }

    fn set_read_timeout(this: &Stream, timeout: Option<Duration>) {
        Stream::set_read_timeout(this, timeout)
    }

    fn set_write_timeout(this: &Stream, timeout: Option<Duration>) {
        Stream::set_write_timeout(this, timeout)
    }

    fn write_bytes(this: &Stream, bytes: &mut Bytes) -> io::Result<()> {
        Stream::write_bytes(this, bytes)
    }

    fn finish(this: &Stream) {
        Stream::finish(this)
    }

    fn reset(this: &Stream, code: u64) {
        Stream::reset(this, code)
    }

    fn stop(this: &Stream) {
        Stream::stop(this)
    }

    fn finish_confirmed(this: &Stream, timeout: Duration) -> io::Result<()> {
        Stream::finish_confirmed(this, timeout)
    }

    fn peek(this: &Stream, buffer: &mut [u8]) -> io::Result<usize> {
        Stream::peek(this, buffer)
    }

    fn read_timeout(this: &Stream) -> Option<Duration> {
        Stream::read_timeout(this)
    }

    fn set_nonblocking(this: &Stream, is_nonblocking: bool) {
        Stream::set_nonblocking(this, is_nonblocking)
    }

    fn shutdown(this: &Stream, how: Shutdown) -> io::Result<()> {
        Stream::shutdown(this, how)
    }

    fn write_timeout(this: &Stream) -> Option<Duration> {
        Stream::write_timeout(this)
    }
}

mod stream_error {
    use crate::*;

    fn of(error: &io::Error) -> Option<&StreamError> {
        StreamError::of(error)
    }

    fn shape() {
        let _ = StreamError::NoApplication {
            app: any::<String>(),
        };
        let _ = StreamError::Overloaded {
            app: any::<String>(),
        };
        let _ = StreamError::Reset {
            code: any::<Option<u64>>(),
        };
        let _ = StreamError::NotRead;
        let _ = StreamError::Disconnected {
            peer: any::<NodeId>(),
            reason: any::<CloseReason>(),
        };
        let _ = StreamError::Stopped;
    }
}

fn proxy(app: &App, to: &NodeId, timeout: Duration) -> io::Result<Stream> {
    Ok(app.open_stream(to, timeout)?)
}

mod relays {
    use crate::*;

    fn relay(stream: &Stream) -> Option<&NodeId> {
        Stream::relay(stream)
    }

    fn reachable_guests(node: &Node, timeout: Duration) -> Result<Vec<MemberInfo>, RequestError> {
        Node::reachable_guests(node, timeout)
    }

    fn shape() {
        let _ = StreamError::RelayLost {
            peer: any::<NodeId>(),
            relay: any::<NodeId>(),
        };
    }
}

mod stream_stats {
    use crate::*;

    fn shape(app: &AppStats) -> [u64; 5] {
        let value: StreamStats = app.streams;
        [
            value.open,
            value.opened,
            value.accepted,
            value.sent_bytes,
            value.received_bytes,
        ]
    }
}
