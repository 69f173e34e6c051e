//! The commands of the program. `PEER` stands for the peer's name, `ADDRESS` for its address, and
//! `T` for the timeout. The payload `WORK` becomes the command's line, which the peer notes when it
//! runs the work.

use crate::table::Claim;

/// What a cell says beside the exit code.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shows {
    Nothing,
    /// Whether the output names the peer.
    Peer,
    /// The second column of the peer's row.
    Status,
    /// Whether the last line names the peer. The command never exits by itself.
    LastView,
}

pub(crate) type Line = (&'static str, Shows);

/// These come first, because other commands make connections.
pub(crate) const LISTS: &[Line] = &[
    ("conns --status established", Shows::Peer),
    ("members", Shows::Status),
    ("members --app work", Shows::Peer),
    ("owners key --count 9", Shows::Peer),
];

/// These run at the same time.
pub(crate) const OTHERS: &[Line] = &[
    ("watch", Shows::LastView),
    ("watch --state held", Shows::LastView),
    ("broadcast --app news --timeout T WORK", Shows::Nothing),
    ("send --to PEER --app mail --timeout T WORK", Shows::Nothing),
    (
        "request --to PEER --app work --timeout T WORK",
        Shows::Nothing,
    ),
    (
        "query --app work --node PEER --timeout T WORK",
        Shows::Nothing,
    ),
    ("query --app echo --timeout T", Shows::Nothing),
    ("query --app echo --strict --timeout T", Shows::Nothing),
    ("event work WORK", Shows::Nothing),
    ("ping PEER --timeout T", Shows::Nothing),
    ("join ADDRESS --timeout T", Shows::Nothing),
    ("keys rotate --timeout T", Shows::Nothing),
    (
        "tls status --round 1 --to ca/ca.pem --timeout T",
        Shows::Nothing,
    ),
    ("leases", Shows::Nothing),
    ("lock job --timeout T -- true", Shows::Nothing),
    ("state get plain --node PEER", Shows::Nothing),
    ("state set key value --wait T", Shows::Nothing),
    ("wait --connected 2 --timeout T", Shows::Nothing),
    ("wait --in-contact --timeout T", Shows::Nothing),
    ("wait --joined --quorum --timeout T", Shows::Nothing),
    ("wait --members 3 --timeout T", Shows::Nothing),
    ("wait --voting --timeout T", Shows::Nothing),
];

/// These change the cluster, so they run in turn at the end.
pub(crate) const LAST: &[Line] = &[
    ("force-leave PEER", Shows::Nothing),
    ("leave --timeout 1s", Shows::Nothing),
];

/// What a command has left behind.
pub(crate) struct Ended {
    /// `None` if it was still running.
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Ended {
    pub(crate) fn result(&self, shows: Shows, peer: &str) -> String {
        let exit = match self.code {
            Some(code) => format!("exit {code}"),
            None => "running".to_owned(),
        };
        let detail = match shows {
            Shows::Nothing => return exit,
            Shows::Peer => mention(&self.stdout, peer),
            Shows::Status => self
                .stdout
                .lines()
                .find_map(|row| row.strip_prefix(peer)?.split_whitespace().next())
                .unwrap_or("absent"),
            Shows::LastView => match self.stdout.lines().last() {
                Some(view) => mention(view, peer),
                None => "no view",
            },
        };
        format!("{exit}, {detail}")
    }

    pub(crate) fn claim(&self, line: &str, peer: &str) -> Claim {
        if !line.contains("WORK") && !line.starts_with("query") {
            return Claim::NoWork;
        }

        let refusal = format!("no connection to {peer}");
        if self.stdout.contains(&refusal) || self.stderr.contains(&refusal) {
            return Claim::DidNotRun;
        }

        let is_for_peer = line.contains("PEER") || self.stdout.contains(peer);
        if self.code == Some(0) && is_for_peer && line.contains("WORK") {
            return Claim::Accepted;
        }
        Claim::Unsure
    }
}

fn mention(text: &str, peer: &str) -> &'static str {
    if text.contains(peer) {
        "named"
    } else {
        "absent"
    }
}
