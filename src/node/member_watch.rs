//! Follows the living members.
//!
//! A watch keeps the entries that it has last reported, each with its row of the snapshot. The
//! reactor replaces a row when it changes, so the watch copies and compares only the entries whose
//! rows are new.

use std::{collections::BTreeMap, fmt, mem, sync::Arc, time::Duration};

use crossbeam_channel::{Receiver, RecvError, RecvTimeoutError, TryRecvError};
use parking_lot::Mutex;

use super::{Node, batches};
use crate::{
    names::NodeId,
    observe::{
        contact::{Incomplete, NoContact},
        rows::MemberInfo,
    },
    snapshot::{MemberWatcherId, Row, Snapshot},
    sys::fork::{self, ParentReceiver},
};

/// One difference that a [`MemberWatch`] reports. `before` is always the entry that the same watch
/// has last reported for the member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberChange {
    /// The member is new to this watch, or is back after it was removed.
    Added(MemberInfo),
    /// The same process has another status, other tags, addresses or certificate, or has begun to
    /// stop.
    Updated {
        /// The last entry.
        before: MemberInfo,
        /// The present entry.
        after: MemberInfo,
    },
    /// A new process has the member's name, so whatever the old one kept in memory is gone.
    Restarted {
        /// The last entry of the old process.
        before: MemberInfo,
        /// The entry of the new process.
        after: MemberInfo,
    },
    /// The member is dead or has left.
    Removed {
        /// The last entry.
        before: MemberInfo,
        /// The present entry, whose status says which. `None` if the node lists the member no more.
        after: Option<MemberInfo>,
    },
}

impl MemberChange {
    /// Returns the name of the member.
    pub fn node(&self) -> &NodeId {
        match self {
            Self::Added(member)
            | Self::Updated { before: member, .. }
            | Self::Restarted { before: member, .. }
            | Self::Removed { before: member, .. } => &member.node,
        }
    }

    /// Returns the present entry of the member, or `None` if it was removed.
    pub fn living(&self) -> Option<&MemberInfo> {
        match self {
            Self::Added(after) | Self::Updated { after, .. } | Self::Restarted { after, .. } => {
                Some(after)
            }
            Self::Removed { .. } => None,
        }
    }
}

/// # Following the members
impl Node {
    /// Follows the members that are alive or suspect, including this node. The watch first reports
    /// those that there are, and then each change. Use it to keep a ring or a pool in step with the
    /// cluster: unlike [`events`](Self::events), it cannot lag.
    ///
    /// ```
    /// # use std::collections::BTreeMap;
    /// # use nodosum::{Identity, Node, Secret};
    /// # let secret = Secret::generate(&"shop".parse()?)?;
    /// # let node = Node::builder(Identity::from_secret(&secret, &"n1".parse()?)?).start()?;
    /// # node.wait_ready(nodosum::Ready::InContact, std::time::Duration::from_secs(30))?;
    /// let mut pool = BTreeMap::new();
    /// let members = node.watch_members();
    /// while let Ok(changes) = members.recv() {
    ///     for change in changes {
    ///         match change.living().filter(|member| member.can_take_work()) {
    ///             Some(member) => pool.insert(member.node.clone(), member.quic_addr),
    ///             None => pool.remove(change.node()),
    ///         };
    ///     }
    ///     if members.incomplete().is_none() {
    ///         println!("the pool is {pool:?}");
    ///     }
    /// #   assert_eq!(pool[node.id()], node.quic_addr());
    /// #   break;
    /// }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn watch_members(&self) -> MemberWatch {
        let snapshot = Arc::clone(&self.handle.shared.apps.here().snapshot);
        snapshot.ask_all();
        let (id, ready) = snapshot.subscribe_to_members();
        MemberWatch {
            snapshot,
            id,
            ready: ready.into(),
            has_guests: false,
            reported: Mutex::new(Reported {
                members: BTreeMap::new(),
                version: None,
                incomplete: Some(Incomplete::NoContact(NoContact::Joining)),
            }),
        }
    }
}

/// Follows the living members; see [`Node::watch_members`].
///
/// Each batch has all differences between the last batch and the present, at most one for each
/// member, ordered by name. A slow reader skips what has come and gone in between, but cannot
/// overflow a queue, and always ends at the present members. [`Node::owners`] already knows every
/// change that a batch has.
///
/// A node that is cut off sees all others die. So ask [`incomplete`](Self::incomplete) before you
/// move data or give work away. A batch also comes when the view becomes complete or incomplete,
/// and only then can it be empty.
///
/// An entry's `connected`, `on_demand`, `rtt`, `incarnation` and [`apps`](MemberInfo::apps) are
/// those of the moment at which it was reported. They make no change by themselves, and nor do the
/// addresses of a guest.
///
/// As an iterator, the watch waits for each batch, and ends when the node stops.
#[must_use = "dropping it ends the watch"]
pub struct MemberWatch {
    snapshot: Arc<Snapshot>,
    id: MemberWatcherId,
    ready: ParentReceiver<()>,
    has_guests: bool,
    reported: Mutex<Reported>,
}

struct Reported {
    members: BTreeMap<NodeId, Entry>,
    /// The version of the snapshot with which `members` was last compared.
    version: Option<u64>,
    incomplete: Option<Incomplete>,
}

struct Entry {
    /// The latest row that the watch has compared with `member`.
    row: Arc<Row>,
    member: MemberInfo,
}

