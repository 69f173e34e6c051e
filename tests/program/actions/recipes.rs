//! Runs the recipes of `docs/ACTIONS.md` and `docs/LOCK.md` as they are printed. Only directories
//! and addresses are replaced.
//!
//! With `NODOSUM_FULL=1`, the load balancer must also keep its bound in time. That needs a machine
//! with nothing else to do.

use std::{
    collections::BTreeSet,
    env, fs,
    io::{self, BufRead as _, BufReader, Write as _},
    iter,
    net::{SocketAddr, TcpListener, TcpStream},
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use crossbeam_channel::RecvTimeoutError;
use nodosum::RequestError;
use rustix::process::Signal;

use crate::actions::running::{GATE, await_file, cluster, error_of, open_gate, program, restart};
use kit::{
    ports::free_addr,
    processes::{Node, Running, Site},
    tools::find,
    wait::{TIMEOUT, eventually, for_a_while},
    web,
};

const MANUAL: &str = include_str!("../../../docs/ACTIONS.md");
const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// Returns the blocks of code under a heading of the manual. The site's directory stands for `/`.
pub(super) fn blocks<const N: usize>(site: &Site, heading: &str) -> [String; N] {
    blocks_of(MANUAL, site, heading)
}

fn blocks_of<const N: usize>(page: &str, site: &Site, heading: &str) -> [String; N] {
    let (_, rest) = page.split_once(&format!("# {heading}\n")).unwrap();
    let section = rest.split("\n##").next().unwrap();
    let etc = quoted_etc(site);
    let blocks: Vec<String> = section
        .split("```")
        .skip(1)
        .step_by(2)
        .map(|block| block.split_once('\n').unwrap().1.replace("/etc/", &etc))
        .collect();
    blocks.try_into().unwrap()
}

/// Returns what stands for `/etc/`, quoted for a shell, because the path of the checkout may have
/// spaces.
fn quoted_etc(site: &Site) -> String {
    format!("'{}'/", site.path("etc").display())
}

/// Writes a block into the file that its first comment names.
fn install(block: &str) {
    let path = block.lines().find_map(|line| line.strip_prefix("# "));
    write_program(Path::new(&path.unwrap().replace('\'', "")), block);
}

/// A child of this process writes the file. If this process had it open while another test starts a
/// child, running the file could fail with "Text file busy".
pub(super) fn write_program(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    let mut writer = Command::new("sh");
    writer.args(["-c", "printf %s \"$1\" > \"$2\"", "sh", text]);
    assert!(writer.arg(path).status().unwrap().success());
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

/// Prepares a command line as it would be typed on the host of `node`.
pub(super) fn typed(site: &Site, node: &Node<'_>, line: &str) -> Command {
    let program = Path::new(env!("CARGO_BIN_EXE_nodosum")).parent().unwrap();
    let mut path = vec![site.path("bin"), program.to_owned()];
    path.extend(env::split_paths(&env::var_os("PATH").unwrap()));

    let mut command = Command::new("sh");
    command
        .args(["-c", &format!("exec {line}")])
        .current_dir(site.path(""))
        .env("PATH", env::join_paths(path).unwrap())
        .env("NODOSUM_ADMIN", format!("{}.sock", node.name))
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .env("no_proxy", "*")
        .stdin(Stdio::null());
    command
}

pub(super) fn output_of(mut command: Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// A web server that answers with its name. It answers until the test ends, even if its health
/// check fails or its node is dead. So only nodosum can take it out of the load balancer.
struct Backend {
    addr: SocketAddr,
    is_healthy: Arc<AtomicBool>,
    hold: Running,
}

impl Backend {
    fn start(site: &Site, node: &Node<'_>, hold: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        let is_healthy = Arc::new(AtomicBool::new(true));
        let name = node.name.clone();
        let health = Arc::clone(&is_healthy);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let _ = serve(&stream, &name, health.load(SeqCst));
            }
        });

        let line = hold.replace("10.0.0.5:8080", &addr.to_string());
        Self {
            addr,
            is_healthy,
            hold: Running::start(typed(site, node, &line)),
        }
    }
}

