//! Runs nodes as processes in separate network namespaces, which a bridge connects. So the tests
//! can separate nodes, make a seed node lose all packets, and change a node's address.
//!
//! This needs root and the programs `ip` and `nft`. Without them, each test prints that it was
//! skipped. No packet leaves the namespaces, because the bridge is in a namespace too.

#![expect(clippy::disallowed_methods, reason = "tests measure by the real clock")]

use std::{
    fs,
    ops::Range,
    time::{Duration, Instant, SystemTime},
};

use nodosum::unversioned::{roster::Image, wire::record::Record};
use rustix::process::Signal;
use serde_json::Value;

use kit::{
    namespaces::{has, ip, name_of, remove_stale, system},
    processes::{Node, Site, meshed, nothing_alarming, one_connection_per_pair, since, time},
    wait::{TIMEOUT, eventually, for_a_while, within},
};

/// All nodes use this port for QUIC and the next one for gossip.
pub(crate) const PORT: u16 = 7_946;

/// If one of three members dies, the other two declare it dead within this time. After up to 4 s,
/// one of them has sent a ping to the dead member and got no answer. After up to 0.5 s more, the
/// other one has heard of this. Both then suspect the dead member for 3 s. These times apply to the
/// profile `local`; see `src/membership/verdict.rs`.
const LOCAL_DEATH: Duration = Duration::from_millis(7_500);

/// The maximum time of one dial.
const DIAL: Duration = Duration::from_secs(5);

/// The time in which a cluster must be complete again after a node has begun to dial.
const REJOIN: Duration = Duration::from_secs(10);

/// After the network was repaired, a node dials a dead member again within this time. A dial that
/// began before the repair takes up to 5 s. The pause after it takes 30 s and a random time of up
/// to 7.5 s.
const DEAD_RETRY: Duration = Duration::from_millis(37_500 + 5_000);

/// Returns why these tests cannot run on this system, or `None`.
fn missing(test: &str) -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return Some("network namespaces need root".to_owned());
    }
    for program in ["ip", "nft"] {
        if !has(program) {
            return Some(format!("{program} is not installed"));
        }
    }
    let probe = name_of(test, "probe");
    let made = system("ip", &["netns", "add", &probe]);
    if !made.status.success() {
        let why = String::from_utf8_lossy(&made.stderr).into_owned();
        return Some(format!("no network namespace can be made: {why}"));
    }
    let table = [
        "netns", "exec", &probe, "nft", "add", "table", "inet", "probe",
    ];
    let filters = system("ip", &table);
    let bridge = ["-n", &probe, "link", "add", "br0", "type", "bridge"];
    let bridges = system("ip", &bridge);
    ip(&["netns", "delete", &probe]);
    for (tried, what) in [(filters, "nft"), (bridges, "a bridge")] {
        if !tried.status.success() {
            let why = String::from_utf8_lossy(&tried.stderr).into_owned();
            return Some(format!("{what} does not work here: {why}"));
        }
    }
    None
}

/// The hosts `n1`, `n2` and so on. Each host is a network namespace, and a bridge connects them. At
/// the end of the test, the namespaces are removed.
pub(crate) struct Network {
    test: String,
    hosts: Vec<String>,
}

impl Network {
    /// Creates the namespaces. If the system does not allow this, prints the reason and returns
    /// `None`.
    pub(crate) fn new(test: &str, count: u8) -> Option<Self> {
        if let Some(why) = missing(test) {
            kit::skip(why);
            return None;
        }
        remove_stale();
        let mut network = Self {
            test: test.to_owned(),
            hosts: Vec::new(),
        };
        let switch = network.add("switch");
        ip(&["-n", &switch, "link", "add", "br0", "type", "bridge"]);
        ip(&["-n", &switch, "link", "set", "br0", "up"]);
        for number in 1..=count {
            let name = format!("n{number}");
            let host = network.add(&name);
            let peer = ["peer", "name", "eth0", "netns", &host];
            ip(&[
                &["-n", &switch, "link", "add", &name, "type", "veth"],
                &peer[..],
            ]
            .concat());
            ip(&["-n", &switch, "link", "set", &name, "master", "br0", "up"]);
            network.address(&name, &address(number));
            ip(&["-n", &host, "link", "set", "eth0", "up"]);
            ip(&["-n", &host, "link", "set", "lo", "up"]);
        }
        Some(network)
    }

