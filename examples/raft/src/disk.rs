//! The file in which a replica keeps what it must not forget.
//!
//! The file is a sequence of records, and a later record overrides an earlier one. Each has its
//! length and a checksum, because a crash can cut off the last write. Raft has promised nothing
//! about such a write, so reading stops there. Damage to the disk looks the same, and this example
//! does not tell the two apart.

use std::{
    fs::{self, File},
    io::{ErrorKind, Write as _},
    path::{Path, PathBuf},
};

use protobuf::Message;
use raft::prelude::{Entry, HardState, Snapshot};

use crate::Result;

const FILE: &str = "log";
const NEW_FILE: &str = "log.new";

/// The first byte of a record's body.
const SNAPSHOT: u8 = 1;
const ENTRY: u8 = 2;
const HARD_STATE: u8 = 3;

pub(crate) enum Record {
    Snapshot(Snapshot),
    Entry(Entry),
    HardState(HardState),
}

pub(crate) struct Disk {
    dir: PathBuf,
    file: File,
}

impl Disk {
    /// Returns the records that an earlier process has written.
    pub(crate) fn read(dir: &Path) -> Result<Vec<Record>> {
        let bytes = match fs::read(dir.join(FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            other => other?,
        };

        let mut records = Vec::new();
        let mut rest = &bytes[..];
        while let Some((kind, body)) = take_record(&mut rest) {
            records.push(match kind {
                SNAPSHOT => Record::Snapshot(Message::parse_from_bytes(body)?),
                ENTRY => Record::Entry(Message::parse_from_bytes(body)?),
                HARD_STATE => Record::HardState(Message::parse_from_bytes(body)?),
                _ => return Err(format!("the log has a record of the unknown kind {kind}").into()),
            });
        }
        if !rest.is_empty() {
            log::warn!("dropped {} bytes at the end of the log", rest.len());
        }
        Ok(records)
    }

    /// Writes a new file. It replaces the old one in one step, so a crash leaves one of the two.
    ///
    /// It does not sync the parent of `dir`, so a power cut can lose a directory that is brand new.
    pub(crate) fn create(
        dir: &Path,
        snapshot: &Snapshot,
        entries: &[Entry],
        hard_state: &HardState,
    ) -> Result<Self> {
        fs::create_dir_all(dir)?;
        let mut disk = Self {
            dir: dir.to_owned(),
            file: File::create(dir.join(NEW_FILE))?,
        };

        let mut bytes = Vec::new();
        put_record(&mut bytes, SNAPSHOT, snapshot)?;
        disk.file.write_all(&bytes)?;
        disk.append(entries, hard_state)?;

        fs::rename(dir.join(NEW_FILE), dir.join(FILE))?;
        File::open(dir)?.sync_all()?;
        Ok(disk)
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns when the records are on the disk.
    pub(crate) fn append(&mut self, entries: &[Entry], hard_state: &HardState) -> Result<()> {
        let mut bytes = Vec::new();
        for entry in entries {
            put_record(&mut bytes, ENTRY, entry)?;
        }
        // The hard state comes last, because its commit index may refer to these entries.
        put_record(&mut bytes, HARD_STATE, hard_state)?;

        self.file.write_all(&bytes)?;
        Ok(self.file.sync_data()?)
    }
}

fn put_record(bytes: &mut Vec<u8>, kind: u8, value: &impl Message) -> Result<()> {
    let mut body = vec![kind];
    body.extend(value.write_to_bytes()?);

    bytes.extend(u32::try_from(body.len())?.to_le_bytes());
    bytes.extend(crc32fast::hash(&body).to_le_bytes());
    bytes.extend(body);
    Ok(())
}

/// Returns the kind and the content of the first record, unless it is incomplete.
fn take_record<'a>(bytes: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    let (checksum, rest) = rest.split_first_chunk()?;
    let (body, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    if crc32fast::hash(body) != u32::from_le_bytes(*checksum) {
        return None;
    }

    let (kind, content) = body.split_first()?;
    *bytes = rest;
    Some((*kind, content))
}
