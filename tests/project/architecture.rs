//! Checks the source code against the rules in docs/internals/ARCHITECTURE.md. For example, a
//! module may import only certain other modules, and some modules may not use sockets, clocks,
//! threads or locks. Also checks that the document lists every module, and that the tests which the
//! documents name exist.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use crate::import_graph::ImportGraph;

/// Each layer with the other layers that it may import. The lowest layer comes first. A layer is a
/// file or a folder directly under `src/`.
const MAY_IMPORT: &[(&str, &[&str])] = &[
    ("names", &[]),
    ("rng", &[]),
    ("output_queue", &[]),
    ("lag", &[]),
    ("grants", &[]),
    ("sys", &["names"]),
    ("observe", &["names", "grants", "sys"]),
    ("wire", &["names", "observe"]),
    (
        "guest_filter",
        &["names", "grants", "sys", "observe", "wire"],
    ),
    ("error", &["names", "grants", "observe", "wire", "sys"]),
    ("schedule", &["names", "rng", "output_queue"]),
    (
        "delivery",
        &[
            "names",
            "grants",
            "guest_filter",
            "observe",
            "wire",
            "error",
            "schedule",
            "sys",
        ],
    ),
    (
        "trust",
        &["names", "grants", "rng", "observe", "wire", "error", "sys"],
    ),
    ("ca", &["names", "grants", "observe", "wire", "trust"]),
    // Only its tests use `ca`.
    (
        "credentials",
        &["names", "grants", "observe", "wire", "error", "trust", "ca"],
    ),
    (
        "membership",
        &[
            "names",
            "observe",
            "rng",
            "output_queue",
            "lag",
            "wire",
            "error",
        ],
    ),
    (
        "mesh",
        &["names", "observe", "rng", "output_queue", "lag", "wire"],
    ),
    ("lease", &["names", "grants", "rng", "output_queue"]),
    (
        "state",
        &["names", "observe", "rng", "wire", "error", "trust"],
    ),
    ("roster", &["names", "observe", "wire", "error", "sys"]),
    (
        "cluster",
        &[
            "names",
            "observe",
            "output_queue",
            "rng",
            "lag",
            "wire",
            "error",
            "membership",
            "mesh",
            "roster",
        ],
    ),
    (
        "transport",
        &[
            "names",
            "grants",
            "guest_filter",
            "observe",
            "lag",
            "wire",
            "error",
            "schedule",
            "delivery",
            "sys",
            "trust",
        ],
    ),
    (
        "snapshot",
        &[
            "names",
            "grants",
            "observe",
            "error",
            "delivery",
            "sys",
            "membership",
            "mesh",
            "state",
            "cluster",
            "transport",
        ],
    ),
    (
        "apps",
        &[
            "names",
            "grants",
            "observe",
            "wire",
            "error",
            "schedule",
            "delivery",
            "lease",
            "sys",
            "snapshot",
            "transport",
        ],
    ),
    (
        "reactor",
        &[
            "names",
            "grants",
            "observe",
            "wire",
            "error",
            "delivery",
            "sys",
            "trust",
            "credentials",
            "membership",
            "mesh",
            "state",
            "roster",
            "cluster",
            "transport",
            "snapshot",
            "apps",
        ],
    ),
    (
        "http",
        &[
            "names",
            "grants",
            "observe",
            "wire",
            "sys",
            "membership",
            "lease",
            "state",
            "snapshot",
            "apps",
            "reactor",
        ],
    ),
    // Only its tests use `rng`.
    (
        "node",
        &[
            "names",
            "grants",
            "guest_filter",
            "rng",
            "observe",
            "wire",
            "error",
            "delivery",
            "sys",
            "trust",
            "ca",
            "credentials",
            "membership",
            "lease",
            "mesh",
            "state",
            "roster",
            "cluster",
            "transport",
            "snapshot",
            "apps",
            "reactor",
            "http",
        ],
    ),
    (
        "testing",
        &[
            "names",
            "observe",
            "sys",
            "delivery",
            "ca",
            "membership",
            "transport",
            "snapshot",
            "node",
        ],
    ),
];