    pub(crate) fn add(&mut self, name: &str) -> String {
        let namespace = self.namespace(name);
        ip(&["netns", "add", &namespace]);
        self.hosts.push(name.to_owned());
        namespace
    }

    pub(crate) fn namespace(&self, name: &str) -> String {
        name_of(&self.test, name)
    }

    pub(crate) fn address(&self, name: &str, address: &str) {
        let with_mask = format!("{address}/24");
        let namespace = self.namespace(name);
        ip(&[
            "-n", &namespace, "address", "add", &with_mask, "dev", "eth0",
        ]);
    }

    pub(crate) fn remove_address(&self, name: &str, address: &str) {
        let with_mask = format!("{address}/24");
        let namespace = self.namespace(name);
        ip(&[
            "-n", &namespace, "address", "del", &with_mask, "dev", "eth0",
        ]);
    }

    /// Drops everything that arrives at the host `at` from the address `from`.
    fn deafen(&self, at: &str, from: &str) {
        let namespace = self.namespace(at);
        let rules = "add table inet cut; \
             add chain inet cut in { type filter hook input priority 0; }; ";
        let rules = format!("{rules} add rule inet cut in ip saddr {from} drop");
        ip(&["netns", "exec", &namespace, "nft", &rules]);
    }

    pub(crate) fn cut(&self, left: &[u8], right: &[u8]) {
        for one in left {
            for other in right {
                self.deafen(&format!("n{one}"), &address(*other));
                self.deafen(&format!("n{other}"), &address(*one));
            }
        }
    }

    pub(crate) fn heal(&self) {
        for host in self.hosts.iter().filter(|host| *host != "switch") {
            let namespace = self.namespace(host);
            // Deleting a table that does not exist would fail, so this creates it first.
            let rules = "add table inet cut; delete table inet cut";
            ip(&["netns", "exec", &namespace, "nft", rules]);
        }
    }

    /// Prepares a node with these flags on the host with this number.
    pub(crate) fn node<'site>(&self, site: &'site Site, number: u8, flags: &[&str]) -> Node<'site> {
        let name = format!("n{number}");
        let namespace = self.namespace(&name);
        let mut node = site.node(&name).flags(flags);
        node.bind(&format!("{}:{PORT}", address(number)));
        node.within(&["ip", "netns", "exec", &namespace])
    }

    /// Starts `n1` to `n3`, with `n1` as the seed of the others, and waits until all are connected.
    fn three<'site>(&self, site: &'site Site) -> [Node<'site>; 3] {
        let seed = quic(1);
        let seeded = ["--profile", "local", "--seed", &seed];
        let mut nodes = [
            self.node(site, 1, &seeded[..2]),
            self.node(site, 2, &seeded),
            self.node(site, 3, &seeded),
        ];
        for node in &mut nodes {
            node.start();
        }
        meshed(&nodes, TIMEOUT);
        nodes
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for host in &self.hosts {
            system("ip", &["netns", "delete", &self.namespace(host)]);
        }
    }
}

