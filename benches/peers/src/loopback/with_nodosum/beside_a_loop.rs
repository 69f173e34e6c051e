//! For `./run bench cost`: how long requests take while the node that answers them also sends
//! requests in a loop.
//!
//! Bursts and pauses vary in length, so that the requests meet the loop in all its phases.

use std::{
    path::Path,
    thread,
    time::{Duration, Instant},
};

use super::{Launcher, Link, node_id};
use crate::{
    Result,
    loopback::{
        PING_PONG, Side,
        frames::payload,
        measure::Tally,
        workloads::{SMALL_BYTES, TIMEOUT},
    },
    threads::join,
};

const DURATION: Duration = Duration::from_secs(5);

/// Returns the 99th percentile.
pub(crate) fn wait_beside_a_loop(dir: &Path) -> Result<Duration> {
    let launcher = Launcher::new(dir, PING_PONG.work)?;
    let server = launcher.start(Side::Server, 0, None)?;
    server.echo_inline()?;
    let client = launcher.start(Side::Client, 0, Some(server.node.quic_addr()))?;
    client.echo_inline()?;
    client.await_peer()?;
    server.await_peer()?;

    let until = Instant::now() + DURATION;
    let link = client.link_to_server(0)?;
    let caller = thread::spawn(move || send_bursts(&link, until));

    let client_id = node_id(Side::Client, 0)?;
    let mut tally = Tally::new(1);
    for round in 0_u64.. {
        let sent_at = Instant::now();
        if sent_at > until {
            break;
        }
        server.app.request(&client_id, b"there?", TIMEOUT)?;
        tally.record(sent_at.elapsed());
        thread::sleep(Duration::from_micros(round * 971 % 5_000));
    }

    join(caller)?;
    tally.quantile(0.99)
}

fn send_bursts(link: &Link, until: Instant) -> Result<()> {
    let request = payload(SMALL_BYTES);
    for round in 0_u64.. {
        for _ in 0..round * 37 % 200 {
            link.request(&request)?;
        }
        if Instant::now() > until {
            break;
        }
        thread::sleep(Duration::from_micros(round * 613 % 3_000));
    }
    Ok(())
}
