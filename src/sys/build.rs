//! The build script. It keeps OpenSSL out of programs that link nodosum; `openssl.rs` says why.

use std::{env, fs, io, path::PathBuf};

/// If this environment variable is 1, nothing is checked.
const SWITCH: &str = "NODOSUM_ALLOW_OPENSSL";

/// The files that linkers look for when a crate links OpenSSL dynamically.
const SHARED_LIBRARIES: [&str; 8] = [
    "libssl.so",
    "libcrypto.so",
    "libssl.dylib",
    "libcrypto.dylib",
    "libssl.dll.a",
    "libcrypto.dll.a",
    "libssl.lib",
    "libcrypto.lib",
];

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=src/sys/build.rs");
    println!("cargo::rerun-if-env-changed={SWITCH}");
    println!("cargo::rustc-check-cfg=cfg(refuse_openssl)");
    if env::var_os(SWITCH).is_some_and(|value| value == "1") {
        return Ok(());
    }

    let message = message()?;
    println!("cargo::rustc-cfg=refuse_openssl");
    println!("cargo::rustc-env=NODOSUM_OPENSSL_MESSAGE={message}");

    // Cargo puts this directory before those of the system on the search path of each program that
    // links nodosum. The files are linker scripts that ask for a missing file, whose name is the
    // message. Linkers that know no scripts print only the path, so that says the most important
    // thing too.
    let decoys = directory("OUT_DIR")?.join("OpenSSL-clashes-with-BoringSSL-of-nodosum");
    fs::create_dir_all(&decoys)?;
    for name in SHARED_LIBRARIES {
        fs::write(decoys.join(name), format!("INPUT(\"{message}\")\n"))?;
    }
    println!("cargo::rustc-link-search=native={}", decoys.display());
    Ok(())
}

fn message() -> io::Result<String> {
    let source = directory("CARGO_MANIFEST_DIR")?.display().to_string();
    // The message stands between quotes in a linker script and in an assembly template.
    let source = source
        .replace('\\', "/")
        .replace(['"', '{', '}', '\n'], "?");
    Ok(format!(
        "nodosum contains BoringSSL, and this program also links OpenSSL. \
         Both define the same symbols, so the program would crash. \
         `cargo tree -i openssl-sys` shows which crate brings OpenSSL. \
         Either choose the rustls variant of that crate, \
         or let it use BoringSSL too by running `sh {source}/docs/deployment/share-boringssl` in your package, \
         or set {SWITCH}=1 if the program never calls OpenSSL. \
         See {source}/docs/BUILDING.md"
    ))
}

fn directory(variable: &str) -> io::Result<PathBuf> {
    env::var_os(variable)
        .map(PathBuf::from)
        .ok_or_else(|| io::Error::other(format!("{variable} is not set")))
}
