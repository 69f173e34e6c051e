//! Tests nodes in a program whose logger panics or blocks.

use std::{thread, time::Duration};

use kit::{
    nodes::Lab,
    wait::{TIMEOUT, eventually},
    web::get,
};
use log::{LevelFilter, Log, Metadata, Record};
use nodosum::{Lease, Node, ProblemKind};
use parking_lot::Mutex;

struct Logger(fn());

impl Log for Logger {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, _: &Record<'_>) {
        (self.0)();
    }

    fn flush(&self) {}
}

static PANICKING: Logger = Logger(|| panic!("the pipe is closed"));

static PIPE: Mutex<()> = Mutex::new(());
static BLOCKING: Logger = Logger(|| {
    if thread::current().name() == Some("nd-reactor") {
        drop(PIPE.lock());
    }
});

/// The logger gets no line until the test raises the level.
fn leader_with(logger: &'static Logger) -> (Node, Lease) {
    log::set_logger(logger).unwrap();
    let node = Lab::new("loggers")
        .builder("n1")
        .voters(["n1"])
        .lease_time(Duration::from_secs(2))
        .http("127.0.0.1:0".parse().unwrap())
        .start()
        .unwrap();
    let lease = node.lease("leader", TIMEOUT).unwrap();
    (node, lease)
}

fn make_the_reactor_log(node: &Node) {
    log::set_max_level(LevelFilter::Debug);
    let _ = node.join_cluster(&[kit::ports::free_addr().to_string()], Duration::ZERO);
}

fn health(node: &Node) -> [u16; 3] {
    ["/livez", "/readyz", "/healthz"].map(|path| get(node.http_addr().unwrap(), path).status)
}

#[test]
fn a_node_whose_reactor_dies_in_the_logger_fails_and_loses_its_lease() {
    kit::alone(|| {
        let (node, lease) = leader_with(&PANICKING);
        make_the_reactor_log(&node);

        eventually("the checks fail", || health(&node) == [503; 3]);
        eventually("the lease ends", || !lease.is_held());
        assert_eq!(node.problems()[0].kind, ProblemKind::Failed);
    });
}

#[test]
fn handlers_and_leases_outlive_a_logger_that_panics() {
    kit::alone(|| {
        let (node, _lease) = leader_with(&PANICKING);
        let app = node.register("echo").unwrap();
        app.on_request(1, |request| Ok(vec![request.payload[0]]))
            .unwrap();
        log::set_max_level(LevelFilter::Info);

        assert!(app.request(node.id(), "", TIMEOUT).is_err());
        assert_eq!(app.request(node.id(), "a", TIMEOUT).unwrap(), b"a");
        assert!(node.lease("another", TIMEOUT).is_ok());
    });
}

#[test]
fn a_node_whose_reactor_hangs_is_unhealthy_and_holds_no_lease_until_it_runs_again() {
    kit::alone(|| {
        let (node, lease) = leader_with(&BLOCKING);
        let full_pipe = PIPE.lock();
        make_the_reactor_log(&node);
        assert_eq!(health(&node), [200; 3]);

        eventually("the checks fail", || health(&node) == [503; 3]);
        eventually("the lease ends", || !lease.is_held());

        drop(full_pipe);
        eventually("the checks pass", || health(&node) == [200; 3]);
        assert!(node.lease("another", TIMEOUT).is_ok());
    });
}