#[test]
fn every_address_of_a_host_is_a_way_in_and_one_that_leads_nowhere_is_named() {
    let Some(network) = Network::new("ways", 3) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "netns-ways");
    // The kernel would answer from the first address of the host.
    let second = "10.77.0.101";
    network.address("n1", second);
    let advertised = quic(1);
    let mut n1 = network.node(&site, 1, &["--advertise", &advertised]);
    n1.bind(&format!("0.0.0.0:{PORT}"));
    n1.start();
    let seed = format!("{second}:{PORT}");
    let mut n2 = network.node(&site, 2, &["--seed", &seed]);
    n2.start();
    n2.wait(2, 1, TIMEOUT);
    let seeds = &n2.status()["seeds"];
    assert_eq!(seeds[0]["failures"], 0, "{seeds}");

    let mut n3 = network.node(&site, 3, &["--seed", &seed]);
    n3.bind(&format!("127.0.0.1:{PORT}"));
    n3.start();
    let told = |node: &Node<'_>, mend: &str| {
        let log = node.log();
        let mut lines = log
            .iter()
            .filter(|line| line["msg"] == "others cannot reach this node");
        lines.any(|line| line["mend"].as_str().unwrap().starts_with(mend))
    };
    eventually("the address is named", || told(&n3, "add --bind"));
    // The log goes by the seeds, but the doctor by the members.
    eventually("the doctor names the address", || {
        let doctor = n3.client(&["doctor"]);
        String::from_utf8_lossy(&doctor.stdout).contains("hint: add --bind")
    });
    // The doctor also finds that in the settings, before a node runs.
    let file = site.path("n3.toml");
    let settings = format!("bind = \"127.0.0.1:{PORT}\"\nseeds = [\"{seed}\"]\n");
    fs::write(&file, settings).unwrap();
    let (host, file) = (network.namespace("n3"), file.to_string_lossy());
    let program = env!("CARGO_BIN_EXE_nodosum");
    let doctor = ["netns", "exec", &host, program, "doctor", "--config", &file];
    let doctor = String::from_utf8(system("ip", &doctor).stdout).unwrap();
    assert!(doctor.contains("hint: add --bind"), "{doctor}");
    network.remove_address("n2", &address(2));
    eventually("the lost address is named", || {
        told(&n2, "bring the address back")
    });
}

/// A container gets its address when it starts, and another one when its network is back.
#[test]
fn a_node_tells_the_address_that_leads_to_the_others_also_after_a_change() {
    let Some(network) = Network::new("moves", 2) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "netns-moves");
    let mut n1 = network.node(&site, 1, &[]);
    n1.start();
    let seed = quic(1);
    let mut n2 = network.node(&site, 2, &["--seed", &seed]);
    n2.bind(&format!("0.0.0.0:{PORT}"));
    n2.start();
    n2.wait(2, 1, TIMEOUT);
    let told = || n1.member("n2");
    eventually("the address is known", || told()["quic_addr"] == quic(2));
    network.remove_address("n2", &address(2));
    network.address("n2", &address(102));
    eventually("the new address is known", || {
        told()["quic_addr"] == quic(102) && told()["status"] == "alive"
    });
    assert_eq!(n2.status()["quic_addr"], quic(102));
}

#[test]
fn a_container_that_connects_first_does_not_decide_the_advertised_address() {
    let Some(mut network) = Network::new("docker", 2) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "netns-docker");
    let (host, container) = (network.namespace("n1"), network.add("box"));
    ip(&[
        "-n", &host, "link", "add", "docker0", "type", "veth", "peer", "name", "eth0", "netns",
        &container,
    ]);
    ip(&[
        "-n",
        &host,
        "address",
        "add",
        "172.17.0.1/16",
        "dev",
        "docker0",
    ]);
    ip(&["-n", &host, "link", "set", "docker0", "up"]);
    network.address("box", "172.17.0.2");
    ip(&["-n", &container, "link", "set", "eth0", "up"]);
    ip(&[
        "-n",
        &container,
        "route",
        "add",
        "default",
        "via",
        "172.17.0.1",
    ]);

    let mut n1 = network.node(&site, 1, &[]);
    n1.bind(&format!("0.0.0.0:{PORT}"));
    n1.start();
    assert_eq!(n1.quic, quic(1));
    let seed = quic(1);
    let mut boxed = site
        .node("box")
        .flags(&["--seed", &seed])
        .within(&["ip", "netns", "exec", &container]);
    boxed.bind(&format!("0.0.0.0:{PORT}"));
    boxed.start();
    n1.wait(2, 1, TIMEOUT);

    let mut n2 = network.node(&site, 2, &["--seed", &seed]);
    n2.start();
    eventually("the other host knows an address that it reaches", || {
        n2.member("n1")["quic_addr"] == quic(1)
    });
}

