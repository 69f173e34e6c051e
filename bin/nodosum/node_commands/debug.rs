//! `nodosum debug bundle` writes a tar file with information about a running node. The user can
//! send this file to somebody who helps with a problem.
//!
//! The tar file contains the node's replies to admin commands, information from Linux about the
//! process, and the results of `nodosum doctor`. The command reads some counters twice, so that
//! people can calculate rates. If it cannot collect the file `NAME`, it writes `NAME.error` with
//! the reason instead. It then continues with the next file, because people need the tar file most
//! when something fails.
//!
//! The tar file contains no secret keys and no messages of applications. It shows the paths of
//! secret files, but not their content.

use std::{
    fmt::{Display, Write as _},
    fs::{self, File},
    io::{self, Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    thread,
};

use jiff::Timestamp;
use nodosum::unversioned::json::{self, Payload, Status};
use rustix::system::uname;
use serde::Serialize;

use crate::{
    admin::{
        Command, Reply, call,
        client::{self, CALL_TIMEOUT},
        process::LogFilter,
        unexpected,
    },
    args::{Admin, Bundle, Debug},
    new_file,
    node_commands::doctor,
    print::{Exit, Failure, duration, note, print},
    serve::config_file,
    sys,
};

/// The maximum number of threads in the file `threads.tsv` of the archive.
const MAX_THREADS: usize = 10_000;

/// The maximum number of bytes that the command reads from one file in `/proc`.
const MAX_PROC_BYTES: u64 = 4 << 20;

/// The maximum number of bytes in one HTTP response. This size is enough for the metrics of a
/// thousand peers.
const MAX_HTTP_BYTES: u64 = 16 << 20;

pub(crate) fn run(args: &Debug) -> Result<Exit, Failure> {
    let Debug::Bundle(args) = args;
    let status = client::status(&args.admin)?;

    let time = Timestamp::now();
    let begun = time.strftime("%Y%m%dT%H%M%SZ");
    let stem = format!("nodosum-{}-{begun}", status.node);
    let path = args
        .out
        .clone()
        .unwrap_or_else(|| format!("{stem}.tar").into());
    let shown = path.display();
    let failed = new_file::unwritable(&path);

    // Creates the file before collecting the data, so that a wrong path fails at once. Only the
    // owner may read the file, because it contains the names and addresses of nodes.
    let file = new_file::create(&path, 0o600).map_err(&failed)?;
    let archive = Archive {
        tar: tar::Builder::new(file),
        stem,
        time: u64::try_from(time.as_second()).unwrap_or(0),
    };
    collect(args, &status, archive).map_err(failed)?;
    print(&format!("{shown}\n"))
}

struct Archive {
    tar: tar::Builder<File>,
    stem: String,
    time: u64,
}

impl Archive {
    /// Adds the text `part` to the archive. If `part` is an error, this function adds a file with
    /// the error message instead.
    fn add(&mut self, name: &str, part: Result<String, Failure>) -> io::Result<()> {
        let (name, text) = match part {
            Ok(text) => (name.to_owned(), text),
            Err(failure) => (format!("{name}.error"), failure.to_string()),
        };
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(self.time);
        let path = format!("{}/{name}", self.stem);
        self.tar.append_data(&mut header, path, text.as_bytes())
    }

    fn add_json(&mut self, name: &str, part: Result<impl Serialize, Failure>) -> io::Result<()> {
        self.add(name, part.map(|object| json::line(&object)))
    }
}

fn collect(args: &Bundle, status: &Status, mut archive: Archive) -> io::Result<()> {
    let admin = &args.admin;
    let pid = status.pid;

    archive.add("about.txt", Ok(about(status)))?;
    archive.add_json("status.json", Ok(status))?;
    archive.add_json("conns.json", client::conns(admin))?;
    archive.add("threads.tsv", threads(pid))?;

    if !args.duration.is_zero() {
        note(&format!(
            "reading the counters again in {}",
            duration(args.duration)
        ));
        thread::sleep(args.duration);
        archive.add_json("later/status.json", client::status(admin))?;
        archive.add_json("later/conns.json", client::conns(admin))?;
        archive.add("later/threads.tsv", threads(pid))?;
    }

    archive.add_json("members.json", client::members(admin))?;
    archive.add_json("keys.json", client::keys(admin))?;
    archive.add_json("log.json", log_filter(admin))?;
    archive.add("events.jsonl", events(admin))?;
    if let Some(addr) = status.http {
        archive.add("metrics.txt", fetch(addr, "/metrics"))?;
        archive.add("page.json", fetch(addr, "/debug/quic?format=json"))?;
    }
    let settings = client::settings(admin).map(|used| config_file::to_toml(&used.settings, true));
    archive.add("settings.toml", settings)?;

    for name in ["limits", "status", "smaps_rollup"] {
        archive.add(&format!("proc/{name}"), proc(&format!("{pid}/{name}")))?;
    }
    for name in ["snmp", "snmp6", "udp", "udp6"] {
        archive.add(
            &format!("proc/net-{name}"),
            proc(&format!("{pid}/net/{name}")),
        )?;
    }
    for name in ["loadavg", "meminfo"] {
        archive.add(&format!("proc/{name}"), proc(name))?;
    }

    archive.add("doctor.txt", Ok(doctor::report(admin)))?;
    archive.tar.into_inner()?.sync_all()
}

fn about(status: &Status) -> String {
    let system = uname();
    format!(
        "node      {}\ncluster   {}\nversion   {}\ncommand   {}\nsystem    {} {} {}\npid       {}\nwritten   {:.3}\n",
        status.node,
        status.cluster,
        status.version,
        env!("CARGO_PKG_VERSION"),
        system.sysname().to_string_lossy(),
        system.release().to_string_lossy(),
        system.machine().to_string_lossy(),
        status.pid,
        Timestamp::now(),
    )
}

/// Returns the events as lines of JSON. Replaces each payload by its length, because payloads can
/// be private.
fn events(admin: &Admin) -> Result<String, Failure> {
    let mut lines = String::new();
    for mut event in client::events(admin)? {
        if let Some(user) = &mut event.user
            && user.payload.size() > 0
        {
            user.payload = Payload::new(format!("({} bytes)", user.payload.size()).as_bytes());
        }
        lines += &json::line(&event);
    }
    Ok(lines)
}

fn log_filter(admin: &Admin) -> Result<LogFilter, Failure> {
    match call(admin, Command::Log)? {
        Reply::Log(filter) => Ok(filter),
        _ => Err(unexpected()),
    }
}

fn require_proc() -> Result<(), Failure> {
    if !sys::HAS_PROC {
        return Err(Failure::failed("this needs Linux"));
    }
    Ok(())
}

/// Returns a table with the name, the state and the CPU time of each thread in the node.
fn threads(pid: u32) -> Result<String, Failure> {
    require_proc()?;
    let failed = |error: io::Error| Failure::failed(format!("threads of {pid}: {error}"));
    let mut lines = String::from("tid\tname\tstate\tuser_ticks\tsystem_ticks\n");
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).map_err(failed)?;

    for task in tasks.take(MAX_THREADS).flatten() {
        // A thread can end while this loop is running. The file of this thread is then missing.
        let stat = fs::read_to_string(task.path().join("stat")).unwrap_or_default();
        let Some((head, rest)) = stat.rsplit_once(')') else {
            continue;
        };
        let name = head.split_once('(').map_or("", |(_, name)| name);
        let fields: Vec<&str> = rest.split_whitespace().collect();
        let [state, user, system] = [0, 11, 12].map(|at| fields.get(at).copied().unwrap_or(""));
        let _ = writeln!(
            lines,
            "{}\t{name}\t{state}\t{user}\t{system}",
            task.file_name().display()
        );
    }
    Ok(lines)
}

