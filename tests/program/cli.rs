//! Tests the command line: help, exit codes, and commands that need no running node.

use std::{
    ffi::OsStr,
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::UdpSocket,
    os::unix::{
        ffi::OsStrExt as _,
        fs::{MetadataExt as _, PermissionsExt as _},
        net::UnixListener,
    },
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    sync::atomic::{AtomicU64, Ordering},
    thread,
};

/// Returns the command without environment variables that would change its behaviour.
fn nodosum(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_nodosum"));
    command.args(args).stdin(Stdio::null());
    for (name, _) in std::env::vars() {
        if name.starts_with("NODOSUM_") || name == "RUST_LOG" {
            command.env_remove(name);
        }
    }
    command
}

fn run(args: &[&str]) -> Output {
    nodosum(args).output().expect("the binary runs")
}

fn code(output: &Output) -> i32 {
    output.status.code().expect("an exit code")
}

fn stdout(output: &Output) -> &str {
    std::str::from_utf8(&output.stdout).expect("text")
}

fn stderr(output: &Output) -> &str {
    std::str::from_utf8(&output.stderr).expect("text")
}

/// A temporary directory, which is removed at the end of the test.
struct Dir(PathBuf);

impl Dir {
    fn new() -> Self {
        static COUNTER: AtomicU64 = AtomicU64::new(0);
        let number = COUNTER.fetch_add(1, Ordering::Relaxed);
        let path = std::env::temp_dir().join(format!("nd-cli-{}-{number}", std::process::id()));
        fs::create_dir_all(&path).unwrap();
        Self(path)
    }

    fn path(&self, name: &str) -> String {
        self.0.join(name).to_str().unwrap().to_owned()
    }
}

impl Drop for Dir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn mode(path: &str) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

const COMMANDS: [&[&str]; 65] = [
    &["run"],
    &["demo"],
    &["tls"],
    &["tls", "ca"],
    &["tls", "ca", "create"],
    &["tls", "ca", "replace"],
    &["tls", "ca", "retire"],
    &["tls", "cert"],
    &["tls", "cert", "create"],
    &["tls", "inspect"],
    &["members"],
    &["conns"],
    &["status"],
    &["events"],
    &["wait"],
    &["ping"],
    &["send"],
    &["request"],
    &["broadcast"],
    &["event"],
    &["query"],
    &["tags"],
    &["owners"],
    &["watch"],
    &["answer"],
    &["receive"],
    &["stream"],
    &["accept"],
    &["state"],
    &["state", "set"],
    &["state", "get"],
    &["state", "list"],
    &["state", "delete"],
    &["state", "hold"],
    &["lock"],
    &["leases"],
    &["join"],
    &["leave"],
    &["force-leave"],
    &["deny"],
    &["keys"],
    &["keys", "list"],
    &["keys", "rotate"],
    &["keys", "remove"],
    &["log"],
    &["log", "show"],
    &["log", "set"],
    &["log", "reset"],
    &["top"],
    &["doctor"],
    &["debug"],
    &["debug", "bundle"],
    &["config"],
    &["config", "init"],
    &["config", "check"],
    &["config", "show"],
    &["completions"],
    &["man"],
    &["secret"],
    &["secret", "create"],
    &["token"],
    &["token", "create"],
    &["token", "inspect"],
    &["bench"],
    &["bench", "compare"],
];

#[test]
fn every_help_fits_one_screen_and_has_an_example() {
    for command in [&[][..]].into_iter().chain(COMMANDS) {
        let output = run(&[command, &["--help"]].concat());
        let help = stdout(&output);
        assert_eq!(code(&output), 0, "{command:?}");
        // The overview has a line for each command.
        let max_lines = if command.is_empty() { 62 } else { 52 };
        assert!(
            help.lines().count() <= max_lines,
            "{command:?} has {} lines",
            help.lines().count()
        );
        let widest = help
            .lines()
            .map(|line| line.chars().count())
            .max()
            .unwrap_or(0);
        assert!(widest <= 100, "{command:?} is {widest} wide");
        assert!(help.contains("Example:\n  nodosum "), "{command:?}: {help}");
    }
}

#[test]
fn the_overview_has_groups_and_fits_80_columns() {
    let output = nodosum(&["help"]).env("COLUMNS", "80").output().unwrap();
    let help = stdout(&output);
    assert_eq!(code(&output), 0);
    assert!(help.contains("\n\nGetting started:\n  demo "), "{help}");
    assert!(help.lines().all(|line| line.len() <= 80), "{help}");
    for command in COMMANDS {
        assert!(
            help.contains(&format!("\n  {} ", command[0])),
            "{command:?}"
        );
    }
}

#[test]
fn help_shows_each_command_with_one_spelling_for_following_and_for_applications() {
    for command in COMMANDS {
        let output = run(&[&["help"], command].concat());
        let help = stdout(&output);
        assert_eq!(code(&output), 0, "{command:?}");
        assert_eq!(help, stdout(&run(&[command, &["--help"]].concat())));

        assert!(!help.contains("--watch"), "{help}");
        let name = command.join(" ");
        let following = "members,conns,status,events,leases,state get,state list";
        if following.split(',').any(|it| it == name) {
            assert!(help.contains("-f, --follow"), "{help}");
        }
        let talking = "send,request,broadcast,query,answer,receive,stream,accept";
        if talking.split(',').any(|it| it == name) {
            let usage = help.lines().find(|line| line.starts_with("Usage:"));
            assert!(usage.unwrap().contains(" --app <NAME>"), "{help}");
        }
    }
    assert_eq!(code(&run(&["help", "dance"])), 2);
}

