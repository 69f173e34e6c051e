//! Tests the node's web page in a real browser without a window. The page must work without
//! scripts, refresh itself, have a filter, cause no errors, and show dangerous texts as plain text.
//! The tests use 0, 3 and 50 peers.
//!
//! This needs Chromium, which `./run test --thorough` installs. Without it, the tests print that
//! they were skipped.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on has failed")]
#![expect(clippy::disallowed_methods, reason = "tests measure by the real clock")]

use std::{
    fs,
    io::{Read as _, Write as _},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use nodosum::Node;

use kit::{
    nodes::{Lab, full_mesh},
    wait::{TIMEOUT, eventually},
    web::get,
};

/// How long a browser may take on a busy machine.
const BROWSER_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the name of an installed browser, or `None`.
fn browser() -> Option<&'static str> {
    let names = ["chromium", "chromium-browser", "google-chrome"];
    let found = names.into_iter().find(|name| {
        let version = Command::new(name)
            .arg("--version")
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status();
        version.is_ok_and(|status| status.success())
    });
    if found.is_none() {
        kit::skip("chromium is not installed");
    }
    found
}

/// A temporary directory for the browser's files.
struct Profile(PathBuf);

impl Profile {
    fn new() -> Self {
        static NUMBER: AtomicUsize = AtomicUsize::new(0);
        let number = NUMBER.fetch_add(1, SeqCst);
        let name = format!("chromium-{}-{number}", std::process::id());
        Self(Path::new(env!("CARGO_TARGET_TMPDIR")).join(name))
    }
}

impl Drop for Profile {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Runs the browser and returns its output and its log.
fn browse(browser: &str, args: &[String]) -> (String, String) {
    let profile = Profile::new();
    let mut command = Command::new(browser);
    command
        .args([
            "--headless",
            // Chromium's sandbox does not work for root, and containers have little shared memory.
            "--no-sandbox",
            "--disable-dev-shm-usage",
            "--disable-gpu",
            "--hide-scrollbars",
        ])
        .args([
            "--enable-logging=stderr",
            "--no-first-run",
            "--disable-background-networking",
        ])
        .arg(format!("--user-data-dir={}", profile.0.display()))
        .args(args)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let (mut stdout, mut stderr) = (child.stdout.take().unwrap(), child.stderr.take().unwrap());
    let read = thread::Builder::new();
    let read = read.spawn(move || {
        let mut text = Vec::new();
        let _ = stdout.read_to_end(&mut text);
        String::from_utf8_lossy(&text).into_owned()
    });
    let logged = thread::Builder::new();
    let logged = logged.spawn(move || {
        let mut text = Vec::new();
        let _ = stderr.read_to_end(&mut text);
        String::from_utf8_lossy(&text).into_owned()
    });
    let deadline = Instant::now() + BROWSER_TIMEOUT;
    while child.try_wait().unwrap().is_none() {
        if Instant::now() >= deadline {
            let _ = child.kill();
            panic!("the browser did not end: {args:?}");
        }
        thread::park_timeout(Duration::from_millis(20));
    }
    (
        read.unwrap().join().unwrap(),
        logged.unwrap().join().unwrap(),
    )
}

/// Returns the page as it is after its script has run for some seconds.
fn document(browser: &str, http: SocketAddr, path: &str) -> String {
    let args = [
        "--virtual-time-budget=4500".to_owned(),
        "--dump-dom".to_owned(),
        format!("http://{http}{path}"),
    ];
    let (document, log) = browse(browser, &args);
    let complaints: Vec<&str> = log
        .lines()
        // The browser's own pages complain too, for example on a host without a network.
        .filter(|line| line.contains(":CONSOLE") && !line.contains("source: chrome://"))
        .collect();
    assert!(complaints.is_empty(), "{complaints:#?}");
    assert!(document.contains("</html>"), "{document}\n{log}");
    document
}

/// Returns which parts of the page are too wide for a desktop or for a phone.
fn too_wide(browser: &str, page: &str) -> String {
    const MEASURE: &str = "<script>addEventListener('load', () => {
        const wide = [...document.querySelectorAll('.scroll')].filter(b => b.scrollWidth > b.clientWidth);
        parent.postMessage(innerWidth + ': ' + wide.map(b => b.parentElement.id + ' '), '*');
    })</script>";
    let dir = Profile::new();
    fs::create_dir_all(&dir.0).unwrap();
    fs::write(dir.0.join("page.html"), format!("{page}{MEASURE}")).unwrap();
    let frames = "<!DOCTYPE html><p></p><script>
        const told = {}; onmessage = ({data}) => {
            told[data.split(':')[0] === '390'] = data;
            document.querySelector('p').textContent = (told[false] || '') + (told[true] || '');
        }</script>
        <iframe src=page.html width=1280 frameborder=0></iframe>
        <iframe src=page.html width=390 frameborder=0></iframe>";
    let path = dir.0.join("frames.html");
    fs::write(&path, frames).unwrap();
    let args = ["--virtual-time-budget=2000", "--dump-dom"].map(str::to_owned);
    let url = format!("file://{}", path.display());
    let (document, log) = browse(browser, &[&args[..], &[url]].concat());
    let told = document
        .split("<p>")
        .nth(1)
        .and_then(|rest| rest.split("</p>").next());
    told.unwrap_or_else(|| panic!("{document}\n{log}"))
        .to_owned()
}