/// Words that must not occur in the pure cores, nor in `src/transport/session`. The pure cores are
/// modules such as `membership` and `mesh`, which decide what a node does. They use no sockets,
/// clocks, threads or locks, so a test can repeat a run exactly.
///
/// A module of std is also named as in a call, such as `thread::`, because an import can hide it in
/// a group.
const IMPURE: &[&str] = &[
    "std::thread",
    "std::fs",
    "std::env",
    "thread::",
    "thread_local",
    "fs::",
    "env::",
    "process::",
    "UdpSocket",
    "TcpStream",
    "TcpListener",
    "ToSocketAddrs",
    "Mutex",
    "RwLock",
    "Condvar",
    "mpsc",
    "Instant::now",
    "SystemTime",
    ".elapsed()",
    "::elapsed",
    "parking_lot",
    "rustix",
];

/// Further words that must not occur in the pure cores. The order of a hash table differs from run
/// to run.
const IMPURE_FOR_CORES: &[&str] = &[
    "Atomic",
    "crossbeam",
    "quiche",
    "boring",
    " ring::",
    "HashMap",
    "HashSet",
];

/// Code that runs under locks must not log. That is all of `src/transport/session`, and
/// [`UNDER_LOCKS`].
const LOGGING: &[&str] = &["log::"];

/// Further files whose code runs under locks, so it must not log either.
const UNDER_LOCKS: &[&str] = &[
    "socket/buffers.rs",
    "socket/sender.rs",
    "connection/dispatch.rs",
    "connection/host.rs",
];

/// The folders of `src/transport`, the lowest first.
const TRANSPORT_LAYERS: [&str; 8] = [
    "common",
    "quic",
    "socket",
    "session",
    "connection",
    "threads",
    "calls",
    "endpoint",
];

/// The files and folders of `bin/nodosum`, the lowest first.
const PROGRAM_LAYERS: &[&str] = &[
    "sys",
    "print",
    "pipes",
    "new_file",
    "authority",
    "limits",
    "duplicate_signal",
    "pattern",
    "values",
    "args",
    "admin",
    "children",
    "init",
    "serve",
    "offline_commands",
    "node_commands",
    "script_commands",
    "demo",
    "bench",
];

/// Files that `Cargo.toml`, a script or an attribute names, and no `mod` line.
const NAMED_BY_PATH: &[&str] = &[
    "main.rs",
    "lib.rs",
    "sys/build.rs",
    "sys/linux/mod.rs",
    "sys/portable/mod.rs",
    "lock/unsupported.rs",
];