#[test]
fn a_bare_call_shows_the_first_steps_and_is_a_usage_error() {
    let output = run(&[]);
    assert_eq!((code(&output), stdout(&output)), (2, ""));
    assert!(
        stderr(&output).matches("\n  nodosum ").count() >= 5,
        "{}",
        stderr(&output)
    );
}

#[test]
fn what_makes_no_sense_exits_with_2_and_prints_no_data() {
    let wrong: [&[&str]; 22] = [
        &["query"],
        &["query", "echo"],
        &["members", "--watch"],
        &["query", "--app", "echo", "one", "two"],
        &["answer", "--", "true"],
        &["receive", "mail"],
        &["dance"],
        &["run", "--bind", "nowhere"],
        &["run", "--tag", "novalue"],
        &["run", "--node", "Not_A_Label"],
        &["wait", "--timeout", "5"],
        &["members", "-o", "xml"],
        &["members", "--name", "("],
        &["members", "--follow=0"],
        &["send", "--app", "echo"],
        &["request", "--to", "n2"],
        &["tls", "ca", "create", "--cluster", "UPPER", "--out", "x"],
        &["demo", "--nodes", "1"],
        &["log", "set", "swim=loud"],
        &["top", "--sort", "beauty"],
        &["completions", "tcsh"],
        &["status", "--color", "sometimes"],
    ];
    for args in wrong {
        let output = run(args);
        assert_eq!(
            (code(&output), stdout(&output)),
            (2, ""),
            "{args:?}: {}",
            stderr(&output)
        );
        assert!(
            stderr(&output).starts_with("error: "),
            "{args:?}: {}",
            stderr(&output)
        );
    }
}

#[test]
fn a_word_that_is_nearly_right_is_answered_with_a_hint() {
    for (args, hint) in [
        (
            &["membrs"][..],
            "hint: a similar subcommand exists: 'members'",
        ),
        (
            &["run", "--bnd", "x"],
            "hint: a similar argument exists: '--bind'",
        ),
    ] {
        let output = run(args);
        assert_eq!(code(&output), 2);
        assert_eq!(
            stderr(&output).lines().nth(1),
            Some(hint),
            "{}",
            stderr(&output)
        );
    }
}

#[test]
fn a_refused_value_says_which_variable_it_is_from() {
    let told = |args: &[&str]| {
        let output = nodosum(args)
            .env("NODOSUM_BIND", "nowhere")
            .output()
            .unwrap();
        assert_eq!(code(&output), 2);
        stderr(&output).to_owned()
    };
    let from_variable = told(&["run"]);
    assert!(
        from_variable.contains("'nowhere'") && from_variable.contains("that of NODOSUM_BIND"),
        "{from_variable}"
    );
    let from_flag = told(&["run", "--bind", "elsewhere"]);
    assert!(!from_flag.contains("NODOSUM_BIND"), "{from_flag}");
    let mut overridden = nodosum(&["config", "show", "--bind", "127.0.0.1:9"]);
    let overridden = overridden.env("NODOSUM_BIND", "nowhere").output().unwrap();
    assert_eq!(code(&overridden), 0, "{}", stderr(&overridden));
}

#[test]
fn a_path_in_a_variable_can_contain_bytes_that_are_no_text() {
    let dir = Dir::new();
    let tls = Path::new(&dir.path("")).join(OsStr::from_bytes(b"\xff"));
    fs::create_dir(&tls).unwrap();
    for name in ["ca.pem", "node.pem", "node.key"] {
        fs::write(tls.join(name), "nothing").unwrap();
    }
    let output = nodosum(&["run"]).env("NODOSUM_TLS_DIR", &tls).output();
    let told = stderr(output.as_ref().unwrap());
    assert!(told.contains("node.key can be read by others"), "{told}");
}

#[test]
fn a_failed_start_is_told_in_the_format_of_the_log() {
    let told = |variables: &[(&str, &str)]| {
        let mut start = nodosum(&["run"]);
        let output = start.envs(variables.iter().copied()).output().unwrap();
        stderr(&output).to_owned()
    };
    let json = ("NODOSUM_LOG_FORMAT", "json");
    // The node refuses the first start, the settings the second, and the command line the third.
    for (wrong, why) in [
        (("NODOSUM_TLS_DIR", ""), "a node needs a certificate"),
        (("NODOSUM_CONFIG", "/nowhere"), "cannot read /nowhere"),
        (("NODOSUM_BIND", "nowhere"), "that of NODOSUM_BIND"),
    ] {
        let line = told(&[json, wrong]);
        let object: serde_json::Value = serde_json::from_str(&line).expect(&line);
        assert_eq!(object["level"], "ERROR", "{line}");
        assert!(object["msg"].as_str().unwrap().contains(why), "{line}");
        assert!(told(&[wrong]).starts_with("error: "));
    }
}

#[test]
fn the_words_of_another_program_do_not_change_how_an_error_is_told() {
    for line in [
        "lock x --wrong -- cargo run",
        "lock run --wrong -- true",
        "lock x --wrong -- ls --color=always",
    ] {
        let mut lock = nodosum(&line.split(' ').collect::<Vec<_>>());
        let output = lock.env("NODOSUM_LOG_FORMAT", "json").output().unwrap();
        let told = stderr(&output);
        assert!(told.starts_with("error: "), "{line}: {told}");
    }
}

