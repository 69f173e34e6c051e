//! A state directory that can be full or hang, and the writer in front of it.

use std::time::{Duration, Instant};

use nodosum::unversioned::credentials::{File, Saves};

/// A write that is this late must be reported. After the disk has recovered, all must be saved
/// within [`CATCH_UP`].
const REPORTED_AFTER: Duration = Duration::from_secs(11);
const CATCH_UP: Duration = Duration::from_secs(32);

/// The intermediate CAs, in DER.
pub(super) type Content = Vec<Vec<u8>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    Working,
    Full,
    Hanging,
}

pub(super) struct Disk {
    pub(super) intermediates: Content,
    fault: Health,
    fault_ends: Instant,
}

impl Disk {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            intermediates: Content::new(),
            fault: Health::Working,
            fault_ends: now,
        }
    }

    pub(super) fn break_until(&mut self, fault: Health, until: Instant) {
        self.fault = fault;
        self.fault_ends = until;
    }

    fn health(&self, now: Instant) -> Health {
        if now < self.fault_ends {
            return self.fault;
        }
        Health::Working
    }
}

#[derive(Default)]
pub(super) struct Writer {
    saves: Saves<Content>,
    writing: Option<Content>,
    /// What the process has last asked for, until the disk has it.
    wanted: Option<Wanted>,
}

struct Wanted {
    content: Content,
    /// When it has asked, or when the disk has last taken an older content.
    at: Instant,
}

impl Writer {
    pub(super) fn save(&mut self, now: Instant, content: Content) {
        self.saves
            .request(now, File::Intermediates, content.clone());
        self.wanted = Some(Wanted { content, at: now });
    }

    /// Ends the write that is under way, and begins the next one. Returns true if a write has
    /// failed.
    pub(super) fn step(&mut self, now: Instant, disk: &mut Disk) -> bool {
        let health = disk.health(now);
        let mut has_failed = false;
        if let Some(content) = self.writing.take_if(|_| health != Health::Hanging) {
            has_failed = health == Health::Full;
            if has_failed {
                let error = "no space left".to_owned();
                self.saves
                    .handle_failed(now, File::Intermediates, content, error);
            } else {
                disk.intermediates = content;
                self.saves.handle_written(now, File::Intermediates);
                if let Some(wanted) = &mut self.wanted {
                    wanted.at = now;
                }
            }
        }

        if self.writing.is_none() {
            self.writing = self.saves.poll(now).map(|(_, content)| content);
        }
        has_failed
    }

    /// Returns whether the node reports trouble, or why its report is wrong.
    pub(super) fn check(&mut self, now: Instant, disk: &Disk) -> Result<bool, &'static str> {
        let is_reported = self.saves.trouble(now, File::Intermediates).is_some();
        let is_idle = !self.saves.is_unsaved(File::Intermediates);
        self.wanted
            .take_if(|wanted| is_idle && wanted.content == disk.intermediates);

        let Some(wanted) = &self.wanted else {
            return match is_reported {
                true => Err("reports trouble with a file that is saved"),
                false => Ok(false),
            };
        };
        if now > wanted.at + REPORTED_AFTER && !is_reported {
            return Err("has not saved its intermediate CAs, and does not say so");
        }
        if now > wanted.at.max(disk.fault_ends) + CATCH_UP {
            return Err("has not saved its intermediate CAs, although its disk works");
        }
        Ok(is_reported)
    }
}
