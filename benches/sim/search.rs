//! Checks that the simulation finds each planted bug: `./run bench sim --planted`.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

use kit::sim::planted::{self, Planted};
use serde_json::{Value, json};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// The seeds at which the searches for a bug begin. Each search must find it.
const BEGINNINGS: [u64; 3] = [10_000_000, 20_000_000, 30_000_000];

/// The number of seeds that each search tries at most.
const MAX_SEEDS: u64 = 10_000;

pub(crate) fn run(only: Option<&str>, seeds: Option<u64>, json: bool) -> Result<ExitCode, String> {
    let mut plants = planted::all(Path::new(ROOT))?;
    let changed = planted::apply(Path::new(ROOT), &plants)?;
    if let Some(only) = only {
        plants.retain(|plant| plant.name == only);
        if plants.is_empty() {
            return Err(format!("tests/planted has no {only}.txt"));
        }
    }

    copy_source(Path::new(""), &changed)
        .map_err(|error| format!("{}: {error}", copy().display()))?;

    let mut caught = 0;
    for plant in &plants {
        let mut needed = Vec::new();
        for from in BEGINNINGS {
            needed.push(seeds_to_catch(plant, from, seeds.unwrap_or(MAX_SEEDS))?);
        }
        if needed.iter().all(Option::is_some) {
            caught += 1;
        }
        print_searches(plant, needed, json);
    }

    let of = plants.len();
    if json {
        let planted = json!({"caught": caught, "of": of});
        println!(
            "{}",
            json!({"schema": 1, "bench": "sim", "planted": planted})
        );
    } else {
        println!("{caught} of {of} planted faults were caught from all three beginnings");
    }
    if caught < of {
        return Ok(ExitCode::FAILURE);
    }
    Ok(ExitCode::SUCCESS)
}

fn print_searches(plant: &Planted, mut needed: Vec<Option<u64>>, json: bool) {
    needed.sort_by_key(|seeds| seeds.unwrap_or(u64::MAX));
    let median = needed[needed.len() / 2];

    if json {
        let line = json!({"schema": 1, "bench": "sim", "planted": plant.name, "median_seeds": median, "seeds": needed});
        println!("{line}");
        return;
    }

    let all: Vec<String> = needed.into_iter().map(seeds_in_words).collect();
    println!(
        "{:<32} median {:>6}   {}",
        plant.name,
        seeds_in_words(median),
        all.join(" ")
    );
    println!("    {}", plant.why);
}

fn seeds_in_words(seeds: Option<u64>) -> String {
    seeds.map_or_else(|| "none".to_owned(), |seeds| seeds.to_string())
}

/// Returns how many seeds, counted from `from`, were needed to find the bug. Returns `None` if no
/// seed found it.
fn seeds_to_catch(plant: &Planted, from: u64, seeds: u64) -> Result<Option<u64>, String> {
    let mut with_bug = simulation(plant, from, seeds);
    with_bug.env(planted::SWITCH, &plant.name);
    let Some(seed) = first_broken_seed(with_bug)? else {
        return Ok(None);
    };

    if first_broken_seed(simulation(plant, seed, 1))?.is_some() {
        eprintln!("seed {seed} breaks a rule even without {}", plant.name);
        return Ok(None);
    }
    Ok(Some(seed - from + 1))
}

/// Prepares the simulation that must find `plant`, with all bugs turned off.
fn simulation(plant: &Planted, from: u64, seeds: u64) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command
        // The profile of the tests has assertions.
        .args(["bench", "--quiet", "--profile", "test", "--bench", "sim"])
        // Otherwise cargo would replace the program in target/debug with a faulty one.
        .arg("--no-default-features")
        .args(["--", "--stop-at-first", "-o", "json"])
        .args(plant.simulation())
        .args(["--seeds", &seeds.to_string(), "--from", &from.to_string()])
        .current_dir(copy())
        .env_remove(planted::SWITCH)
        .env("CARGO_TARGET_DIR", Path::new(ROOT).join("target"))
        // Without debug information, the build takes a third less time.
        .env("CARGO_PROFILE_DEV_DEBUG", "0");
    command
}

fn first_broken_seed(mut simulation: Command) -> Result<Option<u64>, String> {
    let output = simulation
        .output()
        .map_err(|error| format!("cargo: {error}"))?;
    let Ok(report) = serde_json::from_slice::<Value>(&output.stdout) else {
        let error = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{simulation:?} has failed:\n{error}"));
    };
    Ok(report["first_seed"].as_u64())
}

fn copy() -> PathBuf {
    Path::new(ROOT).join("target/planted")
}

/// Copies a folder of the checkout, with the content in `changed` for those files. Writes only what
/// differs, because cargo builds again what was written.
fn copy_source(folder: &Path, changed: &BTreeMap<PathBuf, String>) -> io::Result<()> {
    fs::create_dir_all(copy().join(folder))?;
    for entry in fs::read_dir(Path::new(ROOT).join(folder))? {
        let entry = entry?;
        let name = entry.file_name();
        if name == "target" || name == ".git" {
            continue;
        }
        let path = folder.join(&name);
        if entry.file_type()?.is_dir() {
            copy_source(&path, changed)?;
            continue;
        }

        let mut content = match changed.get(&path) {
            Some(text) => text.as_bytes().to_vec(),
            None => fs::read(entry.path())?,
        };
        if name == "Cargo.toml" || name == "Cargo.lock" {
            content = renamed(&content);
        }
        let destination = copy().join(&path);
        if fs::read(&destination).ok().as_ref() != Some(&content) {
            fs::write(&destination, content)?;
        }
    }
    Ok(())
}

/// Changes the package's version in a manifest or lock file. Otherwise cargo could confuse the
/// builds of the copy and the original.
fn renamed(content: &[u8]) -> Vec<u8> {
    let version = env!("CARGO_PKG_VERSION");
    let own = format!("name = \"nodosum\"\nversion = \"{version}\"");
    let planted = format!("name = \"nodosum\"\nversion = \"{version}-planted\"");
    String::from_utf8_lossy(content)
        .replacen(&own, &planted, 1)
        .into_bytes()
}