#[test]
fn the_journal_gets_the_level_of_a_failed_start() {
    let dir = Dir::new();
    let path = dir.path("stderr");
    let file = fs::File::create(&path).unwrap();
    let found = file.metadata().unwrap();
    let told = |stream: String| {
        fs::write(&path, "").unwrap();
        let mut start = nodosum(&["run"]);
        start.env("JOURNAL_STREAM", stream);
        start.stderr(file.try_clone().unwrap()).status().unwrap();
        let told = fs::read_to_string(&path).unwrap();
        told.trim_start_matches('\0').to_owned()
    };
    let ours = told(format!("{}:{}", found.dev(), found.ino()));
    assert!(ours.starts_with("<3>error: "), "{ours}");
    assert!(ours.lines().all(|line| line.starts_with("<3>")), "{ours}");
    let another = told(format!("{}:{}", found.dev(), found.ino() + 1));
    assert!(another.starts_with("error: "), "{another}");
}

#[test]
fn a_node_that_is_not_there_exits_with_3_and_a_hint() {
    let dir = Dir::new();
    let socket = dir.path("none.sock");
    let commands: [&[&str]; 11] = [
        &["members"],
        &["conns", "-o", "json"],
        &["status"],
        &["events", "-f"],
        &["ping", "n2"],
        &["send", "--to", "n2", "--app", "echo", "x"],
        &["request", "--to", "n2", "--app", "echo", "x"],
        &["broadcast", "--app", "echo", "x"],
        &["join", "127.0.0.1:1"],
        &["leave"],
        &["force-leave", "n2"],
    ];
    for command in commands {
        let output = run(&[command, &["--admin", &socket]].concat());
        assert_eq!(
            (code(&output), stdout(&output)),
            (3, ""),
            "{command:?}: {}",
            stderr(&output)
        );
        assert!(
            stderr(&output).contains("not found\nhint: "),
            "{command:?}: {}",
            stderr(&output)
        );
    }
}

#[test]
fn waiting_for_a_node_that_never_comes_exits_with_3_at_the_time_out() {
    let dir = Dir::new();
    let output = run(&[
        "wait",
        "--timeout",
        "200ms",
        "--admin",
        &dir.path("none.sock"),
    ]);
    assert_eq!(code(&output), 3, "{}", stderr(&output));
}

#[test]
fn the_admin_socket_is_found_by_variable_and_in_its_default_place() {
    let dir = Dir::new();
    let output = nodosum(&["status"])
        .env("NODOSUM_ADMIN", dir.path("by-variable"))
        .output()
        .unwrap();
    assert!(
        stderr(&output).contains("by-variable: not found"),
        "{}",
        stderr(&output)
    );
    if is_root() {
        kit::skip("root does not look for the socket in XDG_RUNTIME_DIR");
        return;
    }
    let output = nodosum(&["status"])
        .env("XDG_RUNTIME_DIR", &dir.0)
        .output()
        .unwrap();
    assert_eq!(code(&output), 3);
    assert!(
        stderr(&output).contains("no running node found in"),
        "{}",
        stderr(&output)
    );
}

#[test]
fn an_option_without_effect_gets_a_warning_and_the_command_goes_on() {
    let dir = Dir::new();
    let output = run(&[
        "tls",
        "status",
        "--timeout",
        "1s",
        "--admin",
        &dir.path("none"),
    ]);
    assert_eq!(code(&output), 3);
    let warning = "warning: --timeout has no effect without --round\n";
    assert!(stderr(&output).starts_with(warning), "{output:?}");
}

fn is_root() -> bool {
    fs::read_to_string("/proc/self/status")
        .is_ok_and(|status| status.lines().any(|line| line.starts_with("Uid:\t0\t")))
}

/// Pretends to be a node: accepts one request and answers with these bytes.
fn answering(path: &str, answer: &'static [u8]) -> thread::JoinHandle<String> {
    let listener = UnixListener::bind(path).unwrap();
    let serve = move || {
        let (mut stream, _) = listener.accept().unwrap();
        stream.write_all(answer).unwrap();
        stream.shutdown(std::net::Shutdown::Write).unwrap();
        let mut request = String::new();
        let _ = stream.read_to_string(&mut request);
        request
    };
    thread::Builder::new().spawn(serve).unwrap()
}

#[test]
fn the_nodes_own_verdict_becomes_the_commands_exit_code() {
    let dir = Dir::new();
    let socket = dir.path("n.sock");
    let node = answering(
        &socket,
        b"{\"reply\":\"error\",\"exit\":\"unmet\",\"message\":\"no member\",\"hint\":null}\n",
    );
    let output = run(&["force-leave", "n9", "--admin", &socket]);
    assert_eq!((code(&output), stderr(&output)), (4, "error: no member\n"));
    let request = node.join().unwrap();
    assert_eq!(
        request,
        "{\"version\":1,\"command\":\"force_leave\",\"node\":\"n9\",\"payload_bytes\":0}\n"
    );
}

#[test]
fn an_answer_that_is_nonsense_or_ends_early_is_an_error() {
    for (answer, expected) in [
        (&b"what?\n"[..], 1),
        (b"", 3),
        (b"{\"reply\":\"done\"}\n", 1),
    ] {
        let dir = Dir::new();
        let socket = dir.path("n.sock");
        let node = answering(&socket, answer);
        let output = run(&["status", "--admin", &socket]);
        assert_eq!(code(&output), expected, "{answer:?}: {}", stderr(&output));
        node.join().unwrap();
    }
}

