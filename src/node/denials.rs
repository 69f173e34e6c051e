//! Reads the notes of [`Denials`] from the state directory.

use std::{fs::File, io, path::Path};

use crate::{
    credentials::Denials, reactor::writer::DENIED_KEYS, sys::text_file, trust::MAX_DENIED,
};

/// The size of a line of the file: two fingerprints, a blank and a line feed.
const LINE_BYTES: u64 = 130;

pub(super) fn load(state_dir: Option<&Path>) -> io::Result<Denials> {
    let text = match state_dir.map(|dir| File::open(dir.join(DENIED_KEYS))) {
        Some(Ok(file)) => text_file::read(file, LINE_BYTES * MAX_DENIED as u64)?,
        Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Some(Err(_)) | None => Vec::new(),
    };
    Ok(Denials::from_notes(&String::from_utf8_lossy(&text)))
}
