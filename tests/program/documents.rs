//! Checks that the documents are right about the command line. It runs the commands that they show,
//! and compares the output with their description.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

use serde_json::Value;

use kit::{ports::free_addr, processes::Site, wait::eventually};

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn documents() -> Vec<PathBuf> {
    let mut paths: Vec<PathBuf> = ["docs", "docs/internals"]
        .iter()
        .flat_map(|dir| fs::read_dir(root().join(dir)).unwrap())
        .map(|entry| entry.unwrap().path())
        .collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    paths.extend(["README.md", "docs/deployment/statefulset.yaml"].map(|name| root().join(name)));
    paths.sort();
    paths
}

/// Returns the blocks of shell commands in a document.
fn blocks(text: &str) -> Vec<String> {
    let parts = text.split("```sh\n").skip(1);
    parts
        .map(|part| part.split("```").next().unwrap_or_default().to_owned())
        .collect()
}

/// Returns the `nodosum` commands in a line of shell or text, each as a list of words.
fn commands(line: &str) -> Vec<Vec<String>> {
    // In `2>file`, the number is part of the redirection and not an argument.
    let line = line
        .split(" #")
        .next()
        .unwrap_or_default()
        .replace("2>", ">");
    let parts = line.split(['|', ';', '&', '>', ')', '`', '\'']);
    parts
        .map(|part| {
            part.split_whitespace()
                .map(str::to_owned)
                .collect::<Vec<_>>()
        })
        .map(|words| {
            let at = words.iter().position(|word| word == "nodosum");
            at.map_or_else(Vec::new, |at| words[at + 1..].to_vec())
        })
        .filter(|words| !words.is_empty())
        .collect()
}

/// Returns whether a word stands for something else, such as `NAME`, `$name` or `[OPTION]`.
fn is_placeholder(word: &str) -> bool {
    let letters: Vec<char> = word.chars().filter(|c| c.is_alphabetic()).collect();
    let is_loud = letters.len() > 1 && letters.iter().all(|c| c.is_uppercase());
    is_loud && !word.starts_with('-') || word.contains(['$', '…', '*', '<', '['])
}

/// Returns the different commands of a document. It skips commands that a reader must complete
/// first.
fn whole_commands(text: &str) -> BTreeSet<Vec<String>> {
    let quoted = text.split('`').skip(1).step_by(2);
    let quoted = quoted.filter(|quoted| quoted.starts_with("nodosum ") && !quoted.contains('\n'));
    let blocks = blocks(text);
    let lines = quoted.chain(blocks.iter().flat_map(|block| block.lines()));
    let whole = |words: &Vec<String>| !words.iter().any(|word| is_placeholder(word));
    lines.flat_map(commands).filter(whole).collect()
}

fn nodosum(args: &[String]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_nodosum"))
        .args(args)
        .stdin(Stdio::null())
        .output()
        .unwrap()
}

#[test]
fn every_command_that_a_document_names_exists_with_its_flags() {
    let mut tried = 0;
    for path in documents() {
        let text = fs::read_to_string(&path).unwrap();
        for words in whole_commands(&text) {
            // The words after `--` belong to another program, and so would `--help`.
            let own = words.iter().take_while(|word| *word != "--");
            let mut args: Vec<String> = own.cloned().collect();
            args.push("--help".to_owned());
            let output = nodosum(&args);
            assert!(
                output.status.success(),
                "{}: nodosum {}: {}",
                path.display(),
                words.join(" "),
                String::from_utf8_lossy(&output.stderr)
            );
            tried += 1;
        }
    }
    assert!(tried > 40, "only {tried} commands were found");
}

