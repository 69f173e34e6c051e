//! Runs clusters on hosts with several addresses, two networks, NAT and IPv6, in network
//! namespaces.
//!
//! If `KIT_EARLIER_PROGRAM` names the program of an earlier release, each test that calls [`form`]
//! starts its cluster with that program, and then upgrades one node after the other.

use std::{env, fs, os::fd::AsFd as _, thread, time::Duration};

use nodosum::{App, Identity, NodeId, ProblemKind, Ready};
use rustix::{
    process::Signal,
    thread::{LinkNameSpaceType, move_into_link_name_space},
};
use serde_json::Value;

use crate::netns::{Network, PORT, address, everybody_answers, quic};
use kit::{
    namespaces::ip,
    processes::{Node, Site, meshed, nothing_alarming, one_connection_per_pair},
    wait::{TIMEOUT, eventually, for_a_while},
};

const ALL_IPV4: &str = "0.0.0.0:7946";
const ALL: &str = "[::]:7946";

/// The log then has a line for each dial.
const WITH_DIALS: &str = "info,mesh=debug";

impl Network {
    fn run(&self, host: &str, script: &str) {
        ip(&["netns", "exec", &self.namespace(host), "sh", "-ec", script]);
    }

    /// Calls `start` on `host`. A node that it starts stays there.
    fn on_host<T: Send>(&self, host: &str, start: impl FnOnce() -> T + Send) -> T {
        let host = fs::File::open(format!("/run/netns/{}", self.namespace(host))).unwrap();
        thread::scope(|scope| {
            let entered = scope.spawn(|| {
                move_into_link_name_space(host.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
                start()
            });
            entered.join().unwrap()
        })
    }

    /// Applies an nft rule to all that arrives at `host`.
    fn filter(&self, host: &str, rule: &str) {
        let chain = "add chain ip wall in { type filter hook input priority 0; }";
        let script = format!("nft 'add table ip wall; {chain}; add rule ip wall in {rule}'");
        self.run(host, &script);
    }

    /// Gives the hosts the addresses `fd77::1` and so on.
    fn with_ipv6(test: &str, count: u8) -> Option<Self> {
        if !fs::exists("/proc/sys/net/ipv6").unwrap() {
            kit::skip("this system has no IPv6");
            return None;
        }

        let network = Self::new(test, count)?;
        for number in 1..=count {
            let script = format!(
                "echo 0 > /proc/sys/net/ipv6/conf/eth0/disable_ipv6
                 ip address add fd77::{number}/64 dev eth0 nodad"
            );
            network.run(&format!("n{number}"), &script);
        }
        Some(network)
    }

    /// Prepares a node with this seed that does not measure distances. On a busy host, a late
    /// measurement would replace its connection too.
    fn joiner<'site>(&self, site: &'site Site, number: u8, seed: &str) -> Node<'site> {
        let host = self.namespace(&format!("n{number}"));
        self.node(site, number, &["--seed", seed]).within(&[
            "ip",
            "netns",
            "exec",
            &host,
            "env",
            "NODOSUM_WITHOUT=bbr",
        ])
    }

    /// Puts the host `box` with the address 172.17.0.2 behind NAT on `n2`, which forwards `port`
    /// and the next one to it.
    fn add_box<'site>(&mut self, site: &'site Site, port: u16) -> Node<'site> {
        let inner = self.add("box");
        let gossip = port + 1;
        let script = format!(
            "ip link add inner type veth peer name eth0 netns {inner}
             ip address add 172.17.0.1/24 dev inner
             ip link set inner up
             echo 1 > /proc/sys/net/ipv4/ip_forward
             nft 'add table ip nat
                  add chain ip nat out {{ type nat hook postrouting priority 100; }}
                  add rule ip nat out oif eth0 masquerade
                  add chain ip nat in {{ type nat hook prerouting priority -100; }}
                  add rule ip nat in iif eth0 udp dport {port} dnat to 172.17.0.2:7946
                  add rule ip nat in iif eth0 udp dport {gossip} dnat to 172.17.0.2:7947'"
        );
        self.run("n2", &script);

        self.address("box", "172.17.0.2");
        let script = "ip link set lo up; ip link set eth0 up; ip route add default via 172.17.0.1";
        self.run("box", script);
        site.node("box").within(&["ip", "netns", "exec", &inner])
    }
}

