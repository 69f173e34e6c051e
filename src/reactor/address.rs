//! Keeps this node's advertised address up to date, unless the settings contain a fixed address.
//!
//! If the node is bound to an unspecified address such as `0.0.0.0`, it first advertises a guessed
//! address. The first connection *settles* the address: this node takes the local address from
//! which it reaches that peer. Each later connection can change it, if the host has lost the
//! address, or if the new peer shows a better one. A node on `0.0.0.0` can dial over IPv6, but does
//! not listen there. So such a connection changes nothing.
//!
//! If the settings contain a host name to advertise, the node looks up this name in DNS at regular
//! intervals.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use crate::{
    names::{ConnectionId, canonical},
    reactor::Reactor,
    sys::{address, interfaces},
};

/// The time between two DNS look-ups of the host name that this node advertises. If the name gets a
/// new address, other nodes dial the old address until the next look-up.
const LOOK_UP_INTERVAL: Duration = Duration::from_secs(10);

/// The origin of the address that this node advertises.
#[derive(Debug, Default)]
pub(crate) enum Source {
    /// The settings contain the address.
    #[default]
    Settings,
    /// The address comes from the host's routing table.
    Routes {
        /// True if the address comes from the route to an actual peer. False while it is only a
        /// guess.
        is_settled: bool,
    },
    Name {
        /// `HOST:PORT`
        name: String,
        next: Instant,
        /// True if the last DNS look-up of `name` has failed.
        is_lost: bool,
    },
}

#[derive(Debug, Default)]
pub(crate) struct Advertised {
    pub(crate) source: Source,
    /// True if the settings contain a fixed gossip address to advertise. Otherwise, the gossip
    /// address has the same IP address as the advertised QUIC address, and changes with it.
    pub(crate) is_gossip_fixed: bool,
    /// The addresses of this host from which this node has reached a seed.
    pub(crate) seed_routes: BTreeSet<IpAddr>,
}

/// What speaks for advertising one of this host's addresses.
#[derive(Debug, Clone, Copy)]
struct Candidate {
    /// True if the address belongs to a network inside this host, such as `docker0`.
    is_host_only: bool,
    /// True if this node has reached a seed from the address.
    leads_to_seed: bool,
    /// The number of peers that this node reaches from the address.
    peers: usize,
}

impl Candidate {
    /// Returns whether this address should replace `current`. A tie keeps `current`, because every
    /// change makes the members dial again.
    fn beats(self, current: Self) -> bool {
        if self.is_host_only != current.is_host_only {
            return current.is_host_only;
        }
        if current.peers == 0 {
            return true;
        }
        if self.leads_to_seed != current.leads_to_seed {
            return self.leads_to_seed;
        }
        // The margin keeps the address from flapping while connections come and go.
        self.peers > 2 * current.peers
    }
}

impl Reactor {
    /// Advertises the local address from which this host reaches `peer`, if that is better than the
    /// current address. `connection` has just finished its handshake with the peer. Does nothing if
    /// the settings specify the address or host name to advertise.
    pub(super) fn settle_address(
        &mut self,
        now: Instant,
        connection: ConnectionId,
        peer: SocketAddr,
    ) {
        let Source::Routes { is_settled } = self.advertised.source else {
            return;
        };
        let Some(ip) = address::towards(canonical(peer)) else {
            return;
        };
        if ip.is_ipv6() && self.connections.listener().addr.is_ipv4() {
            return;
        }

        self.advertised.source = Source::Routes { is_settled: true };
        if self.cluster.mesh.seed_of(connection).is_some() {
            self.advertised
                .seed_routes
                .retain(|known| address::is_here(*known));
            self.advertised.seed_routes.insert(ip);
        }

        let own = self.cluster.swim.me().record.quic_addr;
        if ip == own.ip() {
            return;
        }

        if !is_settled || !address::is_here(own.ip()) || self.is_better(ip, own.ip()) {
            self.advertise(now, SocketAddr::new(ip, own.port()));
        }
    }

