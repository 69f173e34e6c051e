//! Reads what earlier processes have noted about denials in the state directory.

use std::{fs::File, io, path::Path};

use crate::{
    credentials::{Denials, MAX_REFUSED, Verdicts},
    reactor::writer::{DENIED_KEYS, DENIED_MEMBERS},
    sys::{files, text_file},
    trust::MAX_DENIED,
    wire::control::MAX_CONTROL_BYTES,
};

/// The size of a line of [`DENIED_KEYS`]: two fingerprints, a blank and a line feed.
const KEY_LINE_BYTES: usize = 130;

/// A line of [`DENIED_MEMBERS`] has the content of a frame, in Base64.
const MEMBER_LINE_BYTES: usize = 2 * MAX_CONTROL_BYTES;

/// Only a guest follows the members, so a node that has become a member has no verdicts.
pub(super) fn load(state_dir: Option<&Path>, is_guest: bool) -> io::Result<(Denials, Verdicts)> {
    let Some(dir) = state_dir else {
        return Ok(Default::default());
    };

    let mut denials = Denials::from_notes(&read(dir, DENIED_KEYS, KEY_LINE_BYTES * MAX_DENIED)?);
    let mut verdicts = Verdicts::default();
    if is_guest {
        let notes = read(dir, DENIED_MEMBERS, MEMBER_LINE_BYTES * MAX_REFUSED)?;
        verdicts = Verdicts::from_notes(&notes);
        denials.set_followed(verdicts.keys());
    }
    Ok((denials, verdicts))
}

fn read(dir: &Path, name: &str, max_bytes: usize) -> io::Result<String> {
    let read =
        File::open(dir.join(name)).and_then(|file| text_file::read_bytes(file, max_bytes as u64));
    match read {
        Ok(text) => Ok(String::from_utf8_lossy(&text).into_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Err(error) => {
            let why = files::describe_error(dir, name, &error);
            Err(io::Error::new(error.kind(), format!("cannot read {why}")))
        }
    }
}
