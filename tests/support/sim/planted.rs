//! Puts known bugs into the source code, to test whether the simulation finds them.
//!
//! Each file in `tests/planted` contains one small change: a source file, a text that must occur there exactly once,
//! and its replacement. The bug is put into a copy of the source. Then the simulation plays random scripts until one of
//! them breaks a rule.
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
    fs, io,
    path::{Path, PathBuf},
};

/// A bug to put into the source code.
#[derive(Debug)]
pub(crate) struct Planted {
    pub(crate) name: String,
    pub(crate) why: String,
    pub(crate) file: PathBuf,
    find: String,
    replace: String,
}

fn between<'a>(text: &'a str, start: &str, end: &str) -> Option<&'a str> {
    let (_, rest) = text.split_once(start)?;
    rest.split_once(end).map(|(found, _)| found)
}

impl Planted {
    fn read(path: &Path) -> Option<Self> {
        let text = fs::read_to_string(path).ok()?;
        Some(Self {
            name: path.file_stem()?.to_str()?.to_owned(),
            why: between(&text, "# ", "\n")?.to_owned(),
            file: between(&text, "file ", "\n")?.into(),
            find: between(&text, "--- find\n", "\n--- replace\n")?.to_owned(),
            replace: between(&text, "--- replace\n", "\n--- end")
                // If the replacement is empty, there is only one line break between `--- replace` and `--- end`.
                // `between` needs two, so it returns `None`.
                .unwrap_or_default()
                .to_owned(),
        })
    }

    /// Returns the flag of `./run bench sim` for the simulation that must find the bug. `None` means membership.
    pub(crate) fn simulation(&self) -> Option<&'static str> {
        self.file.iter().find_map(|part| match part.to_str()? {
            "lease" | "leases" | "leases.rs" => Some("--leases"),
            "state" => Some("--state"),
            _ => None,
        })
    }

    /// Returns the source file with the bug. Fails if the text to replace does not occur exactly once.
    pub(crate) fn apply(&self, root: &Path) -> Result<String, String> {
        let path = root.join(&self.file);
        let text =
            fs::read_to_string(&path).map_err(|error| format!("{}: {error}", path.display()))?;
        match text.matches(&self.find).count() {
            1 => Ok(text.replacen(&self.find, &self.replace, 1)),
            count => Err(format!(
                "{}: its text occurs {count} times in {}",
                self.name,
                self.file.display()
            )),
        }
    }
}

/// Returns all bugs in `tests/planted`, by name. Fails if a file there has another format.
pub(crate) fn all(root: &Path) -> Result<Vec<Planted>, String> {
    let folder = root.join("tests/planted");
    let entries: Result<Vec<_>, io::Error> = fs::read_dir(&folder)
        .map_err(|error| format!("{}: {error}", folder.display()))?
        .map(|entry| entry.map(|entry| entry.path()))
        .collect();
    let mut files = entries.map_err(|error| error.to_string())?;
    files.sort();
    files
        .iter()
        .map(|path| Planted::read(path).ok_or_else(|| format!("{} is no plant", path.display())))
        .collect()
}
