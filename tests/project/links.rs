//! Checks that the links of the manual lead to files and headings that exist.

use std::{
    fs,
    path::{Path, PathBuf},
    process,
};

use crate::dependencies::cargo;

const CHECKOUT: &str = env!("CARGO_MANIFEST_DIR");

#[test]
fn every_link_of_the_manual_holds() {
    let checkout = Path::new(CHECKOUT);
    let mut pages = pages(checkout);
    pages.push(checkout.join("tests/README.md"));
    assert_eq!(broken_links(pages), [""; 0]);
}

#[test]
fn every_link_holds_in_the_crate() {
    let checkout = Path::new(CHECKOUT);
    let copy = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("crate-{}", process::id()));
    for name in cargo(&[
        "package",
        "--list",
        "--allow-dirty",
        "--locked",
        "--offline",
    ])
    .lines()
    {
        // Cargo also lists files that it generates.
        if checkout.join(name).exists() {
            let target = copy.join(name);
            fs::create_dir_all(target.parent().unwrap()).unwrap();
            fs::copy(checkout.join(name), target).unwrap();
        }
    }

    assert_eq!(pages(&copy).len(), pages(checkout).len());
    assert_eq!(broken_links(pages(&copy)), [""; 0]);
    fs::remove_dir_all(copy).unwrap();
}

/// The Debian package and the archives of a release contain this copy.
#[cfg(target_os = "linux")]
#[test]
fn every_link_holds_in_the_copy_for_packages() {
    use std::process::Command;

    let checkout = Path::new(CHECKOUT);
    let copy = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("manual-{}", process::id()));
    let script = checkout.join("docs/deployment/copy-manual");
    assert!(Command::new(script).arg(&copy).status().unwrap().success());

    assert_eq!(pages(&copy).len(), pages(checkout).len());
    assert_eq!(broken_links(pages(&copy)), [""; 0]);
    fs::remove_dir_all(copy).unwrap();
}

fn pages(root: &Path) -> Vec<PathBuf> {
    ["", "docs", "docs/internals"]
        .iter()
        .flat_map(|dir| fs::read_dir(root.join(dir)).unwrap())
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "md"))
        .collect()
}

fn broken_links(pages: Vec<PathBuf>) -> Vec<String> {
    let mut broken = Vec::new();
    let mut checked = 0;
    for page in pages {
        for rest in prose(&page).split("](").skip(1) {
            let (link, _) = rest.split_once(')').unwrap();
            if link.contains("://") {
                continue;
            }
            if !holds(&page, link) {
                broken.push(format!("{}: {link}", page.display()));
            }
            checked += 1;
        }
    }
    assert!(checked > 100, "only {checked} links were found");
    broken
}

fn holds(page: &Path, link: &str) -> bool {
    let Some((file, wanted)) = link.split_once('#') else {
        return page.with_file_name(link).exists();
    };
    let target = match file {
        "" => page.to_owned(),
        _ => page.with_file_name(file),
    };
    target.exists()
        && prose(&target)
            .lines()
            .filter(|line| line.starts_with('#'))
            .any(|heading| anchor(heading) == wanted)
}

/// Returns a page without its blocks of code, whose comments look like headings.
fn prose(page: &Path) -> String {
    let text = fs::read_to_string(page).unwrap();
    text.split("```").step_by(2).collect()
}

/// Returns the anchor that GitHub gives to a heading.
fn anchor(heading: &str) -> String {
    heading
        .trim_start_matches(['#', ' '])
        .to_lowercase()
        .replace(' ', "-")
        .replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")
}
