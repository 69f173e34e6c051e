//! Files and environment variables mean what their authors meant.
//!
//! - `lists`: a deny-list or a seeds file that a tool is rewriting.
//! - `owners`: files that another user has put into a node's directory.
//! - `text`: encodings, quotes and spaces.

mod lists;
mod owners;
mod text;

use std::{fs, os::unix::fs::PermissionsExt as _, process::Output};

use kit::processes::{Node, Site};

/// Replaces a file atomically, for this user alone.
fn replace(site: &Site, name: &str, content: impl AsRef<[u8]>) {
    let temporary = site.path(&format!("{name}.new"));
    fs::write(&temporary, content).unwrap();
    fs::set_permissions(&temporary, fs::Permissions::from_mode(0o600)).unwrap();
    fs::rename(temporary, site.path(name)).unwrap();
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn started(mut node: Node<'_>) -> Node<'_> {
    node.start();
    node
}

/// Checks the exit code of a command, and that its standard error contains `text`.
#[track_caller]
fn assert_says(output: &Output, code: i32, text: &str) {
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{said}");
    assert!(said.contains(text), "no {text:?} in {said}");
}

fn check(site: &Site) -> Output {
    site.run(&words("config check node.toml"))
}

/// Returns why the node does not use its files as they are.
fn refusals(node: &Node<'_>) -> String {
    let status = node.status();
    status["problems"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|problem| problem["kind"] == "reload_refused")
        .map(|problem| problem["message"].as_str().unwrap())
        .collect()
}