/// Starts a proxy in front of the server `to`. Returns the proxy's address, and a counter that
/// shows how often the page has refreshed itself.
fn counting(to: SocketAddr) -> (SocketAddr, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    let count = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&count);
    let accept = move || {
        for client in listener.incoming() {
            let (Ok(client), Ok(server)) = (client, TcpStream::connect(to)) else {
                return;
            };
            pass(
                client.try_clone().unwrap(),
                server.try_clone().unwrap(),
                Some(Arc::clone(&counted)),
            );
            pass(server, client, None);
        }
    };
    thread::Builder::new().spawn(accept).unwrap();
    (addr, count)
}

fn pass(mut from: TcpStream, mut to: TcpStream, count: Option<Arc<AtomicUsize>>) {
    let body = move || {
        let mut buffer = [0; 16 << 10];
        while let Ok(length) = from.read(&mut buffer) {
            let bytes = &buffer[..length];
            if let Some(count) = &count {
                let asked = bytes.windows(21).filter(|w| w == b"GET /debug/quic?part&");
                count.fetch_add(asked.count(), SeqCst);
            }
            if length == 0 || to.write_all(bytes).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Both);
        let _ = from.shutdown(Shutdown::Both);
    };
    thread::Builder::new().spawn(body).unwrap();
}

const ROLE: (&str, &str) = ("role", "edge");

const HOSTILE: &str =
    "<script>alert(1)</script>\"><img src=x onerror=alert(2)> \u{202e}olleh \u{1b}[31m";

/// Cloud providers give their hosts such long names.
const LONG: &str = "ip-10-0-12-34-eu-central-1-compute-internal";

/// Starts `n1` with an HTTP server, and `peers` other nodes: `n2`, `n3` and so on. `n2` has the tag
/// `tag`. The fourth node has the name [`LONG`] instead of `n4`.
fn cluster(lab: &Lab, peers: usize, tag: (&str, &str)) -> (Vec<Node>, SocketAddr) {
    let first = lab.builder("n1").http("127.0.0.1:0".parse().unwrap());
    let first = first.tag("role", "web").start().unwrap();
    let http = first.http_addr().unwrap();
    let seed = first.quic_addr().to_string();
    let mut nodes = vec![first];
    for i in 2..=peers + 1 {
        let name = if i == 4 { LONG } else { &format!("n{i}") };
        let mut node = lab.builder(name).seed(&seed);
        node = match i {
            2 => node.tag(tag.0, tag.1),
            _ => node.tag("role", "store").tag("zone", format!("z{}", i % 3)),
        };
        nodes.push(node.start().unwrap());
    }
    full_mesh(&nodes, 3 * TIMEOUT);
    (nodes, http)
}

fn stop(nodes: Vec<Node>) {
    let ends: Vec<_> = nodes
        .into_iter()
        .map(|node| {
            thread::Builder::new()
                .spawn(move || node.shutdown(TIMEOUT))
                .unwrap()
        })
        .collect();
    for end in ends {
        end.join().unwrap();
    }
}