/// Starts the nodes, and calls `check` for each mix of releases.
fn form(nodes: &mut [Node<'_>], check: impl Fn(&[Node<'_>])) {
    let earlier = env::var("KIT_EARLIER_PROGRAM").ok();
    for node in nodes.iter_mut() {
        node.set_program(earlier.as_deref().unwrap_or(crate::PROGRAM.path));
        node.start();
    }
    check(nodes);
    if earlier.is_none() {
        return;
    }

    for index in 0..nodes.len() {
        let node = &mut nodes[index];
        node.signal(Signal::TERM);
        node.ended(TIMEOUT);
        node.set_program(crate::PROGRAM.path);
        node.start();
        check(nodes);
    }
}

fn builder(site: &Site, name: &str) -> nodosum::Builder {
    site.certify(name);
    nodosum::Node::builder(Identity::from_dir(site.path(name)).unwrap())
}

fn all_work_together(nodes: &[Node<'_>]) {
    meshed(nodes, TIMEOUT);
    one_connection_per_pair(nodes);
    everybody_answers(nodes);
}

/// Returns the row of the established connection to `peer`, or `null` unless there is exactly one.
fn link(node: &Node<'_>, peer: &str) -> Value {
    let mut rows = node.conns();
    rows.retain(|row| row["peer"] == peer && row["state"] == "established");
    match &rows[..] {
        [row] => row.clone(),
        _ => Value::Null,
    }
}

/// Waits until the connection to `peer` is older than a detour can get.
fn await_old_link(node: &Node<'_>, peer: &str) {
    eventually("the connection outlives the time of replacement", || {
        link(node, peer)["up_seconds"].as_f64() > Some(5.0)
    });
}

fn lines(node: &Node<'_>, beginning: &str) -> Vec<Value> {
    let mut lines = node.log();
    lines.retain(|line| line["msg"].as_str().unwrap().starts_with(beginning));
    lines
}

#[test]
fn hosts_that_admit_only_the_bound_addresses_form_a_cluster_also_with_a_token() {
    let Some(network) = Network::new("admit", 2) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "addresses-admit");
    for number in [1, 2] {
        let host = format!("n{number}");
        network.address(&host, &address(100 + number));
        network.filter(&host, "ip saddr 10.77.0.1-10.77.0.99 drop");
    }

    let mut issuer = network.node(&site, 1, &["--ca", "ca"]);
    issuer.bind(&quic(101));
    issuer.start();
    site.done(&[
        "token", "create", "--ca", "ca", "--node", "n2", "--out", "token",
    ]);
    fs::create_dir(site.path("n2")).unwrap();
    let mut joiner = network.node(&site, 2, &["--token-file", "token", "--seed", &quic(101)]);
    joiner.bind(&quic(102));
    joiner.start();

    let host = network.namespace("n2");
    let mut doctor = joiner.command_within(
        &["ip", "netns", "exec", &host],
        &["doctor", "--seed", &quic(101)],
    );
    let findings = String::from_utf8(doctor.output().unwrap().stdout).unwrap();
    assert!(findings.contains("the path carries"), "{findings}");

    all_work_together(&[issuer, joiner]);
}

#[test]
fn a_peer_that_rejects_the_bound_address_is_joined_at_the_first_try() {
    let Some(network) = Network::new("reject", 2) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "addresses-reject");
    network.address("n2", &address(102));
    network.filter("n1", "ip saddr 10.77.0.102 udp dport 7946 reject");

    let mut nodes = [network.node(&site, 1, &[]), network.node(&site, 2, &[])];
    nodes[1].bind(&quic(102));
    form(&mut nodes, |nodes| {
        nodes[1].text(&["join", &quic(1)]);
        all_work_together(nodes);
    });
}

