//! The steps of a script.

use std::time::Duration;

use crate::sim::network::Hosts;

/// One step of a script. Its times count from the start of the run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Act {
    pub(crate) at: Duration,
    /// `None` if the act takes no time, or never ends.
    pub(crate) until: Option<Duration>,
    pub(crate) kind: Kind,
}

/// What an act does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Kind {
    Start {
        node: usize,
        via: Hosts,
    },
    /// Kills the process, and starts it again when the act ends.
    Crash {
        node: usize,
        memory: Memory,
        /// Whether the node has another address after the restart.
        moved: bool,
        /// Whether the whole host is gone, so that nothing answers.
        host: bool,
    },
    /// Lets the node leave the cluster, and starts it again when the act ends.
    Leave {
        node: usize,
        memory: Memory,
    },
    /// Lets the node close its connections without leaving, and starts it again when the act ends.
    Stop {
        node: usize,
        memory: Memory,
    },
    /// Sets the role of the node's later processes.
    Role {
        node: usize,
        role: Role,
    },
    /// Starts a second process of the node. The first one leaves when the act ends.
    Overlap {
        node: usize,
    },
    /// Freezes the process. Everything that arrives must wait.
    Pause {
        node: usize,
    },
    /// Suspends the host. Its clock stands still, and the datagrams that arrive are lost.
    Sleep {
        node: usize,
    },
    /// Freezes only the thread that makes the node's decisions. Its connections continue.
    Stall {
        node: usize,
    },
    /// Freezes the process for `still` and lets it run for `run`, again and again.
    Stress {
        node: usize,
        still: Duration,
        run: Duration,
    },
    /// Simulates a host with too little CPU time: the node runs only for a moment after each
    /// `still`. Even then, nobody may declare a healthy member dead.
    Busy {
        node: usize,
        still: Duration,
    },
    /// Affects what the nodes in `from` send to those in `to`.
    Link {
        from: Hosts,
        to: Hosts,
        fault: LinkFault,
    },
    /// Affects a share of all datagrams.
    Noise {
        noise: Noise,
        percent: u64,
    },
    /// Simulates full send queues. The node loses some datagrams and syncs, and must close some
    /// connections.
    Full {
        node: usize,
        percent: u64,
    },
    /// Makes signing fail.
    Unsigned {
        node: usize,
    },
    /// Breaks all connections between two nodes.
    Sever {
        a: usize,
        b: usize,
    },
    /// Lets a node ask once for new connections, as it does when their keys wear out. Only written
    /// scripts have this act.
    Wear {
        node: usize,
    },
    /// Tells a running node to join again.
    Join {
        node: usize,
        via: Hosts,
    },
    Tags {
        node: usize,
        value: u64,
    },
    /// Lets the application send `count` events of `bytes` bytes at the same time.
    Emit {
        node: usize,
        count: u64,
        bytes: usize,
    },
    ForceLeave {
        by: usize,
        node: usize,
    },
    /// Makes looking up host names fail.
    NoNames,
    Hostile(Hostility),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Member,
    Guest,
}

