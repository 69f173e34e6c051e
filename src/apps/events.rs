//! The events that a node reports, such as changes of its members and connections.

use std::{fmt, time::SystemTime};

use crate::{names::NodeId, observe::words::Length};

/// An event that a subscriber receives.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Event {
    /// The number of the event. Each subscriber has its own numbers, which start at 1 and have no
    /// gaps.
    pub seq: u64,
    /// The time at which the node reported the event.
    pub at: SystemTime,
    /// What has happened.
    pub kind: EventKind,
}

/// The kind of an event.
///
/// For each member, the first event is `MemberUp`. After it, there can be any number of
/// `MemberSuspect`, `MemberAlive` and `MemberUpdated` events. When the member is gone, the node
/// reports `MemberDead` or `MemberLeft`. It can also report both, in that order, for example if an
/// operator forces a dead member to leave. If the member comes back, there is a new `MemberUp`.
///
/// For each peer, `Connected` and `Disconnected` alternate. If a new connection to the peer
/// replaces the old one, the node reports neither of these two events. A quick restart of the peer
/// can be such a replacement. `MemberUpdated` then reports the restart, and the member has a new
/// [`boot`](crate::MemberInfo::boot) id.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum EventKind {
    /// The node has started and has tried to join the cluster; see
    /// [`Ready::Started`](crate::Ready::Started).
    Ready,
    /// A new member has joined the cluster, or a former member has come back.
    MemberUp {
        /// The member.
        node: NodeId,
    },
    /// A member did not answer the probes of this node or of another member, so the member may be
    /// dead. It now has some time to prove that it is alive.
    MemberSuspect {
        /// The member.
        node: NodeId,
        /// For example `suspected by n1`, where `n1` is the member that began the suspicion.
        reason: String,
    },
    /// A suspected member has proved that it is alive.
    MemberAlive {
        /// The member.
        node: NodeId,
    },
    /// A suspected member did not prove in time that it is alive.
    MemberDead {
        /// The member.
        node: NodeId,
        /// For example `suspected by n1 and not refuted in time`.
        reason: String,
    },
    /// A member has left the cluster on purpose, or another member has forced it to leave. This
    /// node also reports this event if it no longer accepts the member's certificate.
    ///
    /// For a [guest](crate::Builder::guest), it comes whenever the connection ends, even after a
    /// crash.
    MemberLeft {
        /// The member.
        node: NodeId,
        /// For example `left`, `forced out by n1` or `certificate denied`.
        reason: String,
    },
    /// The data that a member publishes about itself has changed. For example, the member has
    /// restarted, has new tags, or has begun to [stop](crate::MemberInfo::stopping). The leave of a
    /// member that stops quickly can overtake that news.
    MemberUpdated {
        /// The member.
        node: NodeId,
    },
    /// This node is now connected to a peer.
    Connected {
        /// The peer.
        node: NodeId,
    },
    /// This node is no longer connected to a peer.
    Disconnected {
        /// The peer.
        node: NodeId,
        /// The reason why the connection ended.
        reason: String,
        /// The number of messages that were sent on this connection, but that the peer has not
        /// acknowledged. The peer does not learn this number, but gets
        /// [`MessagesMissed`](Self::MessagesMissed).
        unacknowledged: u64,
    },
    /// A connection to a peer has ended with unacknowledged messages, while another connection to
    /// that peer remains. If the last connection ends, [`Disconnected`](Self::Disconnected) reports
    /// the number of such messages instead.
    Unacknowledged {
        /// The peer.
        node: NodeId,
        /// The number of messages that the peer has not acknowledged.
        messages: u64,
    },
    /// Messages from a peer to this node may be missing. Either a connection has ended while
    /// messages may have been in flight, or the peer had considered this node dead and has left it
    /// out. If the two nodes keep each other up to date by messages, they must resynchronise, in
    /// both directions.
    ///
    /// This event alone is not enough for that. It often comes while the peer is still unreachable,
    /// and does not come again when the peer is back. A node that has restarted gets none.
    /// `docs/TOPICS.md` shows how a receiver catches up.
    ///
    /// The event can come after the first messages of a new connection, and can come more than once
    /// for one outage. An evicted or replaced connection that has finished its work causes none.
    ///
    /// A peer reports that it had considered this node dead when the two are connected again. In a
    /// large cluster, only a few peers do so at once. So take that reason as a sign that any member
    /// may have left this node out.
    MessagesMissed {
        /// The peer.
        node: NodeId,
        /// For example `it had considered this node dead`, or `a connection ended: …`.
        reason: String,
    },
    /// Streams on which this node has written did not arrive whole, or may not have. The peer has
    /// refused them, or their connection has ended before the peer had read them. So a program that
    /// has already dropped its [`Stream`](crate::Stream) learns of it too.
    ///
    /// The event does not say which streams they were. Use
    /// [`finish_confirmed`](crate::Stream::finish_confirmed) to know that for each. A stream from
    /// this node to itself causes this event only if no application takes it.
    StreamsLost {
        /// The peer.
        node: NodeId,
        /// The name of the application.
        app: String,
        /// The number of streams. Losses within a second can share one event.
        streams: u64,
        /// The text of their [`StreamError`](crate::StreamError).
        reason: String,
    },
    /// This subscriber reads too slowly, so the node has dropped some events. To get the current
    /// state, call [`Node::members`](crate::Node::members) and [`Node::peers`](crate::Node::peers).
    Lagged {
        /// The number of dropped events that no earlier `Lagged` has reported. The node may have
        /// dropped more since it queued this `Lagged`. The next `Lagged` reports those.
        missed: u64,
    },
    /// The node already has 256 subscribers, so this subscription gets no events and ends.
    TooManySubscribers,
    /// An application has sent an event to all nodes with
    /// [`Node::emit_event`](crate::Node::emit_event). The event can come from any node, including
    /// this node. The sender has signed the event. Each subscriber gets the event at most once.
    UserEvent {
        /// The node that has sent the event.
        from: NodeId,
        /// The name of the event.
        name: String,
        /// The payload of the event.
        payload: Vec<u8>,
        /// The Lamport time of the event: a number that shows the order of events. It is higher
        /// than the Lamport times of all events that the sender knew before, unless one of those
        /// times was implausibly high.
        lamport: u64,
    },
    /// This node has begun to stop. It finishes its work, and then leaves the cluster. End
    /// long-lived streams now.
    Leaving,
}