#[test]
fn a_stable_ipv6_address_is_advertised_instead_of_a_temporary_one() {
    if !fs::exists("/proc/sys/net/ipv6").unwrap() {
        return kit::skip("this system has no IPv6");
    }
    let Some(network) = Network::new("privacy", 1) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "netns-privacy");
    let host = network.namespace("n1");
    let settings = "cd /proc/sys/net/ipv6/conf/eth0 && echo 0 > disable_ipv6 \
                    && echo 2 > use_tempaddr && echo 0 > accept_dad";
    ip(&["netns", "exec", &host, "sh", "-c", settings]);
    ip(&[
        "-n",
        &host,
        "address",
        "add",
        "fd77::1/64",
        "dev",
        "eth0",
        "mngtmpaddr",
        "nodad",
    ]);
    eventually("the kernel prefers the temporary address", || {
        let route = system("ip", &["-n", &host, "route", "get", "fd77::2"]).stdout;
        let route = String::from_utf8(route).unwrap();
        route.contains("src fd77:") && !route.contains("src fd77::1 ")
    });

    let mut n1 = network.node(&site, 1, &["--seed", &format!("[fd77::2]:{PORT}")]);
    n1.bind(&format!("[::]:{PORT}"));
    n1.start();
    assert_eq!(n1.quic, format!("[fd77::1]:{PORT}"));
}

#[test]
fn the_doctor_tells_a_narrow_path_from_a_closed_port() {
    let Some(network) = Network::new("narrow", 2) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "netns-narrow");
    let mut n1 = network.node(&site, 1, &[]);
    n1.start();
    ip(&[
        "-n",
        &network.namespace("switch"),
        "link",
        "set",
        "n1",
        "mtu",
        "1000",
    ]);

    let host = network.namespace("n2");
    let examine = |seed: &str| {
        let program = env!("CARGO_BIN_EXE_nodosum");
        let nobody = site.path("nobody.sock");
        let doctor = [
            "doctor",
            "--seed",
            seed,
            "--timeout",
            "1s",
            "--admin",
            nobody.to_str().unwrap(),
        ];
        let output = system(
            "ip",
            &[&["netns", "exec", &host, program], &doctor[..]].concat(),
        );
        String::from_utf8(output.stdout).unwrap()
    };
    eventually("the path is named", || {
        examine(&quic(1)).contains("too narrow for QUIC")
    });
    let closed = examine(&format!("{}:9", address(1)));
    assert!(closed.contains("does not answer over UDP"), "{closed}");
}

#[test]
fn a_connection_whose_probe_was_lost_is_replaced_once_and_nobody_notices() {
    let Some(network) = Network::new("probe", 2) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "netns-probe");
    // Drops the packets with the reserved version of a probe, which follows the UDP header and one
    // byte.
    let rules = "add table inet probe; \
         add chain inet probe in { type filter hook input priority 0; }; \
         add rule inet probe in meta l4proto udp @th,72,32 0x0a0a0a0a drop";
    ip(&["netns", "exec", &network.namespace("n1"), "nft", rules]);

    let mut nodes = [
        network.node(&site, 1, &[]),
        network.node(&site, 2, &["--seed", &quic(1)]),
    ];
    for node in &mut nodes {
        node.start();
    }
    meshed(&nodes, TIMEOUT);

    // Each dial comes from another port.
    let sources = || -> Vec<Value> {
        let conns = nodes[0].conns();
        conns.iter().map(|it| it["addr"].clone()).collect()
    };
    let mut seen = Vec::new();
    eventually("a connection has outlived the time of replacement", || {
        for source in sources() {
            if !seen.contains(&source) {
                seen.push(source);
            }
        }
        nodes[0].conns()[0]["up_seconds"].as_f64() > Some(9.0)
    });

    assert_eq!(seen.len(), 2, "{seen:?}");
    for (node, peer) in [(&nodes[0], "n2"), (&nodes[1], "n1")] {
        assert_eq!(node.events_about("disconnected", peer), [] as [Value; 0]);
        assert_eq!(node.events_about("messages_missed", peer), [] as [Value; 0]);
    }
    nothing_alarming(&nodes);
}

pub(crate) fn address(number: u8) -> String {
    format!("10.77.0.{number}")
}

pub(crate) fn quic(number: u8) -> String {
    format!("{}:{PORT}", address(number))
}

