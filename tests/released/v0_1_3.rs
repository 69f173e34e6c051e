//! What version 0.1.3 has added: paths, calls, fields, variants and traits.

use std::net::Shutdown;

use nodosum::{ProblemKind, StreamError};

use crate::{shapes::any, *};

mod paths {
    use nodosum::errors::StreamError;
}

mod calls {
    use super::*;

    mod builder {
        use super::*;

        fn keep_streams_for(this: Builder, duration: Duration) -> Builder {
            Builder::keep_streams_for(this, duration)
        }
    }

    mod request {
        use super::*;

        fn refuse(this: &Request) -> Result<Vec<u8>, String> {
            Request::refuse(this)
        }
    }

    mod responder {
        use super::*;

        fn refuse(this: Responder) {
            Responder::refuse(this)
        }
    }

    mod stream {
        use super::*;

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
        use super::*;

        fn of(error: &io::Error) -> Option<&StreamError> {
            StreamError::of(error)
        }
    }
}

mod shapes {
    use super::*;

    fn close_code(value: CloseCode) -> bool {
        matches!(value, CloseCode::SILENT)
    }

    fn drop_reason() {
        let _ = DropReason::Timeout;
    }

    fn event_kind() {
        let _ = EventKind::StreamsLost {
            node: any::<NodeId>(),
            app: any::<String>(),
            streams: any::<u64>(),
            reason: any::<String>(),
        };
    }

    fn problem_kind() {
        let _ = ProblemKind::VoterMissing;
    }

    fn seed_info(value: &SeedInfo) {
        let _: &bool = &value.from_command;
    }

    fn shutdown_report(value: &ShutdownReport) {
        let _: &u64 = &value.streams_lost;
    }

    fn stream_error() {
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
        let _ = StreamError::Unconfirmable;
        let _ = StreamError::Stopped;
    }
}

implement! {
    [Clone + Debug + Eq + Error + Send + Sync]
    StreamError
}

/// The documentation never showed these paths, but a program may use them.
mod hidden_paths {
    use nodosum::{
        cluster, credentials, lease, membership, mesh,
        program::{Bundle, Counters, Offload, Question, Rng, json, uptime},
        roster, schedule, state, transport, trust,
        unversioned::record,
        wire,
    };
}
