//! Takes the place of `nodosum lock` on other systems than Linux. There, nothing could find and end
//! all processes of a job before its lease expires.

use crate::{
    admin::protocol::Lineage,
    args::Lock,
    print::{Exit, Failure},
};

/// There are no helper processes.
pub(crate) enum HelperKind {}

impl HelperKind {
    pub(crate) fn of_this_process() -> Option<Self> {
        None
    }
}

/// There is no `/proc` to ask.
pub(in crate::node_commands) fn lineage() -> Lineage {
    Lineage::default()
}

pub(crate) fn run(_args: &Lock) -> Result<Exit, Failure> {
    Err(Failure::failed("'nodosum lock' needs Linux"))
}

pub(crate) fn run_helper(kind: HelperKind) -> Result<Exit, Failure> {
    match kind {}
}
