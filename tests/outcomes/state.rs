//! The states in which the calls are made. Each has a cluster of its own, with a caller, its peer,
//! and a healthy third node.

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum State {
    Healthy,
    WithoutApplication,
    FullInbox,
    StoppingWithRequest,
    StoppingWithMessage,
    StoppingWithStream,
    Left,
    Paused,
    JustCrashed,
    Dead,
    Restarted,
    Denied,
    Unconnected,
    CallerNotJoined,
    CallerCutOff,
    CallerStopping,
    CallerLeft,
    // How a stopping program takes its work. Only the rows of `stops/` have these.
    InHandler,
    InThread,
    InMain,
    InMainAfterClose,
    InWorker,
}

const TAKERS: [(State, &str); 5] = [
    (State::InHandler, "a handler"),
    (State::InThread, "a thread"),
    (State::InMain, "main"),
    (State::InMainAfterClose, "main, after close"),
    (State::InWorker, "a worker"),
];

const NAMES: [(State, &str); 17] = [
    (State::Healthy, "healthy"),
    (State::WithoutApplication, "without the application"),
    (State::FullInbox, "full inbox"),
    (State::StoppingWithRequest, "stopping with a request"),
    (State::StoppingWithMessage, "stopping with a message"),
    (State::StoppingWithStream, "stopping with a stream"),
    (State::Left, "left"),
    (State::Paused, "paused"),
    (State::JustCrashed, "just crashed"),
    (State::Dead, "dead"),
    (State::Restarted, "restarted"),
    (State::Denied, "denied"),
    (State::Unconnected, "unconnected"),
    (State::CallerNotJoined, "caller not yet joined"),
    (State::CallerCutOff, "caller cut off"),
    (State::CallerStopping, "caller stopping"),
    (State::CallerLeft, "caller left"),
];

/// Who is who among the nodes `n1`, `n2` and so on.
#[derive(Clone, Copy)]
pub(crate) struct Roles {
    pub(crate) nodes: usize,
    pub(crate) max_connections: usize,
    pub(crate) caller: &'static str,
    pub(crate) peer: &'static str,
    pub(crate) third: &'static str,
    pub(crate) voters: [&'static str; 3],
}

impl State {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        NAMES.iter().map(|(state, _)| *state)
    }

    pub(crate) fn named(name: &str) -> Self {
        NAMES
            .iter()
            .chain(&TAKERS)
            .map(|(state, _)| *state)
            .find(|state| state.name() == name)
            .unwrap_or_else(|| panic!("there is no state {name:?}"))
    }

    pub(crate) fn name(self) -> &'static str {
        let (_, name) = NAMES
            .iter()
            .chain(&TAKERS)
            .find(|(state, _)| *state == self)
            .unwrap();
        name
    }

    pub(crate) fn roles(self) -> Roles {
        let usual = Roles {
            nodes: 3,
            max_connections: 8,
            caller: "n3",
            peer: "n2",
            third: "n1",
            voters: ["n1", "n2", "n3"],
        };
        if self != Self::Unconnected {
            return usual;
        }

        // These two are no neighbours on the hash ring, and neither is a seed or a voter.
        Roles {
            nodes: 5,
            max_connections: 3,
            caller: "n5",
            peer: "n4",
            ..usual
        }
    }

    /// Returns true if the state begins with a verdict of the failure detector. All others get a
    /// slow detector, so that no verdict falls among the calls.
    pub(crate) fn needs_verdict(self) -> bool {
        matches!(self, Self::Dead | Self::CallerCutOff)
    }

    /// Returns true if the peer takes no new work, and the caller knows that or is told so.
    pub(crate) fn is_refusal(self) -> bool {
        matches!(
            self,
            Self::WithoutApplication
                | Self::StoppingWithRequest
                | Self::StoppingWithMessage
                | Self::StoppingWithStream
                | Self::Left
                | Self::Denied
        )
    }
}