pub(crate) fn source_files(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).expect("the source is here") {
        let path = entry.expect("readable").path();
        if path.is_dir() {
            files.extend(source_files(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files.sort();
    files
}

fn src() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src")
}

fn layer(file: &Path) -> String {
    let inside = file.strip_prefix(src()).expect("under src");
    let first = inside.components().next().expect("a file name");
    first
        .as_os_str()
        .to_string_lossy()
        .trim_end_matches(".rs")
        .to_owned()
}

/// Returns the code of a file without its tests and comments.
fn live_code(file: &Path) -> String {
    without_tests(&fs::read_to_string(file).expect("readable"))
}

/// Removes comments, and modules that only tests compile. It relies on rustfmt, which puts the
/// closing brace of a module at the beginning of a line.
fn without_tests(text: &str) -> String {
    let mut live = Vec::new();
    let mut is_for_tests = false;
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        if line.trim_start().starts_with("//") {
            continue;
        }
        if line.starts_with("#[") {
            if line == "#[cfg(test)]" {
                is_for_tests = true;
            }
        } else if std::mem::take(&mut is_for_tests) && line.contains("mod ") && line.ends_with('{')
        {
            lines.find(|line| *line == "}");
            continue;
        }
        live.push(line);
    }
    live.join("\n")
}

/// Returns the layers that the code imports with `crate::…` paths.
fn imports(code: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for (at, _) in code.match_indices("crate::") {
        let rest = &code[at + "crate::".len()..];
        if let Some(group) = rest.strip_prefix('{') {
            found.extend(group_heads(group));
        } else {
            found.insert(head(rest));
        }
    }
    found.retain(|name| !name.is_empty() && name.starts_with(char::is_lowercase));
    found
}

fn head(path: &str) -> String {
    path.chars()
        .take_while(|c| c.is_alphanumeric() || *c == '_')
        .collect()
}

/// Returns the first name of each part of a group such as `{a::b, c::{d, e}}`. `group` begins after
/// the opening brace.
fn group_heads(group: &str) -> Vec<String> {
    let mut depth = 0;
    let mut heads = Vec::new();
    let mut part = String::new();
    for c in group.chars() {
        match c {
            '{' => depth += 1,
            '}' if depth == 0 => break,
            '}' => depth -= 1,
            ',' if depth == 0 => heads.push(head(std::mem::take(&mut part).trim())),
            _ => part.push(c),
        }
    }
    heads.push(head(part.trim()));
    heads
}

#[test]
fn the_checks_see_all_code_but_that_of_tests() {
    let code = without_tests(
        "#[cfg(test)]\nmod tests;\nuse crate::reactor::Reactor;\n\
         #[cfg(test)]\n#[cfg(feature = \"ca\")]\nmod more {\n    use crate::node::Node;\n    use std::thread;\n}\n\
         // A Mutex.\nfn late() {\n    Instant::now();\n}\n",
    );

    assert_eq!(imports(&code), BTreeSet::from(["reactor".to_owned()]));
    let impure: Vec<_> = IMPURE.iter().filter(|word| code.contains(**word)).collect();
    assert_eq!(impure, [&"Instant::now"]);
}

#[test]
fn impure_code_is_found_however_it_is_imported() {
    for code in [
        "use std::{fmt, thread};\nthread::sleep(pause);",
        "use std::{fmt, thread::{self, sleep}};",
        "use std::{fmt, fs};\nfs::read(path)",
        "use std::thread as threads;",
        "started.elapsed()",
        "UNIX_EPOCH.elapsed()",
        "started.as_ref().map(Instant::elapsed)",
    ] {
        assert!(IMPURE.iter().any(|word| code.contains(word)), "{code}");
    }
}

#[test]
fn every_layer_imports_only_what_stands_below_it() {
    let allowed: BTreeMap<&str, &[&str]> = MAY_IMPORT.iter().copied().collect();
    let mut wrong = Vec::new();
    for file in source_files(&src()) {
        let layer = layer(&file);
        if layer == "lib" || layer == "unversioned" {
            continue;
        }
        let Some(may) = allowed.get(layer.as_str()) else {
            wrong.push(format!("{layer} is not in the table"));
            continue;
        };
        for import in imports(&live_code(&file)) {
            if import != layer && !may.contains(&import.as_str()) {
                wrong.push(format!("{} imports crate::{import}", file.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn the_table_has_no_cycle_among_layers() {
    let position: BTreeMap<&str, usize> = MAY_IMPORT
        .iter()
        .enumerate()
        .map(|(i, (name, _))| (*name, i))
        .collect();
    for (name, may) in MAY_IMPORT {
        for other in *may {
            let is_below = position[other] < position[name];
            assert!(is_below, "{name} may import {other}, which stands above it");
        }
    }
}

/// Returns the imports inside the module `root` that lead to a higher one of its `layers`. The root
/// itself uses all layers, so it is the highest.
fn upward_imports(sources: &BTreeMap<String, String>, root: &str, layers: &[&str]) -> Vec<String> {
    let height = |module: &str| {
        if module == root {
            return Some(layers.len());
        }
        let inside = match root {
            "" => module,
            _ => module.strip_prefix(root)?.strip_prefix("::")?,
        };
        let layer = head(inside);
        let height = layers.iter().position(|it| *it == layer);
        Some(height.unwrap_or_else(|| panic!("{layer} is not among the layers")))
    };

    let graph = ImportGraph::new(sources);
    let mut upward = Vec::new();
    for module in sources.keys().filter(|module| height(module).is_some()) {
        for imported in graph.imports(module) {
            if height(imported) > height(module) {
                upward.push(format!("{module} imports {imported}"));
            }
        }
    }
    upward
}

#[test]
fn no_import_inside_the_transport_points_upwards() {
    let mut sources = modules_under(&src());
    assert_eq!(
        upward_imports(&sources, "transport", &TRANSPORT_LAYERS),
        [""; 0]
    );

    for (code, imported) in [
        (
            "use super::super::threads::workers::Workers;",
            "transport::threads::workers",
        ),
        ("use crate::transport::Connection;", "transport"),
    ] {
        sources.insert("transport::session::host".to_owned(), code.to_owned());
        let expected = format!("transport::session::host imports {imported}");
        assert_eq!(
            upward_imports(&sources, "transport", &TRANSPORT_LAYERS),
            [expected]
        );
    }
}

#[test]
fn no_import_inside_the_program_points_upwards() {
    let mut sources = modules_under(&Path::new(env!("CARGO_MANIFEST_DIR")).join("bin/nodosum"));
    assert_eq!(upward_imports(&sources, "", PROGRAM_LAYERS), [""; 0]);

    let code = "use crate::{print::Failure, serve::logging};";
    sources.insert("admin::replies".to_owned(), code.to_owned());
    assert_eq!(
        upward_imports(&sources, "", PROGRAM_LAYERS),
        ["admin::replies imports serve::logging"]
    );
}

/// Returns the live code of each module of a crate. The root module has the empty name.
fn modules_under(root: &Path) -> BTreeMap<String, String> {
    let mut sources = BTreeMap::new();
    for file in source_files(root) {
        if file.ends_with("tests.rs") {
            continue;
        }

        let mut module = file
            .strip_prefix(root)
            .expect("under the root")
            .with_extension("");
        if module.ends_with("mod") || module == Path::new("main") || module == Path::new("lib") {
            module.pop();
        }
        let segments: Vec<_> = module.iter().map(|name| name.to_string_lossy()).collect();
        // A path in a visibility is no import.
        let code = live_code(&file).replace("pub(in crate::", "pub(in ");
        sources.insert(segments.join("::"), code);
    }
    sources
}

/// Returns a cycle for each module of `admin` and `serve` that is part of one. It may lead through
/// any other module.
fn cycles_in_admin_and_serve(sources: &BTreeMap<String, String>) -> Vec<String> {
    let graph = ImportGraph::new(sources);
    sources
        .keys()
        .filter(|module| matches!(head(module).as_str(), "admin" | "serve"))
        .filter_map(|module| graph.cycle_through(module))
        .collect()
}

#[test]
fn no_file_of_admin_or_serve_is_in_a_cycle_of_imports() {
    let sources = modules_under(&Path::new(env!("CARGO_MANIFEST_DIR")).join("bin/nodosum"));
    let graph = ImportGraph::new(&sources);
    assert!(
        graph.imports("serve::run").contains("admin::server"),
        "the check reads no imports"
    );

    let cycles = cycles_in_admin_and_serve(&sources);
    assert!(cycles.is_empty(), "{cycles:#?}");
}

#[test]
fn a_cycle_of_imports_is_found_however_it_is_written() {
    let mut sources = BTreeMap::new();
    for (module, code) in [
        ("", "mod admin; mod ask; mod serve; use ask::run;"),
        ("admin", "mod server; mod wait; pub use server::Server;"),
        ("admin::server", "use super::{wait::{self, Wait},};"),
        (
            "admin::wait",
            "use std::{ask, fs};\nmod linux {\n    use super::*;\n}",
        ),
        ("ask", "use crate::{admin::wait as w, serve::run::*};"),
        ("serve", "mod run;"),
        ("serve::run", "use crate::admin::Server;"),
    ] {
        sources.insert(module.to_owned(), code.to_owned());
    }
    assert_eq!(cycles_in_admin_and_serve(&sources), [""; 0]);

    for (code, cycle) in [
        (
            "use super::server::Server;",
            "admin::wait -> admin::server -> admin::wait",
        ),
        (
            "fn wait() { crate::serve::run::has_stopped(); }",
            "admin::wait -> serve::run -> admin -> admin::server -> admin::wait",
        ),
        (
            "mod linux {\n    use super::super::server::Server;\n}",
            "admin::wait -> admin::server -> admin::wait",
        ),
        (
            "use super::super::{\n    ask::{A, B},\n};",
            "admin::wait -> ask -> admin::wait",
        ),
    ] {
        sources.insert("admin::wait".to_owned(), code.to_owned());
        let cycles = cycles_in_admin_and_serve(&sources);
        assert!(cycles.contains(&cycle.to_owned()), "{code}: {cycles:#?}");
    }
}

#[test]
fn the_pure_cores_know_no_socket_clock_thread_or_lock() {
    let mut wrong = Vec::new();
    for file in source_files(&src()) {
        let is_pure = matches!(
            layer(&file).as_str(),
            "membership"
                | "mesh"
                | "lease"
                | "schedule"
                | "state"
                | "credentials"
                | "cluster"
                | "rng"
                | "output_queue"
                | "lag"
                | "wire"
        );
        let is_session = file.starts_with(src().join("transport/session"));
        let is_locked = UNDER_LOCKS
            .iter()
            .any(|name| file == src().join("transport").join(name));
        let words = match (is_pure, is_session, is_locked) {
            (true, ..) => [IMPURE, IMPURE_FOR_CORES].concat(),
            (_, true, _) => [IMPURE, LOGGING].concat(),
            (.., true) => LOGGING.to_vec(),
            _ => continue,
        };
        if file.ends_with("tests.rs") {
            continue;
        }
        let mut code = live_code(&file);
        if layer(&file) == "credentials" {
            // Certificates have dates, so this core gets the wall clock's time as an argument. It
            // must not read it.
            code = code
                .replace("SystemTime::now", "Instant::now")
                .replace("SystemTime", "");
        }
        for word in words {
            if code.contains(word) {
                wrong.push(format!("{} mentions {word}", file.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn unsafe_stands_only_in_sys_and_each_with_its_reason() {
    for file in source_files(&src()) {
        let code = live_code(&file);
        let is_home = layer(&file) == "sys";
        assert!(
            is_home || !code.contains("unsafe {"),
            "{} is unsafe",
            file.display()
        );
        if is_home {
            let text = fs::read_to_string(&file).expect("readable");
            let blocks = ["unsafe {", "unsafe impl", "unsafe extern", "global_asm!"]
                .map(|it| text.matches(it).count())
                .iter()
                .sum::<usize>();
            assert_eq!(
                text.matches("// SAFETY:").count(),
                blocks,
                "{}",
                file.display()
            );
        }
    }
}

/// Otherwise, the filter `nodosum=debug` would miss a line.
#[test]
fn every_log_target_of_the_library_begins_with_its_name() {
    let mut targets = BTreeSet::new();
    for file in source_files(&src()) {
        for rest in live_code(&file).split("target: \"").skip(1) {
            targets.extend(rest.split('"').next().map(str::to_owned));
        }
    }

    assert!(targets.contains("nodosum::swim"));
    targets.retain(|target| !target.starts_with("nodosum::"));
    assert_eq!(targets, BTreeSet::new());
}

#[test]
fn only_sys_names_an_operating_system() {
    let mut wrong = Vec::new();
    for file in source_files(&src()) {
        if layer(&file) == "sys" || file.ends_with("tests.rs") {
            continue;
        }
        let code = live_code(&file);
        for word in [
            "target_os",
            "cfg(unix",
            "cfg(windows",
            "os::",
            "libc::",
            "rustix",
        ] {
            if code.contains(word) {
                wrong.push(format!("{} mentions {word}", file.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn the_map_names_every_layer_and_command_folder() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let map = fs::read_to_string(root.join("docs/internals/ARCHITECTURE.md"))
        .expect("docs/internals/ARCHITECTURE.md");
    let mut missing = Vec::new();
    for folder in ["src", "bin/nodosum"] {
        for entry in fs::read_dir(root.join(folder)).expect("the source is here") {
            let path = entry.expect("readable").path();
            let name = path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            let shown = if path.is_dir() {
                format!("`{name}/`")
            } else {
                format!("`{name}`")
            };
            if !map.contains(&shown) {
                missing.push(format!("{folder}/{name}"));
            }
        }
    }
    assert!(
        missing.is_empty(),
        "docs/internals/ARCHITECTURE.md does not name {missing:#?}"
    );
}

#[test]
fn every_test_that_the_documents_name_exists() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut sources = source_files(&src());
    sources.extend(source_files(&root.join("tests")));
    let text = fs::read_to_string(root.join("docs/internals/ATTACKS.md")).expect("a document");
    for quoted in text.split('`').skip(1).step_by(2) {
        let Some((file, function)) = quoted.split_once("::") else {
            continue;
        };
        if !file.ends_with(".rs") || !function.contains('_') {
            continue;
        }
        let is_there = sources.iter().any(|source| {
            source.ends_with(file)
                && fs::read_to_string(source)
                    .is_ok_and(|text| text.contains(&format!("fn {function}()")))
        });
        assert!(is_there, "ATTACKS.md names {quoted}, which does not exist");
    }
}

/// `./run` names each suite, so it would not notice a new one.
#[test]
fn every_suite_is_run_by_the_script() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let script = ["run", ".ci/lib/suites.sh"]
        .map(|file| fs::read_to_string(root.join(file)).expect("the script"))
        .concat();

    for entry in fs::read_dir(root.join("tests")).expect("the tests are here") {
        let path = entry.expect("readable").path();
        let is_suite =
            path.extension().is_some_and(|it| it == "rs") || path.join("main.rs").exists();
        if !is_suite {
            continue;
        }

        let name = path.file_stem().unwrap_or_default().to_string_lossy();
        let option = format!("--test {name}");
        let is_run = script
            .lines()
            .any(|line| line.contains("cargo test") && line.contains(&option));
        assert!(is_run, "./run has no `cargo test {option}`");
    }
}

/// Cargo passes over a file that no `mod` line names, so its tests would never run.
#[test]
fn every_source_file_is_compiled() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut crates = vec![src(), root.join("bin/nodosum"), root.join("tests/kit/src")];
    for entry in fs::read_dir(root.join("tests")).expect("the tests are here") {
        let suite = entry.expect("readable").path();
        if suite.join("main.rs").exists() {
            crates.push(suite);
        }
    }

    let mut files: Vec<_> = crates.iter().flat_map(|it| source_files(it)).collect();
    files.retain(|file| !NAMED_BY_PATH.iter().any(|path| file.ends_with(path)));
    files.retain(|file| !is_declared(file));

    assert!(files.is_empty(), "no `mod` line names {files:#?}");
    assert!(!is_declared(&root.join("tests/library/forgotten.rs")));
}

fn is_declared(file: &Path) -> bool {
    let mut module = file.with_extension("");
    if module.ends_with("mod") {
        module.pop();
    }
    let name = module.file_name().expect("a name").to_string_lossy();
    let folder = module.parent().expect("a folder");

    let parents = [
        folder.join("mod.rs"),
        folder.join("main.rs"),
        folder.join("lib.rs"),
        folder.with_extension("rs"),
    ];
    parents.iter().any(|parent| {
        let text = fs::read_to_string(parent).unwrap_or_default();
        without_tests(&text).contains(&format!("mod {name};"))
    })
}
