//! Tells whether a program is in the middle of writing a file, as during `tool > file`.
//!
//! On Linux, inotify reports each write, and the close after the last one, whoever the writer is.
//! It knows nothing of the time before the watch. For that, `/proc` shows the open files of this
//! user's processes, and to root those of all. Writers on other hosts are invisible, and so are all
//! writers on other systems.

use std::path::Path;

pub use self::system::{Writers, is_open_for_writing};

impl Writers {
    /// Calls `read`. Also returns whether the file at `path` was being written meanwhile.
    pub fn during<T>(&mut self, path: &Path, read: impl FnOnce() -> T) -> (T, bool) {
        self.have_been_active(path);
        let result = read();
        (result, self.have_been_active(path))
    }
}

#[cfg(target_os = "linux")]
mod system {
    use std::{
        fs::{self, Metadata},
        mem::MaybeUninit,
        os::{fd::OwnedFd, unix::fs::MetadataExt as _},
        path::Path,
    };

    use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

    /// Follows the writers of one path.
    #[derive(Debug, Default)]
    pub struct Writers {
        watch: Option<Watch>,
        is_writing: bool,
    }

    #[derive(Debug)]
    struct Watch {
        events: OwnedFd,
        file: Metadata,
    }

    impl Writers {
        /// Returns whether somebody is writing the file, or has done so since the last call.
        pub(super) fn have_been_active(&mut self, path: &Path) -> bool {
            let Some(file) = fs::metadata(path).ok().filter(Metadata::is_file) else {
                return false;
            };
            let Some(watch) = self.watch.as_ref().filter(|it| is_same(&it.file, &file)) else {
                self.watch = Watch::new(path, file).ok();
                self.is_writing = is_open_for_writing(path);
                return self.is_writing;
            };

            let mut has_written = false;
            let mut buffer = [MaybeUninit::uninit(); 1024];
            let mut events = inotify::Reader::new(&watch.events, &mut buffer);
            let mut has_ended = false;
            while let Ok(event) = events.next() {
                has_written = true;
                self.is_writing = event.events().contains(ReadFlags::MODIFY);
                has_ended |= event.events().contains(ReadFlags::IGNORED);
            }

            // The file was deleted, and a new one has got the number of its inode.
            if has_ended {
                self.watch = None;
                self.have_been_active(path);
            }
            has_written || self.is_writing
        }
    }

    impl Watch {
        fn new(path: &Path, file: Metadata) -> rustix::io::Result<Self> {
            let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
            inotify::add_watch(&events, path, WatchFlags::MODIFY | WatchFlags::CLOSE_WRITE)?;
            Ok(Self { events, file })
        }
    }

    /// Returns whether a process that this user can inspect has a regular file open for writing.
    pub fn is_open_for_writing(path: &Path) -> bool {
        /// The link of a file descriptor has the permissions with which it was opened.
        const OWNER_MAY_WRITE: u32 = 0o200;

        let (Ok(path), Ok(file)) = (fs::canonicalize(path), fs::metadata(path)) else {
            return false;
        };
        if !file.is_file() {
            return false;
        }

        let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten();
        entries(Path::new("/proc"))
            .flat_map(|process| entries(&process.path().join("fd")))
            .map(|descriptor| descriptor.path())
            // The name comes first, because the metadata of other files can be on a hanging mount.
            .filter(|link| fs::read_link(link).is_ok_and(|target| target == path))
            .filter(|link| fs::metadata(link).is_ok_and(|target| is_same(&target, &file)))
            .any(|link| fs::symlink_metadata(link).is_ok_and(|it| it.mode() & OWNER_MAY_WRITE != 0))
    }

    fn is_same(one: &Metadata, other: &Metadata) -> bool {
        one.dev() == other.dev() && one.ino() == other.ino()
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    use std::path::Path;

    /// Follows the writers of one path.
    #[derive(Debug, Default)]
    pub struct Writers {}

    impl Writers {
        #[expect(
            clippy::unused_self,
            clippy::needless_pass_by_ref_mut,
            reason = "it has the signature of the one for Linux"
        )]
        pub(super) fn have_been_active(&mut self, _path: &Path) -> bool {
            false
        }
    }

    /// Returns false, because this system does not tell.
    pub fn is_open_for_writing(_path: &Path) -> bool {
        false
    }
}