// A derived implementation would print the payload of a user event.
impl fmt::Debug for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ready => f.write_str("Ready"),
            Self::MemberUp { node } => f.debug_struct("MemberUp").field("node", node).finish(),
            Self::MemberSuspect { node, reason } => f
                .debug_struct("MemberSuspect")
                .field("node", node)
                .field("reason", reason)
                .finish(),
            Self::MemberAlive { node } => {
                f.debug_struct("MemberAlive").field("node", node).finish()
            }
            Self::MemberDead { node, reason } => f
                .debug_struct("MemberDead")
                .field("node", node)
                .field("reason", reason)
                .finish(),
            Self::MemberLeft { node, reason } => f
                .debug_struct("MemberLeft")
                .field("node", node)
                .field("reason", reason)
                .finish(),
            Self::MemberUpdated { node } => {
                f.debug_struct("MemberUpdated").field("node", node).finish()
            }
            Self::Connected { node } => f.debug_struct("Connected").field("node", node).finish(),
            Self::Disconnected {
                node,
                reason,
                unacknowledged,
            } => f
                .debug_struct("Disconnected")
                .field("node", node)
                .field("reason", reason)
                .field("unacknowledged", unacknowledged)
                .finish(),
            Self::Unacknowledged { node, messages } => f
                .debug_struct("Unacknowledged")
                .field("node", node)
                .field("messages", messages)
                .finish(),
            Self::MessagesMissed { node, reason } => f
                .debug_struct("MessagesMissed")
                .field("node", node)
                .field("reason", reason)
                .finish(),
            Self::StreamsLost {
                node,
                app,
                streams,
                reason,
            } => f
                .debug_struct("StreamsLost")
                .field("node", node)
                .field("app", app)
                .field("streams", streams)
                .field("reason", reason)
                .finish(),
            Self::Lagged { missed } => f.debug_struct("Lagged").field("missed", missed).finish(),
            Self::TooManySubscribers => f.write_str("TooManySubscribers"),
            Self::UserEvent {
                from,
                name,
                payload,
                lamport,
            } => f
                .debug_struct("UserEvent")
                .field("from", from)
                .field("name", name)
                .field("payload", &Length(payload))
                .field("lamport", lamport)
                .finish(),
            Self::Leaving => f.write_str("Leaving"),
        }
    }
}

impl EventKind {
    /// Returns the name of the event in JSON and in logs, for example `member_up`.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::MemberUp { .. } => "member_up",
            Self::MemberSuspect { .. } => "member_suspect",
            Self::MemberAlive { .. } => "member_alive",
            Self::MemberDead { .. } => "member_dead",
            Self::MemberLeft { .. } => "member_left",
            Self::MemberUpdated { .. } => "member_updated",
            Self::Connected { .. } => "connected",
            Self::Disconnected { .. } => "disconnected",
            Self::Unacknowledged { .. } => "unacknowledged",
            Self::MessagesMissed { .. } => "messages_missed",
            Self::StreamsLost { .. } => "streams_lost",
            Self::Lagged { .. } => "lagged",
            Self::TooManySubscribers => "too_many_subscribers",
            Self::UserEvent { .. } => "user_event",
            Self::Leaving => "leaving",
        }
    }

    /// Returns the node in the event: a member, a peer, or the sender of a user event. Returns
    /// `None` if the event contains no node.
    pub fn node(&self) -> Option<&NodeId> {
        match self {
            Self::MemberUp { node }
            | Self::MemberSuspect { node, .. }
            | Self::MemberAlive { node }
            | Self::MemberDead { node, .. }
            | Self::MemberLeft { node, .. }
            | Self::MemberUpdated { node }
            | Self::Connected { node }
            | Self::Disconnected { node, .. }
            | Self::Unacknowledged { node, .. }
            | Self::MessagesMissed { node, .. }
            | Self::StreamsLost { node, .. }
            | Self::UserEvent { from: node, .. } => Some(node),
            Self::Ready | Self::Lagged { .. } | Self::TooManySubscribers | Self::Leaving => None,
        }
    }

    /// Returns the `reason` of the event. Returns `None` if the event has no such field.
    pub fn reason(&self) -> Option<&str> {
        match self {
            Self::MemberSuspect { reason, .. }
            | Self::MemberDead { reason, .. }
            | Self::MemberLeft { reason, .. }
            | Self::MessagesMissed { reason, .. }
            | Self::StreamsLost { reason, .. }
            | Self::Disconnected { reason, .. } => Some(reason),
            Self::Ready
            | Self::MemberUp { .. }
            | Self::MemberAlive { .. }
            | Self::MemberUpdated { .. }
            | Self::Connected { .. }
            | Self::Unacknowledged { .. }
            | Self::Lagged { .. }
            | Self::TooManySubscribers
            | Self::UserEvent { .. }
            | Self::Leaving => None,
        }
    }
}