fn proc(name: &str) -> Result<String, Failure> {
    require_proc()?;
    let mut text = String::new();
    File::open(format!("/proc/{name}"))
        .and_then(|file| file.take(MAX_PROC_BYTES).read_to_string(&mut text))
        .map_err(|error| Failure::failed(format!("/proc/{name}: {error}")))?;
    Ok(text)
}

/// Requests a page from the HTTP server of the node and returns the text of the page. Reads until
/// the server closes the connection, which marks the end of the page.
fn fetch(addr: SocketAddr, page: &str) -> Result<String, Failure> {
    let failed = |why: &dyn Display| Failure::failed(format!("http://{addr}{page}: {why}"));
    let ask = || {
        let mut stream = TcpStream::connect_timeout(&addr, CALL_TIMEOUT)?;
        stream.set_read_timeout(Some(CALL_TIMEOUT))?;
        stream.set_write_timeout(Some(CALL_TIMEOUT))?;
        let request = format!("GET {page} HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes())?;
        let mut answer = Vec::new();
        stream.take(MAX_HTTP_BYTES).read_to_end(&mut answer)?;
        io::Result::Ok(answer)
    };

    let answer = ask().map_err(|error| failed(&error))?;
    let answer = String::from_utf8_lossy(&answer);
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((&answer, ""));
    if head.split_whitespace().nth(1) == Some("200") {
        Ok(body.to_owned())
    } else {
        Err(failed(&head.lines().next().unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    fn served(answer: &'static str) -> Result<String, Failure> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        let server = thread::Builder::new().spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = [0; 1_024];
            let length = stream.read(&mut request).unwrap();
            stream.write_all(answer.as_bytes()).unwrap();
            String::from_utf8_lossy(&request[..length]).into_owned()
        });
        let fetched = fetch(addr, "/metrics");
        let request = server.unwrap().join().unwrap();
        assert!(request.starts_with(&format!("GET /metrics HTTP/1.1\r\nHost: {addr}\r\n")));
        fetched
    }

    #[test]
    fn a_page_is_its_body_and_a_refusal_is_none() {
        let answer = "HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\na 1\n";
        assert_eq!(served(answer).unwrap(), "a 1\n");
        let failure = served("HTTP/1.1 403 Forbidden\r\n\r\nno").unwrap_err();
        assert!(
            failure.message.ends_with("HTTP/1.1 403 Forbidden"),
            "{failure:?}"
        );
    }

    #[test]
    fn this_process_has_threads() {
        let listed = threads(std::process::id()).unwrap();
        assert!(listed.lines().count() >= 2, "{listed}");
    }
}