impl MemberWatch {
    /// Also reports [guests](crate::Builder::guest). A watch leaves them out by default, because
    /// they own no keys, and not all nodes list them.
    ///
    /// ```
    /// # fn follow(node: &nodosum::Node) {
    /// for change in node.watch_members().with_guests().flatten() {
    ///     println!("{} is here: {}", change.node(), change.living().is_some());
    /// }
    /// # }
    /// ```
    pub fn with_guests(mut self) -> Self {
        self.has_guests = true;
        self.reported.get_mut().version = None;
        self
    }

    /// Returns why the members that this watch has reported may not be all, or `None` if they are.
    /// The answer is of the moment of the last call that looked for a batch.
    ///
    /// The view is complete if this node is in [contact](Node::contact) with its cluster, and
    /// misses no member that may still be alive.
    pub fn incomplete(&self) -> Option<Incomplete> {
        if fork::refuses() {
            return Some(Incomplete::NoContact(NoContact::Left));
        }
        self.reported.lock().incomplete.clone()
    }

    /// Waits for the next batch.
    ///
    /// # Errors
    ///
    /// [`RecvError`] if the node has stopped.
    pub fn recv(&self) -> Result<Vec<MemberChange>, RecvError> {
        batches::recv(&self.ready, || self.look())
    }

    /// Waits for the next batch, but not longer than `timeout`.
    ///
    /// # Errors
    ///
    /// `Timeout` if nothing has changed in time, and `Disconnected` if the node has stopped.
    pub fn recv_timeout(&self, timeout: Duration) -> Result<Vec<MemberChange>, RecvTimeoutError> {
        batches::recv_timeout(&self.ready, || self.look(), timeout)
    }

    /// Returns the next batch without waiting.
    ///
    /// # Errors
    ///
    /// `Empty` if nothing has changed, and `Disconnected` if the node has stopped too.
    pub fn try_recv(&self) -> Result<Vec<MemberChange>, TryRecvError> {
        batches::try_recv(&self.ready, || self.look())
    }

    /// Returns a channel for `crossbeam_channel::select!`. It is ready when there may be a batch,
    /// and when the node has stopped. Call [`try_recv`](Self::try_recv) then.
    pub fn receiver(&self) -> &Receiver<()> {
        &self.ready
    }

    fn look(&self) -> Option<Vec<MemberChange>> {
        let mut reported = self.reported.lock();
        let mut changes = Vec::new();
        let incomplete = self.snapshot.read_members(|| {
            let version = Some(self.snapshot.view_version());
            if version != reported.version {
                reported.version = version;
                changes = self.advance(&mut reported.members);
            }
        });

        let is_as_before =
            changes.is_empty() && incomplete.is_none() == reported.incomplete.is_none();
        reported.incomplete = incomplete;
        (!is_as_before).then_some(changes)
    }

    /// Brings `members` up to date, and returns the differences.
    fn advance(&self, members: &mut BTreeMap<NodeId, Entry>) -> Vec<MemberChange> {
        let rows = self.snapshot.rows();
        let mut changes = Vec::new();

        let is_gone = |node: &NodeId| rows.get(node).is_none_or(|row| !self.follows(row));
        for (node, entry) in members.extract_if(.., |node, _| is_gone(node)) {
            changes.push(MemberChange::Removed {
                before: entry.member,
                after: rows.get(&node).and_then(|row| self.describe(row)),
            });
        }

        for (node, row) in rows.iter().filter(|(_, row)| self.follows(row)) {
            let entry = members.get_mut(node);
            if entry.as_ref().is_some_and(|it| Arc::ptr_eq(&it.row, row)) {
                continue;
            }

            let row = Arc::clone(row);
            let member = self.describe(&row).expect("the watch follows only members");
            match entry {
                Some(entry) => changes.extend(entry.advance(row, member)),
                None => {
                    changes.push(MemberChange::Added(member.clone()));
                    members.insert(node.clone(), Entry { row, member });
                }
            }
        }

        changes.sort_by(|one, other| one.node().cmp(other.node()));
        changes
    }

    fn follows(&self, row: &Row) -> bool {
        row.member
            .as_ref()
            .is_some_and(|it| it.status.is_here() && (self.has_guests || !it.guest))
    }

    fn describe(&self, row: &Row) -> Option<MemberInfo> {
        let record = row.member.as_ref()?;
        let connection = self.snapshot.peer(&record.node);
        let mut member = self.snapshot.describe(row, connection.as_ref())?;
        // The connection may be that of an earlier process, and no new row would take its word
        // back.
        member.stopping = record.stopping;
        Some(member)
    }
}

impl Entry {
    fn advance(&mut self, row: Arc<Row>, after: MemberInfo) -> Option<MemberChange> {
        self.row = row;
        if !differs(&self.member, &after) {
            return None;
        }

        let before = mem::replace(&mut self.member, after.clone());
        if before.boot != after.boot {
            return Some(MemberChange::Restarted { before, after });
        }
        Some(MemberChange::Updated { before, after })
    }
}

/// Leaves out what belongs to the connection, and the incarnation, which also rises without news.
fn differs(before: &MemberInfo, after: &MemberInfo) -> bool {
    let has_moved = before.quic_addr != after.quic_addr || before.gossip_addr != after.gossip_addr;
    before.boot != after.boot
        || before.status != after.status
        || before.stopping != after.stopping
        || before.tags != after.tags
        || before.certificate != after.certificate
        || (has_moved && !after.guest)
}

impl Iterator for MemberWatch {
    type Item = Vec<MemberChange>;

    fn next(&mut self) -> Option<Self::Item> {
        self.recv().ok()
    }
}

impl fmt::Debug for MemberWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemberWatch").finish_non_exhaustive()
    }
}

impl Drop for MemberWatch {
    fn drop(&mut self) {
        if fork::is_child() {
            return;
        }
        self.snapshot.unsubscribe_from_members(self.id);
    }
}