#[test]
fn a_host_on_two_networks_reaches_the_peer_that_has_no_route_to_its_bound_address() {
    let Some(network) = Network::new("two", 3) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "addresses-two");
    network.address("n1", "10.88.0.1");
    network.remove_address("n3", &address(3));
    network.address("n3", "10.88.0.3");

    let far = format!("10.88.0.3:{PORT}");
    let mut nodes = [1, 2, 3].map(|number| network.node(&site, number, &[]));
    nodes[2].bind(&far);
    let reaches_both = |nodes: &[Node<'_>]| {
        for peer in &nodes[1..] {
            eventually("requests both ways", || {
                nodes[0].asks(&peer.name) && peer.asks("n1")
            });
        }
    };
    form(&mut nodes, |nodes| {
        // Each of these fails if its first dial does.
        nodes[0].text(&["join", &quic(2)]);
        nodes[0].text(&["join", &far]);
        reaches_both(nodes);
    });

    nodes[2].kill();
    nodes[2].start();
    reaches_both(&nodes);
}

#[test]
fn a_node_whose_bound_address_is_gone_dials_from_the_new_one() {
    let Some(network) = Network::new("lease", 2) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "addresses-lease");
    let mut nodes = [network.node(&site, 1, &[]), network.node(&site, 2, &[])];
    form(&mut nodes, |nodes| {
        network.remove_address("n2", &address(2));
        network.address("n2", &address(102));
        eventually("it joins", || nodes[1].exit_code(&["join", &quic(1)]) == 0);
        eventually("requests both ways", || {
            nodes[0].asks("n2") && nodes[1].asks("n1")
        });

        network.remove_address("n2", &address(102));
        network.address("n2", &address(2));
    });
}

#[test]
fn a_node_behind_nat_is_reached_at_the_address_that_it_advertises() {
    let Some(mut network) = Network::new("nat", 3) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "addresses-nat");
    let mut boxed = network.add_box(&site, PORT);
    // The system would dial from another address than that of `bind`.
    network.address("box", "172.17.0.3");
    network.run(
        "box",
        "ip route change default via 172.17.0.1 src 172.17.0.3",
    );
    boxed.bind("172.17.0.2:7946");
    boxed.add_flags(&["--advertise", &quic(2), "--seed", &quic(1)]);

    let mut nodes = [
        network.node(&site, 1, &[]),
        boxed,
        network.node(&site, 3, &["--seed", &quic(2)]),
    ];
    form(&mut nodes, all_work_together);
}

#[test]
fn a_guest_behind_nat_needs_no_address_and_no_open_port() {
    let Some(mut network) = Network::new("guest", 3) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "addresses-guest");
    // The guest does not use the forwarded ports.
    network.add_box(&site, PORT);
    let mut servers = [
        network.node(&site, 1, &[]),
        network.node(&site, 3, &["--seed", &quic(1)]),
    ];
    for server in &mut servers {
        server.start();
    }

    let identity = Identity::from_dir(site.path("box")).unwrap();
    let builder = nodosum::Node::builder(identity).guest().seed(quic(1));
    let echo = builder.register("echo").unwrap();
    echo.on_request(1, |request| Ok(request.payload.clone()))
        .unwrap();
    let guest = network.on_host("box", || builder.start().unwrap());
    guest.wait_ready(Ready::Members(2), TIMEOUT).unwrap();
    guest.wait_ready(Ready::FullMesh, TIMEOUT).unwrap();

    for server in &servers {
        let name = NodeId::new(&server.name).unwrap();
        assert_eq!(echo.request(&name, "hi", TIMEOUT).unwrap(), b"hi");
        assert!(server.asks("box"));
        server.await_no_problems();
    }
    guest.state().wait_synced(TIMEOUT).unwrap();
    for problem in guest.problems() {
        assert_eq!(problem.kind, ProblemKind::SchedulingLag, "{problem}");
    }
}

