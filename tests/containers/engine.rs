//! Drives the container engine by its command line. Everything that a test makes has the test's
//! process id in its name, and is removed at the end.

use std::{
    fs,
    io::Write as _,
    os::unix::fs::chown,
    path::Path,
    process::{Command, Stdio},
    time::{Duration, Instant, SystemTime},
};

use rustix::process::geteuid;
use serde_json::Value;

use kit::{
    processes::{Site, time},
    wait::{TIMEOUT, retry},
};

/// The user in the image.
const USER: u32 = 10_001;

/// Returns the user for a container that reads a certificate. Only root can give the files to the
/// user of the image.
pub(crate) fn user() -> String {
    let own = geteuid();
    let id = if own.is_root() { USER } else { own.as_raw() };
    format!("--user={id}")
}

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

pub(crate) type Outcome<T> = Result<T, String>;

/// Runs a command. Returns its output, or what it has said on standard error.
pub(crate) fn run(program: &str, args: &[&str], input: &str) -> Outcome<String> {
    let told = |error: std::io::Error| format!("{program}: {error}");
    let mut child = Command::new(program)
        .args(args)
        .current_dir(ROOT)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(told)?;
    if let Some(mut stdin) = child.stdin.take() {
        // A program that does not read is no error.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output().map_err(told)?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(format!(
            "{program} {}: {}",
            args.join(" "),
            text(&output.stderr)
        ))
    }
}

pub(crate) fn docker(args: &[&str]) -> Outcome<String> {
    run("docker", args, "")
}

fn own(name: &str) -> String {
    format!("nd{}-{name}", std::process::id())
}

/// The image of the Dockerfile, with the program that cargo has built for the tests.
pub(crate) struct Image {
    pub(crate) name: String,
    files: String,
}

impl Image {
    /// Builds the last stage of the Dockerfile. The first one would compile everything once more.
    pub(crate) fn build() -> Outcome<Self> {
        let image = Self {
            name: own("image"),
            files: own("files"),
        };
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(own("image"));
        let dir = dir
            .to_str()
            .ok_or("the target directory has no name in UTF-8")?;
        let collected = run(
            "docs/deployment/image-files",
            &[env!("CARGO_BIN_EXE_nodosum"), &format!("{dir}/image")],
            "",
        );
        let import = format!("tar -C {dir} -c image | docker import - {}", image.files);
        let imported = collected.and_then(|_| run("sh", &["-c", &import], ""));
        let _ = fs::remove_dir_all(dir);
        imported?;
        let text = fs::read_to_string(format!("{ROOT}/docs/deployment/Dockerfile"));
        let text = text.map_err(|error| error.to_string())?;
        let at = text
            .find("\nFROM scratch")
            .ok_or("the Dockerfile has no last stage")?;
        let last = text[at..].replace("--from=build", &format!("--from={}", image.files));
        run("docker", &["build", "-t", &image.name, "-"], &last)?;
        Ok(image)
    }

    /// Makes another image of the same program.
    pub(crate) fn upgraded(old: &Self) -> Outcome<Self> {
        let name = format!("{}-new", old.name);
        let text = format!("FROM {}\nLABEL release=new\n", old.name);
        run("docker", &["build", "-t", &name, "-"], &text)?;
        let files = name.clone();
        Ok(Self { name, files })
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        let _ = docker(&["rmi", "-f", &self.name, &self.files]);
    }
}

/// A network with nodes in containers. The name `nodes` leads to all of them.
pub(crate) struct Cluster<'a> {
    image: &'a Image,
    pub(crate) site: Site,
    pub(crate) name: String,
}

impl<'a> Cluster<'a> {
    pub(crate) fn new(image: &'a Image, name: &str) -> Outcome<Self> {
        let cluster = Self {
            image,
            site: Site::new(crate::PROGRAM, name),
            name: own(name),
        };
        docker(&["network", "create", &cluster.name])?;
        Ok(cluster)
    }

    /// Returns the name of a container.
    pub(crate) fn of(&self, node: &str) -> String {
        format!("{}-{node}", self.name)
    }

    /// Returns the directory with the certificate of a node. The user of the image can read it.
    pub(crate) fn certificate(&self, node: &str) -> Outcome<String> {
        let dir = self.site.path(node);
        if !dir.exists() {
            self.site.certify(node);
            let entries = fs::read_dir(&dir).map_err(|error| error.to_string())?;
            let files = entries.flatten().map(|entry| entry.path());
            for path in files.chain([dir.clone()]).filter(|_| geteuid().is_root()) {
                chown(&path, Some(USER), Some(USER)).map_err(|error| error.to_string())?;
            }
        }
        Ok(dir.display().to_string())
    }

    /// Starts a node in a new container, as the documents advise. `flags` are those of
    /// `docker run`.
    pub(crate) fn start(&self, node: &str, flags: &[&str]) -> Outcome<()> {
        self.start_as(node, node, flags)
    }

    pub(crate) fn start_as(&self, container: &str, node: &str, flags: &[&str]) -> Outcome<()> {
        self.start_with(self.image, container, node, flags)
    }

