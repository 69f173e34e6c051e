//! A host: its disk, its clock, and the process that runs on it.

use std::{
    collections::BTreeSet,
    path::Path,
    time::{Duration, Instant, SystemTime},
};

use nodosum::{
    CertificateSource, Fingerprint, Identity, JoinToken, NodeId, Secret,
    unversioned::{
        credentials::{Counter, Credentials, Denials, Inputs, Renewal, Roster, Warning},
        trust::{Bundle, DenyList, Policy, Unsaved},
    },
};

use super::pki::CaDir;

/// Where a host can write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Storage {
    /// To `tls_dir` and to `state_dir`.
    Both,
    /// Only to `state_dir`.
    State,
    /// Nowhere.
    Nothing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WallClock {
    Right,
    Ahead(Duration),
    Behind(Duration),
}

/// The deny-list, which all hosts get at the same time.
#[derive(Default)]
pub(super) struct List {
    pub(super) entries: BTreeSet<Fingerprint>,
    pub(super) bare: usize,
}

#[derive(Default)]
pub(super) struct Disk {
    pub(super) stored: Option<Identity>,
    pub(super) trusted: Option<Bundle>,
    pub(super) secrets: Vec<Secret>,
    pub(super) token: Option<JoinToken>,
    pub(super) ca: Option<CaDir>,
    pub(super) renewed: Option<Bundle>,
    pub(super) roster: Option<Roster>,
    pub(super) denied_keys: String,
}

pub(super) struct Process {
    pub(super) own: Credentials,
    pub(super) renewal: Renewal,
    pub(super) counter: Counter,
    pub(super) denials: Denials,
    pub(super) denied: DenyList,
    pub(super) warnings: Vec<Warning>,
    pub(super) reload_error: Option<String>,
    /// Why the certificate in use is not on the disk.
    pub(super) save_error: Option<String>,
    pub(super) sees_issuers: bool,
}

/// How a host has stopped.
#[derive(Clone, Copy)]
pub(super) struct Stop {
    pub(super) at: SystemTime,
    /// True if the node had told the operator of trouble, or if the operator has caused some since.
    pub(super) was_warned: bool,
}

pub(super) struct Host {
    pub(super) name: NodeId,
    pub(super) storage: Storage,
    pub(super) clock: WallClock,
    pub(super) disk: Disk,
    pub(super) process: Option<Process>,
    /// `None` while it runs, and before its first start.
    pub(super) stop: Option<Stop>,
    /// A certificate that the host has had, and that a thief would find on it.
    pub(super) earlier: Option<Identity>,
    /// True if it may have started without the keys of denied certificates that it had known.
    pub(super) has_lost_notes: bool,
}

impl Host {
    pub(super) fn new(name: NodeId, storage: Storage, disk: Disk) -> Self {
        Self {
            name,
            storage,
            clock: WallClock::Right,
            disk,
            process: None,
            stop: None,
            earlier: None,
            has_lost_notes: storage == Storage::Nothing,
        }
    }

    pub(super) fn wall(&self, now: SystemTime) -> SystemTime {
        match self.clock {
            WallClock::Right => now,
            WallClock::Ahead(offset) => now + offset,
            WallClock::Behind(offset) => now - offset,
        }
    }

    pub(super) fn own(&self) -> Option<&Credentials> {
        self.process.as_ref().map(|process| &process.own)
    }

    pub(super) fn inputs(&self, list: &List, policy: Policy) -> Inputs {
        let disk = &self.disk;
        Inputs {
            is_member: false,
            node: None,
            cluster: None,
            host: Some(self.name.clone()),
            secrets: disk.secrets.clone(),
            token: disk.token.clone().map(Ok),
            issuer: disk
                .ca
                .as_ref()
                .map(|dir| dir.issuer.clone().with_policy(policy)),
            trusted: disk.trusted.clone(),
            stored: disk.stored.clone(),
            orders: Vec::new(),
            renewed: disk.renewed.clone(),
            roster: disk.roster.clone(),
            denied: list.entries.clone(),
            bare_fingerprints: list.bare,
            running: self.own().map(|own| own.identity().clone()),
            sees_issuers: self.process.as_ref().is_some_and(|it| it.sees_issuers),
        }
    }

    /// Puts a certificate and its key on the disk.
    pub(super) fn store(&mut self, identity: &Identity) {
        self.disk.stored = Some(identity.read_from(Path::new("/node.pem")));
    }

    pub(super) fn save_renewed(&mut self, identity: &Identity) -> Result<(), Unsaved> {
        let Some(stored) = &self.disk.stored else {
            // The next start makes another key.
            return Ok(());
        };
        // What a node has got with a token, it has written itself.
        let storage = match stored.source() {
            CertificateSource::Issuer => Storage::Both,
            _ => self.storage,
        };
        match storage {
            Storage::Both => self.store(&identity.trusting_only(stored.trusted())),
            Storage::State => self.disk.renewed = Some(identity.certificates()),
            Storage::Nothing => return Err(Unsaved::NoPlace),
        }
        Ok(())
    }

    /// Applies the deny-list. `known` are the certificates of the members.
    pub(super) fn apply(&mut self, list: &List, known: &[Identity]) {
        let Some(process) = &mut self.process else {
            return;
        };
        let known = known.iter().map(Identity::certificate_der);
        process.denials.replace(list.entries.clone(), known);
        process.denied = process.denials.all();
        if self.storage != Storage::Nothing {
            self.disk.denied_keys = process.denials.notes();
        }
    }
}

impl Process {
    pub(super) fn install(&mut self, now: Instant, own: Credentials) {
        let is_new = own.identity().certificate_fingerprint()
            != self.own.identity().certificate_fingerprint();
        if is_new {
            self.save_error = None;
        }
        self.own = own;
        self.renewal.handle_installed(now, is_new);
    }

    pub(super) fn warns_of_ca_expiry(&self) -> bool {
        self.warnings
            .iter()
            .any(|warning| matches!(warning, Warning::CaExpires(_)))
    }

    /// Returns whether the log or `doctor` says now that the next start may fail.
    pub(super) fn warns(&self, wall: SystemTime) -> bool {
        self.warns_of_ca_expiry()
            || self.reload_error.is_some()
            || self.save_error.is_some()
            || wall >= self.own.identity().renewal_due()
    }
}