#[test]
fn a_connection_to_a_published_port_stays_if_the_advertised_address_is_out_of_reach() {
    let Some(mut network) = Network::new("published", 2) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "addresses-published");
    let mut boxed = network.add_box(&site, 17_946);
    boxed.bind(ALL_IPV4);
    let published = format!("{}:17946", address(2));
    let mut nodes = [boxed, network.node(&site, 1, &["--seed", &published])];
    form(&mut nodes, all_work_together);

    let disconnects = nodes[1].events_about("disconnected", "box");
    await_old_link(&nodes[1], "box");
    assert_eq!(nodes[1].member("box")["quic_addr"], "172.17.0.2:7946");
    assert_eq!(link(&nodes[1], "box")["addr"], published);
    assert_eq!(nodes[1].events_about("disconnected", "box"), disconnects);
    all_work_together(&nodes);
}

#[test]
fn a_connection_to_a_virtual_seed_is_replaced_without_a_disconnect() {
    let Some(network) = Network::new("virtual", 3) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "addresses-virtual");
    network.address("n2", &address(100));

    // The lower name chooses among two connections, so there is a joiner on each side of the seed's
    // name.
    let mut nodes = [
        network.node(&site, 2, &["--advertise", &quic(2)]),
        network.joiner(&site, 1, &quic(100)),
        network.joiner(&site, 3, &quic(100)),
    ];
    nodes[0].bind(ALL_IPV4);
    form(&mut nodes, all_work_together);

    for joiner in &nodes[1..3] {
        eventually("the connection avoids the virtual address", || {
            let addr = link(joiner, "n2")["addr"].clone();
            addr.as_str().is_some_and(|it| it.starts_with("10.77.0.2:"))
        });
        assert_eq!(joiner.events_about("disconnected", "n2"), [] as [Value; 0]);
    }
    one_connection_per_pair(&nodes);
    network.remove_address("n2", &address(100));
    everybody_answers(&nodes);
}

/// Returns an application that takes everything. It echoes requests, and needs two checks of a
/// detour for `slow`.
fn sink(node: &nodosum::Node) -> App {
    let app = node.register("sink").unwrap();
    app.on_message(1, drop).unwrap();
    app.on_stream(1, |_| Ok(())).unwrap();
    app.on_request(1, |request| {
        if request.payload == b"slow" {
            for_a_while(Duration::from_secs(9));
        }
        Ok(request.payload.to_vec())
    })
    .unwrap();
    app
}

/// Checks that a detour stays while the joiner or the seed keeps making `call`, and goes
/// afterwards.
fn detour_stays_during(test: &str, call: impl Fn(&App, &NodeId)) {
    let Some(network) = Network::new(test, 2) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, &format!("addresses-{test}"));
    network.address("n1", &address(100));
    let seed = builder(&site, "seed")
        .bind(ALL_IPV4.parse().unwrap())
        .advertise(quic(1).parse().unwrap())
        .voters(["seed"])
        .lease_time(Duration::from_secs(3));
    let seed = network.on_host("n1", || seed.start().unwrap());
    let at_seed = sink(&seed);

    let mut joins = 0;
    for is_seed_calling in [true, false] {
        // On a busy host, a late measurement of the distance replaces the connection too, but not
        // at each join.
        eventually("the detour stays while it is used", || {
            joins += 1;
            let joiner = builder(&site, &format!("joiner{joins}"))
                .bind(format!("{}:0", address(2)).parse().unwrap())
                .seed(quic(100))
                .voters(["seed"])
                .lease_time(Duration::from_secs(3));
            let joiner = network.on_host("n2", || joiner.start().unwrap());
            let at_joiner = sink(&joiner);
            joiner.wait_ready(Ready::Peers(1), TIMEOUT).unwrap();
            // The traffic of the library itself must not hold the detour.
            let _campaign = joiner.campaign(joiner.id().as_str()).unwrap();

            let has_moved = || {
                let peers = joiner.peers();
                let mut seeds = peers.iter().filter(|peer| peer.node == *seed.id());
                seeds.any(|peer| peer.addr.to_string() != quic(100))
            };
            let is_old = || {
                let mut rows = joiner.connections().into_iter();
                rows.any(|row| row.up > Some(Duration::from_secs(5)))
            };
            eventually("the detour is replaced, or has outlived its check", || {
                if is_seed_calling {
                    call(&at_seed, joiner.id());
                } else {
                    call(&at_joiner, seed.id());
                }
                has_moved() || is_old()
            });

            let has_stayed = !has_moved();
            eventually("the unused detour is replaced", has_moved);
            has_stayed
        });
    }
}

