//! Creates the simulated hosts. Each host is a network namespace with one network card. The
//! [`Switch`] connects the network cards.
//!
//! The hosts cannot reach any other network. If this process is killed, its network cards
//! disappear, and the next run removes its namespaces.

use std::{
    io,
    net::Ipv4Addr,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
};

use tappers::Tun;

use super::{Outcome, switch::Switch};
use crate::namespaces::{has, ip, name_of, remove_stale, system};

/// The number of packets that a network card stores while the switch is busy. With the default of
/// 500, cards would drop packets during large transfers to several hosts. But packets may only be
/// lost if a test wants this.
const CARD_QUEUE: &str = "5000";

/// Checks whether this system can create network namespaces. If not, returns what is missing and
/// how to get it.
pub fn check_namespaces() -> Outcome<()> {
    if !rustix::process::geteuid().is_root() {
        return Err("network namespaces need root".to_owned());
    }
    for (program, package) in [("ip", "iproute2"), ("setpriv", "util-linux")] {
        if !has(program) {
            return Err(format!(
                "there is no `{program}`; it comes with the package {package}"
            ));
        }
    }

    let name = name_of("probe", "probe");
    let created = system("ip", &["netns", "add", &name]);
    if !created.status.success() {
        let why = String::from_utf8_lossy(&created.stderr);
        return Err(format!("no network namespace can be made: {why}"));
    }
    ip(&["netns", "delete", &name]);

    Tun::new().map_err(|error| format!("no TUN device can be made (/dev/net/tun): {error}"))?;
    Ok(())
}

/// The hosts `n1` to `nN`, which have the numbers 0 to N − 1, and the switch between them.
pub(super) struct Network {
    name: String,
    hosts: usize,
    switch: Switch,
}

impl Network {
    pub(super) fn new(hosts: usize, seed: u64) -> Outcome<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        remove_stale();
        let name = format!("chaos{}", NEXT.fetch_add(1, Relaxed));

        let switch = (0..hosts)
            .map(|host| create_host(&name_of(&name, &name_of_host(host))))
            .collect::<io::Result<Vec<Tun>>>()
            .and_then(|cards| Switch::start(cards, seed))
            .map_err(|error| format!("no network: {error}"))?;
        let network = Self {
            name,
            hosts,
            switch,
        };

        for host in 0..hosts {
            network.ip(host, &["link", "set", "lo", "up"]);
            network.add_address(host, address(host));
            network.ip(
                host,
                &[
                    "link",
                    "set",
                    "eth0",
                    "up",
                    "mtu",
                    "1500",
                    "txqueuelen",
                    CARD_QUEUE,
                ],
            );
        }
        Ok(network)
    }

    /// Returns a name that no other network in this process has.
    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn switch(&self) -> &Switch {
        &self.switch
    }

    pub(super) fn namespace(&self, host: usize) -> String {
        name_of(&self.name, &name_of_host(host))
    }

    pub(super) fn add_address(&self, host: usize, address: Ipv4Addr) {
        self.ip(
            host,
            &["address", "add", &format!("{address}/16"), "dev", "eth0"],
        );
        self.switch.route(address, host);
    }

    pub(super) fn remove_address(&self, host: usize, address: Ipv4Addr) {
        self.ip(
            host,
            &["address", "del", &format!("{address}/16"), "dev", "eth0"],
        );
    }

    /// Lets a host refuse every packet for a closed port. By default, Linux sends each peer one
    /// refusal a second.
    pub(super) fn disable_icmp_rate_limit(&self, host: usize) {
        let script = "echo 0 > /proc/sys/net/ipv4/icmp_ratemask";
        ip(&["netns", "exec", &self.namespace(host), "sh", "-c", script]);
    }

    /// Runs the program `ip` in the namespace of a host.
    fn ip(&self, host: usize, args: &[&str]) {
        ip(&[&["-n", &self.namespace(host)], args].concat());
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // Deleting a namespace also removes its network card. Dropping the card is not enough: in
        // optimised builds, the crate `tappers` does not close the card's file descriptor.
        for host in 0..self.hosts {
            system("ip", &["netns", "delete", &self.namespace(host)]);
        }
    }
}

/// Creates a namespace, and returns its network card.
fn create_host(namespace: &str) -> io::Result<Tun> {
    let mut card = Tun::new()?;
    card.set_nonblocking(true)?;
    let device = card.name()?.name().to_string_lossy().into_owned();

    ip(&["netns", "add", namespace]);
    ip(&["link", "set", &device, "netns", namespace, "name", "eth0"]);
    Ok(card)
}

pub(super) fn name_of_host(host: usize) -> String {
    format!("n{}", host + 1)
}

pub(super) fn host_named(name: &str) -> Option<usize> {
    name.strip_prefix('n')?
        .parse::<usize>()
        .ok()?
        .checked_sub(1)
}

pub(super) fn address(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, host as u8 + 1)
}