    /// Returns whether `new`, which leads to a peer that is just connecting, should replace
    /// `current`.
    fn is_better(&self, new: IpAddr, current: IpAddr) -> bool {
        let mut sources = vec![new];
        for (_, connection) in self.cluster.mesh.connected() {
            if let Some(link) = self.connections.get(connection) {
                sources.extend(address::towards(canonical(link.addr)));
            }
        }

        let candidate = |ip| Candidate {
            is_host_only: interfaces::is_host_only(ip),
            leads_to_seed: self.advertised.seed_routes.contains(&ip),
            peers: sources.iter().filter(|source| **source == ip).count(),
        };
        candidate(new).beats(candidate(current))
    }

    /// Starts a DNS look-up of the host name that this node advertises, if the next look-up is due.
    pub(super) fn look_up_own_name(&mut self, now: Instant) {
        if let Source::Name { name, next, .. } = &mut self.advertised.source
            && *next <= now
        {
            *next = now + LOOK_UP_INTERVAL;
            self.resolver.resolve(name.clone());
        }
    }

    pub(super) fn next_look_up(&self) -> Option<Instant> {
        match &self.advertised.source {
            Source::Name { next, .. } => Some(*next),
            Source::Settings | Source::Routes { .. } => None,
        }
    }

    /// Handles the `result` of a DNS look-up. `found` is the host name that was looked up. If this
    /// node advertises that name, updates the advertised address.
    pub(super) fn on_own_name(
        &mut self,
        now: Instant,
        found: &str,
        result: &Result<Vec<SocketAddr>, String>,
    ) {
        let own = self.cluster.swim.me().record.quic_addr;
        let (name, is_lost) = match &mut self.advertised.source {
            Source::Name { name, is_lost, .. } if found == name => (name, is_lost),
            _ => return,
        };
        let was_lost = std::mem::replace(is_lost, result.is_err());

        match result {
            Ok(addrs) => {
                let same = addrs.iter().find(|addr| addr.is_ipv4() == own.is_ipv4());
                // Keeps the current address as long as the name resolves to it. DNS can return
                // several addresses, in a new order each time.
                if let Some(addr) = same.or_else(|| addrs.first())
                    && !addrs.contains(&own)
                {
                    self.advertise(now, *addr);
                }
            }
            Err(error) if !was_lost => {
                log::warn!(target: "nodosum::node", name = name.as_str(), error = error.as_str(), quic:% = own;
                    "cannot resolve the name to advertise; advertising this address");
            }
            Err(_) => {}
        }
    }

    fn advertise(&mut self, now: Instant, quic: SocketAddr) {
        let own = &self.cluster.swim.me().record;
        let gossip = if self.advertised.is_gossip_fixed {
            own.gossip_addr
        } else {
            SocketAddr::new(quic.ip(), own.gossip_addr.port())
        };
        if (quic, gossip) == (own.quic_addr, own.gossip_addr) || self.cluster.leaving().is_some() {
            return;
        }
        log::info!(target: "nodosum::node", quic:%, gossip:%; "advertising a new address");
        self.cluster.swim.set_addrs(quic, gossip);
        // Signs the new record now, so that a new peer never gets the old one.
        self.execute_all(now);
        self.problem_log.note_change(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_peers(peers: usize) -> Candidate {
        Candidate {
            is_host_only: false,
            leads_to_seed: false,
            peers,
        }
    }

    #[test]
    fn the_address_that_other_hosts_reach_wins_then_that_of_the_seeds_then_a_clear_majority() {
        let bridge = Candidate {
            is_host_only: true,
            leads_to_seed: true,
            peers: 9,
        };
        assert!(with_peers(1).beats(bridge));
        assert!(!bridge.beats(with_peers(0)));

        let seeded = Candidate {
            leads_to_seed: true,
            ..with_peers(1)
        };
        assert!(seeded.beats(with_peers(9)));
        assert!(!with_peers(9).beats(seeded));
        assert!(with_peers(1).beats(Candidate { peers: 0, ..seeded }));

        assert!(!with_peers(2).beats(with_peers(1)));
        assert!(with_peers(3).beats(with_peers(1)));
    }
}
