//! Finds the IP address at which other hosts can reach this host. The address cannot always be
//! configured in advance: a container, for example, gets its address only when it starts.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
};

use super::interfaces;

/// Destinations for looking up the default route. They are reserved for documentation (RFC 5737,
/// RFC 3849), so a host normally has no more specific route to them.
const FAR_AWAY: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// Returns the unspecified address with port 0, in the IP version of `peer`. If a socket binds to
/// it, the system chooses the address and the port.
pub(super) fn any_like(peer: SocketAddr) -> SocketAddr {
    match peer {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    }
}

/// Returns a UDP socket that is connected to `peer`. Connecting sends nothing.
pub fn connected(peer: SocketAddr) -> io::Result<UdpSocket> {
    connected_from(any_like(peer).ip(), peer)
}

/// Does the same as [`connected`], from the local address `source`.
pub fn connected_from(source: IpAddr, peer: SocketAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((source, 0))?;
    socket.connect(peer)?;
    Ok(socket)
}

/// Returns the address of `bind` if a node can send to `peer` from there, and the system would not
/// do so by itself. `routed` is the source that the system chooses, if it has a route.
pub(crate) fn bound_source(bind: IpAddr, routed: Option<IpAddr>, peer: IpAddr) -> Option<IpAddr> {
    let bind = bind.to_canonical();
    if !is_routable(bind) || !is_routable(peer) || bind.is_ipv4() != peer.is_ipv4() {
        return None;
    }
    // Equal addresses at both ends tell the transport that the peer is on this host.
    if routed == Some(bind) || routed == Some(peer) {
        return None;
    }
    Some(bind)
}

fn is_routable(ip: IpAddr) -> bool {
    let is_link_local = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    !ip.is_unspecified() && !ip.is_loopback() && !is_link_local
}

/// Returns the address from which this host sends to `peer`. Returns `None` if there is no route,
/// or if other hosts cannot use the address, because it is a loopback address or an IPv6 link-local
/// address. Instead of a temporary IPv6 address, returns the stable one.
pub(crate) fn towards(peer: SocketAddr) -> Option<IpAddr> {
    let socket = connected(peer).ok()?;
    match socket.local_addr().ok()?.ip() {
        ip if ip.is_loopback() => None,
        IpAddr::V6(ip) if ip.is_unicast_link_local() => None,
        IpAddr::V6(ip) => Some(interfaces::stable(ip).into()),
        ip @ IpAddr::V4(_) => Some(ip),
    }
}

/// Returns the address at which other hosts most likely reach a socket that is bound to `any`, an
/// unspecified address. The result is the source address of the first usable route: the routes to
/// the seeds come first, then the default route, and then the other routes. Without a usable route,
/// the result is the loopback address.
pub(crate) fn guess(any: IpAddr, seeds: &[String]) -> IpAddr {
    let seeds = seeds.iter().filter_map(|seed| seed.parse().ok());
    let far_away = FAR_AWAY.map(|ip| SocketAddr::new(ip, 9));
    seeds
        .chain(far_away)
        .chain(networks())
        .filter_map(towards)
        .find(|ip| ip.is_ipv4() || any.is_ipv6())
        .unwrap_or_else(|| Ipv4Addr::LOCALHOST.into())
}

/// Returns an address in each IPv4 network to which this host has a route. `guess` needs them for a
/// host without a default route, such as a host without internet access. The networks inside this
/// host come last.
fn networks() -> impl Iterator<Item = SocketAddr> {
    let mut routes = interfaces::routes();
    routes.sort_by_key(interfaces::Route::is_host_only);
    routes.into_iter().map(|route| {
        let first_host = route.network.to_bits().saturating_add(1);
        SocketAddr::new(Ipv4Addr::from_bits(first_host).into(), 9)
    })
}

/// Returns true if `ip` is a local address of this host, so that a socket can bind to it.
pub fn is_here(ip: IpAddr) -> bool {
    match UdpSocket::bind((ip, 0)) {
        Ok(_) => true,
        Err(error) => error.kind() != io::ErrorKind::AddrNotAvailable,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bound_address_is_a_source_only_towards_other_hosts_of_its_family() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let second = ip("10.0.0.101");
        let peer = ip("10.0.0.2");
        assert_eq!(
            bound_source(second, Some(ip("10.0.0.1")), peer),
            Some(second)
        );
        assert_eq!(
            bound_source(ip("::ffff:10.0.0.101"), None, peer),
            Some(second)
        );

        for (bind, routed, peer) in [
            ("10.0.0.1", "10.0.0.1", "10.0.0.2"),
            ("0.0.0.0", "10.0.0.1", "10.0.0.2"),
            ("127.0.0.1", "10.0.0.1", "10.0.0.2"),
            ("::1", "fd00::1", "fd00::2"),
            ("fe80::1", "fd00::1", "fd00::2"),
            ("fd00::1", "fe80::1", "fe80::2"),
            ("10.0.0.1", "fd00::1", "fd00::2"),
            ("10.0.0.1", "127.0.0.1", "127.0.0.2"),
            ("10.0.0.1", "10.1.0.1", "10.1.0.1"),
        ] {
            let source = bound_source(ip(bind), Some(ip(routed)), ip(peer));
            assert_eq!(source, None, "from {bind} to {peer}");
        }
    }
}
