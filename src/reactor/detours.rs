//! Replaces a *detour*: a connection to a seed whose address is not the one that the member there advertises.
//!
//! Such a seed may be a virtual address or a load balancer, and the connection would break when that moves on. So this node
//! dials the advertised address once. Behind NAT that dial can fail, and the detour then stays.
//!
//! It also stays while programs use it. Calls that cannot wait, such as those of inline handlers, fail while a connection is
//! being replaced, and this node cannot know whether the peer makes such calls.

use std::{
    collections::VecDeque,
    net::SocketAddr,
    time::{Duration, Instant},
};

use crate::{
    names::ConnectionId,
    observe::rows::MemberStatus,
    reactor::{Reactor, address::Source},
    sys::address,
};

/// The time before each check of a connection. Within the mesh's grace of 3 s, the peer would take the new connection for a
/// crossed dial, and keep the old one.
const CHECK_INTERVAL: Duration = Duration::from_secs(4);

#[derive(Clone, Copy)]
struct SeedLink {
    connection: ConnectionId,
    /// How often programs had used it at the last check, if that is known.
    uses: Option<u64>,
}

/// The connections to seeds that may be detours, each with the time at which to check it, the earliest first.
#[derive(Default)]
pub(super) struct SeedLinks(VecDeque<(Instant, SeedLink)>);

impl SeedLinks {
    pub(super) fn add(&mut self, now: Instant, connection: ConnectionId) {
        let uses = Some(0);
        self.check_later(now, SeedLink { connection, uses });
    }

    fn check_later(&mut self, now: Instant, link: SeedLink) {
        self.0.push_back((now + CHECK_INTERVAL, link));
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.0.front().map(|(at, _)| *at)
    }
}

impl Reactor {
    pub(super) fn replace_detours(&mut self, now: Instant) {
        while let Some(&(at, seed_link)) = self.seed_links.0.front()
            && at <= now
        {
            self.seed_links.0.pop_front();
            self.replace_if_detour(now, seed_link);
        }
    }

    fn replace_if_detour(&mut self, now: Instant, seed_link: SeedLink) {
        let connection = seed_link.connection;
        let Some(peer) = self.cluster.peer_of(connection) else {
            return;
        };
        let Some(link) = self.endpoint.connection(connection) else {
            return;
        };

        match self.cluster.swim.member(peer) {
            Some(member) if member.status == MemberStatus::Alive => {
                if !self.is_worth_replacing(link.addr, member.record.record.quic_addr) {
                    return;
                }

                let uses = link.uses_by_programs();
                if uses.is_some() && uses == seed_link.uses {
                    self.cluster.mesh.try_replace(connection);
                } else {
                    let seed_link = SeedLink { connection, uses };
                    self.seed_links.check_later(now, seed_link);
                }
            }
            // The peer's address is not certain yet. The wait ends with the connection.
            Some(_) | None => self.seed_links.check_later(now, seed_link),
        }
    }

    fn is_worth_replacing(&self, seed: SocketAddr, advertised: SocketAddr) -> bool {
        // A loopback address never moves, and one that another host advertises does not lead there.
        if seed == advertised || seed.ip().is_loopback() || advertised.ip().is_loopback() {
            return false;
        }

        // A node that chooses its own address advertises the one that leads to its seeds, but only while a connection uses
        // it. Moving this connection to another network would make that address flap.
        let own = Some(self.cluster.swim.me().record.quic_addr.ip());
        let holds_own_address = matches!(self.advertised.source, Source::Routes { .. })
            && address::towards(seed) == own
            && address::towards(advertised) != own;
        !holds_own_address
    }
}
