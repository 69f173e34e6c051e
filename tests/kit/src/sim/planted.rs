//! Puts known bugs into the source code, to test whether the simulation finds them.
//!
//! Each file in `tests/planted` contains one small change: a source file, a text that must occur
//! there exactly once, inside a function, and its replacement. All bugs go into one copy of the
//! source, so that one build is enough: the function gets a second, faulty body, which runs if the
//! environment variable [`SWITCH`] names the bug. Then the simulation plays random scripts until
//! one of them breaks a rule.
//!
//! ```text
//! # what is wrong with it, in a sentence
//! file src/membership/records.rs
//! --- find
//! incarnation > member.incarnation()
//! --- replace
//! incarnation >= member.incarnation()
//! --- end
//! ```

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    fs, io,
    ops::Range,
    path::{Path, PathBuf},
};

/// The environment variable that turns one bug on.
pub const SWITCH: &str = "NODOSUM_PLANTED";

/// A bug to put into the source code.
#[derive(Debug)]
pub struct Planted {
    pub name: String,
    pub why: String,
    file: PathBuf,
    find: String,
    replace: String,
}

impl Planted {
    fn read(path: &Path) -> Option<Self> {
        let text = fs::read_to_string(path).ok()?;
        let (why, rest) = text.strip_prefix("# ")?.split_once('\n')?;
        let (file, rest) = rest.strip_prefix("file ")?.split_once("\n--- find\n")?;
        let (find, rest) = rest.split_once("\n--- replace\n")?;
        let replace = rest.trim_end().strip_suffix("--- end")?;

        Some(Self {
            name: path.file_stem()?.to_str()?.to_owned(),
            why: why.to_owned(),
            file: file.into(),
            find: find.to_owned(),
            replace: replace.strip_suffix('\n').unwrap_or(replace).to_owned(),
        })
    }

    /// Returns the flag of `./run bench sim` for the simulation that must find the bug. `None`
    /// means membership.
    pub fn simulation(&self) -> Option<&'static str> {
        if self.name.starts_with("splits-") {
            return Some("--splits");
        }
        if self.name.starts_with("roll-") {
            return Some("--contact");
        }
        if self.name.starts_with("aftermath-") {
            return Some("--aftermath");
        }
        if self.name.starts_with("healthy-") {
            return Some("--healthy");
        }
        // Some of these are in the buffers of `src/schedule`, which the world of load does not use.
        if self.name.starts_with("transport-") {
            return Some("--transport");
        }
        // Completeness and what a watch keeps depend on the real membership.
        if self.file.ends_with("completeness.rs") || self.file.ends_with("keeper.rs") {
            return None;
        }
        self.file.iter().find_map(|part| match part.to_str()? {
            "lease" | "leases" | "leases.rs" => Some("--leases"),
            "schedule" => Some("--load"),
            "transport" | "delivery" | "node" => Some("--transport"),
            "state" => Some("--state"),
            "credentials" | "trust" => Some("--credentials"),
            _ => None,
        })
    }

    /// Returns the code that adds this bug to `source`.
    fn insertion(&self, source: &str) -> Result<Insertion, String> {
        let name = &self.name;
        let places: Vec<_> = source.match_indices(&self.find).collect();
        let [(at, _)] = places[..] else {
            let file = self.file.display();
            return Err(format!(
                "{name}: its text occurs {} times in {file}",
                places.len()
            ));
        };
        let body = body_around(source, at..at + self.find.len())
            .ok_or_else(|| format!("{name}: its text is not inside a function"))?;

        let faulty = source[body.clone()].replacen(&self.find, &self.replace, 1);
        let code = format!(
            "{{
                static IS_ON: std::sync::LazyLock<bool> =
                    std::sync::LazyLock::new(|| std::env::var({SWITCH:?}).as_deref() == Ok({name:?}));
                if *IS_ON {{
                    return {{{faulty}}};
                }}
            }}"
        );
        Ok(Insertion {
            at: body.start,
            code,
        })
    }
}

struct Insertion {
    at: usize,
    code: String,
}

/// Returns what stands between the braces of the innermost function around `place`. It relies on
/// rustfmt, which indents the closing brace like the signature.
fn body_around(source: &str, place: Range<usize>) -> Option<Range<usize>> {
    for (keyword_at, _) in source[..place.start].rmatch_indices("fn ") {
        let line = source[..keyword_at].rsplit('\n').next()?;
        if line.contains("//") {
            continue;
        }
        let indentation = &line[..line.len() - line.trim_start().len()];

        let start = keyword_at + source[keyword_at..].find("{\n")? + 1;
        let end = start + source[start..].find(&format!("\n{indentation}}}"))? + 1;
        if start <= place.start && place.end <= end {
            return Some(start..end);
        }
    }
    None
}

/// Returns the new content of each file that gets a bug, by its path below `root`.
pub fn apply(root: &Path, plants: &[Planted]) -> Result<BTreeMap<PathBuf, String>, String> {
    let mut by_file: BTreeMap<&Path, Vec<&Planted>> = BTreeMap::new();
    for plant in plants {
        by_file.entry(&plant.file).or_default().push(plant);
    }

    let mut changed = BTreeMap::new();
    for (file, plants) in by_file {
        let mut source = fs::read_to_string(root.join(file))
            .map_err(|error| format!("{}: {error}", file.display()))?;
        let mut insertions = Vec::new();
        for plant in plants {
            insertions.push(plant.insertion(&source)?);
        }

        // From the end, so that the other positions stay right.
        insertions.sort_by_key(|insertion| Reverse(insertion.at));
        for insertion in insertions {
            source.insert_str(insertion.at, &insertion.code);
        }
        changed.insert(file.to_owned(), source);
    }
    Ok(changed)
}

/// Returns all bugs in `tests/planted`, by name. Fails if a file there has another format.
pub fn all(root: &Path) -> Result<Vec<Planted>, String> {
    let folder = root.join("tests/planted");
    let entries: Result<Vec<_>, io::Error> = fs::read_dir(&folder)
        .map_err(|error| format!("{}: {error}", folder.display()))?
        .map(|entry| entry.map(|entry| entry.path()))
        .collect();
    let mut files = entries.map_err(|error| error.to_string())?;
    files.sort();

    let mut plants = Vec::new();
    for path in files {
        let Some(plant) = Planted::read(&path) else {
            return Err(format!(
                "{} needs the lines `# WHY`, `file PATH`, `--- find`, `--- replace` and `--- end`, in this order",
                path.display()
            ));
        };
        plants.push(plant);
    }
    Ok(plants)
}
