//! The requests that concern the process around a node, and their replies. The rules of
//! [`replies`](super::replies) hold here too.

use std::time::Duration;

use nodosum::NodeId;
use serde::{Deserialize, Serialize};

use crate::{args::flags::Setting, limits::Limits, print::Failure};

/// What the server needs from the process that runs its node.
pub(crate) trait Process: Sync {
    /// Returns `None` if the process has no logger.
    fn log_filter(&self, node: &NodeId) -> Option<LogFilter>;

    /// Overrides the configured filter, for `duration` or for good. `None` restores it.
    fn set_log_filter(&self, filter: Option<String>, duration: Option<Duration>);

    fn settings(&self) -> InUse;

    /// Returns the lines of the deny-list that are in force.
    fn deny_list(&self) -> Vec<String>;

    fn reload(&self, timeout: Duration) -> Result<Reloaded, Failure>;
}

/// The answer to `nodosum log`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LogFilter {
    pub(crate) schema: u32,
    pub(crate) node: NodeId,
    pub(crate) filter: String,
    pub(crate) configured: String,
    /// When the process returns to `configured`. `None` if `filter` has no time limit.
    pub(crate) until: Option<String>,
}

/// What a running node reports about its settings.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct InUse {
    pub(crate) settings: Vec<Setting>,
    /// The limits that the system sets for the node.
    pub(crate) limits: Limits,
    /// Why the node has refused changed files.
    pub(crate) reload_errors: Vec<String>,
    pub(crate) concerns: Vec<Concern>,
}

/// Something that a person should change, although the node runs with it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Concern {
    /// What `doctor` calls the check.
    pub(crate) subject: String,
    pub(crate) message: String,
    pub(crate) hint: String,
    /// True if a setting has no effect, so that `config check` fails.
    pub(crate) is_mistake: bool,
}

impl Concern {
    pub(crate) fn new(subject: &str, message: impl ToString, hint: impl Into<String>) -> Self {
        Self {
            subject: subject.to_owned(),
            message: message.to_string(),
            hint: hint.into(),
            is_mistake: false,
        }
    }
}

/// The result of a reload.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Reloaded {
    /// Why each part that the node has refused stays as it was.
    pub(crate) refused: Vec<String>,
    /// The changed settings that only a restart applies.
    pub(crate) need_restart: Vec<String>,
}