#[test]
fn the_index_lists_every_page_under_its_title() {
    let docs = root().join("docs");
    let index = fs::read_to_string(docs.join("README.md")).unwrap();
    for path in documents() {
        let Ok(name) = path.strip_prefix(&docs) else {
            continue;
        };
        let name = name.to_str().unwrap();
        if name == "README.md" || !name.ends_with(".md") {
            continue;
        }
        let text = fs::read_to_string(&path).unwrap();
        let title = text.lines().next().unwrap().trim_start_matches("# ");
        let link = format!("[{title}]({name})");
        assert!(index.contains(&link), "docs/README.md lacks {link}");
    }
}

/// Runs a script as a reader would type it, in an empty directory and with the program in the path.
pub(crate) fn typed(name: &str, script: &str) -> Output {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}-{}", std::process::id()));
    let _ = fs::remove_dir_all(&dir);
    fs::create_dir_all(&dir).unwrap();
    let program = Path::new(env!("CARGO_BIN_EXE_nodosum")).parent().unwrap();
    let path = std::env::var("PATH").unwrap_or_default();
    let mut command = Command::new("bash");
    command
        .args(["-e", "-o", "pipefail", "-c", script])
        .current_dir(&dir)
        .env("PATH", format!("{}:{path}", program.display()))
        .stdin(Stdio::null());
    for (variable, _) in std::env::vars() {
        if variable.starts_with("NODOSUM_") || variable == "RUST_LOG" {
            command.env_remove(variable);
        }
    }
    let output = command.output().unwrap();
    if output.status.success() {
        let _ = fs::remove_dir_all(&dir);
    }
    output
}

#[test]
fn the_cluster_of_the_readme_comes_up_as_it_is_typed() {
    let text = fs::read_to_string(root().join("README.md")).unwrap();
    let blocks = blocks(&text);
    let block = blocks
        .iter()
        .find(|block| block.contains("secret create"))
        .unwrap();
    let end = blocks.iter().find(|block| block.starts_with("kill"));
    let whole = format!("{block}\n{}", end.unwrap());
    let tour = blocks.iter().find(|block| block.contains("nodosum lock"));
    let mut script = format!("{block}\n{}\n{}", tour.unwrap(), end.unwrap());
    // Replaces each port with a mark first, and then each mark with a free port. Without the marks,
    // a free port such as 17956 would change again when 7956 is replaced.
    let ports = [
        ("7946", "@1@"),
        ("7956", "@2@"),
        ("7966", "@3@"),
        ("7980", "@4@"),
    ];
    for (port, mark) in ports {
        script = script.replace(port, mark);
    }
    for (_, mark) in ports {
        script = script.replace(mark, &free_addr().port().to_string());
    }
    // Ends the nodes even if the script fails, and waits for them.
    let end = "trap 'kill $(jobs -p) 2>/dev/null || true; wait' EXIT";
    let output = typed("readme", &format!("{end}\n{script}\nwait"));
    let (told, trouble) = (
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr),
    );
    assert!(output.status.success(), "{told}\n{trouble}");
    assert!(
        told.contains("\nhello") || told.ends_with("hello"),
        "{told}"
    );
    for node in ["n1", "n2", "n3"] {
        assert!(told.contains(&format!("\n{node} ")), "{told}");
    }
    assert!(told.contains("10.0.0.5:8080\n"), "{told}");
    assert!(told.contains("n1 holds the lock\n"), "{told}");
    let is_typed = |line: &&str| !line.trim().is_empty() && !line.starts_with('#');
    let steps = whole.lines().filter(is_typed).count();
    assert!(steps < 10, "{steps} commands");
}

#[test]
fn the_settings_of_the_manual_are_written_judged_and_shown_as_typed() {
    let text = fs::read_to_string(root().join("docs/OPERATING.md")).unwrap();
    let blocks = blocks(&text);
    let block = blocks
        .iter()
        .find(|block| block.contains("config init >"))
        .unwrap();
    let before = "nodosum tls ca create --cluster c --out ca\n\
                  nodosum tls cert create --ca ca --node n1 --out n1\n\
                  export NODOSUM_TLS_DIR=n1\n";
    let output = typed("settings", &format!("{before}{block}"));
    let told = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{output:?}");
    assert!(
        told.contains("nodosum.toml is good: node n1 of cluster c\n"),
        "{told}"
    );
    assert!(
        told.contains("tls_dir = \"n1\"  # NODOSUM_TLS_DIR\n"),
        "{told}"
    );
}

