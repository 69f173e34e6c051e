//! Finds out why other hosts cannot reach this node, if its own addresses show that.
//!
//! The reactor checks, and not the caller of `Node::problems`, because that thread can be in
//! another network namespace.

use std::net::{IpAddr, SocketAddr};

use crate::{
    names::NodeId,
    observe::problem::{Problem, ProblemKind},
    reactor::{Reactor, address::Source},
    sys::address,
};

const BIND_IPV6: &str =
    "listen on IPv6 too, with --bind '[::]:PORT', or Builder::bind in a program";

/// Why other nodes cannot reach a node, and how to fix that.
#[derive(Debug)]
pub struct WrongAddress {
    /// What is wrong.
    pub problem: String,
    /// What to do.
    pub hint: &'static str,
}

/// Checks the addresses of a node.
///
/// - `bind`, the address that the node is bound to, must belong to this host.
/// - `advertised` must have no loopback address if a node in `others` is on another host.
pub fn wrong_address(
    bind: SocketAddr,
    advertised: &[SocketAddr],
    others: impl IntoIterator<Item = SocketAddr>,
) -> Option<WrongAddress> {
    let ip = bind.ip();
    if !is_here(ip) {
        return Some(WrongAddress {
            problem: format!("no interface of this host has the address {ip} now"),
            hint: "bring the address back, or choose another --bind IP:PORT",
        });
    }

    let loopback = advertised.iter().find(|addr| addr.ip().is_loopback())?;
    let other = others.into_iter().find(|other| !is_here(other.ip()))?;
    let hint = if ip.is_ipv4() && ip.is_unspecified() && other.is_ipv6() {
        BIND_IPV6
    } else {
        "add --bind IP:PORT, or Builder::bind in a program, with an address of this host that they can reach"
    };
    Some(WrongAddress {
        problem: format!(
            "others, such as the one at {other}, cannot reach this node at {loopback}, which it advertises"
        ),
        hint,
    })
}

/// Needs no socket for a cluster on loopback, whose members would otherwise cost one each.
fn is_here(ip: IpAddr) -> bool {
    ip.is_loopback() || ip.is_unspecified() || address::is_here(ip)
}

impl Reactor {
    /// Updates the problem `address_unreachable`, and logs its beginning.
    pub(super) fn check_address(&self) {
        let wrong = self.find_wrong_address();
        let problem = wrong.as_ref().map(|wrong| Problem {
            remedy: wrong.hint.to_owned(),
            ..Problem::new(ProblemKind::AddressUnreachable, &wrong.problem)
        });
        let last = std::mem::replace(&mut *self.shared.wrong_address.lock(), problem);

        if let Some(wrong) = wrong
            && last.is_none_or(|last| last.remedy != wrong.hint)
        {
            log::warn!(target: "nodosum::node", error = wrong.problem.as_str(), mend = wrong.hint;
                "others cannot reach this node");
        }
    }

    /// Checks at once if this node advertises loopback and its new `peer` does not, because that is
    /// a common first mistake.
    pub(super) fn check_loopback_against(&self, peer: &NodeId) {
        let swim = &self.cluster.swim;
        if swim.me().record.quic_addr.ip().is_loopback()
            && let Some(member) = swim.member(peer)
            && !member.record.record.quic_addr.ip().is_loopback()
        {
            self.check_address();
        }
    }

    fn find_wrong_address(&self) -> Option<WrongAddress> {
        let cluster = &self.cluster;
        let own = &cluster.swim.me().record;
        let bind = self.connections.listener().addr;
        if own.guest {
            // Nobody uses the addresses that a guest advertises.
            return wrong_address(bind, &[], []);
        }

        // An address from a command may be mistyped. If it is right, it leads to a member, which
        // counts.
        let seeds = cluster.mesh.seeds().filter(|it| !it.from_command);
        let seeds = seeds.filter_map(|it| it.seed.parse().ok());
        let members = cluster.swim.members().map(|it| it.record.record.quic_addr);
        let advertised = [own.quic_addr, own.gossip_addr];
        wrong_address(bind, &advertised, seeds.chain(members)).or_else(|| self.find_useless_guess())
    }

    /// Notices that this node listens on IPv4 alone, while its cluster seems to have only IPv6. A
    /// guessed IPv4 address can be right although all connections use IPv6, so the failure of
    /// gossip must show that it is not.
    fn find_useless_guess(&self) -> Option<WrongAddress> {
        let is_guess = matches!(self.advertised.source, Source::Routes { is_settled: false });
        let is_ipv4_only = self.connections.listener().addr.is_ipv4();
        if !is_guess || !is_ipv4_only || !self.cluster.swim.is_gossip_blocked() {
            return None;
        }

        let (_, connection) = self.cluster.mesh.connected().next()?;
        let peer = self.connections.get(connection)?.addr;
        if peer.is_ipv4() {
            return None;
        }

        let guess = self.cluster.swim.me().record.quic_addr;
        Some(WrongAddress {
            problem: format!(
                "this node reaches others only over IPv6, such as the one at {peer}, but listens only on IPv4, and no \
                 gossip arrives at {guess}"
            ),
            hint: BIND_IPV6,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_that_others_cannot_use_is_named_if_there_are_others() {
        let addr = |text: &str| text.parse::<SocketAddr>().unwrap();
        let (loopback, elsewhere) = (addr("127.0.0.1:7946"), addr("192.0.2.1:7946"));
        let mend = |bind, told, other| {
            let wrong = wrong_address(bind, &[told], [loopback, other]);
            wrong.map_or("", |wrong| wrong.hint)
        };
        assert_eq!(mend(loopback, loopback, addr("127.0.0.2:7946")), "");
        assert!(mend(loopback, loopback, elsewhere).starts_with("add --bind"));
        // Behind NAT, the advertised address need not be an address of this host.
        assert_eq!(mend(addr("0.0.0.0:7946"), elsewhere, elsewhere), "");
        assert!(mend(elsewhere, elsewhere, elsewhere).starts_with("bring the address back"));
    }
}
