//! Reads from `/proc/self/net` what the choice of an advertised address must know about this host's
//! network interfaces. The shorter path `/proc/net` is missing in a unit with `ProcSubset=pid`.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

/// How the tools for containers and virtual machines name the networks that they create inside a
/// host.
const HOST_ONLY_PREFIXES: [&str; 9] = [
    "docker", "podman", "cni", "nerdctl", "virbr", "lxcbr", "lxdbr", "incusbr", "vboxnet",
];

// The flags of an IPv6 address, from linux/if_addr.h.
const TEMPORARY: u8 = 0x01;
const DAD_FAILED: u8 = 0x08;
const DEPRECATED: u8 = 0x20;
const TENTATIVE: u8 = 0x40;

/// A route to an IPv4 network. The default route does not count as one.
pub(super) struct Route {
    interface: String,
    pub(super) network: Ipv4Addr,
    mask: Ipv4Addr,
}

impl Route {
    pub(super) fn is_host_only(&self) -> bool {
        is_host_only_name(&self.interface)
    }
}

struct Ipv6Entry {
    ip: Ipv6Addr,
    flags: u8,
    interface: String,
}

pub(super) fn routes() -> Vec<Route> {
    let table = fs::read_to_string("/proc/self/net/route").unwrap_or_default();
    table.lines().filter_map(parse_route).collect()
}

fn parse_route(line: &str) -> Option<Route> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let route = Route {
        interface: (*fields.first()?).to_owned(),
        network: parse_ipv4(fields.get(1)?)?,
        mask: parse_ipv4(fields.get(7)?)?,
    };
    if route.network.is_unspecified() {
        return None;
    }
    Some(route)
}

/// Reads an address of `/proc/net/route`, which prints the four bytes as a number in the host's
/// byte order.
fn parse_ipv4(digits: &str) -> Option<Ipv4Addr> {
    let number = u32::from_str_radix(digits, 16).ok()?;
    Some(number.to_ne_bytes().into())
}

fn ipv6_entries() -> Vec<Ipv6Entry> {
    let table = fs::read_to_string("/proc/self/net/if_inet6").unwrap_or_default();
    table.lines().filter_map(parse_ipv6_entry).collect()
}

fn parse_ipv6_entry(line: &str) -> Option<Ipv6Entry> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [ip, _index, _prefix, _scope, flags, interface] = fields[..] else {
        return None;
    };
    Some(Ipv6Entry {
        ip: u128::from_str_radix(ip, 16).ok()?.into(),
        flags: u8::from_str_radix(flags, 16).ok()?,
        interface: interface.to_owned(),
    })
}

/// Returns whether the local address `ip` belongs to a network inside this host, such as `docker0`.
/// Other hosts usually cannot reach such an address, or have the same one.
pub(crate) fn is_host_only(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => routes()
            .iter()
            .filter(|route| ip & route.mask == route.network)
            .max_by_key(|route| route.mask)
            .is_some_and(Route::is_host_only),
        IpAddr::V6(ip) => ipv6_entries()
            .iter()
            .any(|entry| entry.ip == ip && is_host_only_name(&entry.interface)),
    }
}

fn is_host_only_name(interface: &str) -> bool {
    // Docker names further networks after their id. Other bridges, such as `br-lan`, lead out of
    // the host.
    if let Some(id) = interface.strip_prefix("br-") {
        return id.len() == 12 && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    }
    HOST_ONLY_PREFIXES
        .iter()
        .any(|prefix| interface.starts_with(prefix))
}

/// Returns a stable address in the same network if the local address `ip` is a temporary one, and
/// otherwise `ip`. Linux prefers temporary addresses as the source, but replaces them every day
/// (RFC 8981).
pub(super) fn stable(ip: Ipv6Addr) -> Ipv6Addr {
    stable_among(&ipv6_entries(), ip).unwrap_or(ip)
}

fn stable_among(entries: &[Ipv6Entry], ip: Ipv6Addr) -> Option<Ipv6Addr> {
    let temporary = entries
        .iter()
        .find(|entry| entry.ip == ip && entry.flags & TEMPORARY != 0)?;
    let stable = entries.iter().find(|entry| {
        entry.interface == temporary.interface
            && entry.ip.segments()[..4] == ip.segments()[..4]
            && entry.flags & (TEMPORARY | DAD_FAILED | DEPRECATED | TENTATIVE) == 0
    })?;
    Some(stable.ip)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_temporary_address_gives_way_to_a_usable_stable_one_of_its_network() {
        let table = "\
            fd770000000000000000000000000aaa 02 40 00 01     eth0\n\
            fd880000000000000000000000000001 02 40 00 80     eth0\n\
            fd770000000000000000000000000002 02 40 00 a0     eth0\n\
            fd770000000000000000000000000003 03 40 00 80     eth1\n\
            fd770000000000000000000000000004 02 40 00 00     eth0\n";
        let entries: Vec<_> = table.lines().filter_map(parse_ipv6_entry).collect();
        let ip = |text: &str| text.parse::<Ipv6Addr>().unwrap();

        assert_eq!(stable_among(&entries, ip("fd77::aaa")), Some(ip("fd77::4")));
        assert_eq!(stable_among(&entries, ip("fd88::1")), None);
        assert_eq!(stable_among(&entries[..4], ip("fd77::aaa")), None);
    }

    #[test]
    fn networks_of_containers_are_told_from_bridges_that_lead_out() {
        for name in ["docker0", "br-3f1c9a7be2d0", "podman1", "virbr0"] {
            assert!(is_host_only_name(name), "{name}");
        }
        for name in ["eth0", "br0", "br-lan", "wg0"] {
            assert!(!is_host_only_name(name), "{name}");
        }
    }
}