#[test]
fn a_reply_passes_through_byte_for_byte() {
    let dir = Dir::new();
    let socket = dir.path("n.sock");
    let node = answering(
        &socket,
        b"{\"reply\":\"payload\",\"payload_bytes\":4}\n\x00\xff\n\x80",
    );
    let output = run(&[
        "request", "--to", "n2", "--app", "echo", "hi", "--admin", &socket,
    ]);
    assert_eq!(code(&output), 0, "{}", stderr(&output));
    assert_eq!(output.stdout, [0, 255, b'\n', 128]);
    assert!(node.join().unwrap().ends_with("\"payload_bytes\":2}\nhi"));
}

const MEMBERS: &[u8] = b"{\"reply\":\"members\",\"schema\":1,\"node\":\"n1\",\
\"cluster\":\"c\",\"members\":[{\"node\":\"n1\",\"status\":\"alive\",\"quic_addr\":\"127.0.0.1:1\",\
\"gossip_addr\":\"127.0.0.1:2\",\"incarnation\":1,\"tags\":{},\"self\":true,\"connected\":false,\
\"on_demand\":false,\"stopping\":false,\"guest\":false,\"protocol\":6,\
\"rtt_seconds\":null,\"version\":\"0\",\"fingerprint_sha256\":\"\"}]}\n";

#[test]
fn a_filter_that_matches_nothing_exits_with_4() {
    for (flags, expected) in [(&["--status", "dead"][..], 4), (&["--name", "n1"], 0)] {
        let dir = Dir::new();
        let socket = dir.path("n.sock");
        let node = answering(&socket, MEMBERS);
        let output = run(&[
            &["members", "-o", "json", "--admin", socket.as_str()][..],
            flags,
        ]
        .concat());
        assert_eq!(code(&output), expected, "{}", stderr(&output));
        assert!(stdout(&output).starts_with("{\"schema\":1,\"node\":\"n1\",\"cluster\":\"c\","));
        node.join().unwrap();
    }
}

#[test]
fn a_reader_that_goes_away_is_no_failure() {
    let dir = Dir::new();
    let socket = dir.path("n.sock");
    let node = answering(&socket, MEMBERS);
    let mut child = nodosum(&["members", "--admin", &socket])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    // Closes the pipe at once. The command writes only later, because it must first start and ask
    // `node` for the members.
    drop(child.stdout.take());
    assert_eq!(child.wait().unwrap().code(), Some(0));
    node.join().unwrap();
}

#[test]
fn a_reader_that_goes_away_hides_no_failed_check() {
    let (_, output) = std::io::pipe().unwrap();
    let mut doctor = nodosum(&["doctor", "--tls-dir", "nowhere", "--admin", "none.sock"]);
    assert_eq!(code(&doctor.stdout(output).output().unwrap()), 1);
}

#[test]
fn completions_and_the_manual_know_every_command() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let script = run(&["completions", shell]);
        assert_eq!(code(&script), 0, "{shell}: {}", stderr(&script));
        for command in COMMANDS.iter().filter(|command| command.len() == 1) {
            assert!(stdout(&script).contains(command[0]), "{shell}: {command:?}");
        }
        assert!(stdout(&script).contains("seeds-file"), "{shell}");
    }
    let page = run(&["man"]);
    assert!(stdout(&page).contains(".TH nodosum 1"), "{}", stdout(&page));
    let dir = Dir::new();
    let out = dir.path("man1");
    let written = run(&["man", "--out", &out]);
    assert_eq!(code(&written), 0, "{}", stderr(&written));
    for command in COMMANDS {
        let page = fs::read_to_string(format!("{out}/nodosum-{}.1", command.join("-"))).unwrap();
        assert!(page.contains("Example:"), "{command:?}: {page}");
    }
}

#[test]
fn colour_is_a_matter_of_the_flag_then_the_environment() {
    let coloured = |args: &[&str], variable: Option<(&str, &str)>| {
        let mut command = nodosum(args);
        for name in ["NO_COLOR", "CLICOLOR_FORCE", "CLICOLOR"] {
            command.env_remove(name);
        }
        command.envs(variable);
        let output = command.output().unwrap();
        stderr(&output).contains('\u{1b}') || stdout(&output).contains('\u{1b}')
    };
    let unreachable = ["status", "--admin", "/nowhere"];
    let always = ["status", "--admin", "/nowhere", "--color", "always"];
    let never = ["status", "--admin", "/nowhere", "--color=never"];
    assert!(!coloured(&unreachable, None), "no terminal");
    assert!(coloured(&unreachable, Some(("CLICOLOR_FORCE", "1"))));
    assert!(coloured(&always, None));
    assert!(
        coloured(&always, Some(("NO_COLOR", "1"))),
        "the flag is nearer"
    );
    assert!(!coloured(&never, Some(("CLICOLOR_FORCE", "1"))));
    assert!(coloured(&["--color=always", "--help"], None));
    assert!(!coloured(&["--help"], None));
}

