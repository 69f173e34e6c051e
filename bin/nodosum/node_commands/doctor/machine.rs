//! Checks the limits that the operating system sets for a node.

use super::finding::{Finding, ok, warn};
use crate::{admin::client, args::Admin, limits::Limits, print::bytes, sys};

/// The size of the socket buffers that a node requests from Linux, in bytes. Linux never grants
/// more than `net.core.rmem_max` and `net.core.wmem_max`.
const WANTED_BUFFER_BYTES: u64 = 4 << 20;

/// The doctor warns if Linux allows fewer open files or fewer threads than these numbers. For each
/// peer, a node needs a few open files and one thread. With `--workers`, a node needs fewer
/// threads.
const WANTED_FILES: u64 = 4_096;
const WANTED_THREADS: u64 = 2_048;

/// The doctor warns if a control group allows less memory than this. A quarter of the limit is for
/// messages that wait to be sent, and one message can have 16 MiB.
const WANTED_MEMORY_BYTES: u64 = 64 << 20;

/// The doctor warns if Linux has throttled the CPU of this process's cgroup in at least this
/// percentage of the scheduling periods. The threshold is above zero, because even the start of a
/// process causes some throttling.
const THROTTLED_PERCENT: u64 = 10;

/// Checks the limits of the node that answers at `running`. Without a node that reports them,
/// checks the limits of this command.
pub(super) fn check(running: Option<&Admin>) -> Vec<Finding> {
    let reported = running
        .and_then(|admin| client::settings(admin).ok())
        .map(|used| used.limits);
    let whose = match reported {
        Some(_) => "of the running node",
        None => "of this shell; a service or a container has its own",
    };
    let limits = reported.unwrap_or_else(Limits::of_this_process);

    vec![
        ok("limits", whose),
        buffer(
            "receive buffers",
            "net.core.rmem_max",
            limits.receive_buffer_bytes,
        ),
        buffer(
            "send buffers",
            "net.core.wmem_max",
            limits.send_buffer_bytes,
        ),
        offload(&limits),
        files(&limits),
        threads(&limits),
        memory(&limits),
        cpu(&limits),
    ]
}

fn cpu(limits: &Limits) -> Finding {
    let Some(share) = limits.throttled_percent else {
        return ok("CPU", "no limit");
    };
    warn_unless(
        share < THROTTLED_PERCENT,
        "CPU",
        format!("the cgroup was throttled in {share} % of its periods"),
        "the node lags, and others may declare it dead",
        "give the container or unit more CPU (--cpus, CPUQuota)",
    )
}

fn buffer(subject: &str, key: &str, granted: Option<u64>) -> Finding {
    let Some(granted) = granted else {
        if !sys::HAS_PROC {
            return ok(subject, "not checked on this system");
        }
        return warn(subject, format!("{key} cannot be read"), "mount /proc");
    };
    warn_unless(
        granted >= WANTED_BUFFER_BYTES,
        subject,
        format!("{key} is {granted}"),
        "bursts lose packets",
        format!(
            "sysctl -w {key}={WANTED_BUFFER_BYTES}, and a line in /etc/sysctl.d, on the host and not in a container"
        ),
    )
}

fn offload(limits: &Limits) -> Finding {
    if !sys::HAS_PROC {
        return ok("UDP offload", "only Linux has it");
    }

    let word = |granted| if granted { "yes" } else { "no" };
    warn_unless(
        limits.gso && limits.gro,
        "UDP offload",
        format!("GSO {}, GRO {}", word(limits.gso), word(limits.gro)),
        "bulk transfers are several times slower",
        "use Linux 5.4 or later, outside of sandboxes such as gVisor",
    )
}

fn files(limits: &Limits) -> Finding {
    let Some(limit) = limits.open_files else {
        return ok("open files", "no limit");
    };
    warn_unless(
        limit >= WANTED_FILES,
        "open files",
        format!("up to {limit}"),
        "each peer takes a few",
        format!("LimitNOFILE={WANTED_FILES} in the unit, or ulimit -Hn"),
    )
}

fn threads(limits: &Limits) -> Finding {
    let Some(limit) = limits.threads else {
        return ok("threads", "no limit");
    };
    warn_unless(
        limit >= WANTED_THREADS,
        "threads",
        format!("up to {limit}"),
        "each peer takes one (with --workers fewer)",
        format!("TasksMax={WANTED_THREADS} in the unit, or ulimit -u, or the container's limit"),
    )
}

fn memory(limits: &Limits) -> Finding {
    let Some(limit) = limits.memory_bytes else {
        return ok("memory", "no limit");
    };
    warn_unless(
        limit >= WANTED_MEMORY_BYTES,
        "memory",
        format!("up to {}", bytes(limit)),
        "large messages can get the node killed",
        "raise MemoryMax of the unit and its slice, or the limit of the container and its pod",
    )
}

/// Returns an `ok` finding if `enough` is true, and otherwise a warning. `message` describes the
/// result. A warning also contains `consequence`, the consequence of the problem, and `hint`, the
/// way to fix it.
fn warn_unless(
    enough: bool,
    subject: &str,
    message: String,
    consequence: &str,
    hint: impl Into<String>,
) -> Finding {
    if enough {
        ok(subject, message)
    } else {
        warn(subject, format!("{message}; {consequence}"), hint)
    }
}