/// Checks that each log is short. `departures` returns how often
/// the log of one node may report the loss of another.
fn calm(nodes: &[Node<'_>], departures: impl Fn(&str, &str) -> usize) {
    for node in nodes {
        let lines = node.log().len();
        // A start needs three lines in the log. Each peer that comes needs two more, and each peer
        // that goes needs up to two: the loss of its connection, and its death.
        assert!(lines <= 30, "{}: {lines} lines", node.name);
        for peer in nodes {
            let told = node.departures(&peer.name);
            let expected = 2 * departures(&node.name, &peer.name);
            assert!(told <= expected, "{}: {told} of {}", node.name, peer.name);
        }
    }
}

/// Checks that the first node has logged the loss of contact and its return, and that there is no
/// other warning.
fn only_the_first_has_lost_contact(nodes: &[Node<'_>]) {
    nothing_alarming(&nodes[1..]);
    eventually("the return is logged", || {
        nodes[0]
            .log()
            .iter()
            .any(|line| line["msg"] == "in contact with the cluster again")
    });

    let mut alarms = nodes[0].log();
    alarms.retain(|line| line["level"] == "WARN" || line["level"] == "ERROR");
    assert_eq!(alarms.len(), 1, "{alarms:#?}");
    assert_eq!(alarms[0]["msg"], "out of contact with the cluster");
}

fn one_if_cut(node: &str, peer: &str) -> usize {
    usize::from((node == "n1") != (peer == "n1"))
}

#[test]
fn a_partition_of_ten_seconds_heals() {
    let Some(network) = Network::new("short", 3) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "netns-short");
    let nodes = network.three(&site);
    network.cut(&[1], &[2, 3]);
    let cut = SystemTime::now();
    // n2 and n3 must declare n1 dead in time. But n1 may take longer: all its pings fail, so it
    // assumes that it may have a problem itself. Here, n1 only has to suspect n2 and n3.
    for node in &nodes[1..] {
        let dead = node.await_event("member_dead", "n1", 1);
        let took = since(cut, &dead["at"]);
        assert!(took <= LOCAL_DEATH, "{}: {took:?}", node.name);
    }
    for peer in ["n2", "n3"] {
        eventually("n1 doubts both", || nodes[0].status_of(peer) != "alive");
    }
    assert_eq!(nodes[1].status_of("n3"), "alive");
    for_a_while(Duration::from_secs(10).saturating_sub(cut.elapsed().unwrap()));
    network.heal();
    // n2 and n3 declared n1 dead less than 15 s ago, so they still send gossip to it. From this
    // gossip, n1 learns that it was declared dead, and refutes this.
    meshed(&nodes, REJOIN);
    one_connection_per_pair(&nodes);
    everybody_answers(&nodes);
    only_the_first_has_lost_contact(&nodes);
    calm(&nodes, one_if_cut);
}

/// The separation lasts a minute. That is much longer than the 15 s for which dead members still
/// get gossip.
#[test]
fn a_partition_of_a_minute_heals() {
    let Some(network) = Network::new("long", 3) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "netns-long");
    let nodes = network.three(&site);
    network.cut(&[1], &[2, 3]);
    let cut = Instant::now();
    for (node, peer) in [(0, "n2"), (0, "n3"), (1, "n1"), (2, "n1")] {
        nodes[node].await_event("member_dead", peer, 1);
        nodes[node].await_event("disconnected", peer, 1);
        let conns = nodes[node].conns();
        let row = conns.iter().find(|row| row["peer"] == peer).unwrap();
        assert_ne!(row["state"], "established", "{row}");
    }
    for_a_while(Duration::from_secs(60).saturating_sub(cut.elapsed()));
    network.heal();
    // n1 and the other two nodes no longer exchange gossip, because each side believes that the
    // other is dead. But both sides still dial dead members from time to time.
    let healed = Instant::now();
    meshed(&nodes, DEAD_RETRY + REJOIN);
    eprintln!("healed after {:?}", healed.elapsed());
    one_connection_per_pair(&nodes);
    everybody_answers(&nodes);
    only_the_first_has_lost_contact(&nodes);
    calm(&nodes, one_if_cut);
}