#[test]
fn configuration_is_written_judged_and_shown() {
    let dir = Dir::new();
    let (_, n1) = certificates(&dir);
    let file = dir.path("nodosum.toml");
    assert_eq!(code(&run(&["config", "init", "--out", &file])), 0);
    let again = run(&["config", "init", "--out", &file]);
    assert_eq!(code(&again), 1, "nothing is overwritten");
    // In a new file, all settings are commented out. So the file is valid, but `tls_dir` is
    // missing.
    let bare = run(&["config", "check", &file]);
    assert_eq!((code(&bare), stderr(&bare)), (0, ""));
    assert!(stdout(&bare).contains("tls_dir"), "{}", stdout(&bare));

    fs::write(
        &file,
        format!("tls_dir = \"{n1}\"\nseeds = [\"a:1\", \"b:2\"]\n"),
    )
    .unwrap();
    let good = run(&["config", "check", &file]);
    assert_eq!((code(&good), stderr(&good)), (0, ""));
    assert_eq!(
        stdout(&good),
        format!("{file} is good: node n1 of cluster prod\n")
    );

    let below = dir.path("below.toml");
    for (text, told) in [
        ("[tags]\nhttp = \"127.0.0.1:80\"\n", "http below"),
        ("[tags]\nseeds = [\"a:1\"]\n", "seeds is a list"),
        ("tags = { http = \"yes\" }\n", ""),
    ] {
        fs::write(&below, text).unwrap();
        let output = run(&["config", "check", &below]);
        let found = stderr(&output);
        let is_told = found.contains(told) && found.contains("settings belong above [tags]");
        assert!(is_told != told.is_empty(), "{found}");
    }

    let mut shown = nodosum(&[
        "config",
        "show",
        "--config",
        &file,
        "--origin",
        "--profile",
        "wan",
    ]);
    let shown = shown.env("NODOSUM_BIND", "127.0.0.1:9").output().unwrap();
    assert_eq!(code(&shown), 0, "{}", stderr(&shown));
    for line in [
        "bind = \"127.0.0.1:9\"  # NODOSUM_BIND".to_owned(),
        "profile = \"wan\"  # --profile".to_owned(),
        format!("seeds = [\"a:1\", \"b:2\"]  # {file}:2"),
        "leave_timeout = \"5s\"  # default".to_owned(),
    ] {
        assert!(
            stdout(&shown).contains(&line),
            "{line:?} is not in {}",
            stdout(&shown)
        );
    }

    // Each of these values is valid alone, but a node could not start with it.
    for (line, why) in [
        ("seeds = [\"foo\"]", "\"foo\" is not HOST:PORT"),
        ("seeds = \" a:1,foo\"", "\"foo\" is not HOST:PORT"),
        ("seeds = [\"127.0.0.1\"]", "10.0.0.1:7946"),
        ("advertise = \"127.0.0.1\"", "10.0.0.1:7946"),
        ("node = \"n9\"", "configured node is \"n9\""),
        ("cluster = \"shop\"", "configured cluster is \"shop\""),
    ] {
        fs::write(&file, format!("tls_dir = \"{n1}\"\n{line}\n")).unwrap();
        for args in [&["config", "check", &file][..], &["run", "--config", &file]] {
            let bad = run(args);
            assert_eq!((code(&bad), stdout(&bad)), (5, ""), "{args:?}");
            assert!(stderr(&bad).contains(why), "{}", stderr(&bad));
        }
        let examined = run(&["doctor", "--config", &file]);
        assert_eq!((code(&examined), stderr(&examined)), (1, ""));
        assert!(stdout(&examined).contains(why), "{}", stdout(&examined));
    }

    fs::write(&file, "tls_dri = \"x\"\nbind = 7946\n").unwrap();
    for args in [&["config", "check", &file][..], &["run", "--config", &file]] {
        let bad = run(args);
        assert_eq!((code(&bad), stdout(&bad)), (5, ""), "{args:?}");
        let told = stderr(&bad);
        assert!(
            told.contains(&format!(
                "error: {file}:1: unknown key \"tls_dri\"; did you mean \"tls_dir\"?\n"
            )),
            "{told}"
        );
        assert!(
            told.contains(&format!("error: {file}:2: bind: invalid value '7946'")),
            "{told}"
        );
        assert!(told.contains("hint: "), "{told}");
    }
    let missing = run(&["run", "--config", &dir.path("none.toml")]);
    assert_eq!(code(&missing), 5, "{}", stderr(&missing));
}

#[test]
fn variables_are_read_as_people_write_them() {
    let dir = Dir::new();
    let file = dir.path("nodosum.toml");
    fs::write(&file, "seeds = [\"c:3\"]\nhttp_names = [\"n1.lan\"]\n").unwrap();
    let mut shown = nodosum(&["config", "show", "--origin", "--config", &file]);
    shown.envs([
        ("NODOSUM_SEED", "a:1, b:2\n"),
        ("NODOSUM_TAG", "zone=a,role=db"),
        ("NODOSUM_ADVERTISE", "[10.0.0.1]:7946"),
    ]);
    // An empty variable counts as not set.
    for name in [
        "HTTP",
        "HTTP_NAME",
        "TLS_DIR",
        "PROFILE",
        "ADMIN",
        "WORKERS",
    ] {
        shown.env(format!("NODOSUM_{name}"), "");
    }
    let shown = shown.output().unwrap();
    assert_eq!(code(&shown), 0, "{}", stderr(&shown));
    for line in [
        "seeds = [\"a:1\", \"b:2\"]  # NODOSUM_SEED\n",
        &format!("http_names = [\"n1.lan\"]  # {file}:2\n"),
        "profile = \"lan\"  # default\n",
        "[tags]  # NODOSUM_TAG\n\"zone\" = \"a\"\n\"role\" = \"db\"\n",
    ] {
        assert!(stdout(&shown).contains(line), "{line}: {}", stdout(&shown));
    }
    assert!(!stdout(&shown).contains("tls_dir"), "{}", stdout(&shown));
}

fn show_settings(variables: &[(&str, &str)]) -> Output {
    let mut show = nodosum(&["config", "show", "--origin"]);
    let shown = show.envs(variables.iter().copied()).output().unwrap();
    assert_eq!(code(&shown), 0, "{}", stderr(&shown));
    shown
}

