//! Raft's log, its hard state (term, vote and commit index) and the latest snapshot.
//!
//! All of it is in memory, and a [`Disk`] can keep a copy. A new snapshot discards the entries only
//! up to the previous one, so a follower that is a little behind still gets entries.

use std::path::Path;

use raft::{
    GetEntriesContext, RaftState, Ready, StorageError,
    prelude::{ConfState, Entry, HardState, Snapshot},
};

use crate::{
    Result,
    disk::{Disk, Record},
};

#[derive(Default)]
pub(crate) struct Storage {
    voters: ConfState,
    hard_state: HardState,
    snapshot: Snapshot,
    /// The index and the term of the entry before `entries`.
    discarded_index: u64,
    discarded_term: u64,
    entries: Vec<Entry>,
    disk: Option<Disk>,
}

impl Storage {
    pub(crate) fn open(dir: Option<&Path>, replicas: u64) -> Result<Self> {
        let mut storage = Self::default();
        storage.voters.voters = (1..=replicas).collect();
        let Some(dir) = dir else {
            return Ok(storage);
        };

        for record in Disk::read(dir)? {
            match record {
                Record::Snapshot(snapshot) => storage.restore(snapshot),
                Record::Entry(entry) => storage.push(entry),
                Record::HardState(hard_state) => storage.hard_state = hard_state,
            }
        }
        // A new file has no broken record at its end.
        storage.disk = Some(storage.write_to(dir)?);
        Ok(storage)
    }

    pub(crate) fn latest_snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    pub(crate) fn snapshot_index(&self) -> u64 {
        self.snapshot.get_metadata().index
    }

    /// Keeps what Raft wants to be kept before its next messages leave.
    pub(crate) fn save(&mut self, ready: &Ready) -> Result<()> {
        let has_snapshot = !ready.snapshot().is_empty();
        if has_snapshot {
            self.restore(ready.snapshot().clone());
        }
        for entry in ready.entries() {
            self.push(entry.clone());
        }
        if let Some(hard_state) = ready.hs() {
            self.hard_state = hard_state.clone();
        }

        if has_snapshot {
            return self.rewrite();
        }
        // A new commit index alone is not worth a write, because the leader repeats it.
        if let Some(disk) = &mut self.disk
            && ready.must_sync()
        {
            disk.append(ready.entries(), &self.hard_state)?;
        }
        Ok(())
    }

    /// Takes a snapshot. `data` is the store after the entry `applied`.
    pub(crate) fn compact(&mut self, applied: u64, data: Vec<u8>) -> Result<()> {
        let mut snapshot = Snapshot::default();
        snapshot.set_data(data.into());
        let metadata = snapshot.mut_metadata();
        metadata.index = applied;
        metadata.term = raft::Storage::term(self, applied)?;
        metadata.set_conf_state(self.voters.clone());

        let count = self.count_up_to(self.snapshot_index());
        self.entries.drain(..count);
        self.discarded_index = self.snapshot_index();
        self.discarded_term = self.snapshot.get_metadata().term;
        self.snapshot = snapshot;

        self.hard_state.commit = self.hard_state.commit.max(applied);
        self.rewrite()
    }

    fn restore(&mut self, snapshot: Snapshot) {
        self.entries.clear();
        self.discarded_index = snapshot.get_metadata().index;
        self.discarded_term = snapshot.get_metadata().term;
        self.snapshot = snapshot;
    }

    /// Adds an entry. It replaces the entries of an earlier leader from its index on.
    fn push(&mut self, entry: Entry) {
        let count = self.count_up_to(entry.index - 1);
        assert!(count <= self.entries.len(), "the log has no gaps");
        self.entries.truncate(count);
        self.entries.push(entry);
    }

    /// Returns how many of `entries` have at most this index.
    fn count_up_to(&self, index: u64) -> usize {
        (index - self.discarded_index) as usize
    }

    fn rewrite(&mut self) -> Result<()> {
        if let Some(disk) = &self.disk {
            self.disk = Some(self.write_to(disk.dir())?);
        }
        Ok(())
    }

    fn write_to(&self, dir: &Path) -> Result<Disk> {
        let entries = &self.entries[self.count_up_to(self.snapshot_index())..];
        Disk::create(dir, &self.snapshot, entries, &self.hard_state)
    }
}

impl raft::Storage for Storage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), self.voters.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.discarded_index {
            return Err(StorageError::Compacted.into());
        }

        let max_bytes = max_size.into().unwrap_or(u64::MAX);
        let mut bytes = 0;
        let mut entries = Vec::new();
        for entry in &self.entries[self.count_up_to(low - 1)..self.count_up_to(high - 1)] {
            bytes += u64::from(protobuf::Message::compute_size(entry));
            // Raft needs at least one entry, however large it is.
            if bytes > max_bytes && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.discarded_index {
            return Err(StorageError::Compacted.into());
        }
        if index == self.discarded_index {
            return Ok(self.discarded_term);
        }
        match self.entries.get(self.count_up_to(index - 1)) {
            Some(entry) => Ok(entry.term),
            None => Err(StorageError::Unavailable.into()),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.discarded_index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.discarded_index + self.entries.len() as u64)
    }

    fn snapshot(&self, min_index: u64, _to: u64) -> raft::Result<Snapshot> {
        if self.snapshot.is_empty() || self.snapshot_index() < min_index {
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        }
        Ok(self.snapshot.clone())
    }
}
