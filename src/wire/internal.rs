//! The names of the applications that belong to the library. Programs cannot register them.

/// An application of the library.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InternalApp {
    /// Receives the answers to queries.
    Queries,
    /// Issues certificates. Only issuers have it.
    Certificates,
    /// Reports a node's certificate and CAs, and takes requests to renew.
    Trust,
    /// Answers requests for round-trip times.
    Rtts,
    /// Tells a writer of shared state which of its versions has arrived.
    Versions,
    /// Carries the messages about leases.
    Leases,
    /// Carries streams between guests through a member, and tells a guest whom it can reach.
    Relay,
}

impl InternalApp {
    const ALL: [Self; 7] = [
        Self::Queries,
        Self::Certificates,
        Self::Trust,
        Self::Rtts,
        Self::Versions,
        Self::Leases,
        Self::Relay,
    ];

    /// Returns `None` for the name of a program's application.
    pub(crate) fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|app| app.name() == name)
    }

    /// Returns true if the traffic is a program's own work, which must neither wait for the
    /// handshakes of other peers nor hold them up. The other applications ask rare questions, and
    /// often ask all peers.
    pub(crate) fn needs_own_thread(self) -> bool {
        match self {
            Self::Leases | Self::Relay => true,
            Self::Queries | Self::Certificates | Self::Trust | Self::Rtts | Self::Versions => false,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Queries => "nodosum.query",
            Self::Certificates => "nodosum.certificates",
            Self::Trust => "nodosum.trust",
            Self::Rtts => "nodosum.rtts",
            Self::Versions => "nodosum.receipts",
            Self::Leases => super::framing::LEASES_APP,
            Self::Relay => "nodosum.relay",
        }
    }
}
