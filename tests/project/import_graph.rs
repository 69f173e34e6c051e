//! Finds out which modules of a crate import which, and looks for cycles among them.
//!
//! It reads the code as text. A module imports another if it has a path into it that begins with
//! `crate`, `super` or `self`, or with the name of one of its child modules. `mod child;` alone is
//! no import.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The modules that each module imports. A module is named by its path from the crate's root, such
/// as `admin::watch`.
pub(crate) struct ImportGraph(BTreeMap<String, BTreeSet<String>>);

impl ImportGraph {
    /// `sources` has the code of each module, without comments and tests.
    pub(crate) fn new(sources: &BTreeMap<String, String>) -> Self {
        let mut graph = BTreeMap::new();
        for (module, code) in sources {
            let imported = paths_of_file(code)
                .iter()
                .filter_map(|path| resolve(sources, module, path))
                .filter(|imported| imported != module)
                .collect();
            graph.insert(module.clone(), imported);
        }
        Self(graph)
    }

    pub(crate) fn imports(&self, module: &str) -> &BTreeSet<String> {
        &self.0[module]
    }

    /// Returns a shortest cycle through `start`, as `a -> b -> a`.
    pub(crate) fn cycle_through(&self, start: &str) -> Option<String> {
        let mut seen = BTreeSet::new();
        let mut queue = VecDeque::from([(start, start.to_owned())]);

        while let Some((module, route)) = queue.pop_front() {
            for next in self.imports(module) {
                let route = format!("{route} -> {next}");
                if next == start {
                    return Some(route);
                }
                if seen.insert(next) {
                    queue.push_back((next, route));
                }
            }
        }
        None
    }
}

/// Returns the innermost module that `path` leads into, if it stands in `module`. `None` if it
/// leaves the crate.
fn resolve(sources: &BTreeMap<String, String>, module: &str, path: &[&str]) -> Option<String> {
    let mut current = module.to_owned();
    for (index, &segment) in path.iter().enumerate() {
        let next = match segment {
            "crate" => String::new(),
            "self" => continue,
            "super" => current.rsplit_once("::").unwrap_or_default().0.to_owned(),
            child if current.is_empty() => child.to_owned(),
            child => format!("{current}::{child}"),
        };

        if sources.contains_key(&next) {
            current = next;
        } else if index == 0 {
            return None;
        } else {
            break;
        }
    }
    Some(current)
}

/// Returns the paths in a file as they would be written at its top level. An inline module counts
/// as part of its file. This relies on rustfmt, which indents its content.
fn paths_of_file(code: &str) -> Vec<Vec<&str>> {
    let mut found = Vec::new();
    for item in code.split_inclusive("\n}") {
        let header = item.lines().find(|line| opens_module(line));
        let (outside, inside) = header
            .and_then(|header| item.split_once(header))
            .unwrap_or((item, ""));

        found.extend(paths(outside));
        for mut path in paths(inside) {
            if path[0] == "super" {
                path[0] = "self";
            }
            found.push(path);
        }
    }
    found
}

fn opens_module(line: &str) -> bool {
    !line.starts_with(' ') && line.ends_with('{') && line.split(' ').any(|word| word == "mod")
}

/// Returns all paths of several segments. `a::{b, c::d}` gives `a::b` and `a::c::d`.
fn paths(code: &str) -> Vec<Vec<&str>> {
    let mut found = Vec::new();
    let mut rest = code;
    while let Some(start) = rest.find(is_in_name) {
        rest = read_tree(&rest[start..], Vec::new(), &mut found);
    }
    found.retain(|path| path.len() > 1);
    found
}

/// Reads a path or a group of paths, which continue `path`. Returns the text that follows.
fn read_tree<'a>(text: &'a str, mut path: Vec<&'a str>, found: &mut Vec<Vec<&'a str>>) -> &'a str {
    if let Some(mut rest) = text.strip_prefix('{') {
        loop {
            rest = read_tree(rest.trim_start(), path.clone(), found);
            // This skips a `*` or an `as name`.
            rest = rest.trim_start_matches(|c| c != ',' && c != '}');
            match rest.strip_prefix(',') {
                Some(next) => rest = next,
                None => return rest.strip_prefix('}').unwrap_or(rest),
            }
        }
    }

    // The last comma of a group is followed by no path.
    if text.starts_with('}') {
        return text;
    }

    let (name, rest) = text.split_at(text.find(|c| !is_in_name(c)).unwrap_or(text.len()));
    path.push(name);
    match rest.strip_prefix("::") {
        Some(rest) => read_tree(rest, path, found),
        None => {
            found.push(path);
            rest
        }
    }
}

fn is_in_name(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}
