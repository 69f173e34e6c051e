//! Takes the place of `std::fs::File` in a recipe, so that a test can watch a sync or fail it.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
};

use parking_lot::Mutex;

type Hook = Box<dyn Fn() -> io::Result<()> + Send>;

static HOOKS: Mutex<BTreeMap<PathBuf, Hook>> = Mutex::new(BTreeMap::new());

pub(crate) struct File {
    file: fs::File,
    path: PathBuf,
}

impl File {
    /// Calls `hook` before each sync of `path`. Its error fails the sync.
    #[cfg(unix)]
    pub(crate) fn before_sync(path: &Path, hook: impl Fn() -> io::Result<()> + Send + 'static) {
        HOOKS.lock().insert(path.to_owned(), Box::new(hook));
    }

    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self {
            file: fs::File::open(path)?,
            path: path.to_owned(),
        })
    }

    pub(crate) fn create_new(path: &Path) -> io::Result<Self> {
        Ok(Self {
            file: fs::File::create_new(path)?,
            path: path.to_owned(),
        })
    }

    pub(crate) fn sync_all(&self) -> io::Result<()> {
        if let Some(hook) = HOOKS.lock().get(&self.path) {
            hook()?;
        }
        self.file.sync_all()
    }
}

impl Write for File {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