#[test]
fn the_variable_of_a_list_may_be_named_like_its_key() {
    let shown = show_settings(&[
        ("NODOSUM_SEEDS", "a:1,b:2"),
        ("NODOSUM_VOTERS", "n1"),
        ("NODOSUM_TAGS", "zone=a"),
        ("NODOSUM_DEFAULT_HTTP_NAMES", "n1.lan"),
    ]);
    for line in [
        "seeds = [\"a:1\", \"b:2\"]  # NODOSUM_SEEDS\n",
        "voters = [\"n1\"]  # NODOSUM_VOTERS\n",
        "[tags]  # NODOSUM_TAGS\n",
        "http_names = [\"n1.lan\"]  # NODOSUM_DEFAULT_HTTP_NAMES\n",
    ] {
        assert!(stdout(&shown).contains(line), "{line}: {}", stdout(&shown));
    }
    assert_eq!(stderr(&shown), "");
}

#[test]
fn a_variable_without_effect_gets_a_warning_unless_kubernetes_has_made_it() {
    let shown = show_settings(&[
        ("NODOSUM_SEED", "a:1"),
        ("NODOSUM_SEEDS", "b:2"),
        ("NODOSUM_SECERT", "hunter2"),
        ("NODOSUM_XYZ", "1"),
    ]);
    assert!(stdout(&shown).contains("seeds = [\"a:1\"]"));
    assert_eq!(
        stderr(&shown),
        "warning: NODOSUM_SEEDS is ignored, because NODOSUM_SEED is set too\n\
         warning: NODOSUM_SECERT is not a setting, and is ignored; did you mean NODOSUM_SECRET?\n\
         warning: NODOSUM_XYZ is not a setting, and is ignored\n"
    );

    let shown = show_settings(&[
        ("NODOSUM_SERVICE_HOST", "10.96.0.7"),
        ("NODOSUM_SERVICE_PORT", "7946"),
        ("NODOSUM_SERVICE_PORT_QUIC", "7946"),
        ("NODOSUM_PORT", "udp://10.96.0.7:7946"),
        ("NODOSUM_PORT_7946_UDP", "udp://10.96.0.7:7946"),
        ("NODOSUM_PORT_7946_UDP_ADDR", "10.96.0.7"),
        ("NODOSUM_HTTP_PORT", "tcp://10.96.0.8:7980"),
        ("NODOSUM_HTTP_PORT_7980_TCP_PORT", "7980"),
    ]);
    assert_eq!(stderr(&shown), "");

    // The node fails later, because it has no secret.
    let mut node = nodosum(&["run", "--log-format", "json"]);
    let node = node.env("NODOSUM_PORT", "7946").output().unwrap();
    let first = stderr(&node).lines().next().unwrap();
    assert!(
        first.contains("\"WARN\"") && first.contains("ignored; did you mean NODOSUM_BIND?"),
        "{first}"
    );
}

#[test]
fn the_shown_log_filter_is_the_one_that_a_node_would_use() {
    for (variable, line) in [
        ("NODOSUM_DEFAULT_LOG", "log = \"error\"  # RUST_LOG\n"),
        ("NODOSUM_LOG", "log = \"debug\"  # NODOSUM_LOG\n"),
    ] {
        let shown = show_settings(&[("RUST_LOG", "error"), (variable, "debug")]);
        assert!(stdout(&shown).contains(line), "{}", stdout(&shown));
    }
}

#[test]
fn a_setting_without_effect_is_accepted_and_named() {
    let dir = Dir::new();
    let file = dir.path("nodosum.toml");
    fs::write(&file, "lease_time = '5s'\n").unwrap();
    let warning = format!("{file}:1: lease_time has no effect without voters");

    let checked = run(&["config", "check", &file]);
    assert_eq!(code(&checked), 0, "{checked:?}");
    assert_eq!(stderr(&checked), format!("warning: {warning}\n"));

    // The node fails later, because it has no secret.
    let node = run(&["run", "--config", &file]);
    assert!(stderr(&node).contains(&warning), "{node:?}");
}

#[test]
fn a_node_can_be_named_after_a_pod_with_a_dot() {
    let dir = Dir::new();
    let (secret, file) = (dir.path("secret"), dir.path("nodosum.toml"));
    let created = run(&["secret", "create", "--cluster", "c", "--out", &secret]);
    assert_eq!(code(&created), 0, "{}", stderr(&created));
    fs::write(&file, format!("secret_file = {secret:?}\n")).unwrap();

    let mut check = nodosum(&["config", "check", &file]);
    let checked = check.env("NODOSUM_NODE", "shop.v2-x7k").output().unwrap();
    assert!(
        stdout(&checked).contains("node shop-v2-x7k of cluster c"),
        "{checked:?}"
    );
}

#[test]
fn a_file_overrides_the_defaults_of_a_package() {
    let dir = Dir::new();
    let file = dir.path("nodosum.toml");
    let shown = |text: &str| {
        fs::write(&file, text).unwrap();
        let mut shown = nodosum(&["config", "show", "--origin", "--config", &file]);
        let shown = shown.env("NODOSUM_DEFAULT_STATE_DIR", "/var/lib/nodosum");
        stdout(&shown.output().unwrap()).to_owned()
    };
    let packaged = "state_dir = \"/var/lib/nodosum\"  # NODOSUM_DEFAULT_STATE_DIR\n";
    assert!(shown("").contains(packaged));
    let own = shown("state_dir = \"/srv/n1\"\n");
    assert!(own.contains("state_dir = \"/srv/n1\"  # "), "{own}");
    // What a package sets as a setting would override the user's file.
    for text in [
        include_str!("../../docs/deployment/nodosum.service"),
        include_str!("../../docs/deployment/Dockerfile"),
    ] {
        assert!(!text.contains("NODOSUM_STATE_DIR") && !text.contains("NODOSUM_LOG_FORMAT"));
    }
}

