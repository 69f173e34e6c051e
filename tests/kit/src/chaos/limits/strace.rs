//! Makes system calls of a process fail, with the program `strace`.

use std::{
    fmt, fs,
    path::PathBuf,
    process::{Child, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};

use crate::{
    chaos::{Outcome, time::retry},
    namespaces::command,
};

const ATTACH_TIMEOUT: Duration = Duration::from_secs(5);

/// Which calls of each thread fail. The first one always does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::chaos) enum Share {
    EveryThird,
    All,
}

impl fmt::Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::EveryThird => "every third",
            Self::All => "all",
        })
    }
}

pub(in crate::chaos) struct FailingCalls {
    strace: Child,
    output: PathBuf,
}

impl FailingCalls {
    /// Starts `strace`, and waits until it traces the process. `calls` and `error` have the syntax
    /// of `strace`.
    pub(in crate::chaos) fn inject(
        pid: u32,
        calls: &str,
        error: &str,
        share: Share,
        output: PathBuf,
    ) -> Outcome<Self> {
        let when = match share {
            Share::EveryThird => "1+3",
            Share::All => "1+",
        };
        let strace = command("strace")
            .args(["-f", "-p", &pid.to_string(), "-o"])
            .arg(&output)
            .args(["-e", &format!("trace={calls}")])
            .args(["-e", &format!("inject={calls}:error={error}:when={when}")])
            .stderr(Stdio::null())
            .spawn()
            .map_err(|error| format!("strace: {error}"))?;

        let mut failing = Self { strace, output };
        retry(ATTACH_TIMEOUT, || failing.check_tracing(pid))?;
        Ok(failing)
    }

    fn check_tracing(&mut self, pid: u32) -> Outcome<()> {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let is_traced = status.contains(&format!("TracerPid:\t{}\n", self.strace.id()));
        match self.strace.try_wait() {
            Ok(None) if is_traced => Ok(()),
            exited => Err(format!("strace does not trace: {exited:?}")),
        }
    }

    /// Ends the failures and returns how many calls failed.
    pub(in crate::chaos) fn end(mut self) -> usize {
        self.stop();
        let output = fs::read_to_string(&self.output).unwrap_or_default();
        output.matches("(INJECTED)").count()
    }

    fn stop(&mut self) {
        if let Ok(None) = self.strace.try_wait() {
            // This signal makes `strace` release the traced process, which then continues normally.
            let _ = kill_process(Pid::from_child(&self.strace), Signal::TERM);
            let _ = self.strace.wait();
        }
    }
}

impl Drop for FailingCalls {
    fn drop(&mut self) {
        self.stop();
    }
}