#[test]
fn a_renewal_fails_if_the_certificate_has_not_reached_its_host() {
    let text = fs::read_to_string(root().join("docs/IDENTITIES.md")).unwrap();
    let blocks = blocks(&text);
    let block = blocks
        .iter()
        .find(|block| block.starts_with("new=$(mktemp -d)"))
        .unwrap();
    for (scp, is_renewed) in [("true", true), ("false", false)] {
        let before = format!(
            "nodosum tls ca create --cluster c --out ca\n\
             export TMPDIR=$PWD; scp() {{ {scp}; }}; ssh() {{ true; }}\n"
        );
        let output = typed("renewal", &format!("{before}{block}"));
        assert_eq!(output.status.success(), is_renewed, "{output:?}");
    }
}

/// The commands that the next test skips. They need no node, or they end the node, or another test
/// runs them.
const ELSEWHERE: [&str; 11] = [
    "run",
    "secret",
    "token",
    "demo",
    "tls",
    "config",
    "bench",
    "man",
    "completions",
    "leave",
    "doctor",
];

#[test]
fn what_the_manual_says_to_ask_a_node_is_answered() {
    let site = Site::new(crate::PROGRAM, "manual");
    let nodes = site.three("local");
    let mut answered = 0;
    for name in [
        "OPERATING.md",
        "TROUBLESHOOTING.md",
        "ADDRESSES.md",
        "SETTINGS.md",
        "internals/JSON.md",
        "MONITORING.md",
    ] {
        let text = fs::read_to_string(root().join("docs").join(name)).unwrap();
        for words in whole_commands(&text) {
            let words: Vec<&str> = words.iter().map(String::as_str).collect();
            if ELSEWHERE.contains(&words[0]) {
                continue;
            }
            // These commands run until the user stops them, so one line of output is enough.
            if words[0] == "top" || words.contains(&"-f") {
                let mut following = nodes[0].follow(&words);
                let line = kit::processes::first_line(&mut following);
                following.kill().unwrap();
                following.wait().unwrap();
                assert!(!line.is_empty(), "{words:?}");
                answered += 1;
                continue;
            }
            let output = nodes[0].client(&words);
            let told = String::from_utf8_lossy(&output.stderr);
            // A document can mention a command without its arguments. Such a command may fail with
            // status 2. `force-leave` must fail here, because all nodes are healthy.
            let expected: &[i32] = match words[..] {
                [_] => &[0, 2],
                ["force-leave", _] => &[4],
                _ => &[0],
            };
            assert!(
                expected.contains(&output.status.code().unwrap()),
                "{name}: nodosum {}: {told}",
                words.join(" ")
            );
            answered += usize::from(output.status.success());
        }
    }
    assert!(answered >= 12, "only {answered} commands were answered");
}

/// The description of a JSON object in docs/internals/JSON.md: for each key, the kinds of values
/// that it can have.
type Object = BTreeMap<String, Vec<String>>;

/// Reads the tables of docs/internals/JSON.md. In the result, the key of each table is the anchor
/// of the heading above it.
fn objects(text: &str) -> BTreeMap<String, Object> {
    let mut objects: BTreeMap<String, Object> = BTreeMap::new();
    let mut anchor = String::new();
    for line in text.lines() {
        if let Some(heading) = line.strip_prefix('#') {
            anchor = heading.trim_start_matches('#').trim().to_lowercase();
            anchor = anchor.replace('`', "").replace(' ', "-");
        }
        // The document says only once that each top-level object has this key.
        if line.starts_with("## ") {
            let object = objects.entry(anchor.clone()).or_default();
            object.insert("schema".to_owned(), vec!["`1`".to_owned()]);
        }
        let mut cells = line.split(" | ");
        let key = cells.next().and_then(|cell| cell.strip_prefix("| `"));
        if let (Some(key), Some(alternatives)) = (key, cells.next()) {
            let alternatives = alternatives.replace(" or ", ", ");
            objects.entry(anchor.clone()).or_default().insert(
                key.trim_end_matches('`').to_owned(),
                alternatives.split(", ").map(str::to_owned).collect(),
            );
        }
    }
    objects
}

