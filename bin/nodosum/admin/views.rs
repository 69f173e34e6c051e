//! When a client that follows the members or the shared state gets its next view.

use std::time::Duration;

use nodosum::Incomplete;

/// How long a follower waits for its first complete view. After that, it gets what the node has. It
/// acts on that view, and so waits longer than a person does.
pub(super) const FOLLOWER_SYNC_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a follower's next view waits if it has become incomplete. That passes within a few
/// round trips when a member joins, restarts or dies.
pub(super) const FLICKER_TIMEOUT: Duration = Duration::from_secs(1);

/// The shortest time between two views for one client. It bounds the work that a storm of changes
/// causes.
pub(super) const MIN_VIEW_INTERVAL: Duration = Duration::from_millis(10);

/// Returns why a view is incomplete. An earlier reason keeps its words, because new ones would make
/// a new view.
pub(super) fn in_steady_words(earlier: Option<String>, now: Option<Incomplete>) -> Option<String> {
    let why = now?;
    Some(earlier.unwrap_or_else(|| why.to_string()))
}
