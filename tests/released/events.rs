//! Events and queries.

mod answers {
    use crate::*;

    fn report(this: &Answers) -> QueryReport {
        Answers::report(this)
    }

    fn recv_timeout(
        this: &Answers,
        timeout: Duration,
    ) -> Result<(NodeId, Vec<u8>), RecvTimeoutError> {
        Answers::recv_timeout(this, timeout)
    }
}

mod event {
    use crate::*;

    fn shape(value: &Event) {
        let _: &u64 = &value.seq;
        let _: &SystemTime = &value.at;
        let _: &EventKind = &value.kind;
    }
}

mod event_error {
    use crate::*;

    fn shape() {
        let _ = EventError::InvalidName(any::<String>());
        let _ = EventError::TooLarge {
            bytes: any::<usize>(),
            max: any::<usize>(),
        };
        let _ = EventError::FilterTooLarge {
            bytes: any::<usize>(),
            max: any::<usize>(),
        };
        let _ = EventError::InvalidTimeout(any::<Duration>());
        let _ = EventError::QueueFull(any::<usize>());
        let _ = EventError::TooManyQueries(any::<usize>());
        let _ = EventError::System(any::<String>());
        let _ = EventError::Timeout(any::<Duration>());
        let _ = EventError::Left;
        let _ = EventError::Stopped;
    }
}

mod event_kind {
    use crate::*;

    fn name(this: &EventKind) -> &'static str {
        EventKind::name(this)
    }

    fn node(this: &EventKind) -> Option<&NodeId> {
        EventKind::node(this)
    }

    fn reason(this: &EventKind) -> Option<&str> {
        EventKind::reason(this)
    }

    fn shape() {
        let _ = EventKind::Ready;
        let _ = EventKind::MemberUp {
            node: any::<NodeId>(),
        };
        let _ = EventKind::MemberSuspect {
            node: any::<NodeId>(),
            reason: any::<String>(),
        };
        let _ = EventKind::MemberAlive {
            node: any::<NodeId>(),
        };
        let _ = EventKind::MemberDead {
            node: any::<NodeId>(),
            reason: any::<String>(),
        };
        let _ = EventKind::MemberLeft {
            node: any::<NodeId>(),
            reason: any::<String>(),
        };
        let _ = EventKind::MemberUpdated {
            node: any::<NodeId>(),
        };
        let _ = EventKind::Connected {
            node: any::<NodeId>(),
        };
        let _ = EventKind::Disconnected {
            node: any::<NodeId>(),
            reason: any::<String>(),
            unacknowledged: any::<u64>(),
        };
        let _ = EventKind::Unacknowledged {
            node: any::<NodeId>(),
            messages: any::<u64>(),
        };
        let _ = EventKind::MessagesMissed {
            node: any::<NodeId>(),
            reason: any::<String>(),
        };
        let _ = EventKind::Lagged {
            missed: any::<u64>(),
        };
        let _ = EventKind::TooManySubscribers;
        let _ = EventKind::UserEvent {
            from: any::<NodeId>(),
            name: any::<String>(),
            payload: any::<Vec<u8>>(),
            lamport: any::<u64>(),
        };
        let _ = EventKind::Leaving;
        let _ = EventKind::StreamsLost {
            node: any::<NodeId>(),
            app: any::<String>(),
            streams: any::<u64>(),
            reason: any::<String>(),
        };
    }
}

mod events {
    use crate::*;

    fn receiver(this: &Events) -> &Receiver<Event> {
        Events::receiver(this)
    }
}

mod query {
    use crate::*;

    fn shape(value: &Query) {
        let _: &NodeId = &value.from;
        let _: &String = &value.name;
        let _: &Vec<u8> = &value.payload;
        let _: &u64 = &value.lamport;
    }
}

mod query_filter {
    use crate::*;

    fn all() -> QueryFilter {
        QueryFilter::all()
    }

    fn node(this: QueryFilter, node: NodeId) -> QueryFilter {
        QueryFilter::node(this, node)
    }

    fn tag(this: QueryFilter, key: impl Into<String>, value: impl Into<String>) -> QueryFilter {
        QueryFilter::tag(this, key, value)
    }

    fn matches(this: &QueryFilter, node: &NodeId, tags: &BTreeMap<String, String>) -> bool {
        QueryFilter::matches(this, node, tags)
    }
}

mod query_report {
    use crate::*;

    fn shape(value: &QueryReport) {
        let _: &Vec<NodeId> = &value.answered;
        let _: &Vec<(NodeId, String)> = &value.refused;
        let _: &Vec<NodeId> = &value.missing;
    }
}

mod query_responder {
    use crate::*;

    fn deadline(this: &QueryResponder) -> Instant {
        QueryResponder::deadline(this)
    }

    fn reply(this: QueryResponder, outcome: Result<Vec<u8>, String>) {
        QueryResponder::reply(this, outcome)
    }
}
