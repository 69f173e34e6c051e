//! Keeps a process from opening anything more.

use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

use crate::chaos::Outcome;

/// All new file descriptors must have a number below this. These numbers are in use, so the process
/// can open nothing more. Its open descriptors still work. A lower limit would also make `poll`
/// fail.
const MAX_DESCRIPTORS: u64 = 8;

pub(in crate::chaos) struct DescriptorLimit {
    pid: Pid,
    original: Rlimit,
}

impl DescriptorLimit {
    pub(in crate::chaos) fn impose(pid: u32) -> Outcome<Self> {
        let pid = Pid::from_raw(pid as i32).expect("no process has the id 0");
        let limit = Rlimit {
            current: Some(MAX_DESCRIPTORS),
            maximum: getrlimit(Resource::Nofile).maximum,
        };

        let original = prlimit(Some(pid), Resource::Nofile, limit)
            .map_err(|error| format!("cannot limit descriptors: {error}"))?;
        Ok(Self { pid, original })
    }
}

impl Drop for DescriptorLimit {
    fn drop(&mut self) {
        let _ = prlimit(Some(self.pid), Resource::Nofile, self.original);
    }
}
