//! Builds a program from a copy of the module in `examples/topics`, and the code that the manual
//! shows for it.

use std::{
    env,
    fs::{self, DirEntry},
    path::{Path, PathBuf},
    process::{self, Command, Stdio},
};

use kit::{
    processes::{Process, lines_of},
    wait::TIMEOUT,
};

const MAIN: &str = r#"
use std::{error::Error, sync::Arc, thread};

use nodosum::{Identity, Node, Secret};

fn main() -> Result<(), Box<dyn Error>> {
    let secret = Secret::generate(&"demo".parse()?)?;
    let node = &Node::builder(Identity::from_secret(&secret, &"n1".parse()?)?).start()?;
    ROOM
    run(node)
}
"#;

#[test]
fn an_unchanged_copy_needs_only_nodosum_and_log() {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("topics-{}", process::id()));
    fs::create_dir_all(&dir).unwrap();
    let (_, rest) = include_str!("../../docs/TOPICS.md")
        .split_once("```rust\n")
        .unwrap();
    let (shown, rest) = rest.split_once("```").unwrap();
    let (_, rest) = rest.split_once("```rust\n").unwrap();
    let (room, _) = rest.split_once("```").unwrap();
    fs::write(
        dir.join("main.rs"),
        [shown, &MAIN.replace("ROOM", room)].concat(),
    )
    .unwrap();
    let module = include_str!("../../examples/topics/topics.rs");
    fs::write(dir.join("topics.rs"), module).unwrap();

    // A package of its own would compile the library once more, so this takes that of the tests.
    let outputs = output_dirs();
    let mut rustc = Command::new(Path::new(env!("CARGO")).with_file_name("rustc"));
    rustc.args(["main.rs", "--edition=2021", "--deny=warnings"]);
    for output in &outputs {
        rustc.arg(format!("-Ldependency={}", output.display()));
    }
    for name in ["nodosum", "log"] {
        let library = newest_library(&outputs, name).unwrap();
        rustc.arg(format!("--extern={name}={}", library.display()));
    }
    let built = rustc.current_dir(&dir).output().unwrap();
    let errors = String::from_utf8_lossy(&built.stderr);
    assert!(built.status.success(), "{errors}");

    let mut program = Command::new(dir.join("main"))
        .stdout(Stdio::piped())
        .spawn()
        .map(Process)
        .unwrap();
    let output = lines_of(program.stdout.take().unwrap());
    let line = output.recv_timeout(TIMEOUT).unwrap();
    assert_eq!(line, r#"n1: Message { topic: "news", text: "hello" }"#);
    drop(program);
    fs::remove_dir_all(dir).unwrap();
}

/// Returns the directory of each crate that cargo has built for the tests.
fn output_dirs() -> Vec<PathBuf> {
    entries(&kit::tools::build_dir())
        .flat_map(|package| entries(&package.path()))
        .map(|build| build.path().join("out"))
        .collect()
}

fn entries(dir: &Path) -> impl Iterator<Item = DirEntry> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}

fn newest_library(outputs: &[PathBuf], name: &str) -> Option<PathBuf> {
    let prefix = format!("lib{name}-");
    outputs
        .iter()
        .flat_map(|output| entries(output))
        .filter(|entry| {
            let file = entry.file_name().to_string_lossy().into_owned();
            file.starts_with(&prefix) && file.ends_with(".rlib")
        })
        .max_by_key(|entry| entry.metadata().and_then(|it| it.modified()).ok())
        .as_ref()
        .map(DirEntry::path)
}
