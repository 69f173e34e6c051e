//! Drives a Chromium without a window. It speaks the DevTools protocol on a pair of pipes, so it
//! needs neither a driver program nor a port.

use std::{
    cell::{Cell, RefCell},
    io::{BufRead as _, BufReader, Write as _},
    net::SocketAddr,
    os::unix::process::CommandExt as _,
    process::{ChildStdin, Command, Stdio},
    thread,
    time::Duration,
};

use nodosum::crossbeam_channel::{Receiver, bounded};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};

use kit::{
    processes::{Process, Site},
    wait::retry,
};

/// How long a browser may take on a busy machine.
const BROWSER_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) const DESKTOP: u32 = 1_280;
pub(super) const PHONE: u32 = 390;

const FLAGS: [&str; 10] = [
    "--headless",
    "--remote-debugging-pipe",
    "--disable-gpu",
    "--hide-scrollbars",
    "--no-first-run",
    // Containers have little shared memory.
    "--disable-dev-shm-usage",
    // The browser must talk to nobody but the node.
    "--disable-background-networking",
    "--disable-component-update",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
];

/// A browser with one tab. Each call fails the test if the page's script has failed, or has broken
/// its content security policy.
pub(super) struct Browser {
    process: Process,
    commands: RefCell<ChildStdin>,
    messages: Receiver<Value>,
    last_id: Cell<u64>,
    session: Option<Value>,
    _profile: Site,
}

impl Browser {
    /// Returns `None`, and reports a skip, if no browser is installed.
    pub(super) fn start() -> Option<Self> {
        let program = installed()?;
        let profile = Site::new(crate::PROGRAM, "chromium");
        let mut process = Command::new("sh")
            // Chromium reads commands from descriptor 3, and answers on 4.
            .args([
                "-c",
                "exec \"$@\" 3<&0 4>&1 </dev/null >log 2>&1",
                "sh",
                program,
            ])
            .args(FLAGS)
            // Its sandbox works neither for root nor in many containers.
            .args(["--no-sandbox", "--user-data-dir=profile"])
            .current_dir(profile.path(""))
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map(Process)
            .unwrap();

        let (sender, messages) = bounded(1_024);
        let output = BufReader::new(process.stdout.take().unwrap());
        thread::spawn(move || {
            output
                .split(0)
                .map_while(|message| serde_json::from_slice(&message.ok()?).ok())
                .try_for_each(|message| sender.send(message))
        });

        let mut browser = Self {
            commands: RefCell::new(process.stdin.take().unwrap()),
            process,
            messages,
            last_id: Cell::new(0),
            session: None,
            _profile: profile,
        };
        let tab = browser.call("Target.createTarget", json!({"url": "about:blank"}));
        let target = json!({"targetId": tab["targetId"], "flatten": true});
        browser.session = Some(browser.call("Target.attachToTarget", target)["sessionId"].take());
        browser.call("Runtime.enable", json!({}));
        browser.call("Log.enable", json!({}));
        browser.call(
            "Emulation.setFocusEmulationEnabled",
            json!({"enabled": true}),
        );
        browser.resize(DESKTOP);
        Some(browser)
    }

    /// Loads the status page, and waits until its script runs. `fragment` is empty, or `#…`.
    pub(super) fn open(&self, http: SocketAddr, fragment: &str) {
        // Another fragment alone would not load the page again.
        let url = format!("http://{http}/debug/quic?{}{fragment}", self.last_id.get());
        self.call("Page.navigate", json!({"url": url}));
        self.until("document.documentElement?.classList.contains('on')");
    }

    pub(super) fn resize(&self, width: u32) {
        let screen =
            json!({"width": width, "height": 700, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", screen);
    }

    /// Runs JavaScript in the page, and returns the value of its last expression. `$` finds an
    /// element.
    #[track_caller]
    pub(super) fn eval(&self, script: &str) -> Value {
        let expression = format!("{{ const $ = it => document.querySelector(it); {script} }}");
        let script = json!({"expression": expression, "returnByValue": true});
        let mut outcome = self.call("Runtime.evaluate", script);
        assert!(outcome["exceptionDetails"].is_null(), "{outcome}");
        outcome["result"]["value"].take()
    }

    /// Returns the visible text of an element, which is empty if there is no such element.
    pub(super) fn text(&self, selector: &str) -> String {
        let text = self.eval(&format!("$({})?.innerText ?? ''", json!(selector)));
        text.as_str().unwrap().to_owned()
    }

    /// Waits until a JavaScript expression is true.
    #[track_caller]
    pub(super) fn until(&self, condition: &str) {
        let outcome = retry(BROWSER_TIMEOUT, || {
            if self.eval(condition) == true {
                Ok(())
            } else {
                Err(())
            }
        });
        assert!(outcome.is_ok(), "not {condition}:\n{}", self.text("body"));
    }

    #[track_caller]
    pub(super) fn await_text(&self, selector: &str, text: &str) {
        let (selector, text) = (json!(selector), json!(text));
        self.until(&format!("$({selector})?.innerText.includes({text})"));
    }

    /// Waits until a section shows a row that matches a regular expression. In the row's text, one
    /// space stands for any white space.
    #[track_caller]
    pub(super) fn await_row(&self, section: &str, pattern: &str) {
        let pattern = json!(pattern);
        self.until(&format!(
            "[...document.querySelectorAll('{section} tbody tr:not([hidden])')]
            .some(row => RegExp({pattern}).test(row.innerText.replace(/\\s+/g, ' ').trim()))"
        ));
    }

    /// Replaces the text of the filter, as if by typing.
    pub(super) fn filter(&self, text: &str) {
        self.eval("$('#filter').focus(); $('#filter').select()");
        self.call("Input.insertText", json!({"text": text}));
    }

    #[track_caller]
    fn call(&self, method: &str, params: Value) -> Value {
        let id = self.last_id.get() + 1;
        self.last_id.set(id);
        let mut command = json!({"id": id, "method": method});
        command["params"] = params;
        if let Some(session) = &self.session {
            command["sessionId"] = session.clone();
        }
        let line = format!("{command}\0");
        self.commands
            .borrow_mut()
            .write_all(line.as_bytes())
            .unwrap();

        loop {
            let mut message = self.messages.recv_timeout(BROWSER_TIMEOUT).unwrap();
            assert!(!is_complaint(&message), "{message}");
            if message["id"] == id {
                assert!(message["error"].is_null(), "{command}: {message}");
                return message["result"].take();
            }
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Its helper processes would go on writing to the profile.
        let _ = kill_process_group(Pid::from_child(&self.process), Signal::KILL);
    }
}

/// A request to a node that has been stopped fails, and that is no fault of the page.
fn is_complaint(message: &Value) -> bool {
    let entry = &message["params"]["entry"];
    message["method"] == "Runtime.exceptionThrown"
        || (entry["level"] == "error" && entry["source"] != "network")
}

fn installed() -> Option<&'static str> {
    let names = ["chromium", "chromium-browser", "google-chrome"];
    let found = names.into_iter().find(|name| {
        let version = Command::new(name).arg("--version").output();
        version.is_ok_and(|output| output.status.success())
    });
    if found.is_none() {
        kit::skip("chromium is not installed");
    }
    found
}
