//! Replaces a *detour*: a connection to a seed whose address is not the one that the member there
//! advertises.
//!
//! Such a seed may be a virtual address or a load balancer, and the connection would break when
//! that moves on. So this node dials the advertised address once. Behind NAT that dial can fail,
//! and the detour then stays.
//!
//! It also stays while programs use it. Calls that cannot wait, such as those of inline handlers,
//! fail while a connection is being replaced, and this node cannot know whether the peer makes such
//! calls.

use std::{
    collections::VecDeque,
    net::SocketAddr,
    time::{Duration, Instant},
};

use super::Connections;
use crate::{
    cluster::Cluster, names::ConnectionId, observe::rows::MemberStatus, reactor::address::Source,
    sys::address,
};

/// The time before each check of a connection. Within the mesh's grace of 3 s, the peer would take
/// the new connection for a crossed dial, and keep the old one.
///
/// It is no round number, because the timers of a program often start with the connection. With
/// 4 s, the first pause of a program that works every 5, 6 or 8 s would end just as the move
/// begins.
const CHECK_INTERVAL: Duration = Duration::from_millis(4300);

/// The connections to seeds that may be detours, each with the time at which to check it, the
/// earliest first.
#[derive(Default)]
pub(super) struct SeedLinks(VecDeque<(Instant, ConnectionId)>);

impl SeedLinks {
    pub(super) fn add(&mut self, now: Instant, connection: ConnectionId) {
        self.0.push_back((now + CHECK_INTERVAL, connection));
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.0.front().map(|(at, _)| *at)
    }
}

impl Connections {
    pub(super) fn replace_detours(&mut self, now: Instant, cluster: &mut Cluster, source: &Source) {
        while let Some(&(at, connection)) = self.seed_links.0.front()
            && at <= now
        {
            self.seed_links.0.pop_front();
            self.replace_if_detour(now, cluster, source, connection);
        }
    }

    fn replace_if_detour(
        &mut self,
        now: Instant,
        cluster: &mut Cluster,
        source: &Source,
        connection: ConnectionId,
    ) {
        let Some(peer) = cluster.peer_of(connection) else {
            return;
        };
        let Some(link) = self.endpoint.connection(connection) else {
            return;
        };

        match cluster.swim.member(peer) {
            Some(member) if member.status == MemberStatus::Alive => {
                if !is_worth_replacing(cluster, source, link.addr, member.record.record.quic_addr) {
                    return;
                }
                if link.check_unused() {
                    cluster.mesh.try_replace(connection);
                } else {
                    self.seed_links.add(now, connection);
                }
            }
            // The peer's address is not certain yet. The wait ends with the connection.
            Some(_) | None => self.seed_links.add(now, connection),
        }
    }
}

fn is_worth_replacing(
    cluster: &Cluster,
    source: &Source,
    seed: SocketAddr,
    advertised: SocketAddr,
) -> bool {
    // A loopback address never moves, and one that another host advertises does not lead there.
    if seed == advertised || seed.ip().is_loopback() || advertised.ip().is_loopback() {
        return false;
    }

    // A node that chooses its own address advertises the one that leads to its seeds, but only
    // while a connection uses it. Moving this connection to another network would make that
    // address flap.
    let own = Some(cluster.swim.me().record.quic_addr.ip());
    let holds_own_address = matches!(source, Source::Routes { .. })
        && address::towards(seed) == own
        && address::towards(advertised) != own;
    !holds_own_address
}
