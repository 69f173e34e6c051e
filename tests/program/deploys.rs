//! Follows the manual's section on deploys. The replicas are processes of this test binary.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "real nodes and threads run against the real clock; tests panic, in their helpers too"
)]

use std::{
    env,
    error::Error,
    fs::{self, File},
    io::{Read as _, Write as _},
    path::Path,
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use nodosum::{App, Builder, Identity, Node, Secret, StreamError};
use rustix::process::Signal;
use signal_hook::{consts::SIGTERM, iterator::Signals};

use kit::{
    nodes::id,
    processes::{Site, send_signal},
    wait::{TIMEOUT, eventually, for_a_while},
};

const TEST: &str = "deploys::twenty_restarts_under_traffic_lose_nothing_and_repeat_nothing";
const RESTARTS: usize = 20;

/// The time that a replica needs for one piece of work, so that each stop finds some.
const WORK: Duration = Duration::from_millis(10);

/// So few of these fit an inbox that the replicas are always behind, but only by a moment.
const RECORD_BYTES: usize = 100_000;

type Call = fn(&App, &[u8]) -> Result<(), Box<dyn Error>>;

fn send_to_any(records: &App, record: &[u8]) -> Result<(), Box<dyn Error>> {
    for replica in records.members() {
        match records.send_confirmed(&replica, record, TIMEOUT) {
            Ok(()) => return Ok(()),
            Err(error) if error.kind.may_have_arrived() => return Err(error.into()),
            Err(_) => {}
        }
    }
    Err("no replica has taken the record".into())
}

fn upload_to_any(files: &App, file: &[u8]) -> Result<(), Box<dyn Error>> {
    for replica in files.members() {
        let Ok(mut stream) = files.open_stream(&replica, TIMEOUT) else {
            continue;
        };
        let written = stream.write_all(file);
        let Err(error) = written.and_then(|()| stream.finish_confirmed(TIMEOUT)) else {
            return Ok(());
        };
        match StreamError::of(&error) {
            Some(StreamError::NoApplication { .. }) => {}
            _ => return Err(error.into()),
        }
    }
    Err("no replica has taken the file".into())
}

fn ask_any(orders: &App, order: &[u8]) -> Result<(), Box<dyn Error>> {
    orders.request_any(&orders.members(), order, TIMEOUT)?;
    Ok(())
}

fn builder(secret: &str, name: &str) -> Builder {
    let secret: Secret = secret.parse().unwrap();
    Node::builder(Identity::from_secret(&secret, &id(name)).unwrap())
        .voters(["client"])
        .lease_time(Duration::from_secs(2))
}

/// Appends the first line of `payload` to the journal that all replicas share.
fn work(payload: &[u8]) {
    for_a_while(WORK);
    let line = payload.split_inclusive(|it| *it == b'\n').next().unwrap();
    let path = env::var("REPLICA_JOURNAL").unwrap();
    File::options()
        .append(true)
        .open(path)
        .unwrap()
        .write_all(line)
        .unwrap();
}

fn run_replica(name: &str) {
    let mut signals = Signals::new([SIGTERM]).unwrap();
    let node = builder(&env::var("REPLICA_SECRET").unwrap(), name)
        .start()
        .unwrap();

    let shop = node.register("shop").unwrap();
    let weak = node.downgrade();
    shop.on_request(2, move |order| {
        for_a_while(WORK);
        let node = weak.upgrade().unwrap();
        let _lease = node
            .lease("account", TIMEOUT)
            .map_err(|it| it.to_string())?;
        work(&order.payload);
        Ok(Vec::new())
    })
    .unwrap();
    shop.on_message(1, |record| work(&record.payload)).unwrap();
    let streams = shop.streams().clone();
    let reader = thread::spawn(move || {
        for mut stream in streams {
            let mut file = Vec::new();
            stream.read_to_end(&mut file).unwrap();
            work(&file);
        }
    });
    node.join_cluster(&[env::var("REPLICA_SEED").unwrap()], TIMEOUT)
        .unwrap();

    signals.forever().next();
    let report = node.shutdown(TIMEOUT);
    assert!(report.unfinished.is_empty(), "{report:?}");
    reader.join().unwrap();
}

struct Replica(Child);

impl Replica {
    fn start(name: &str, secret: &str, seed: &Node, journal: &Path) -> Self {
        let child = Command::new(env::current_exe().unwrap())
            .args(["--exact", TEST, "--nocapture"])
            .env("REPLICA_NAME", name)
            .env("REPLICA_SECRET", secret)
            .env("REPLICA_SEED", seed.quic_addr().to_string())
            .env("REPLICA_JOURNAL", journal)
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        Self(child)
    }

    fn stop(&mut self) {
        send_signal(&self.0, Signal::TERM);
        eventually("the replica exits", || self.0.try_wait().unwrap().is_some());
        assert!(self.0.wait().unwrap().success());
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the lines that the journal must have. No call may fail.
fn keep_calling(shop: &App, kind: &str, call: Call, is_over: &AtomicBool) -> Vec<String> {
    let mut lines = Vec::new();
    while !is_over.load(Relaxed) {
        let line = format!("{kind} {}", lines.len());
        let mut payload = format!("{line}\n").into_bytes();
        payload.resize(RECORD_BYTES, 0);
        call(shop, &payload).expect(&line);
        lines.push(line);
    }
    lines
}

#[test]
fn twenty_restarts_under_traffic_lose_nothing_and_repeat_nothing() {
    if let Ok(name) = env::var("REPLICA_NAME") {
        return run_replica(&name);
    }

    let site = Site::new(crate::PROGRAM, "deploys");
    let journal = site.path("journal");
    fs::write(&journal, "").unwrap();
    let secret = site.done(&["secret", "create", "--cluster", "shop"]);
    let secret = secret.trim();
    let client = builder(secret, "client").start().unwrap();
    let shop = client.client("shop").unwrap();

    // Callers prefer the first name. Each new replica has a later one, so the next to stop always has the traffic.
    let start = |number: usize| {
        let name = format!("r{number:02}");
        let replica = Replica::start(&name, secret, &client, &journal);
        eventually("the replica is listed", || {
            shop.members().contains(&id(&name))
        });
        replica
    };
    let mut replicas = [start(0), start(1)];
    client.wait_voting(TIMEOUT).unwrap();

    let is_over = Arc::new(AtomicBool::new(false));
    let kinds: [(&str, Call); 4] = [
        ("order", ask_any),
        ("refund", ask_any),
        ("record", send_to_any),
        ("file", upload_to_any),
    ];
    let callers = kinds.map(|(kind, call)| {
        let shop = shop.clone();
        let is_over = Arc::clone(&is_over);
        thread::spawn(move || keep_calling(&shop, kind, call, &is_over))
    });

    for restart in 0..RESTARTS {
        let before = fs::read_to_string(&journal).unwrap().len();
        eventually("traffic of each kind is handled", || {
            assert!(!callers.iter().any(|it| it.is_finished()), "a call failed");
            let text = fs::read_to_string(&journal).unwrap();
            kinds.iter().all(|(kind, _)| text[before..].contains(kind))
        });
        replicas[restart % 2].stop();
        replicas[restart % 2] = start(restart + 2);
    }

    is_over.store(true, Relaxed);
    let mut confirmed = callers.map(|it| it.join().unwrap()).concat();
    replicas.iter_mut().for_each(Replica::stop);

    let text = fs::read_to_string(&journal).unwrap();
    let mut handled: Vec<&str> = text.lines().collect();
    handled.sort_unstable();
    confirmed.sort_unstable();
    assert_eq!(handled, confirmed);
}

#[test]
fn the_manual_shows_the_code_of_these_callers() {
    let manual = include_str!("../../docs/PROGRAMS.md");
    let (_, rest) = manual.split_once("```rust\nfn send_to_any").unwrap();
    let (code, _) = rest.split_once("```").unwrap();
    assert!(include_str!("deploys.rs").contains(code));
}