/// Whether a restarted node still has its saved state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Memory {
    Kept,
    Lost,
    /// The node reads an older saved state. So its new incarnation can be lower than before the
    /// restart.
    Old,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LinkFault {
    Block,
    /// Holds back all datagrams, and delivers them together when the act ends.
    Clog,
    Loss {
        percent: u64,
    },
    Delay {
        mean: Duration,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Noise {
    Duplicate,
    Reorder,
    Corrupt,
}

/// The kind of an attacker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hostility {
    /// Has no key. It sends random bytes and repeats recorded datagrams.
    Outsider,
    /// Has the gossip key. It can send unsigned statements in the name of any member.
    KeyHolder,
    /// Is the node with this index, so it has a valid certificate. It signs false statements in its
    /// own name and sends false member lists.
    Insider(usize),
}

impl Act {
    /// Returns an act that takes no time, or never ends.
    pub(super) fn without_end(at: Duration, kind: Kind) -> Self {
        Self {
            at,
            until: None,
            kind,
        }
    }

    /// Returns false if the act would not end after it begins. Such an act cannot be played,
    /// because the clock shuffles events that have the same time.
    pub(super) fn is_playable(&self) -> bool {
        !self.kind.lasts() || self.until.is_none_or(|until| until > self.at)
    }

    pub(super) fn starts_first_node(&self) -> bool {
        matches!(&self.kind, Kind::Start { node: 0, via } if via.contains(0))
    }
}

impl Kind {
    /// Returns the name under which the act is counted.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Start { .. } => "start",
            Self::Crash { host: true, .. } => "crash_host",
            Self::Crash { moved: true, .. } => "crash_moved",
            Self::Crash { .. } => "crash",
            Self::Leave { .. } => "leave",
            Self::Stop { .. } => "stop",
            Self::Role { .. } => "role",
            Self::Overlap { .. } => "overlap",
            Self::Pause { .. } => "pause",
            Self::Sleep { .. } => "sleep",
            Self::Stall { .. } => "stall",
            Self::Stress { .. } => "stress",
            Self::Busy { .. } => "busy",

            Self::Link { fault, .. } => match fault {
                LinkFault::Block => "block",
                LinkFault::Clog => "clog",
                LinkFault::Loss { .. } => "loss",
                LinkFault::Delay { .. } => "delay",
            },
            Self::Noise { noise, .. } => noise.name(),

            Self::Full { .. } => "full_queue",
            Self::Unsigned { .. } => "unsigned",
            Self::Sever { .. } => "sever",
            Self::Wear { .. } => "wear",
            Self::Join { .. } => "double_join",
            Self::Tags { .. } => "tags",
            Self::Emit { .. } => "emit",
            Self::ForceLeave { .. } => "force_leave",
            Self::NoNames => "no_names",
            Self::Hostile(Hostility::Outsider) => "outsider",
            Self::Hostile(Hostility::KeyHolder) => "key_holder",
            Self::Hostile(Hostility::Insider(_)) => "insider",
        }
    }

    /// Returns whether the act affects no node.
    pub(super) fn is_empty(&self) -> bool {
        matches!(self, Self::Link { from, to, .. } if from.is_empty() || to.is_empty())
    }

    /// Returns whether the act is about this node in particular. For a fault of links, the node
    /// must be alone on one side.
    pub(super) fn concerns(&self, node: usize) -> bool {
        match self {
            Self::Crash { node: other, .. }
            | Self::Leave { node: other, .. }
            | Self::Stop { node: other, .. }
            | Self::Start { node: other, .. }
            | Self::Role { node: other, .. }
            | Self::Overlap { node: other }
            | Self::Pause { node: other }
            | Self::Sleep { node: other }
            | Self::Stall { node: other }
            | Self::Stress { node: other, .. }
            | Self::Busy { node: other, .. }
            | Self::Full { node: other, .. }
            | Self::Unsigned { node: other }
            | Self::Wear { node: other }
            | Self::Join { node: other, .. }
            | Self::Tags { node: other, .. }
            | Self::Emit { node: other, .. }
            | Self::Hostile(Hostility::Insider(other)) => *other == node,

            Self::Sever { a, b } => *a == node || *b == node,
            Self::ForceLeave { by, node: other } => *by == node || *other == node,
            Self::Link { from, to, .. } => [from, to]
                .iter()
                .any(|side| side.len() == 1 && side.contains(node)),
            Self::Noise { .. }
            | Self::NoNames
            | Self::Hostile(Hostility::Outsider | Hostility::KeyHolder) => false,
        }
    }

    /// Returns whether the act disturbs this node or its connections. Returns false for attackers,
    /// because an attacker must not be able to disturb a node.
    pub(crate) fn disturbs(&self, node: usize) -> bool {
        match self {
            Self::Link { from, to, .. } => from.contains(node) || to.contains(node),
            Self::Noise { .. } => true,
            Self::NoNames
            | Self::Hostile(_)
            | Self::Role { .. }
            | Self::Tags { .. }
            | Self::Emit { .. }
            | Self::Wear { .. }
            | Self::Join { .. } => false,
            Self::Start { .. }
            | Self::Crash { .. }
            | Self::Leave { .. }
            | Self::Stop { .. }
            | Self::Overlap { .. }
            | Self::Pause { .. }
            | Self::Sleep { .. }
            | Self::Stall { .. }
            | Self::Stress { .. }
            | Self::Busy { .. }
            | Self::Full { .. }
            | Self::Unsigned { .. }
            | Self::Sever { .. }
            | Self::ForceLeave { .. } => self.concerns(node),
        }
    }

    /// Returns whether the act takes time, so that it needs an end.
    pub(crate) fn lasts(&self) -> bool {
        !matches!(
            self,
            Self::Start { .. }
                | Self::Role { .. }
                | Self::Sever { .. }
                | Self::Wear { .. }
                | Self::Join { .. }
                | Self::Tags { .. }
                | Self::Emit { .. }
                | Self::ForceLeave { .. }
        )
    }
}

impl Noise {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Duplicate => "duplicate",
            Self::Reorder => "reorder",
            Self::Corrupt => "corrupt",
        }
    }
}
