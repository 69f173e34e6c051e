//! The program that is deployed.

use std::{
    env,
    fs::File,
    io::{self, Read as _, Write as _},
    thread,
    time::Duration,
};

use nodosum::ShutdownReport;
use signal_hook::{consts::SIGTERM, iterator::Signals};

use super::{Network, builder};
use crate::wait::{TIMEOUT, for_a_while};

/// The time that a replica needs for one piece of work, so that each stop finds some.
const WORK: Duration = Duration::from_millis(10);

/// Serves until SIGTERM if a [`Shop`](super::Shop) has started this process. Otherwise, returns
/// `None` at once.
pub fn serve_if_replica() -> Option<ShutdownReport> {
    let name = env::var("REPLICA_NAME").ok()?;
    let mut signals = Signals::new([SIGTERM]).unwrap();
    let network = Network {
        delay: Duration::from_millis(env::var("REPLICA_DELAY_MS").unwrap().parse().unwrap()),
        bystanders: env::var("REPLICA_BYSTANDERS").unwrap().parse().unwrap(),
    };
    let (builder, _path) = builder(&env::var("REPLICA_SECRET").unwrap(), &name, network);
    let node = builder.tag("role", "replica").start().unwrap();
    node.on_query("poll", |_| Some(Vec::new())).unwrap();

    let sessions = node.register("session").unwrap();
    thread::spawn(move || {
        for stream in sessions.streams() {
            let _ = io::copy(&mut &stream, &mut &stream);
        }
    });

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
    reader.join().unwrap();
    Some(report)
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
