//! Plays what happens to containers with a real engine, and prints a line for each case.
//! `./run containers` runs all cases at their full length, and starts an engine if there is none.
//! Without `NODOSUM_FULL`, they are shorter.
//!
//! Nothing touches the engine without `--use-engine`, because it may be the one that the user works
//! with.
//!
//! This file has its own `main`, because the program has two roles: one case runs it in a
//! container, where it asks all nodes all the time.

#![expect(clippy::disallowed_methods, reason = "tests measure by the real clock")]

mod asker;
mod cases;
mod engine;

use std::{
    process::ExitCode,
    thread,
    time::{Duration, Instant},
};

use engine::Image;

/// How long the cases last.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Length {
    is_full: bool,
}

impl Length {
    fn is_full(self) -> bool {
        self.is_full
    }

    fn of(self, full: u64, short: u64) -> Duration {
        Duration::from_secs(if self.is_full { full } else { short })
    }
}

fn main() -> ExitCode {
    let mut words = std::env::args().skip(1);
    if std::env::args().nth(1).as_deref() == Some(asker::FLAG) {
        return asker::main(words.skip(1));
    }
    if !std::env::args().any(|word| word == "--use-engine") {
        kit::skip_case("containers", "only ./run containers plays these cases");
        return ExitCode::SUCCESS;
    }

    // `cargo test --test containers -- --use-engine NAME` plays the cases with this in their names.
    let wanted = words
        .find(|word| !word.starts_with('-'))
        .unwrap_or_default();
    let cases = cases::ALL.iter().filter(|case| case.name.contains(&wanted));
    if let Err(why) = engine::docker(&["version", "--format", "{{.Server.Version}}"]) {
        let why = why.lines().next().unwrap_or_default();
        eprintln!("FAILED  no container engine runs: {why}");
        return ExitCode::FAILURE;
    }
    let length = Length {
        is_full: std::env::var_os("NODOSUM_FULL").is_some(),
    };
    let image = match Image::build() {
        Ok(image) => image,
        Err(why) => {
            eprintln!("FAILED  image: {why}");
            return ExitCode::FAILURE;
        }
    };
    // Most cases wait most of the time. Those that load the CPUs come alone at the end.
    let (quiet, busy): (Vec<_>, Vec<_>) = cases.partition(|case| !case.is_busy);
    let play = |case: &cases::Case| {
        let begun = Instant::now();
        let played = std::panic::catch_unwind(|| (case.play)(&image, length));
        let played = played.unwrap_or_else(|_| Err("panicked, see above".to_owned()));
        let (word, told) = match &played {
            Ok(told) => ("ok    ", told),
            Err(why) => ("FAILED", why),
        };
        eprintln!(
            "{word}  {}: {told} ({} s)",
            case.name,
            begun.elapsed().as_secs()
        );
        played.is_ok()
    };
    let calm = thread::scope(|scope| {
        let playing: Vec<_> = quiet
            .iter()
            .map(|case| scope.spawn(|| play(case)))
            .collect();
        let held = playing.into_iter().map(|it| it.join().unwrap_or(false));
        held.collect::<Vec<_>>()
    });
    let busy = busy.into_iter().map(play).collect::<Vec<_>>();
    let held = calm.iter().chain(&busy).filter(|held| **held).count();
    let all = calm.len() + busy.len();
    eprintln!("{held} of {all} cases hold");
    if held == all {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

const PROGRAM: kit::processes::Program = kit::processes::Program {
    path: env!("CARGO_BIN_EXE_nodosum"),
    scratch: env!("CARGO_TARGET_TMPDIR"),
};