/// Compares JSON output with its description.
struct Comparison {
    objects: BTreeMap<String, Object>,
    /// The keys that occurred in the output, as `object.key`.
    seen: BTreeSet<String>,
}

impl Comparison {
    fn object(&mut self, anchor: &str, value: &Value) {
        let known = self.objects.get(anchor).cloned();
        let known = known.unwrap_or_else(|| panic!("docs/internals/JSON.md has no {anchor:?}"));
        let found = value.as_object();
        let found = found.unwrap_or_else(|| panic!("{anchor}: {value} is no object"));
        for key in found.keys() {
            assert!(known.contains_key(key), "{anchor}: {key:?} is not told");
        }
        for (key, alternatives) in &known {
            let Some(value) = found.get(key) else {
                let may = alternatives.iter().any(|one| one == "absent");
                assert!(may, "{anchor}: {key:?} is missing in {value}");
                continue;
            };
            self.seen.insert(format!("{anchor}.{key}"));
            let fits = alternatives.iter().any(|one| self.fits(one, value));
            assert!(fits, "{anchor}: {key:?} is {value}, not {alternatives:?}");
        }
    }

    /// Returns whether a value is of this kind. If the value contains objects, their content must
    /// match too.
    fn fits(&mut self, kind: &str, value: &Value) -> bool {
        if let Some(kind) = kind.strip_prefix("list of ") {
            let list = value.as_array();
            return list.is_some_and(|list| list.iter().all(|item| self.fits(kind, item)));
        }
        if let Some((_, anchor)) = kind.split_once("](#") {
            if value.is_object() {
                self.object(anchor.trim_end_matches(')'), value);
            }
            return value.is_object();
        }
        match kind {
            "text" => value.is_string(),
            "number" => value.is_number(),
            "boolean" => value.is_boolean(),
            "null" => value.is_null(),
            "absent" => false,
            "time" => {
                let time = value.as_str().map(str::parse::<jiff::Timestamp>);
                time.is_some_and(|time| time.is_ok()) && value.as_str().unwrap().ends_with('Z')
            }
            "map of text" => {
                let map = value.as_object();
                map.is_some_and(|map| map.values().all(Value::is_string))
            }
            word => {
                let text = value
                    .as_str()
                    .map_or_else(|| value.to_string(), str::to_owned);
                word == format!("`{text}`")
            }
        }
    }
}