#[test]
fn a_connection_to_a_virtual_seed_stays_while_it_carries_messages() {
    detour_stays_during("sends", |app, to| drop(app.send(to, "x", TIMEOUT)));
}

#[test]
fn a_connection_to_a_virtual_seed_stays_while_it_carries_large_requests() {
    let payload = vec![0; 100_000];
    detour_stays_during("asks", |app, to| drop(app.request(to, &payload, TIMEOUT)));
}

#[test]
fn a_connection_to_a_virtual_seed_stays_while_a_request_is_open() {
    detour_stays_during("waits", |app, to| drop(app.request(to, "slow", TIMEOUT)));
}

#[test]
fn a_connection_to_a_virtual_seed_stays_while_it_carries_short_streams() {
    detour_stays_during("opens", |app, to| drop(app.open_stream(to, TIMEOUT)));
}

#[test]
fn a_connection_to_a_virtual_seed_stays_while_it_carries_datagrams() {
    detour_stays_during("grams", |app, to| drop(app.send_datagram(to, b"x")));
}

#[test]
fn an_ordinary_join_from_a_second_address_dials_once() {
    let Some(network) = Network::new("once", 2) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "addresses-once");
    network.address("n2", &address(102));
    let mut seed = network.node(&site, 1, &[]);
    seed.start();

    // A busy host can answer so late that a second attempt is right, but not at each join.
    eventually("a join takes one dial", || {
        let mut joiner = network.joiner(&site, 2, &quic(1)).filter(WITH_DIALS);
        joiner.bind(&quic(102));
        let earlier_dials = lines(&joiner, "dialling").len();
        joiner.start();
        await_old_link(&joiner, "n1");
        lines(&joiner, "dialling").len() == earlier_dials + 1
    });
}

#[test]
fn a_node_keeps_the_connection_that_holds_it_on_the_network_of_its_seed() {
    let Some(network) = Network::new("stay", 2) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "addresses-stay");
    network.address("n1", "10.88.0.1");
    network.address("n2", "10.88.0.2");

    let mut nodes = [
        network.node(&site, 1, &["--advertise", &quic(1)]),
        network.joiner(&site, 2, "10.88.0.1:7946"),
    ];
    for node in &mut nodes {
        node.bind(ALL_IPV4);
        node.start();
    }
    await_old_link(&nodes[1], "n1");
    assert_eq!(link(&nodes[1], "n1")["addr"], "10.88.0.1:7946");
    assert_eq!(nodes[0].member("n2")["quic_addr"], "10.88.0.2:7946");
}

#[test]
fn nodes_on_either_or_both_ip_versions_join_a_seed_that_has_both() {
    let Some(network) = Network::with_ipv6("dual", 3) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "addresses-dual");
    let mut nodes = [
        network.node(&site, 1, &["--advertise", &quic(1)]),
        network.node(&site, 2, &["--seed", "[fd77::1]:7946"]),
        network.node(&site, 3, &["--seed", &quic(1)]),
    ];
    nodes[0].bind(ALL);
    nodes[2].bind(ALL);
    form(&mut nodes, all_work_together);
}

#[test]
fn a_node_on_ipv4_that_joins_over_ipv6_with_a_scope_id_advertises_ipv4() {
    let Some(network) = Network::with_ipv6("family", 2) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "addresses-family");
    let mut nodes = [
        network.node(&site, 1, &["--advertise", &quic(1)]),
        network.node(&site, 2, &["--seed", "[fd77::1%2]:7946"]),
    ];
    nodes[0].bind(ALL);
    nodes[1].bind(ALL_IPV4);
    for node in &mut nodes {
        node.start();
    }

    all_work_together(&nodes);
    assert_eq!(nodes[0].member("n2")["quic_addr"], quic(2));
    nothing_alarming(&nodes);
}