    pub(crate) fn start_with(
        &self,
        image: &Image,
        container: &str,
        node: &str,
        flags: &[&str],
    ) -> Outcome<()> {
        let (name, tls) = (self.of(container), self.certificate(node)?);
        let user = user();
        let mut words = vec!["run", "--detach", &user, "--name", &name];
        if !flags.contains(&"--network") {
            words.extend(["--network", &self.name]);
        }
        let tls = format!("{tls}:/tls:ro");
        words.extend([
            "--read-only",
            "--cap-drop",
            "ALL",
            "--tmpfs",
            "/run/nodosum",
        ]);
        words.extend(["--network-alias", "nodes", "--network-alias", container]);
        words.extend(["--volume", &tls, "--env", "NODOSUM_TLS_DIR=/tls"]);
        words.extend(["--env", "NODOSUM_SEED=nodes:7946"]);
        words.extend(flags);
        words.push(&image.name);
        docker(&words).map(drop)
    }

    /// Starts the nodes `n1` to `nCOUNT`, and waits until all are connected.
    pub(crate) fn start_all(&self, count: usize, flags: &[&str]) -> Outcome<Vec<String>> {
        let names: Vec<String> = (1..=count).map(|number| format!("n{number}")).collect();
        for name in &names {
            self.start(name, flags)?;
        }
        self.whole(&names, TIMEOUT)?;
        Ok(names)
    }

    /// Runs a command of nodosum in the container of a node.
    pub(crate) fn ask(&self, node: &str, args: &[&str]) -> Outcome<String> {
        docker(&[&["exec", &self.of(node), "nodosum"], args].concat())
    }

    pub(crate) fn json(&self, node: &str, args: &[&str]) -> Outcome<Value> {
        let text = self.ask(node, &[args, &["-o", "json"]].concat())?;
        serde_json::from_str(&text).map_err(|error| format!("{error}: {text}"))
    }

    /// Returns what the doctor says in the container of a node.
    pub(crate) fn doctor(&self, node: &str) -> Outcome<String> {
        let all = ["sh", "-c", "nodosum doctor || :"];
        docker(&[&["exec", &self.of(node)], &all[..]].concat())
    }

    /// Waits until every node is connected to all others.
    pub(crate) fn whole(&self, nodes: &[String], timeout: Duration) -> Outcome<()> {
        let (members, peers) = (nodes.len().to_string(), (nodes.len() - 1).to_string());
        let deadline = Instant::now() + timeout;
        for node in nodes {
            let left = deadline.saturating_duration_since(Instant::now());
            let left = format!("{}ms", left.as_millis());
            let wait = ["wait", "--members", &members, "--connected", &peers];
            self.ask(node, &[&wait[..], &["--timeout", &left]].concat())
                .map_err(|why| format!("{why}\n{}", self.log(node).unwrap_or_default()))?;
        }
        Ok(())
    }

    /// Returns the row of a member in the list of a node.
    pub(crate) fn member(&self, node: &str, member: &str) -> Outcome<Value> {
        let members = self.json(node, &["members"])?;
        let rows = members["members"].as_array().cloned().unwrap_or_default();
        let row = rows.into_iter().find(|row| row["node"] == member);
        row.ok_or_else(|| format!("{node} does not know {member}"))
    }

    /// Returns how long after `from` a node has had this event about another one. Waits for it.
    pub(crate) fn event(
        &self,
        node: &str,
        from: SystemTime,
        event: &str,
        about: &str,
        timeout: Duration,
    ) -> Outcome<Duration> {
        retry(timeout, || {
            let text = self.ask(node, &["events", "-o", "jsonl"])?;
            let events = text
                .lines()
                .filter_map(|line| serde_json::from_str::<Value>(line).ok());
            let mut times = events
                .filter(|told| told["event"] == event && told["node"] == about)
                .filter_map(|told| time(&told["at"]).duration_since(from).ok());
            times
                .next()
                .ok_or_else(|| format!("{node} has had no {event} of {about}"))
        })
    }

    /// Returns all lines of the log of a container.
    pub(crate) fn log(&self, container: &str) -> Outcome<String> {
        run(
            "sh",
            &["-c", &format!("docker logs {} 2>&1", self.of(container))],
            "",
        )
    }

    /// Returns the warnings and errors in the log of a container.
    pub(crate) fn warnings(&self, container: &str) -> Outcome<Vec<String>> {
        let log = self.log(container)?;
        let lines = log.lines().filter(|line| {
            let line = serde_json::from_str::<Value>(line).unwrap_or_default();
            line["level"] != "INFO"
        });
        Ok(lines.map(str::to_owned).collect())
    }

    pub(crate) fn address(&self, node: &str) -> Outcome<String> {
        let format = format!(
            "{{{{(index .NetworkSettings.Networks {:?}).IPAddress}}}}",
            self.name
        );
        docker(&["inspect", "--format", &format, &self.of(node)])
    }
}

impl Drop for Cluster<'_> {
    fn drop(&mut self) {
        let filter = format!("name=^/?{}-", self.name);
        let all = docker(&["ps", "-aq", "--filter", &filter]).unwrap_or_default();
        let remove: Vec<&str> = ["rm", "-f", "-v"].into_iter().chain(all.lines()).collect();
        let _ = docker(&remove);
        let filter = format!("name=^{}", self.name);
        for what in ["network", "volume"] {
            let all = docker(&[what, "ls", "-q", "--filter", &filter]).unwrap_or_default();
            for one in all.lines() {
                let _ = docker(&[what, "rm", one]);
            }
        }
    }
}

/// Returns an error with these words unless `holds`.
pub(crate) fn must(holds: bool, why: impl FnOnce() -> String) -> Outcome<()> {
    if holds { Ok(()) } else { Err(why()) }
}
