//! `./run bench scale`: runs `nodosum bench`, built with the profile of the benchmarks.

use std::{env, io, os::unix::process::CommandExt as _, process::Command};

fn main() -> io::Result<()> {
    // `cargo bench` adds this flag.
    let args = env::args_os().skip(1).filter(|arg| arg != "--bench");
    Err(Command::new(env!("CARGO_BIN_EXE_nodosum"))
        .arg("bench")
        .args(args)
        .exec())
}
