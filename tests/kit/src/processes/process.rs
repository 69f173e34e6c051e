//! A child process that ends with its test.

use std::{
    ops::{Deref, DerefMut},
    process::{Child, ExitStatus},
};

use crate::wait::eventually;

/// Kills the process when it is dropped, so that a failed test leaves nothing behind.
pub struct Process(pub Child);

impl Process {
    /// Waits until the process exits by itself. Unlike `wait`, this leaves its input open, which
    /// its children may read.
    #[track_caller]
    pub fn await_exit(&mut self) -> ExitStatus {
        eventually("the process exits", || self.try_wait().unwrap().is_some());
        self.try_wait().unwrap().unwrap()
    }
}

impl Deref for Process {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for Process {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.kill();
        let _ = self.wait();
    }
}
