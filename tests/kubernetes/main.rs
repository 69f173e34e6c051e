//! Tests the manifests of `docs/deployment` on a real Kubernetes, and prints a line with the
//! figures of each case. `./run kubernetes` runs it, and starts a cluster unless it is told to use
//! that of the current context.
//!
//! The cases are the days in the life of one installation, so each begins where the last one has
//! ended. The first failure ends the run.

#![expect(clippy::disallowed_methods, reason = "tests measure by the real clock")]

mod cases;
mod image;
mod kubectl;
mod machines;
mod witnesses;

use std::{env, process::ExitCode, time::Instant};

use self::{cases::Installation, kubectl::Outcome};

fn main() -> ExitCode {
    let outcome = match env::args().nth(1).as_deref() {
        Some("--own-cluster") => on_own_cluster(),
        Some("--current-context") => on_current_context(),
        _ => {
            kit::skip_case("kubernetes", "only ./run kubernetes plays these cases");
            return ExitCode::SUCCESS;
        }
    };

    match outcome {
        Ok(()) => {
            eprintln!("all cases hold");
            ExitCode::SUCCESS
        }
        Err(why) => {
            eprintln!("FAILED  {why}");
            ExitCode::FAILURE
        }
    }
}

fn on_own_cluster() -> Outcome<()> {
    image::load()?;
    play_installation(image::NAME)?;
    play("spreading", || machines::spread_voters(image::NAME))
}

fn on_current_context() -> Outcome<()> {
    let context = kubectl::run("kubectl", &["config", "current-context"], "")?;
    let image = env::var("NODOSUM_IMAGE").unwrap_or_else(|_| image::NAME.to_owned());
    eprintln!("testing the image {image} in the context {context}");
    kit::skip_case("spreading", "it would add machines to the cluster");
    play_installation(&image)
}

fn play_installation(image: &str) -> Outcome<()> {
    let installation = Installation::new("life", image)?;
    for case in cases::ALL {
        play(case.name, || (case.play)(&installation))
            .map_err(|why| format!("{why}\n{}", installation.namespace.describe()))?;
    }
    Ok(())
}

fn play(name: &str, case: impl FnOnce() -> Outcome<String>) -> Outcome<()> {
    let begun = Instant::now();
    let seen = case().map_err(|why| format!("{name}: {why}"))?;
    eprintln!("ok      {name}: {seen} ({} s)", begun.elapsed().as_secs());
    Ok(())
}