#[test]
fn a_restarted_node_finds_the_others_although_no_seed_is_left() {
    let Some(network) = Network::new("roster", 3) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "netns-roster");
    let seed = quic(1);
    let states = ["n1.state", "n2.state", "n3.state"];
    let flags = |number: usize| {
        let flags = ["--profile", "local", "--state-dir", states[number - 1]];
        [&flags[..], &["--seed", &seed][..]].concat()
    };
    let mut nodes = [
        network.node(&site, 1, &flags(1)[..4]),
        network.node(&site, 2, &flags(2)),
        network.node(&site, 3, &flags(3)),
    ];
    for node in &mut nodes {
        node.start();
    }
    meshed(&nodes, TIMEOUT);
    let remembers = |node: &str, other: &str| {
        let path = site.path(&format!("{node}.state/roster"));
        let image = fs::read(path).ok().and_then(|b| Image::decode(&b).ok());
        image.is_some_and(|image| {
            image.entries.iter().any(|entry| {
                let record = Record::decode(&entry.record.payload).unwrap();
                record.node.as_str() == other
            })
        })
    };
    eventually("n3 has saved that it knows n2", || remembers("n3", "n2"));
    let incarnation = nodes[1].member("n3")["incarnation"].as_u64();
    nodes[0].kill();
    nodes[2].kill();
    let begun = Instant::now();
    nodes[2].start();
    let left = (REJOIN + DIAL).saturating_sub(begun.elapsed());
    nodes[2].wait(2, 1, left);
    nodes[1].wait(2, 1, REJOIN);
    eprintln!("found after {:?}", begun.elapsed());
    for (node, peer) in [(1, "n3"), (2, "n2")] {
        eventually("one connection", || {
            let conns = nodes[node].conns();
            let up = |row: &&Value| row["peer"] == peer && row["state"] == "established";
            let all = |row: &&Value| row["peer"] == peer;
            conns.iter().filter(up).count() == 1 && conns.iter().filter(all).count() == 1
        });
    }
    everybody_answers(&nodes[1..]);
    assert!(nodes[1].member("n3")["incarnation"].as_u64() > incarnation);
    nothing_alarming(&nodes);
}

/// Checks that each node answers the requests of all others.
pub(crate) fn everybody_answers(nodes: &[Node<'_>]) {
    for node in nodes {
        for peer in nodes.iter().filter(|peer| peer.name != node.name) {
            assert!(node.asks(&peer.name), "{} to {}", node.name, peer.name);
        }
    }
}

/// Reads from the log when each failed dial of `seed` began and ended.
fn failed_dials(node: &Node<'_>, first_line: usize, seed: &str) -> Vec<Range<SystemTime>> {
    let log = node.log().split_off(first_line);
    let times = |msg: &'static str| {
        log.iter()
            .filter(move |line| line["msg"] == msg && line["seed"] == seed)
            .map(|line| time(&line["ts"]))
    };
    times("dialling")
        .zip(times("seed not reached"))
        .map(|(began, ended)| began..ended)
        .collect()
}

/// Waits for a dial that takes just its timeout. A busy host can delay either line of the log, but
/// not at every dial.
fn await_punctual_dial(node: &Node<'_>, first_line: usize, seed: &str) {
    eventually("a dial ends at its timeout", || {
        failed_dials(node, first_line, seed).iter().any(|dial| {
            let took = dial.end.duration_since(dial.start).unwrap();
            took.abs_diff(DIAL) <= DIAL / 10
        })
    });
}

