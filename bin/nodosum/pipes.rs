//! Remembers what came from a pipe, such as `--denied-file <(cat denied.d/*)`.
//!
//! A node reads its files several times: to check them, to start, and at each reload. A pipe is
//! empty the second time, and an empty deny-list admits everybody.

use std::{
    collections::BTreeMap,
    fmt::Display,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use nodosum::unversioned::{text_file, trust::identity::read_file};
use parking_lot::Mutex;

/// An error stays too, because a second attempt would get only the rest of the text. Settings name
/// few paths.
static READ: Mutex<BTreeMap<PathBuf, Result<Vec<u8>, String>>> = Mutex::new(BTreeMap::new());

/// Returns whether `path` can be read only once. That includes terminals and sockets.
pub(crate) fn is_pipe(path: &Path) -> bool {
    match fs::metadata(path) {
        Ok(file) => !file.is_file() && !file.is_dir(),
        Err(_) => READ.lock().contains_key(path),
    }
}

/// Like [`text_file::read`].
pub(crate) fn read_text(path: &Path, max_bytes: u64) -> io::Result<String> {
    if !is_pipe(path) {
        return text_file::read(File::open(path)?, max_bytes);
    }
    let bytes = once(path, || text_file::read_bytes(File::open(path)?, max_bytes));
    text_file::read(&bytes.map_err(io::Error::other)?[..], max_bytes)
}

/// Like [`read_file`].
pub(crate) fn read_credential(path: &Path, is_key: bool) -> Result<Vec<u8>, String> {
    if !is_pipe(path) {
        return read_file(path, is_key).map_err(|error| error.to_string());
    }
    once(path, || read_file(path, is_key))
}

fn once<E: Display>(
    path: &Path,
    read: impl FnOnce() -> Result<Vec<u8>, E>,
) -> Result<Vec<u8>, String> {
    READ.lock()
        .entry(path.to_owned())
        .or_insert_with(|| read().map_err(|error| error.to_string()))
        .clone()
}