#[test]
fn json_is_what_its_document_says() {
    let document = fs::read_to_string(root().join("docs/internals/JSON.md")).unwrap();
    let mut compared = Comparison {
        objects: objects(&document),
        seen: BTreeSet::new(),
    };
    let site = Site::new(crate::PROGRAM, "json");
    let mut nodes = site.three("local");
    let demo = site.run(&["demo", "-o", "json"]);
    assert!(demo.status.success(), "{demo:?}");
    let last = demo
        .stdout
        .trim_ascii()
        .rsplit(|byte| *byte == b'\n')
        .next();
    compared.object("demo", &serde_json::from_slice(last.unwrap()).unwrap());

    let mut holder = nodes[0].follow(&["lock", "report", "--", "sleep", "60"]);
    eventually("the lease is held", || {
        nodes[0].json(&["leases"])["leases"][0].is_object()
    });
    // Kills n3. The output then also contains values that exist only after a failure, for example
    // `last_error`.
    nodes[2].kill();
    let [n1, n2, _] = &nodes;
    n1.await_event("member_dead", "n3", 1);
    n1.text(&["event", "deploy", "v2"]);
    n1.await_event("user_event", "n1", 1);
    n1.text(&["tags", "--set", "zone=a"]);
    n1.client(&["stream", "--to", "n2", "--app", "nothing"]);
    n1.client(&["join", "127.0.0.1:1", "--timeout", "100ms"]);
    eventually("n3 is dialled again", || {
        n1.conns()
            .iter()
            .any(|row| row["next_dial_seconds"].is_number())
    });
    let reads: [(&str, &[&str]); 22] = [
        ("members", &["members"]),
        ("conns", &["conns"]),
        ("status", &["status"]),
        ("ping", &["ping", "n2"]),
        ("send", &["broadcast", "--app", "echo", "x"]),
        (
            "send",
            &["send", "--to", "n2", "--to", "n3", "--app", "echo", "x"],
        ),
        ("query", &["query", "--app", "echo", "hello"]),
        ("query", &["query", "--app", "nothing"]),
        ("tags", &["tags"]),
        ("owners", &["owners", "nightly", "--count", "2"]),
        ("leases", &["leases"]),
        ("leases-name", &["leases", "report"]),
        ("leases-name", &["leases", "free"]),
        ("keys-list", &["keys", "list"]),
        ("deny---list", &["deny", "--list"]),
        ("log-show", &["log", "set", "info", "--for", "5m"]),
        ("members---explain", &["members", "n3", "--explain"]),
        ("doctor", &["doctor", "--tls-dir", "n1"]),
        ("tls-inspect", &["tls", "inspect", "n1/node.pem"]),
        ("tls-inspect", &["tls", "inspect", "ca"]),
        ("tls-status", &["tls", "status"]),
        ("config-show", &["config", "show", "--tls-dir", "n1"]),
    ];
    n1.client(&["deny", "stolen", "--ca", "ca", "--timeout", "1s"]);
    for (anchor, command) in reads {
        let args = [command, &["-o", "json"]].concat();
        let output = if ["tls-inspect", "config-show"].contains(&anchor) {
            site.run(&args)
        } else {
            n1.client(&args)
        };
        let object = serde_json::from_slice(&output.stdout);
        compared.object(
            anchor,
            &object.unwrap_or_else(|why| panic!("{command:?}: {why}")),
        );
    }
    holder.kill().unwrap();
    holder.wait().unwrap();
    for event in n1.events() {
        compared.object("events", &event);
    }
    let ports = fs::read(site.path("n2.ports")).unwrap();
    compared.object("--ports-file", &serde_json::from_slice(&ports).unwrap());

    // The formats JSONL and TSV must use the same key names as JSON.
    for (list, row) in [("members", "member"), ("conns", "connection")] {
        for line in n2.text(&[list, "-o", "jsonl"]).lines() {
            let mut object: Value = serde_json::from_str(line).unwrap();
            assert_eq!(
                object.as_object_mut().unwrap().remove("schema"),
                Some(1.into())
            );
            compared.object(row, &object);
        }
        let table = n2.text(&[list, "-o", "tsv"]);
        for column in table.lines().next().unwrap().split('\t') {
            assert!(
                compared.objects[row].contains_key(column),
                "{list}: {column}"
            );
        }
    }

    // The survivor of two misses the other one.
    nodes[1].kill();
    eventually("n2 is missing", || {
        let status = nodes[0].json(&["status"]);
        compared.object("status", &status);
        status["missing"][0].is_object()
    });

    // Checks that each key in the document has occurred in the output. This test cannot compare a
    // key that never occurs. Only optional keys may be missing.
    for (anchor, object) in &compared.objects {
        for (key, alternatives) in object {
            let rare = alternatives.iter().any(|one| one == "absent");
            let seen = compared.seen.contains(&format!("{anchor}.{key}"));
            assert!(seen || rare, "{anchor}.{key} was not seen");
        }
    }
}
