//! Floods a node with handshakes that are never finished. They come from invented addresses of the
//! simulated network.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr, SocketAddrV4},
    thread,
    time::{Duration, Instant},
};

use super::{
    Outcome,
    cluster::{Cluster, QUIC_PORT},
    network::address,
    packet,
};
use crate::raw_quic::{ALPN, config};

const PER_SECOND: f64 = 5_000.0;

/// The pause between two bursts of packets.
const PAUSE: Duration = Duration::from_millis(5);

/// The number of different datagrams in the flood. Each begins another handshake. After four
/// seconds, all have been sent. The flood then sends them again from other addresses.
const INITIALS: usize = 20_000;
const INITIAL_BYTES: usize = 1_200;

const ADDRESSES: usize = 30_000;

/// What a flood has sent.
#[derive(Default)]
pub(super) struct Flood {
    pub(super) packets: usize,
    /// The payload that has reached the victim from each address.
    pub(super) bytes_from: BTreeMap<Ipv4Addr, usize>,
}

/// Floods a host for this time, and calls `observe` after each burst.
pub(super) fn flood(
    cluster: &Cluster,
    victim: usize,
    length: Duration,
    mut observe: impl FnMut(),
) -> Outcome<Flood> {
    let to = SocketAddrV4::new(address(victim), QUIC_PORT);
    let initials = initials(to.into()).map_err(|error| error.to_string())?;

    let began = Instant::now();
    let mut flood = Flood::default();
    while began.elapsed() < length {
        let due = (began.elapsed().as_secs_f64() * PER_SECOND) as usize;
        while flood.packets < due {
            let initial = &initials[flood.packets % INITIALS];
            let from = stranger(flood.packets);
            if cluster
                .switch()
                .inject(victim, &packet::datagram(from, to, initial))
            {
                *flood.bytes_from.entry(*from.ip()).or_default() += initial.len();
            }
            flood.packets += 1;
        }

        observe();
        thread::sleep(PAUSE);
    }
    Ok(flood)
}

/// Returns the first datagrams of different handshakes.
fn initials(to: SocketAddr) -> quiche::Result<Vec<Vec<u8>>> {
    let mut config = config(None, &[ALPN]);
    let from = SocketAddr::from((Ipv4Addr::LOCALHOST, QUIC_PORT));

    let mut initials = Vec::with_capacity(INITIALS);
    for number in 0..INITIALS as u64 {
        let id = quiche::ConnectionId::from_vec(number.to_be_bytes().to_vec());
        let mut connection = quiche::connect(None, &id, from, to, &mut config)?;
        let mut initial = vec![0; INITIAL_BYTES];
        let (length, _) = connection.send(&mut initial)?;
        initial.truncate(length);
        initials.push(initial);
    }
    Ok(initials)
}

/// Returns the sender of the packet with this number. No host has its address.
fn stranger(number: usize) -> SocketAddrV4 {
    let [high, low] = ((number % ADDRESSES) as u16).to_be_bytes();
    SocketAddrV4::new(
        Ipv4Addr::new(10, 77, 128 + high, low),
        1_024 + number as u16 / 2,
    )
}
