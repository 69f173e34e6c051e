//! Wall clocks that jump. The library libfaketime changes the time of day that a process sees.

use std::{
    env, fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use crate::chaos::{
    Outcome,
    checks::HEAL,
    cluster::Plan,
    time::{let_pass, time_of_day},
    trial::{Row, Trial},
};

pub(super) const CLOCK: Row = Row {
    name: "clock",
    fault: "the clocks of three jump by hours",
    required: "no doubt, no death, no connection breaks",
    plan: Plan::of(4),
    act: clock,
};

fn clock(trial: &mut Trial) -> Outcome {
    let cluster = &mut trial.cluster;
    let library = libfaketime().ok_or("there is no libfaketime")?;
    let offset_file = cluster.path("offset");
    set_offset(&offset_file, 0)?;

    for host in 1..cluster.size() {
        cluster.hosts[host].env = vec![
            ("LD_PRELOAD", library.display().to_string()),
            ("FAKETIME_TIMESTAMP_FILE", offset_file.display().to_string()),
            ("FAKETIME_CACHE_DURATION", "1".to_owned()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
        ];
        cluster.kill_and_spawn(host)?;
    }
    cluster.converge(HEAL)?;

    let since = Instant::now();
    for offset in [3_600, -3_600, 0] {
        set_offset(&offset_file, offset)?;
        let_pass(Duration::from_secs(6))?;

        let measured = cluster.view(1)?.time_of_day as i64 - time_of_day() as i64;
        if measured.abs_diff(offset) > 10 {
            return Err(format!(
                "the clock was to be off by {offset} s, is by {measured} s"
            ));
        }
    }
    trial.injected = "an hour forward, two back, one forward".to_owned();

    match cluster.most_repeats(&["member_suspect", "member_dead", "disconnected"], since) {
        0 => Ok("no change in any view".to_owned()),
        count => Err(format!("up to {count} doubts, deaths or breaks a pair")),
    }
}

fn set_offset(file: &Path, seconds: i64) -> Outcome<()> {
    fs::write(file, format!("{seconds:+}")).map_err(|error| error.to_string())
}

pub(super) fn libfaketime() -> Option<PathBuf> {
    let multiarch = format!("/usr/lib/{}-linux-gnu", env::consts::ARCH);
    [
        multiarch.as_str(),
        "/usr/lib64",
        "/usr/lib",
        "/usr/local/lib",
    ]
    .into_iter()
    .map(|dir| Path::new(dir).join("faketime/libfaketimeMT.so.1"))
    .find(|path| path.exists())
}