/// Runs a script of the Debian package, and returns what it would do. `gone` is `passwd` or `group`
/// if there is no such entry for nodosum.
fn package_script(name: &str, action: &str, gone: &str) -> String {
    let dir = Dir::new();
    // These programs stand for the real ones and only print their arguments.
    let programs = "rm install useradd userdel groupadd groupdel";
    for program in programs.split(' ').chain(["getent"]) {
        let does = match program {
            "getent" => format!("test \"$1\" != '{gone}'"),
            _ => format!("echo {program} \"$@\""),
        };
        let path = dir.path(program);
        fs::write(&path, format!("#!/bin/sh\n{does}\n")).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o700)).unwrap();
    }
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/deployment/debian");
    let mut shell = Command::new("/bin/sh");
    shell.arg(scripts.join(name)).arg(action);
    let output = shell.env("PATH", &dir.0).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    stdout(&output).to_owned()
}

#[test]
fn purging_the_package_leaves_nothing_of_a_node_and_removing_it_keeps_all() {
    assert_eq!(package_script("postrm", "remove", ""), "");
    let purged = package_script("postrm", "purge", "");
    for gone in [
        "rm -rf /etc/nodosum ",
        " /var/lib/nodosum /run/nodosum\n",
        "nodosum-lock@*.service\n",
        "userdel nodosum\n",
        "groupdel nodosum\n",
    ] {
        assert!(purged.contains(gone), "{purged}");
    }
}

#[test]
fn the_package_takes_a_group_that_is_there_already() {
    let done = package_script("postinst", "configure", "passwd");
    assert!(
        done.starts_with("useradd --system --gid nodosum "),
        "{done}"
    );
    let done = package_script("postinst", "configure", "group");
    assert!(done.starts_with("groupadd --system nodosum\n"), "{done}");
}

/// Runs the commands that create an authority and the certificate of the node n1. Returns the two
/// directories.
fn certificates(dir: &Dir) -> (String, String) {
    let (ca, n1) = (dir.path("ca"), dir.path("n1"));
    let made = run(&["tls", "ca", "create", "--cluster", "prod", "--out", &ca]);
    assert_eq!(code(&made), 0, "{}", stderr(&made));
    let made = run(&[
        "tls", "cert", "create", "--ca", &ca, "--node", "n1", "--out", &n1,
    ]);
    assert_eq!(code(&made), 0, "{}", stderr(&made));
    assert_eq!(
        stdout(&made),
        format!("{n1}/ca.pem\n{n1}/node.pem\n{n1}/node.key\n")
    );
    (ca, n1)
}

#[test]
fn certificates_are_made_with_private_keys_and_never_overwritten() {
    let dir = Dir::new();
    let (ca, n1) = certificates(&dir);
    assert_eq!(
        [
            mode(&format!("{ca}/ca.key")),
            mode(&format!("{n1}/node.key"))
        ],
        [0o600, 0o600]
    );
    let before = fs::read(format!("{n1}/node.key")).unwrap();
    let again = run(&[
        "tls", "cert", "create", "--ca", &ca, "--node", "n1", "--out", &n1,
    ]);
    assert_eq!(code(&again), 1, "{}", stderr(&again));
    assert_eq!(fs::read(format!("{n1}/node.key")).unwrap(), before);
    assert_eq!(
        code(&run(&[
            "tls",
            "ca",
            "create",
            "--cluster",
            "other",
            "--out",
            &ca
        ])),
        1
    );
}

#[test]
fn a_certificate_says_what_it_is() {
    let dir = Dir::new();
    let (ca, n1) = certificates(&dir);
    let leaf = run(&["tls", "inspect", &format!("{n1}/node.pem")]);
    for part in [
        "node           n1\n",
        "cluster        prod\n",
        "n1.prod.nodosum",
        " days left)",
    ] {
        assert!(
            stdout(&leaf).contains(part),
            "{part:?} is not in {}",
            stdout(&leaf)
        );
    }
    let authority = run(&["tls", "inspect", &format!("{ca}/ca.pem"), "-o", "json"]);
    for part in [
        "\"schema\":1",
        "\"ca\":true",
        "\"permitted_names\":[\"prod.nodosum\"]",
    ] {
        assert!(
            stdout(&authority).contains(part),
            "{part:?} is not in {}",
            stdout(&authority)
        );
    }
    let key = run(&["tls", "inspect", &format!("{n1}/node.key")]);
    assert_eq!((code(&key), stdout(&key)), (5, ""));
}