#[test]
fn a_seed_that_swallows_everything_delays_nobody_and_is_tried_again() {
    let Some(network) = Network::new("hole", 3) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "netns-hole");
    let (hole, other) = (quic(1), quic(2));
    let mut nodes = [
        network.node(&site, 1, &[]),
        network.node(&site, 2, &["--seed", &hole]),
        network
            .node(&site, 3, &["--seed", &hole, "--seed", &other])
            .filter("debug,quiche=warn"),
    ];
    for node in &mut nodes[..2] {
        node.start();
    }
    meshed(&nodes[..2], TIMEOUT);
    network.cut(&[1], &[3]);
    let started = Instant::now();
    nodes[2].start();
    nodes[2].wait(2, 1, DIAL.saturating_sub(started.elapsed()));
    let ready = started.elapsed();
    assert!(ready < DIAL / 2, "the hole delayed it: {ready:?}");
    assert_eq!(
        nodes[2].exit_code(&["wait", "--ready", "--timeout", "1s"]),
        0
    );
    assert!(nodes[2].asks("n2") && nodes[1].asks("n3"));

    // n3 cannot reach n1, but n2 can. n2 has told n3 that n1 is a member of the cluster. So n3
    // dials n1 again and again.
    let row = || {
        let conns = nodes[2].conns();
        let row = conns.iter().find(|row| row["peer"] == "n1").cloned();
        row.unwrap_or_default()
    };
    let mut seen = Value::Null;
    eventually("a failed dial of n1 and the next one planned", || {
        seen = row();
        seen["dials"].as_u64() >= Some(1) && seen["next_dial_seconds"].is_f64()
    });
    assert_eq!(seen["state"], "down", "{seen}");
    let next = seen["next_dial_seconds"].as_f64().unwrap();
    assert!((0.0..=10.0 * 1.25).contains(&next), "{seen}");
    let error = seen["last_error"].as_str().unwrap();
    assert!(error.contains("5s"), "{error}");
    let dials = seen["dials"].as_u64();
    eventually("one more dial", || row()["dials"].as_u64() > dials);

    await_punctual_dial(&nodes[2], 0, &hole);
    nothing_alarming(&nodes);

    network.heal();
    // n3 believes that n1 is alive, so it waits at most 10 s between two dials of n1. One dial may
    // have begun before the network was repaired.
    meshed(&nodes, Duration::from_secs(10) + DIAL + REJOIN);
    one_connection_per_pair(&nodes);
    nothing_alarming(&nodes);
}

#[test]
fn the_only_seed_being_a_hole_makes_a_node_ready_after_one_dial() {
    let Some(network) = Network::new("alone", 2) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "netns-alone");
    network.cut(&[1], &[2]);
    let hole = quic(1);
    let mut node = network
        .node(&site, 2, &["--seed", &hole])
        .filter("debug,quiche=warn");

    // A node that dials the silent seed must still stop quickly.
    node.start();
    let asked = Instant::now();
    node.signal(Signal::TERM);
    let status = node.ended(TIMEOUT);
    let took = asked.elapsed();
    assert_eq!(status.code(), Some(0), "{status}");
    assert!(took < DIAL / 2, "the hole delayed its end: {took:?}");
    let lines_before = node.log().len();

    let started = Instant::now();
    node.start();
    let bound = started.elapsed();
    assert!(bound < DIAL / 2, "the hole delayed its start: {bound:?}");
    let conns = node.conns();
    assert_eq!(conns.len(), 1, "{conns:?}");
    assert_eq!(conns[0]["state"], "handshaking");
    assert_eq!(conns[0]["peer"], Value::Null, "its name is not known yet");
    assert_eq!(conns[0]["addr"], hole);
    assert_eq!(node.exit_code(&["wait", "--ready", "--timeout", "30s"]), 0);
    assert_eq!(node.status()["ready"], true);
    let dials = || failed_dials(&node, lines_before, &hole);
    eventually("a second dial fails", || dials().len() >= 2);
    let log = node.log().split_off(lines_before);
    let ready = log.iter().position(|line| line["msg"] == "ready").unwrap();
    let failures = log[..ready]
        .iter()
        .filter(|line| line["msg"] == "seed not reached");
    assert_eq!(failures.count(), 1, "{log:#?}");
    await_punctual_dial(&node, lines_before, &hole);

    // The node dials its only seed again after a random time. The maximum of this time doubles with
    // each attempt. A busy machine may be late, but not by 400 ms each time.
    eventually("a dial follows its backoff", || {
        dials()
            .windows(2)
            .take(3)
            .enumerate()
            .any(|(number, pair)| {
                let pause = pair[1]
                    .start
                    .duration_since(pair[0].end)
                    .unwrap_or_default();
                pause <= Duration::from_millis((100 << number) + 400)
            })
    });
    network.heal();
    let mut seed = network.node(&site, 1, &[]);
    seed.start();
    // The time between two dials can have grown to 10 s, and one dial may already have begun.
    node.wait(2, 1, Duration::from_secs(10) + DIAL + REJOIN);
    nothing_alarming(&[node, seed]);
}

