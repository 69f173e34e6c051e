//! Simulates many clusters and looks for bugs: `./run bench sim`.
//!
//! It plays many random scripts, or one script from a seed or a file. A script describes a cluster
//! and what goes wrong in it. With `--shrink`, the program looks for a shorter script that still
//! breaks an invariant.
//!
//! The exit code is 1 if an invariant was broken. It is also 1 if the random scripts never caused a
//! situation that they should test.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a program for people: results on stdout, the rest on stderr"
)]

mod arguments;
#[cfg(all(
    target_os = "linux",
    target_env = "gnu",
    target_pointer_width = "64",
    not(feature = "portable")
))]
mod interpose;
mod search;
mod summary;

use std::{fs, io, io::IsTerminal as _, process::ExitCode};

use arguments::{Arguments, USAGE, WorldName};
use kit::{
    sim::{self, World, campaign, shrink::shrink},
    worlds::{
        cluster::{AftermathWorld, ClusterWorld, ContactWorld, SplitWorld},
        credentials::CredentialsWorld,
        leases::LeasesWorld,
        load::LoadWorld,
        state::StateWorld,
    },
};

/// Further violations of a campaign are only counted.
const MAX_VIOLATIONS_SHOWN: usize = 20;

fn main() -> ExitCode {
    let arguments = match Arguments::parse() {
        Ok(Some(arguments)) => arguments,
        Ok(None) => {
            print!("{USAGE}");
            return ExitCode::SUCCESS;
        }
        Err(why) => {
            eprintln!("{why}\n\n{USAGE}");
            return ExitCode::from(2);
        }
    };

    run(&arguments).unwrap_or_else(|why| {
        eprintln!("{why}");
        ExitCode::from(2)
    })
}

fn run(arguments: &Arguments) -> Result<ExitCode, String> {
    if arguments.planted {
        return search::run(arguments.only.as_deref(), arguments.seeds, arguments.json);
    }
    match arguments.world {
        WorldName::Cluster => drive(
            &ClusterWorld {
                nodes: arguments.nodes.clone(),
            },
            arguments,
        ),
        WorldName::Leases => drive(&LeasesWorld, arguments),
        WorldName::State => drive(&StateWorld, arguments),
        WorldName::Load => drive(&LoadWorld, arguments),
        WorldName::Aftermath => drive(&AftermathWorld, arguments),
        WorldName::Splits => drive(
            &SplitWorld {
                nodes: arguments.nodes.clone(),
            },
            arguments,
        ),
        WorldName::Contact => drive(
            &ContactWorld {
                nodes: arguments.nodes.clone(),
            },
            arguments,
        ),
        WorldName::Credentials => drive(&CredentialsWorld, arguments),
        #[cfg(all(
            target_os = "linux",
            target_env = "gnu",
            target_pointer_width = "64",
            not(feature = "portable")
        ))]
        WorldName::Transport => {
            let world = kit::worlds::transport::TransportWorld::new(&["--transport"]);
            drive(&world, arguments)
        }
        #[cfg(all(
            target_os = "linux",
            target_env = "gnu",
            target_pointer_width = "64",
            not(feature = "portable")
        ))]
        WorldName::Healthy => {
            let world = kit::worlds::transport::HealthyWorld::new(&["--healthy"]);
            drive(&world, arguments)
        }
        #[cfg(not(all(
            target_os = "linux",
            target_env = "gnu",
            target_pointer_width = "64",
            not(feature = "portable")
        )))]
        WorldName::Transport | WorldName::Healthy => {
            Err("this world needs 64-bit Linux with glibc, without the feature `portable`".into())
        }
    }
}

fn drive<W: World>(world: &W, arguments: &Arguments) -> Result<ExitCode, String> {
    let script = if let Some(file) = &arguments.script {
        let text = fs::read_to_string(file).map_err(|error| format!("{file}: {error}"))?;
        text.parse().map_err(|why| format!("{file}: {why}"))?
    } else if let Some(seed) = arguments.seed {
        world.generate(seed)
    } else {
        return Ok(run_campaign(world, arguments));
    };

    if arguments.shrink {
        return Ok(print_shrunk(world, script));
    }
    Ok(play_verbosely(world, &script))
}

fn play_verbosely<W: World>(world: &W, script: &W::Script) -> ExitCode {
    print!("{script}");
    let outcome = sim::play(world, script, true);
    println!("trace {:016x}, {} events", outcome.trace, outcome.events);

    if let Some(why) = outcome.violation {
        println!("VIOLATION: {why}");
        return ExitCode::FAILURE;
    }
    if let Some(recovery) = outcome.recovery {
        println!("agreed {:?} after the faults", recovery.took);
    }
    println!("no rule was broken");
    ExitCode::SUCCESS
}

fn print_shrunk<W: World>(world: &W, script: W::Script) -> ExitCode {
    let Some(failure) = shrink(world, script) else {
        eprintln!("this script breaks nothing");
        return ExitCode::SUCCESS;
    };
    print!(
        "# {}\n{}",
        failure.why.replace('\n', "\n# "),
        failure.script
    );
    ExitCode::FAILURE
}

fn run_campaign<W: World>(world: &W, arguments: &Arguments) -> ExitCode {
    let plan = arguments.plan();
    let total = plan.seeds.end - plan.seeds.start;
    let shows_progress = io::stderr().is_terminal();
    let report = campaign::run(world, &plan, &|done| {
        if shows_progress {
            let filled = "#".repeat((done * 40 / total) as usize);
            eprint!("\r[{filled:<40}] {done}/{total} seeds");
        }
    });
    if shows_progress {
        eprintln!();
    }

    if arguments.json {
        println!("{}", summary::json(W::NAME, &report));
    } else {
        summary::print(&report, plan.threads);
    }
    for (seed, why) in report.violations.iter().take(MAX_VIOLATIONS_SHOWN) {
        eprintln!("seed {seed}: {why}");
    }
    if !report.missing.is_empty() {
        eprintln!("never happened: {}", report.missing.join(", "));
    }

    if let Some((&seed, _)) = report.violations.first_key_value() {
        if arguments.shrink {
            return print_shrunk(world, world.generate(seed));
        }
        let replay = arguments.replay(seed);
        eprintln!("to see what happens:  {replay}");
        eprintln!("to make it smaller:   {replay} --shrink");
    }
    if report.has_passed() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