#[test]
fn names_that_disagree_and_keys_that_others_can_read_exit_with_5() {
    let dir = Dir::new();
    let (ca, n1) = certificates(&dir);
    let refused = |args: &[&str], part: &str| {
        let output = run(args);
        assert_eq!(code(&output), 5, "{args:?}: {}", stderr(&output));
        assert!(
            stderr(&output).contains(part),
            "{args:?}: {}",
            stderr(&output)
        );
    };
    let (out, admin) = (dir.path("n2"), dir.path("n1.sock"));
    let create = [
        "tls", "cert", "create", "--ca", &ca, "--node", "n2", "--out", &out,
    ];
    refused(
        &[&create[..], &["--cluster", "dev"]].concat(),
        "--cluster is dev",
    );
    let run = [
        "run",
        "--tls-dir",
        &n1,
        "--bind",
        "127.0.0.1:0",
        "--admin",
        &admin,
    ];
    refused(&[&run[..], &["--node", "n2"]].concat(), "n2");
    refused(&[&run[..], &["--cluster", "dev"]].concat(), "dev");
    refused(&["run", "--bind", "127.0.0.1:0"], "--tls-dir");
    refused(
        &["run", "--tls-dir", &dir.path("missing")],
        "hint: create one",
    );
    refused(
        &[
            "run",
            "--tls-dir",
            &n1,
            "--advertise",
            "0.0.0.0:0",
            "--admin",
            &admin,
        ],
        "--advertise",
    );
    for key in [format!("{n1}/node.key"), format!("{ca}/ca.key")] {
        fs::set_permissions(&key, fs::Permissions::from_mode(0o660)).unwrap();
    }
    refused(&run, "chmod 600");
    refused(&create, "chmod 600");
    assert!(!Path::new(&out).exists() && !Path::new(&admin).exists());
}

/// Returns each source file under `dir`, with its path.
fn sources(dir: &Path) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(sources(&path));
        } else {
            found.push((
                path.display().to_string(),
                fs::read_to_string(&path).unwrap(),
            ));
        }
    }
    found
}

#[test]
fn the_program_uses_no_core_of_a_node() {
    let internal = [
        "cluster",
        "lease",
        "membership",
        "mesh",
        "roster",
        "schedule",
    ];

    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("bin/nodosum");
    for (path, text) in sources(&root) {
        // A path ends at the first character that no `use` declaration can contain.
        let is_in_path = |c: char| c.is_alphanumeric() || "_:{}, \n".contains(c);
        for rest in text.split("nodosum::").skip(1) {
            let used = rest.split(|c| !is_in_path(c)).next().unwrap();
            for module in internal {
                assert!(
                    !used.contains(&format!("{module}::")),
                    "{path} uses {module}"
                );
            }
        }
    }
}

fn typed(line: &str) -> Output {
    run(&Vec::from_iter(line.split(' ')))
}

#[test]
fn an_unambiguous_spelling_means_the_same_as_the_documented_one() {
    for (line, documented) in [
        ("version", "--version"),
        ("config show --json", "config show -o json"),
        ("config show --voters a,b", "config show --voter a,b"),
        ("config show --seeds a:1,b:2", "config show --seed a:1,b:2"),
        ("config show --http-names a", "config show --http-name a"),
    ] {
        let output = typed(line);
        assert_eq!(code(&output), 0, "{line}: {}", stderr(&output));
        assert_eq!(stdout(&output), stdout(&typed(documented)), "{line}");
    }
    assert!(!stdout(&typed("config show")).starts_with('{'));
}

#[test]
fn any_other_spelling_is_refused_with_the_right_form() {
    for (line, advice) in [
        ("lock x echo hi", "put '--'"),
        ("answer --app a cat", "put '--'"),
        ("answer --app a sh -c true", "put '--'"),
        ("receive --app a cat", "put '--'"),
        ("events cat", "put '--'"),
        ("watch cat", "put '--'"),
        ("state hold a b true", "put '--'"),
        ("lock x --no-wiat -- true", "'--no-wait'"),
        ("lock x --json -- true", "no choice of output formats"),
        ("--json members", "'-o json' after 'members'"),
        ("members --wide", "'-o wide'"),
        ("members --json -o tsv", "cannot be used with"),
        ("run --json", "--log-format json"),
        ("keys --json", "see '--help'"),
        ("run --tags a=1,b=2", "'--tag'"),
        ("run --log warning", "error, warn, info"),
        ("log set swim=warning", "error, warn, info"),
        ("version n2", "'nodosum version' alone"),
    ] {
        let output = typed(line);
        let error = stderr(&output);
        assert_eq!(code(&output), 2, "{line}: {error}");
        assert!(error.contains(advice), "{line}: {error}");
        assert!(!error.contains("'-- -"), "{line}: {error}");
    }
}

#[test]
fn results_that_cannot_be_compared_are_refused_with_the_reason() {
    let dir = Dir::new();
    fs::write(dir.path("empty"), "").unwrap();
    for name in ["a", "b"] {
        let line = format!(r#"{{"workload":"{name}","median":1,"min":1,"max":1}}"#);
        fs::write(dir.path(name), line).unwrap();
    }

    for (other, why) in [("b", r#""a" and "b""#), ("empty", "second has no results")] {
        let output = run(&["bench", "compare", &dir.path("a"), &dir.path(other)]);
        assert_eq!(code(&output), 1);
        assert!(stderr(&output).contains(why), "{}", stderr(&output));
    }
}

#[test]
fn the_demo_passes_if_another_process_takes_a_port_of_its_crashed_node() {
    let mut demo = nodosum(&["demo", "-o", "json"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();

    let mut formed = serde_json::Value::Null;
    let mut last = String::new();
    let mut sockets = Vec::new();
    for line in BufReader::new(demo.stdout.take().unwrap()).lines() {
        last = line.unwrap();
        let step: serde_json::Value = serde_json::from_str(&last).unwrap();
        if step["step"] == "formed" {
            formed = step;
        } else if step["step"] == "killed" {
            // If this fails, a third process has been faster.
            let addr = formed["members"][2]["gossip_addr"].as_str().unwrap();
            sockets.push(UdpSocket::bind(addr));
        }
    }

    assert!(demo.wait().unwrap().success(), "{last}");
    assert_eq!(sockets.len(), 1);
}
