//! What version 0.1.4 has added: paths, calls, fields, variants and traits.

use nodosum::Unfinished;

use crate::{shapes::any, *};

mod paths {
    use nodosum::members::Unfinished;
}

mod calls {
    use super::*;

    mod builder {
        use super::*;

        fn client(this: &Builder, name: &str) -> Result<App, RegisterError> {
            Builder::client(this, name)
        }
    }

    mod node {
        use super::*;

        fn client(this: &Node, name: &str) -> Result<App, RegisterError> {
            Node::client(this, name)
        }
    }

    mod send_error_kind {
        use super::*;

        fn may_have_arrived(this: &SendErrorKind) -> bool {
            SendErrorKind::may_have_arrived(this)
        }
    }

    mod unfinished {
        use super::*;

        fn is_empty(this: &Unfinished) -> bool {
            Unfinished::is_empty(this)
        }
    }
}

mod shapes {
    use super::*;

    fn leave_report(value: &LeaveReport) {
        let _: &Unfinished = &value.unfinished;
    }

    fn register_error() {
        let _ = RegisterError::Client(any::<String>());
    }

    fn shutdown_report(value: &ShutdownReport) {
        let _: &Unfinished = &value.unfinished;
    }

    fn unfinished(value: &Unfinished) {
        let _: &u64 = &value.open_streams;
        let _: &u64 = &value.unanswered_requests;
        let _: &u64 = &value.undelivered_messages;
        let _: &u64 = &value.unhandled_messages;
    }
}

implement! {
    [Clone + Copy + Debug + Default + Eq + Send + Sync]
    Unfinished
}
