//! Checks that the simulator's clock and predictable random numbers reach no other program.

use std::{fs, path::Path};

use crate::architecture::source_files;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// Returns the source files whose code has one of these words.
fn files_with(words: &[&str]) -> Vec<String> {
    let mut found = Vec::new();
    for folder in ["benches", "bin", "examples", "src", "tests"] {
        for file in source_files(&Path::new(ROOT).join(folder)) {
            let name = file.strip_prefix(ROOT).expect("under the root");
            if name == Path::new(file!()) || name.iter().any(|part| part == "target") {
                continue;
            }

            let text = fs::read_to_string(&file).expect("readable");
            let mut code = text
                .lines()
                .filter(|line| !line.trim_start().starts_with("//"));
            if code.any(|line| words.iter().any(|word| line.contains(word))) {
                found.push(name.to_string_lossy().replace('\\', "/"));
            }
        }
    }
    found
}

#[test]
fn only_the_simulator_defines_functions_of_the_c_library() {
    assert_eq!(
        files_with(&["no_mangle", "export_name"]),
        ["benches/sim/interpose.rs"]
    );
    assert_eq!(
        files_with(&["mod interpose", "interpose.rs\""]),
        ["benches/sim/main.rs", "tests/simulation/transport/mod.rs"]
    );
}

/// This program links the library and the kit, with all features that tests use.
#[test]
#[cfg(target_os = "linux")]
fn neither_the_library_nor_the_kit_lets_a_simulation_take_the_clock() {
    kit::alone(|| {
        let refusal = std::panic::catch_unwind(|| kit::worlds::transport::kernel::run(1, || {}));
        let why = refusal.unwrap_err().downcast::<String>().unwrap();
        assert!(why.contains("this program has the real clock"), "{why}");
    });
}