#[test]
fn a_node_on_ipv4_in_a_cluster_on_ipv6_joins_and_names_the_remedy() {
    let Some(network) = Network::with_ipv6("only6", 3) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "addresses-only6");
    // n2 has no IPv4 address to guess, and n3 has a useless one.
    network.remove_address("n1", &address(1));
    network.remove_address("n2", &address(2));

    let mut seed = network.node(&site, 1, &["--profile", "local"]);
    seed.bind("[fd77::1]:7946");
    seed.start();
    for number in [2, 3] {
        let flags = ["--profile", "local", "--seed", "[fd77::1]:7946"];
        let mut node = network.node(&site, number, &flags);
        node.bind(ALL_IPV4);
        node.start();

        eventually("the remedy is named", || {
            let warnings = lines(&node, "others cannot reach this node");
            warnings
                .iter()
                .any(|line| line["mend"].as_str().unwrap().contains("[::]"))
        });
        eventually("requests both ways", || {
            node.asks("n1") && seed.asks(&node.name)
        });
        node.signal(Signal::TERM);
        node.ended(TIMEOUT);
    }
}

#[test]
fn a_program_that_forgets_bind_is_told_so_only_if_others_are_on_another_host() {
    let Some(network) = Network::new("forget", 2) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "addresses-forget");
    let mut other = network.node(&site, 1, &[]);
    other.start();

    let neighbour = builder(&site, "neighbour");
    let forgetful = builder(&site, "forgetful");
    let (_neighbour, node) = network.on_host("n2", || {
        let neighbour = neighbour.bind(quic(2).parse().unwrap()).start().unwrap();
        (neighbour, forgetful.seed(quic(2)).start().unwrap())
    });
    let problem = || {
        let mut problems = node.problems().into_iter();
        problems.find(|it| it.kind == ProblemKind::AddressUnreachable)
    };

    node.wait_ready(Ready::Peers(1), TIMEOUT).unwrap();
    assert_eq!(problem(), None);

    node.join_cluster(&[quic(1)], TIMEOUT).unwrap();
    eventually("the problem is found", || problem().is_some());
    let problem = problem().unwrap();
    assert!(problem.message.contains("127.0.0.1"), "{problem}");
    assert!(problem.remedy.contains("Builder::bind"), "{problem:?}");
}

#[test]
fn a_cluster_on_loopback_is_unreachable_for_a_configured_seed_but_not_for_a_mistyped_join() {
    let Some(network) = Network::new("mistyped", 1) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "addresses-mistyped");
    let node = builder(&site, "n1");
    let node = network.on_host("n1", || node.start().unwrap());

    // No route leads to these addresses. The problem names the first one that counts.
    let (mistyped, configured) = ("192.0.2.1:7946", "192.0.2.2:7946");
    node.join_cluster(&[mistyped], TIMEOUT).unwrap_err();
    node.edit_seeds(vec![configured.to_owned()], Vec::new())
        .unwrap();

    let problem = || {
        let mut problems = node.problems().into_iter();
        problems.find(|it| it.kind == ProblemKind::AddressUnreachable)
    };
    eventually("the problem is found", || problem().is_some());
    let problem = problem().unwrap();
    assert!(problem.message.contains(configured), "{problem}");
}

#[test]
fn a_node_with_the_name_of_its_seed_says_so_and_one_that_is_its_own_seed_does_not() {
    let site = Site::new(crate::PROGRAM, "addresses-name");
    let mut first = site.node("n1");
    first.start();
    first.client(&["join", &first.quic]);
    let seeds = &first.status()["seeds"];
    assert_eq!(seeds[0]["last_error"], "is this node itself");
    nothing_alarming(std::slice::from_ref(&first));

    let flags = ["--tls-dir", "n1", "--seed", &first.quic];
    let mut second = site.node_without_certificate("copy").flags(&flags);
    second.spawn();
    eventually("the log names the cause", || {
        !lines(&second, "two processes use one node name").is_empty()
    });
    eventually("the doctor names the remedy", || {
        let doctor = second.client(&["doctor"]).stdout;
        String::from_utf8_lossy(&doctor).contains("hint: give each node its own name")
    });
}
