//! A disk of 64 KiB that exists only in memory.

use std::{fs, io, path::PathBuf};

use crate::{chaos::Outcome, namespaces::system};

const FILLER: &str = "filler";

pub(in crate::chaos) struct SmallDisk {
    dir: PathBuf,
}

impl SmallDisk {
    pub(in crate::chaos) fn mount(dir: PathBuf) -> Outcome<Self> {
        fs::create_dir(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;

        let place = dir.to_string_lossy();
        let mounted = system(
            "mount",
            &["-t", "tmpfs", "-o", "size=64k,mode=700", "nodosum", &place],
        );
        if !mounted.status.success() {
            return Err(String::from_utf8_lossy(&mounted.stderr).into_owned());
        }
        Ok(Self { dir })
    }

    pub(in crate::chaos) fn fill(&self) -> Outcome<()> {
        match fs::write(self.dir.join(FILLER), vec![0; 128 << 10]) {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => Ok(()),
            other => Err(format!("the disk is not full: {other:?}")),
        }
    }

    pub(in crate::chaos) fn clear(&self) {
        let _ = fs::remove_file(self.dir.join(FILLER));
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // A process may still have open files on this disk. With `--lazy`, the system removes the
        // disk when these files are closed.
        system("umount", &["--lazy", &self.dir.to_string_lossy()]);
    }
}