#[test]
fn a_killed_node_comes_back_with_the_same_and_with_another_address() {
    let Some(network) = Network::new("rejoin", 3) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "netns-rejoin");
    let mut nodes = network.three(&site);

    // Restarts n3 three times: immediately, after the others have declared it dead, and with a new
    // address.
    nodes[2].kill();
    let killed = Instant::now();
    nodes[2].start();
    rejoined(&nodes, REJOIN.saturating_sub(killed.elapsed()));

    nodes[2].kill();
    for node in &nodes[..2] {
        // If the first restart was slow, this is the second death.
        eventually("n3 is dead", || node.status_of("n3") == "dead");
    }
    let started = Instant::now();
    nodes[2].start();
    rejoined(&nodes, REJOIN.saturating_sub(started.elapsed()));

    nodes[2].kill();
    network.remove_address("n3", &address(3));
    network.address("n3", &address(33));
    nodes[2].bind(&format!("{}:{PORT}", address(33)));
    let started = Instant::now();
    nodes[2].start();
    rejoined(&nodes, REJOIN.saturating_sub(started.elapsed()));
    for node in &nodes[..2] {
        assert_eq!(node.member("n3")["quic_addr"], format!("10.77.0.33:{PORT}"));
        let dials = node.conns();
        let row = dials.iter().find(|row| row["peer"] == "n3").unwrap();
        let addr = row["addr"].as_str().unwrap();
        assert!(addr.starts_with("10.77.0.33:"), "{row}");
    }
    nothing_alarming(&nodes);
    calm(&nodes, |_, peer| if peer == "n3" { 3 } else { 0 });
}

/// Waits until n3 is back and exchanges requests with both others in both directions.
fn rejoined(nodes: &[Node<'_>; 3], limit: Duration) {
    let started = Instant::now();
    let left = || limit.saturating_sub(started.elapsed());
    let [n1, n2, n3] = nodes;
    n3.wait(3, 2, left());
    for node in [n1, n2] {
        within(left(), "requests both ways", || {
            node.asks("n3") && n3.asks(&node.name)
        });
    }
    meshed(nodes, left());
    one_connection_per_pair(nodes);
}

#[test]
fn a_host_joins_with_a_token_although_each_lookup_of_its_seed_takes_seconds() {
    let Some(network) = Network::new("slow-names", 2) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "netns-slow-names");
    let mut issuer = network.node(&site, 1, &["--ca", "ca"]);
    issuer.start();
    site.done(&[
        "token", "create", "--ca", "ca", "--node", "n2", "--out", "token",
    ]);

    // The name server is silent, and the hosts file answers after its timeout.
    let silence = "add table inet dns; add chain inet dns in { type filter hook input priority 0; }; \
                   add rule inet dns in udp dport 53 drop";
    ip(&["netns", "exec", &network.namespace("n1"), "nft", silence]);
    let server = address(1);
    let resolver = format!("nameserver {server}\noptions timeout:6 attempts:1\n");
    fs::write(site.path("resolv.conf"), resolver).unwrap();
    fs::write(site.path("nsswitch.conf"), "hosts: dns files\n").unwrap();
    fs::write(site.path("hosts"), format!("{server} nodes.shop.test\n")).unwrap();
    let mount = "for file in resolv.conf nsswitch.conf hosts; do mount --bind $file /etc/$file || exit; done; \
                 exec \"$0\" \"$@\"";

    fs::create_dir(site.path("n2")).unwrap();
    let seed = format!("nodes.shop.test:{PORT}");
    let namespace = network.namespace("n2");
    let mut joiner = network
        .node(&site, 2, &["--token-file", "token", "--seed", &seed])
        .within(&["ip", "netns", "exec", &namespace, "sh", "-c", mount]);
    joiner.spawn();
    issuer.wait(2, 1, 2 * TIMEOUT);
}
