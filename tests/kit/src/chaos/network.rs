//! Creates the simulated hosts. Each host is a network namespace with one network card. The [`Switch`] connects the
//! network cards.
//!
//! The hosts cannot reach any other network. If this process is killed, its network cards disappear, and the next run
//! removes its namespaces.

use std::{
    net::Ipv4Addr,
    ops::Deref,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
};

use tappers::Tun;

use super::{
    namespaces::{has, ip, name_of, remove_stale, system},
    switch::Switch,
};

/// The number of packets that a network card stores while the switch is busy. With the default of 500, cards would drop
/// packets during large transfers to several hosts. But packets may only be lost if a test wants this.
const CARD_QUEUE: &str = "5000";

/// Checks whether this system can create network namespaces. If not, returns what is missing and how to get it.
pub fn available() -> Result<(), String> {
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
    let made = system("ip", &["netns", "add", &name]);
    if !made.status.success() {
        let why = String::from_utf8_lossy(&made.stderr).into_owned();
        return Err(format!("no network namespace can be made: {why}"));
    }
    ip(&["netns", "delete", &name]);
    Tun::new()
        .map(drop)
        .map_err(|error| format!("no TUN device can be made (/dev/net/tun): {error}"))
}

/// The hosts `n1` to `nN`, which have the numbers 0 to N − 1, and the switch between them.
pub struct Network {
    name: String,
    hosts: usize,
    switch: Switch,
}

impl Deref for Network {
    type Target = Switch;

    fn deref(&self) -> &Switch {
        &self.switch
    }
}

impl Network {
    pub fn new(hosts: usize, seed: u64) -> Result<Self, String> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        remove_stale();
        let name = format!("chaos{}", NEXT.fetch_add(1, Relaxed));
        let failed = |error: std::io::Error| format!("no network: {error}");
        let mut cards = Vec::new();
        for host in 0..hosts {
            let namespace = name_of(&name, &name_of_host(host));
            let mut card = Tun::new().map_err(failed)?;
            card.set_nonblocking(true).map_err(failed)?;
            let device = card
                .name()
                .map_err(failed)?
                .name()
                .to_string_lossy()
                .into_owned();
            ip(&["netns", "add", &namespace]);
            ip(&["link", "set", &device, "netns", &namespace, "name", "eth0"]);
            cards.push(card);
        }
        let network = Self {
            name,
            hosts,
            switch: Switch::start(cards, seed).map_err(failed)?,
        };
        for host in 0..hosts {
            let namespace = network.namespace(host);
            ip(&["-n", &namespace, "link", "set", "lo", "up"]);
            network.add_address(host, address(host));
            let card = ["-n", &namespace, "link", "set", "eth0", "up"];
            ip(&[&card[..], &["mtu", "1500", "txqueuelen", CARD_QUEUE]].concat());
        }
        Ok(network)
    }

    /// Returns a cluster name that no other cluster in this process has.
    pub fn cluster_name(&self) -> String {
        self.name.clone()
    }

    pub fn namespace(&self, host: usize) -> String {
        name_of(&self.name, &name_of_host(host))
    }

    pub fn add_address(&self, host: usize, address: Ipv4Addr) {
        let (namespace, with_mask) = (self.namespace(host), format!("{address}/16"));
        ip(&[
            "-n", &namespace, "address", "add", &with_mask, "dev", "eth0",
        ]);
        self.switch.route(address, host);
    }

    pub fn remove_address(&self, host: usize, address: Ipv4Addr) {
        let (namespace, with_mask) = (self.namespace(host), format!("{address}/16"));
        ip(&[
            "-n", &namespace, "address", "del", &with_mask, "dev", "eth0",
        ]);
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // Deleting a namespace also removes its network card. Dropping the card is not enough: in optimised builds, the
        // crate `tappers` does not close the card's file descriptor.
        for host in 0..self.hosts {
            system("ip", &["netns", "delete", &self.namespace(host)]);
        }
    }
}

pub fn name_of_host(host: usize) -> String {
    format!("n{}", host + 1)
}

pub fn address(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, host as u8 + 1)
}