fn serve(mut stream: &TcpStream, name: &str, is_healthy: bool) -> io::Result<()> {
    let head: Vec<String> = BufReader::new(stream)
        .lines()
        .map_while(Result::ok)
        .take_while(|line| !line.is_empty())
        .collect();
    let is_check = head.first().is_some_and(|line| line.contains("/health"));
    let status = if is_check && !is_healthy { 503 } else { 200 };
    let length = name.len();
    write!(
        stream,
        "HTTP/1.0 {status} X\r\nContent-Length: {length}\r\n\r\n{name}"
    )
}

/// Starts nginx with the configuration of Debian in small, and puts a `nginx` for that
/// configuration into the path.
fn start_nginx(site: &Site, node: &Node<'_>, nginx: &Path) -> Running {
    let dir = site.path("etc/nginx");
    fs::create_dir_all(dir.join("conf.d")).unwrap();
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path {kind};"))
        .concat();
    let config = format!(
        "pid nginx.pid; error_log error.log notice; events {{}}
        http {{ access_log off; {temporary} include conf.d/*.conf; }}"
    );
    fs::write(dir.join("nginx.conf"), config).unwrap();
    let wrapper = format!(
        "#!/bin/sh\nexec '{}' -p '{}' -c nginx.conf -e stderr \"$@\"\n",
        nginx.display(),
        dir.display()
    );
    write_program(&site.path("bin/nginx"), &wrapper);

    let server = Running::start(typed(site, node, "nginx -g 'daemon off;'"));
    await_file(site, "etc/nginx/nginx.pid");
    server
}

fn nginx_log(site: &Site) -> String {
    fs::read_to_string(site.path("etc/nginx/error.log")).unwrap()
}

/// For 100 ms after a reload, the old worker still accepts some requests, and sends them to the old
/// upstream.
fn await_exit_of_old_workers(site: &Site) {
    eventually("only the newest worker of nginx is left", || {
        let log = nginx_log(site);
        let started = log.matches("start worker processes").count();
        let exited = log.matches("exited with code").count();
        started == exited + 1
    });
}

/// Makes a change, and waits until the node knows it and the proxy uses exactly `backends`.
fn follow(
    site: &Site,
    node: &Node<'_>,
    proxy: SocketAddr,
    what: &str,
    backends: &[(&str, SocketAddr)],
    change: impl FnOnce(),
) {
    let addrs: BTreeSet<String> = backends.iter().map(|(_, addr)| addr.to_string()).collect();
    let names: BTreeSet<String> = backends
        .iter()
        .map(|(name, _)| (*name).to_owned())
        .collect();

    // The node learns of the change after this moment, so the measured time errs on the long side.
    let mut unknown_at = Instant::now();
    change();
    eventually(&format!("the node knows that {what}"), || {
        let asked_at = Instant::now();
        let values = node.client(&["state", "get", "services/web/8080"]).stdout;
        let is_known = values.lines().map(Result::unwrap).collect::<BTreeSet<_>>() == addrs;
        if !is_known {
            unknown_at = asked_at;
        }
        is_known
    });
    eventually(&format!("the proxy knows that {what}"), || {
        TcpStream::connect(proxy).is_ok()
            && (0..8).map(|_| served_by(proxy)).collect::<BTreeSet<_>>() == names
    });
    await_exit_of_old_workers(site);

    let delay = unknown_at.elapsed();
    if env::var_os("NODOSUM_FULL").is_some() {
        eprintln!("{what}: the proxy is right after {delay:.0?}");
        assert!(delay < Duration::from_secs(1));
    }
}

/// Returns an empty name if a worker of nginx exits for a reload without answering.
fn served_by(proxy: SocketAddr) -> String {
    let mut stream = web::connect(proxy);
    let _ = stream.write_all(b"GET / HTTP/1.0\r\n\r\n");
    let answer = io::read_to_string(stream).unwrap_or_default();
    let (_, body) = answer.split_once("\r\n\r\n").unwrap_or_default();
    body.to_owned()
}

const LOAD_BALANCER: &str = "A load balancer that follows the cluster";

/// Installs the configuration of nginx, and returns the address at which it will listen.
fn install_site(site: &str, upstream: &str) -> SocketAddr {
    let proxy = iter::repeat_with(free_addr)
        .find(|addr| TcpListener::bind(addr).is_ok())
        .unwrap();
    install(&site.replace("listen 8000", &format!("listen {proxy}")));
    install(upstream);
    proxy
}

#[test]
fn a_load_balancer_fails_no_request_while_nodes_restart_or_its_own_is_cut_off() {
    let [Some(nginx), Some(_), Some(_)] = ["nginx", "jq", "curl"].map(find) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "recipe-steady");
    let [hold, server, upstream, script, watch] = blocks(&site, LOAD_BALANCER);
    let mut lb = site.node("lb").flags(&["--state-dir", "lb-state"]);
    lb.start();
    lb.keep_ports();
    let [mut web, mut other] = ["web", "other"].map(|name| {
        let mut node = site.node(name).flags(&["--seed", &lb.quic]);
        node.start();
        node.keep_ports();
        node
    });
    let backend = Backend::start(&site, &web, &hold);

    let proxy = install_site(&server, &upstream);
    let _nginx = start_nginx(&site, &lb, &nginx);
    install(&script);
    let watch = Running::start(typed(&site, &lb, &watch));
    follow(
        &site,
        &lb,
        proxy,
        "it has started",
        &[("web", backend.addr)],
        || {},
    );

    let (stop, stopped) = crossbeam_channel::bounded::<()>(0);
    let client = thread::spawn(move || {
        let mut answers = Vec::new();
        while stopped.recv_timeout(Duration::from_millis(10)) == Err(RecvTimeoutError::Timeout) {
            answers.push(served_by(proxy));
        }
        answers
    });
    let await_entry = |lb: &Node<'_>| {
        lb.text(&["wait", "--in-contact", "--members", "3", "--timeout", "60s"]);
        eventually("the view is complete, and has the back end", || {
            let listing = lb.json(&["state", "list"]);
            listing["incomplete"].is_null() && listing["entries"][0]["node"] == "web"
        });
    };

    await_entry(&lb);
    restart(&mut web);
    await_entry(&lb);
    restart(&mut other);
    await_entry(&lb);
    restart(&mut lb);
    await_entry(&lb);

    // To the balancer's node, this looks like a cut.
    web.signal(Signal::STOP);
    other.signal(Signal::STOP);
    eventually("all others are dead", || {
        lb.status()["members"]["dead"] == 2
    });
    watch.await_note("entries may be missing");
    restart(&mut lb);
    assert!(lb.json(&["state", "list"])["incomplete"].is_string());
    web.signal(Signal::CONT);
    other.signal(Signal::CONT);
    await_entry(&lb);

    drop(stop);
    let answers = client.join().unwrap();
    let failed: Vec<&String> = answers.iter().filter(|it| *it != "web").collect();
    assert!(
        !answers.is_empty() && failed.is_empty(),
        "{failed:?}\n{}",
        nginx_log(&site)
    );
}

/// Otherwise, a power cut can leave an empty file, with which nginx does not start.
#[test]
fn a_load_balancer_syncs_its_new_upstream_before_it_replaces_the_old_one() {
    if find("jq").is_none() {
        return;
    }
    let site = Site::new(crate::PROGRAM, "recipe-synced");
    let [_, _, upstream, script, _] = blocks(&site, LOAD_BALANCER);
    install(&upstream);
    install(&script);
    write_program(&site.path("bin/nginx"), "#!/bin/sh\n");
    write_program(
        &site.path("bin/sync"),
        "#!/bin/sh\ncat \"$1\" upstream.conf\n",
    );
    let entries = r#"{"entries": [{"value": "10.0.0.5:8080"}]}"#;
    fs::write(site.path("input"), entries).unwrap();

    let line = "etc/nodosum/watch/web < input";
    let at_sync = output_of(typed(&site, &site.node("lb"), line));

    assert!(at_sync.contains("server 10.0.0.5:8080;"), "{at_sync}");
    assert!(at_sync.ends_with(&upstream), "{at_sync}");
}

#[test]
fn a_load_balancer_follows_the_cluster() {
    let [Some(nginx), Some(_), Some(_)] = ["nginx", "jq", "curl"].map(find) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "recipe-proxy");
    let [hold, server, upstream, script, watch] = blocks(&site, LOAD_BALANCER);
    let [lb, mut web1, web2] = cluster(&site, ["lb", "web1", "web2"]);
    let one = Backend::start(&site, &web1, &hold);
    let two = Backend::start(&site, &web2, &hold);
    let first = ("web1", one.addr);
    let second = ("web2", two.addr);

    let proxy = install_site(&server, &upstream);
    let _nginx = start_nginx(&site, &lb, &nginx);
    install(&script);
    let invalid = [
        "127.0.0.1:2;\n} include /evil;",
        "127.0.0.1:80800",
        "127.0.0.1:0",
        "127.0.0.256:80",
        "127..1:80",
    ];
    for (number, value) in invalid.into_iter().enumerate() {
        lb.text(&["state", "set", &format!("services/web/bad{number}"), value]);
    }
    let _watch = Running::start(typed(&site, &lb, &watch));
    follow(
        &site,
        &lb,
        proxy,
        "two have started",
        &[first, second],
        || {},
    );

    let mut web3 = site.node("web3").flags(&["--seed", &lb.quic]);
    let three = Backend::start(&site, &web3, &hold);
    let third = ("web3", three.addr);
    follow(
        &site,
        &lb,
        proxy,
        "one is added",
        &[first, second, third],
        || web3.start(),
    );

    follow(&site, &lb, proxy, "one is killed", &[second, third], || {
        web1.kill();
        one.hold.signal(Signal::KILL);
    });
    follow(&site, &lb, proxy, "one fails its check", &[third], || {
        two.is_healthy.store(false, SeqCst)
    });
    follow(&site, &lb, proxy, "it recovers", &[second, third], || {
        two.is_healthy.store(true, SeqCst)
    });

    two.is_healthy.store(false, SeqCst);
    three.is_healthy.store(false, SeqCst);
    eventually("no back end is left", || {
        served_by(proxy).contains("502 Bad Gateway")
    });
}

#[test]
fn a_load_balancer_repeats_a_reload_that_has_failed() {
    if find("jq").is_none() {
        return;
    }
    let site = Site::new(crate::PROGRAM, "recipe-reload");
    let [_, _, upstream, script, watch] = blocks(&site, LOAD_BALANCER);
    let [lb] = cluster(&site, ["lb"]);
    install(&upstream);
    install(&script);
    let fails_once =
        "#!/bin/sh\n[ -e failed ] || { touch failed; exit 1; }\ncp upstream.conf loaded\n";
    write_program(&site.path("bin/nginx"), fails_once);
    lb.text(&["state", "set", "services/web/8080", "10.0.0.5:8080"]);

    let _watch = Running::start(typed(&site, &lb, &watch));

    let loaded = await_file(&site, "etc/nginx/conf.d/loaded");
    assert!(loaded.contains("server 10.0.0.5:8080;"), "{loaded}");
}

#[test]
fn a_proxy_follows_the_holder_of_a_lease_across_a_failure_and_a_restart() {
    if find("jq").is_none() {
        return;
    }
    let site = Site::new(crate::PROGRAM, "recipe-holder");
    let page = include_str!("../../../docs/LOCK.md");
    let [script, watch] = blocks_of(page, &site, "Who holds it");
    let mut nodes = site.three("local");
    nodes[2].keep_ports();
    install(&script);
    // Like `ssh`, it reads its standard input.
    let fails_once =
        "#!/bin/sh\ncat > /dev/null\n[ -e failed ] || { touch failed; exit 1; }\necho \"at $1\"\n";
    write_program(&site.path("bin/point-proxy-at"), fails_once);
    let watch = Running::start(typed(&site, &nodes[2], &watch));

    let mut job = Running::script(&nodes[0], &["lock", "primary"], GATE);
    assert_eq!(watch.line(), "at n1");
    job.stop();
    restart(&mut nodes[2]);

    let _job = Running::script(&nodes[1], &["lock", "primary"], GATE);
    let next = iter::repeat_with(|| watch.line()).find(|line| line != "at n1");
    assert_eq!(next.unwrap(), "at n2");
}

#[test]
fn five_hosts_tell_their_uptime() {
    if find("uptime").is_none() {
        return;
    }
    let site = Site::new(crate::PROGRAM, "recipe-fleet");
    let [answer, query, shown] = blocks(&site, "Ask the fleet");
    let nodes = cluster(&site, ["n1", "n2", "n3", "n4", "n5"]);
    let _answers = nodes
        .each_ref()
        .map(|node| Running::start(typed(&site, node, &answer)).ready());

    // The printed command waits 5 s, which a busy machine can exceed.
    let mut table = String::new();
    eventually("all hosts answer in time", || {
        let output = typed(&site, &nodes[2], &query).output().unwrap();
        table = String::from_utf8(output.stdout).unwrap();
        output.status.success()
    });

    let lines: Vec<&str> = table.lines().collect();
    assert_eq!(lines.len(), 6, "{table}");
    assert_eq!(Some(lines[0]), shown.lines().next());
    for (line, node) in lines[1..].iter().zip(&nodes) {
        assert!(
            line.starts_with(&format!("{}    ok ", node.name)),
            "{table}"
        );
        assert!(
            line.contains("load average") && !line.contains('\\'),
            "{table}"
        );
    }
}

#[test]
fn a_second_deployment_waits_or_is_refused() {
    let site = Site::new(crate::PROGRAM, "recipe-deploy");
    let [script, answer, request, query] = blocks(&site, "Deploy");
    let [ci, web1] = cluster(&site, ["ci", "web1"]);
    install(&script);
    let steps = format!("#!/bin/sh\necho begin $1 >> log; {GATE}; echo end $1 >> log\n");
    write_program(&site.path("bin/install-release"), &steps);
    let deploy = |version| typed(&site, &ci, &request.replace("1.4.2", version));

    let mut waiting = Running::start(typed(&site, &web1, &answer)).ready();
    let error = error_of(&deploy("'1; reboot'").output().unwrap(), 1);
    assert!(error.contains("exited with 2: not a version"), "{error}");
    let error = error_of(&typed(&site, &web1, &request).output().unwrap(), 1);
    assert!(error.contains("this node is not allowed"), "{error}");

    let first = Running::start(deploy("1.4.2"));
    await_file(&site, "log");
    let second = Running::start(deploy("1.4.3"));
    // Gives the second request the time to overtake, if it could.
    for_a_while(Duration::from_secs(1));
    open_gate(&site);
    assert_eq!(first.line(), "deployed 1.4.2 for ci");
    assert_eq!(second.line(), "deployed 1.4.3 for ci");
    assert_eq!(
        await_file(&site, "log"),
        "begin 1.4.2\nend 1.4.2\nbegin 1.4.3\nend 1.4.3"
    );

    web1.text(&["tags", "--set", "role=web"]);
    eventually("ci knows the tag", || {
        ci.exit_code(&["members", "--tag", "role=web"]) == 0
    });
    assert!(output_of(typed(&site, &ci, &query)).contains("deployed 1.4.2 for ci"));
    // This host has no `answer`.
    ci.text(&["tags", "--set", "role=web"]);
    error_of(&typed(&site, &ci, &query).output().unwrap(), 1);
    assert_eq!(waiting.stop(), Some(0));

    for file in ["gate", "log"] {
        fs::remove_file(site.path(file)).unwrap();
    }
    let answer = answer.replace(" -- ", " --when-busy refuse -- ");
    let _refusing = Running::start(typed(&site, &web1, &answer)).ready();
    let first = Running::start(deploy("2"));
    await_file(&site, "log");
    let error = error_of(&deploy("3").output().unwrap(), 1);
    assert!(error.contains("busy: the command was not run"), "{error}");
    open_gate(&site);
    assert_eq!(first.line(), "deployed 2 for ci");
}

#[test]
fn a_deployment_is_judged_by_the_exit_code_of_its_installer_however_much_that_prints() {
    let site = Site::new(crate::PROGRAM, "recipe-output");
    let [script, answer, request, query] = blocks(&site, "Deploy");
    let [ci, web1] = cluster(&site, ["ci", "web1"]);
    install(&script);
    let steps = "#!/bin/sh\nyes unpacking | head -n 200000\n[ $1 = 1.4.2 ] || { echo no such release; exit 1; }\n";
    write_program(&site.path("bin/install-release"), steps);
    let _answer = Running::start(typed(&site, &web1, &answer)).ready();
    web1.text(&["tags", "--set", "role=web"]);
    eventually("ci knows the tag", || {
        ci.exit_code(&["members", "--tag", "role=web"]) == 0
    });

    for (line, code) in [(request, 1), (query, 4)] {
        assert!(output_of(typed(&site, &ci, &line)).contains("deployed 1.4.2 for ci"));

        let failed = typed(&site, &ci, &line.replace("1.4.2", "9"))
            .output()
            .unwrap();
        let printed = error_of(&failed, code) + &String::from_utf8_lossy(&failed.stdout);
        assert!(printed.contains("no such release"), "{printed}");
    }
}

#[test]
fn a_script_that_was_saved_with_crlf_is_explained() {
    let site = Site::new(crate::PROGRAM, "recipe-crlf");
    let [n1] = cluster(&site, ["n1"]);
    write_program(&site.path("script"), "#!/bin/sh\r\ntrue\r\n");

    let watch = Running::start(n1.command(&["watch", "--", "./script"]));
    let warning = watch.await_note("cannot be run");
    assert!(warning.contains("ends with CRLF"), "{warning}");
}

#[test]
fn a_python_worker_answers_and_watches_across_a_restart() {
    if find("python3").is_none() {
        return;
    }
    let site = Site::new(crate::PROGRAM, "recipe-python");
    let [worker, request] = blocks(&site, "A worker in Python");
    let [n2, mut web1] = cluster(&site, ["n2", "web1"]);
    std::os::unix::fs::symlink(Path::new(ROOT).join("examples"), site.path("examples")).unwrap();
    let worker = Running::start(typed(&site, &web1, &worker)).ready();
    assert_eq!(worker.line(), "members: n2 web1");
    assert_eq!(
        output_of(typed(
            &site,
            &n2,
            &request.replace("hello", "hello --timeout 60s")
        )),
        "HELLO"
    );

    let rust = program(&site, "rust", &web1);
    while worker.line() != "members: n2 rust web1" {}
    let app = rust.register("upper").unwrap();
    let to = "web1".parse().unwrap();
    let pending: Vec<_> = (0..500)
        .map(|number| {
            app.request_async(&to, format!("a{number}"), TIMEOUT)
                .unwrap()
        })
        .collect();
    for (number, reply) in pending.into_iter().enumerate() {
        assert_eq!(reply.wait().unwrap(), format!("A{number}").as_bytes());
    }
    let error = app.request(&to, [255], TIMEOUT).unwrap_err();
    assert!(
        matches!(&error, RequestError::Remote { message, .. } if message.starts_with("UnicodeDecodeError")),
        "{error}"
    );

    restart(&mut web1);
    worker.await_note("ready for");
    eventually("the worker answers again", || {
        app.request(&to, "again", Duration::from_secs(5))
            .is_ok_and(|reply| reply == b"AGAIN")
    });
    rust.shutdown(TIMEOUT);
    while worker.line() != "members: n2 web1" {}
}

#[test]
fn a_python_worker_that_is_stopped_frees_its_name_and_finishes_its_request() {
    if find("python3").is_none() {
        return;
    }
    let site = Site::new(crate::PROGRAM, "recipe-python-stop");
    let [n1] = cluster(&site, ["n1"]);
    let script = r#"
import os, time, worker
def slow(sender, payload):
    print("begun", flush=True)
    while not os.path.exists("gate"):
        time.sleep(0.02)
    return b"done"
worker.upper = slow
worker.print_members = lambda node: None
worker.main()
"#;
    fs::write(site.path("slow.py"), script).unwrap();
    let [busy, idle] = [(); 2].map(|()| {
        let mut command = typed(&site, &n1, "python3 slow.py");
        command.env("PYTHONPATH", Path::new(ROOT).join("examples"));
        command
    });
    let mut worker = Running::start(busy).ready();
    let rust = program(&site, "rust", &n1);
    let app = rust.client("upper").unwrap();
    let workers = app.wait_for_members(1, TIMEOUT).unwrap();
    let reply = app.request_async(&workers[0], "", TIMEOUT).unwrap();
    assert_eq!(worker.line(), "begun");

    worker.signal(Signal::TERM);
    eventually("the name is free", || app.members().is_empty());
    open_gate(&site);
    assert_eq!(reply.wait().unwrap(), b"done");
    assert_eq!(worker.exit_code(), Some(0));

    assert_eq!(Running::start(idle).ready().stop(), Some(0));
}

#[test]
fn the_python_example_of_the_socket_works() {
    if find("python3").is_none() {
        return;
    }
    let site = Site::new(crate::PROGRAM, "recipe-snippet");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let (_, rest) = include_str!("../../../docs/ADMIN.md")
        .split_once("```python\n")
        .unwrap();
    // A busy machine can exceed the default timeout.
    let snippet = rest
        .split("```")
        .next()
        .unwrap()
        .replace("b\"hello\"", "b\"hello\", timeout=60");
    fs::write(site.path("snippet.py"), snippet).unwrap();
    let mut command = typed(&site, &n1, "python3 -u snippet.py");
    command.env("PYTHONPATH", Path::new(ROOT).join("examples"));

    let snippet = Running::start(command);
    assert_eq!(snippet.line(), "b'hello'");
    eventually("it answers a query", || {
        let table = n2
            .client(&["query", "--app", "upper", "hi", "--node", "n1"])
            .stdout;
        table.ends_with(b"HI\n")
    });
}

#[test]
fn a_python_worker_outlives_the_mistakes_of_its_handler() {
    if find("python3").is_none() {
        return;
    }
    let site = Site::new(crate::PROGRAM, "recipe-mistakes");
    let [n1] = cluster(&site, ["n1"]);
    let script = r#"
import logging, nodosum_admin
def handle(sender, payload):
    if payload == b"surrogate":
        raise OSError("\udcff")
    return {b"none": None, b"text": "text", b"large": bytes(17 << 20), b"fine": b"ok"}[payload]
logging.basicConfig(level=logging.INFO)
nodosum_admin.Node().answer("job", handle)
"#;
    fs::write(site.path("mistakes.py"), script).unwrap();
    let mut command = typed(&site, &n1, "python3 mistakes.py");
    command.env("PYTHONPATH", Path::new(ROOT).join("examples"));
    let _worker = Running::start(command).ready();

    let request = ["request", "--to", "n1", "--app", "job", "--timeout", "60s"];
    for (payload, text) in [
        ("none", "returned NoneType, not bytes"),
        ("text", "returned str, not bytes"),
        ("large", "larger than 16 MiB"),
        ("surrogate", "OSError: ?"),
    ] {
        let error = error_of(&n1.client(&[&request[..], &[payload]].concat()), 1);
        assert!(error.contains(text), "{error}");
    }
    assert_eq!(n1.text(&[&request[..], &["fine"]].concat()), "ok");
}

#[test]
fn a_python_worker_skips_the_jobs_of_senders_that_have_given_up() {
    if find("python3").is_none() {
        return;
    }
    let site = Site::new(crate::PROGRAM, "recipe-given-up");
    let [n1] = cluster(&site, ["n1"]);
    let script = r#"
import logging, os, time, nodosum_admin
def handle(sender, payload):
    print(payload.decode(), flush=True)
    while not os.path.exists("gate"):
        time.sleep(0.02)
    return b""
logging.basicConfig(level=logging.INFO)
nodosum_admin.Node().answer("job", handle)
"#;
    fs::write(site.path("busy.py"), script).unwrap();
    let mut command = typed(&site, &n1, "python3 busy.py");
    command.env("PYTHONPATH", Path::new(ROOT).join("examples"));
    let worker = Running::start(command).ready();

    let request = ["request", "--to", "n1", "--app", "job", "--timeout"];
    let _long = Running::start(n1.command(&[&request[..], &["60s", "long"]].concat()));
    assert_eq!(worker.line(), "long");
    for _ in 0..3 {
        assert_eq!(
            n1.exit_code(&[&request[..], &["300ms", "stale"]].concat()),
            1
        );
    }
    // The worker counts a timeout from the arrival of the call, so it gives up a moment after the
    // sender.
    for_a_while(Duration::from_secs(1));
    open_gate(&site);
    n1.text(&[&request[..], &["60s", "last"]].concat());
    assert_eq!(worker.line(), "last");
}

#[test]
fn the_python_client_looks_for_the_socket_where_the_program_does() {
    if find("python3").is_none() {
        return;
    }
    let site = Site::new(crate::PROGRAM, "recipe-find");
    let [n1] = cluster(&site, ["n1"]);
    // Root has no directory of its own, so the script poses as the owner of the directories that it
    // makes.
    let script = r#"
import os, socket, nodosum_admin
user = os.geteuid() or 1000
os.geteuid = lambda: user
nodosum_admin.SYSTEM_DIR = "system"
del os.environ["NODOSUM_ADMIN"]
os.environ.pop("XDG_RUNTIME_DIR", None)
os.environ["TMPDIR"] = "."

def place(directory):
    os.makedirs(directory, 0o700)
    os.chown(directory, user, -1)
    socket.socket(socket.AF_UNIX).bind(f"{directory}/crashed.sock")
    os.symlink(os.path.abspath("n1.sock"), f"{directory}/n1.sock")

def ask():
    try:
        print(nodosum_admin.Node().call("status")[0]["node"])
    except OSError as error:
        print(error)

place(f"nodosum-{user}")
ask()
os.environ["XDG_RUNTIME_DIR"] = "runtime"
ask()
place("system")
ask()
place("runtime/nodosum")
os.remove("system/n1.sock")
ask()
os.chmod("runtime/nodosum", 0o777)
ask()
"#;
    fs::write(site.path("find.py"), script).unwrap();
    let mut command = typed(&site, &n1, "python3 find.py");
    command.env("PYTHONPATH", Path::new(ROOT).join("examples"));
    assert_eq!(
        output_of(command),
        "n1\n\
         no running node found in runtime/nodosum; set NODOSUM_ADMIN\n\
         n1\n\
         n1\n\
         others can write to runtime/nodosum; set NODOSUM_ADMIN\n"
    );
}

/// Runs the command line of a template unit, with the instance and the settings that systemd would
/// fill in.
fn unit(
    site: &Site,
    node: &Node<'_>,
    template: &str,
    instance: &str,
    settings: &[(&str, &str)],
) -> Running {
    let path = format!("{ROOT}/docs/deployment/nodosum-{template}@.service");
    let text = fs::read_to_string(path).unwrap();
    assert!(include_str!("../../../Cargo.toml").contains(&format!("nodosum-{template}@.service")));
    // A limit of the unit would cut a long --stop-timeout short.
    assert!(!text.contains("--stop-timeout") || text.contains("\nTimeoutStopSec=infinity\n"));
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix("ExecStart=/usr/bin/"));
    let etc = quoted_etc(site);
    let line = line.unwrap().replace("/etc/", &etc).replace("%i", instance);

    write_program(
        &site.path(&format!("etc/nodosum/{template}/{instance}")),
        "#!/bin/sh\ncat\n",
    );
    let mut command = typed(site, node, &line);
    command.envs(settings.iter().copied());
    Running::start(command)
}

#[test]
fn the_template_units_run_the_script_of_their_instance() {
    let site = Site::new(crate::PROGRAM, "recipe-units");
    let [n1] = cluster(&site, ["n1"]);
    let watch = unit(
        &site,
        &n1,
        "watch",
        "web",
        &[("OPTIONS", "--state services/web/")],
    );
    assert!(watch.json()["entries"].is_array());

    let entry = [("KEY", "services/web/80"), ("VALUE", "10.0.0.5:80")];
    let _hold = unit(&site, &n1, "hold", "web", &entry);
    watch.await_json(|view| view["entries"][0]["value"] == "10.0.0.5:80");

    let _answer = unit(&site, &n1, "answer", "copy", &[]).ready();
    let request = [
        "request",
        "--to",
        "n1",
        "--app",
        "copy",
        "--timeout",
        "60s",
        "hi",
    ];
    assert_eq!(n1.text(&request), "hi");
}