#[test]
fn the_page_lists_the_applications_of_the_user_first() {
    let lab = Lab::new("order");
    let (nodes, http) = cluster(&lab, 0, ("", ""));
    let _orders = nodes[0].register("orders").unwrap();
    eventually("it is listed", || {
        get(http, "/debug/quic").body.contains(">orders")
    });

    let page = get(http, "/debug/quic").body;
    let (_, table) = page.split_once("<section id=\"applications\"").unwrap();
    assert!(table.find(">orders").unwrap() < table.find(">nodosum.").unwrap());
}

#[test]
fn the_page_follows_can_be_filtered_and_shows_hostile_texts_as_texts() {
    let Some(browser) = browser() else { return };
    let lab = Lab::new("browser");
    let (nodes, http) = cluster(&lab, 3, ("<i>note", HOSTILE));
    nodes[2].emit_event("news", HOSTILE).unwrap();
    eventually("the event is on the page", || {
        get(http, "/debug/quic?part").body.contains("news: ")
    });
    // Without scripts, the page must already contain all parts.
    let raw = get(http, "/debug/quic").body;
    let parts = [
        "health",
        "overview",
        "connections",
        "matrix",
        "gossip",
        "applications",
        "members",
        "threads",
        "events",
        "closed",
    ];
    for part in parts {
        assert!(
            raw.contains(&format!("<section id=\"{part}\"")),
            "no {part} in {raw}"
        );
    }
    assert_eq!(raw.matches("established</span>").count(), 3, "{raw}");

    assert_eq!(too_wide(browser, &raw), "1280: 390: ");

    let (through, asked) = counting(http);
    let document = document(browser, through, "/debug/quic");
    assert!(
        asked.load(SeqCst) >= 2,
        "refreshed {} times",
        asked.load(SeqCst)
    );
    assert!(
        document.contains("class=\"on\"") && document.contains(">live</span>"),
        "{document}"
    );
    assert_eq!(
        document.matches("established</span>").count(),
        3,
        "{document}"
    );
    // The dangerous text must not have become an element of the page.
    assert!(
        !document.contains("<img") && !document.contains("<i>note"),
        "{document}"
    );
    assert_eq!(document.matches("<script").count(), 1, "{document}");
    assert!(
        document.contains("&lt;script&gt;alert(1)&lt;/script&gt;"),
        "{document}"
    );
    assert!(
        document.contains("\\u{202e}olleh \\u{1b}[31m"),
        "{document}"
    );

    let filtered = self::document(browser, http, "/debug/quic#n3%20127.0.0.1");
    let shown = |document: &str, name: &str| {
        let row = format!("<tr data-row=\"\"><th scope=\"row\">{name}<small>127");
        document.contains(&row)
    };
    assert!(shown(&document, "n2") && shown(&document, "n3"));
    assert!(
        shown(&filtered, "n3") && !shown(&filtered, "n2"),
        "{filtered}"
    );
    stop(nodes);
}

#[test]
fn the_page_of_a_node_alone_says_so() {
    let Some(browser) = browser() else { return };
    let lab = Lab::new("alone");
    let (nodes, http) = cluster(&lab, 0, ROLE);
    let document = document(browser, http, "/debug/quic");
    for text in [
        "This node is alone and well",
        "No peers: nobody to be connected to",
        "Nobody else is there",
    ] {
        assert!(document.contains(text), "{text:?} is not in {document}");
    }
    stop(nodes);
}

#[test]
fn the_page_of_a_large_cluster_has_everybody() {
    if !kit::nodes::has_many_descriptors() {
        return;
    }
    let lab = Lab::new("fifty");
    let (nodes, http) = cluster(&lab, 50, ROLE);
    let mut page = get(http, "/debug/quic").body;
    eventually("everybody answers for the matrix", || {
        page = get(http, "/debug/quic").body;
        page.matches("<td class=\"self\">").count() == 51
            && page.matches("class=\"silent\" title").count() == 0
    });
    assert_eq!(page.matches("established</span>").count(), 50);
    assert_eq!(page.matches("<td class=\"self\">").count(), 51);
    if let Some(browser) = browser() {
        let document = document(browser, http, "/debug/quic");
        assert_eq!(document.matches("established</span>").count(), 50);
    }
    stop(nodes);
}
