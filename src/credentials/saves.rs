//! Decides which of a node's files is written next, when a failed write is repeated, and when a
//! write is overdue.
//!
//! Only the newest content of each file waits. So a slow disk costs the memory of one copy, and
//! holds up nobody.

use std::{
    collections::BTreeMap,
    fmt,
    time::{Duration, Instant},
};

/// The pause after a failed write doubles between these limits.
const MIN_RETRY: Duration = Duration::from_secs(1);
const MAX_RETRY: Duration = Duration::from_secs(30);

/// A busy disk needs a few seconds for an `fsync`. One that needs this long probably hangs.
const OVERDUE_AFTER: Duration = Duration::from_secs(10);

/// The files that a running node writes, in the order in which it writes them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum File {
    /// The orders. A node may need them to trust the CA of its certificate.
    Orders,
    /// The renewed certificate.
    Certificate,
    /// The notes of [`Denials`](super::Denials).
    DeniedKeys,
    /// The notes of [`Verdicts`](super::Verdicts).
    DeniedMembers,
    /// The intermediate CAs of the members. A node needs them to verify its roster.
    Intermediates,
    /// The members.
    Roster,
    /// What a voter knows about the holders of leases.
    Leases,
}

impl fmt::Display for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Orders => "its orders",
            Self::Certificate => "its certificate",
            Self::DeniedKeys => "the keys of denied certificates",
            Self::DeniedMembers => "the members that it refuses",
            Self::Intermediates => "the intermediate CAs of the members",
            Self::Roster => "its roster",
            Self::Leases => "the highest fencing token",
        })
    }
}

/// A file that lacks its newest content.
#[derive(Debug)]
struct Unsaved<Content> {
    /// `None` while the newest content is being written.
    waiting: Option<Content>,
    since: Instant,
    due_at: Instant,
    pause: Duration,
    /// Why the last write has failed.
    error: Option<String>,
}

/// The writes of one process. The caller carries out one at a time.
#[derive(Debug)]
pub struct Saves<Content>(BTreeMap<File, Unsaved<Content>>);

impl<Content> Default for Saves<Content> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<Content> Saves<Content> {
    /// Notes the new content of a file.
    pub fn request(&mut self, now: Instant, file: File, content: Content) {
        let unsaved = self.0.entry(file).or_insert(Unsaved {
            waiting: None,
            since: now,
            due_at: now,
            pause: MIN_RETRY,
            error: None,
        });
        unsaved.waiting = Some(content);

        // If the disk works again, a new roster must not get ahead of the CAs that it needs.
        self.hasten(now);
    }

    /// Makes all failed writes due.
    pub fn hasten(&mut self, now: Instant) {
        for unsaved in self.0.values_mut() {
            unsaved.due_at = unsaved.due_at.min(now);
        }
    }

    /// Drops the content that waits for a file, because somebody else has written a newer one.
    pub fn cancel(&mut self, file: File) {
        self.0.remove(&file);
    }

    /// Returns when to call [`poll`](Self::poll) next.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let waiting = self.0.values().filter(|it| it.waiting.is_some());
        waiting.map(|unsaved| unsaved.due_at).min()
    }

    /// Returns what to write now. Report the outcome with [`handle_written`](Self::handle_written)
    /// or [`handle_failed`](Self::handle_failed).
    pub fn poll(&mut self, now: Instant) -> Option<(File, Content)> {
        self.0
            .iter_mut()
            .filter(|(_, unsaved)| unsaved.due_at <= now)
            .find_map(|(file, unsaved)| Some((*file, unsaved.waiting.take()?)))
    }

    /// Notes that a write has succeeded. Returns true if the one before it had failed.
    pub fn handle_written(&mut self, now: Instant, file: File) -> bool {
        let Some(unsaved) = self.0.remove(&file) else {
            return false;
        };
        if let Some(newer) = unsaved.waiting {
            self.request(now, file, newer);
        }
        unsaved.error.is_some()
    }

    /// Notes that `content` could not be written. Returns true if that begins a series of failures.
    pub fn handle_failed(
        &mut self,
        now: Instant,
        file: File,
        content: Content,
        error: String,
    ) -> bool {
        let Some(unsaved) = self.0.get_mut(&file) else {
            return false;
        };
        if unsaved.waiting.is_none() {
            unsaved.waiting = Some(content);
            unsaved.due_at = now + unsaved.pause;
            unsaved.pause = MAX_RETRY.min(2 * unsaved.pause);
        }
        unsaved.error.replace(error).is_none()
    }

    /// Returns true if a file lacks its newest content.
    pub fn is_unsaved(&self, file: File) -> bool {
        self.0.contains_key(&file)
    }

    /// Returns why a file lacks its newest content, unless the write is just under way.
    pub fn trouble(&self, now: Instant, file: File) -> Option<String> {
        let unsaved = self.0.get(&file)?;
        if let Some(error) = &unsaved.error {
            return Some(error.clone());
        }

        if now < unsaved.since + OVERDUE_AFTER {
            return None;
        }
        let seconds = OVERDUE_AFTER.as_secs();
        Some(format!("the disk has not answered for over {seconds} s"))
    }

    /// Returns true if a write is overdue, and has not failed.
    pub(crate) fn hangs(&self, now: Instant) -> bool {
        self.0
            .values()
            .any(|unsaved| unsaved.error.is_none() && now >= unsaved.since + OVERDUE_AFTER)
    }
}
