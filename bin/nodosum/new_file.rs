//! Writes files that must not exist yet, because nobody can restore a key that was overwritten.

use std::{
    fs::{File, OpenOptions},
    io::{self, ErrorKind, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

use crate::print::{Failure, cannot};

/// Writes `text` to a new file. Returns an error if the file already exists.
pub(crate) fn write(path: &Path, mode: u32, text: &str) -> Result<(), Failure> {
    let written = create(path, mode).and_then(|mut file| {
        file.write_all(text.as_bytes())?;
        file.sync_all()
    });
    written.map_err(unwritable(path))
}

/// Returns a function that converts an I/O error to the failure `cannot write PATH: ERROR`.
pub(crate) fn unwritable(path: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| {
        let kind = error.kind();
        let failure = cannot(format!("write {}", path.display()))(error);
        match kind {
            ErrorKind::AlreadyExists => failure
                .hint("nothing is overwritten; choose another --out, or move the old one away"),
            _ => failure,
        }
    }
}

/// Creates a file that does not exist yet.
pub(crate) fn create(path: &Path, mode: u32) -> io::Result<File> {
    OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)
}
