//! Reads the notes of [`Denials`] from the state directory.

use std::{fs::File, io, path::Path};

use crate::{
    credentials::Denials,
    reactor::writer::DENIED_KEYS,
    sys::{files, text_file},
    trust::MAX_DENIED,
};

/// The size of a line of the file: two fingerprints, a blank and a line feed.
const LINE_BYTES: u64 = 130;

pub(super) fn load(state_dir: Option<&Path>) -> io::Result<Denials> {
    let Some(dir) = state_dir else {
        return Ok(Denials::from_notes(""));
    };

    let read = File::open(dir.join(DENIED_KEYS))
        .and_then(|file| text_file::read_bytes(file, LINE_BYTES * MAX_DENIED as u64));
    match read {
        Ok(text) => Ok(Denials::from_notes(&String::from_utf8_lossy(&text))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Denials::from_notes("")),
        Err(error) => {
            let why = files::describe_error(dir, DENIED_KEYS, &error);
            Err(io::Error::new(error.kind(), format!("cannot read {why}")))
        }
    }
}
