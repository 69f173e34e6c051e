//! The other guests that a guest with the grant `reach` sees.

use std::time::Duration;

use nodosum::{MemberInfo, Node, RequestError};

/// How long the members may take to name them. That is a round trip, unless a member is silent.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns true if the grants of a node have a `reach`. A guest with an ordinary certificate can
/// reach all others, but lists none, because it cannot be told which of them matter.
pub(crate) fn has_reach<'a>(grants: impl IntoIterator<Item = &'a str>) -> bool {
    grants.into_iter().any(|grant| grant.starts_with("reach:"))
}

/// Returns true if this node has a grant with which it lists other guests.
pub(super) fn lists_guests(node: &Node) -> bool {
    let grants = node.member(node.id()).and_then(|own| own.grants);
    grants.is_some_and(|it| has_reach(it.iter()))
}

/// Asks the members, unless the node has no such grant.
pub(super) fn guests(node: &Node) -> Result<Vec<MemberInfo>, RequestError> {
    if !lists_guests(node) {
        return Ok(Vec::new());
    }
    node.reachable_guests(LIST_TIMEOUT)
}

/// Returns those of [`guests`] that can take a stream now, as far as any member answers.
pub(super) fn hosts(node: &Node) -> Vec<MemberInfo> {
    let mut hosts = guests(node).unwrap_or_default();
    hosts.retain(MemberInfo::can_take_work);
    hosts
}
