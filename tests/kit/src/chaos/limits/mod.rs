//! Limits what the system gives a process: threads, memory, CPU time, file descriptors, disk space,
//! or successful system calls. Each limit ends when its value is dropped.

mod cgroup;
mod descriptors;
mod disk;
mod strace;

pub(super) use self::{
    cgroup::{Cgroup, Quota},
    descriptors::DescriptorLimit,
    disk::SmallDisk,
    strace::{FailingCalls, Share},
};
