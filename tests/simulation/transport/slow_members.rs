//! Tests how a joiner fetches shared state if some members have slow lines.

use kit::worlds::transport::{
    kernel::{
        self,
        network::{self, Host},
        now,
    },
    nodes::{self, LONG},
};
use nodosum::{Node, Ready, ca::CertificateAuthority, unversioned::transport::Config};

use super::SECOND;

const OWNERS: Host = 4;

/// A line of 1 Mbit/s needs more than 7 s for a map, which is overdue after 4 s.
const MAP_BYTES: usize = 900_000;

fn start(ca: &CertificateAuthority, host: Host, seed: Host) -> Node {
    let builder = nodes::builder(ca, host, seed, Config::default());
    builder.start().unwrap()
}

fn owners(ca: &CertificateAuthority) -> Vec<Node> {
    let owners: Vec<Node> = (1..=OWNERS).map(|host| start(ca, host, 1)).collect();
    for owner in &owners {
        owner
            .wait_ready(Ready::Peers(owners.len() - 1), LONG)
            .unwrap();
        owner.state().set("routes", vec![0; MAP_BYTES]).unwrap();
        owner.state().wait_replicated(LONG).unwrap();
    }
    owners
}

fn slow_down(from: Host, to: Host) {
    network::change(from, to, |link| {
        link.mbit = 1;
        link.queue_bytes = 16 << 10;
    });
}

/// Waiting for answers that are still arriving would save copies, but would fail here.
#[test]
fn a_joiner_does_not_wait_for_members_on_slow_lines() {
    kit::alone(|| {
        kernel::run(1, || {
            let ca = nodes::new_ca();
            let _owners = owners(&ca);
            slow_down(1, 0);
            slow_down(2, 0);

            let began_at = now();
            let joiner = start(&ca, 0, 1);
            joiner.state().wait_synced(LONG).unwrap();
            let took = now() - began_at;
            assert!(took < 5 * SECOND, "{took:?}");
        });
    });
}
