//! Runs the recipes of `docs/ACTIONS.md` that use streams, as they are printed, also from a
//! guest to a guest.

use std::{fs, io::Write as _, path::Path, process::Command, time::Duration};

use crate::{
    actions::{
        ports::{Tunnel, assert_reset, pass_byte},
        recipes::{blocks, output_of, typed, write_program},
        running::{GATE, await_exit_of, await_file, cluster, error_of, open_gate, with_input},
    },
    netns::{Network, quic},
};
use kit::{
    namespaces::ip,
    processes::{Node, Running, Site, Sshd},
    tools::find,
    wait::{eventually, for_a_while},
};

/// Prepares a line that may be a pipeline.
fn pipeline(site: &Site, node: &Node<'_>, line: &str) -> Command {
    let mut command = typed(site, node, "bash -o pipefail -c \"$LINE\"");
    command.env("LINE", line);
    command
}

/// Fills the directory `logs` with more than a request could carry.
fn write_logs(site: &Site) -> Vec<u8> {
    let log: Vec<u8> = (0..251).cycle().take(17 << 20).collect();
    site.create_dir("logs");
    fs::write(site.path("logs/big"), &log).unwrap();
    log
}

#[test]
fn the_recipe_for_a_file_stores_it_whole() {
    let site = Site::new(crate::PROGRAM, "recipe-file");
    let [n1, n2] = cluster(&site, ["n1", "n2"]);
    let [accept, send] = blocks(&site, "Send a file");
    let log = write_logs(&site);

    let _accept = Running::start(typed(&site, &n1, &accept)).ready();
    output_of(pipeline(
        &site,
        &n2,
        &send.replace("/var/log/app.log", "logs/big"),
    ));

    assert!(fs::read(site.path("n2.copy")).unwrap() == log);

    let has_part = || {
        let mut files = fs::read_dir(site.path("")).unwrap();
        files.any(|it| {
            it.unwrap()
                .file_name()
                .to_string_lossy()
                .starts_with("part.")
        })
    };
    let cut = Running::job(n2.command(&["stream", "--to", "n1", "--app", "logs"]));
    eventually("the upload begins", has_part);
    drop(cut);
    eventually("its part is removed", || !has_part());
    assert!(fs::read(site.path("n2.copy")).unwrap() == log);
}

/// Puts the host `name` behind `router`, which translates its address, and lets nothing in unasked.
pub(crate) fn add_host_behind_nat(network: &mut Network, name: &str, router: &str) -> String {
    let host = network.add(name);
    let script = format!(
        "ip link add inner type veth peer name eth0 netns {host}
         ip address add 172.17.0.1/24 dev inner
         ip link set inner up
         echo 1 > /proc/sys/net/ipv4/ip_forward
         nft 'add table ip nat
              add chain ip nat out {{ type nat hook postrouting priority 100; }}
              add rule ip nat out oif eth0 meta l4proto udp masquerade to :20000-29999 random
              add chain ip nat through {{ type filter hook forward priority 0; }}
              add rule ip nat through iif eth0 ct state new drop'"
    );
    run_in(&network.namespace(router), &script);

    network.address(name, "172.17.0.2");
    run_in(
        &host,
        "ip link set lo up; ip link set eth0 up; ip route add default via 172.17.0.1",
    );
    host
}

/// Restarts routers of [`add_host_behind_nat`]. They forget their mappings, and use other ports
/// afterwards.
fn restart_routers(network: &Network, routers: &[&str], outage: Duration) {
    let down = "ip link set eth0 down
         nft 'flush chain ip nat out
              add rule ip nat out oif eth0 meta l4proto udp masquerade to :30000-39999 random
              add chain ip nat old { type filter hook prerouting priority -300; }
              add rule ip nat old iif eth0 udp dport 20000-29999 drop'";
    for router in routers {
        run_in(&network.namespace(router), down);
    }
    for_a_while(outage);
    for router in routers {
        run_in(&network.namespace(router), "ip link set eth0 up");
    }
}

fn run_in(namespace: &str, script: &str) {
    ip(&["netns", "exec", namespace, "sh", "-ec", script]);
}

/// Makes `ssh` in the site run in `namespace`, with the keys of `sshd` and this configuration.
fn install_ssh(site: &Site, ssh: &Path, sshd: &Sshd, namespace: &str, config: &str) {
    let keys = fs::read_to_string(&sshd.client_config).unwrap();
    fs::write(&sshd.client_config, keys + config).unwrap();
    let wrapper = format!(
        "#!/bin/sh\nexec ip netns exec {namespace} '{}' -F '{}' \"$@\"\n",
        ssh.display(),
        sshd.client_config.display()
    );
    write_program(&site.path("bin/ssh"), &wrapper);
}

#[test]
fn ssh_and_rsync_reach_a_guest_behind_a_nat() {
    let (Some(ssh), Some(_)) = (find("ssh"), find("rsync")) else {
        return;
    };
    let Some(mut network) = Network::new("tunnel", 2) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "recipe-ssh");
    let edge_host = add_host_behind_nat(&mut network, "edge", "n2");
    let Some(sshd) = Sshd::start(&site, &edge_host, "127.0.0.1") else {
        return;
    };

    let ops_host = network.namespace("n1");
    let mut ops = site
        .node("ops-1")
        .within(&["ip", "netns", "exec", &ops_host]);
    ops.bind(&quic(1));
    ops.start();
    let mut edge = site
        .node("edge-7")
        .flags(&["--role", "guest", "--seed", &quic(1)])
        .within(&["ip", "netns", "exec", &edge_host]);
    edge.bind("172.17.0.2:7946");
    edge.start();

    let [accept, config, commands] = blocks(&site, "Reach a host that has no open port");
    let accept = accept.replace(" --app ", " --verbose --app ");
    let accept = format!("ip netns exec {edge_host} {accept}");
    let accept = Running::start(typed(&site, &edge, &accept)).ready();

    install_ssh(&site, &ssh, &sshd, &ops_host, &config);

    let log = write_logs(&site);
    let commands = commands.replace("/var/log/", "logs/");
    let said = output_of(pipeline(&site, &ops, &format!("set -e\n{commands}")));

    assert!(said.contains("load average"), "{said}");
    assert!(fs::read(site.path("edge-7/logs/big")).unwrap() == log);
    assert_eq!(ops.member("edge-7")["guest"], true);
    for _ in 0..2 {
        let logout = accept.await_note("stream ssh from ops-1");
        assert!(!logout.contains("warning"), "{logout}");
    }
}

/// Prepares a node with a guest certificate.
fn guest<'site>(site: &'site Site, name: &str, grants: &str, seed: &str) -> Node<'site> {
    let create = ["tls", "cert", "create", "--ca", "ca", "--guest"];
    let holder = ["--node", name, "--out", name, "--allow", grants];
    site.done(&[&create[..], &holder].concat());
    site.node(name).flags(&["--role", "guest", "--seed", seed])
}

/// Starts a member, a laptop that may reach `edge-*`, and the host `edge-7`.
fn laptop_and_host(site: &Site) -> [Node<'_>; 3] {
    let [n1] = cluster(site, ["n1"]);
    let [laptop, edge] = [
        ("ops-laptop", "call:*,reach:edge-*"),
        ("edge-7", "serve:*,call:job"),
    ]
    .map(|(name, grants)| in_contact(guest(site, name, grants, &n1.quic)));
    [n1, laptop, edge]
}

fn in_contact(mut node: Node<'_>) -> Node<'_> {
    node.start();
    node.text(&["wait", "--in-contact"]);
    node
}

#[test]
fn a_laptop_lists_and_calls_the_hosts_that_it_may_reach_under_its_own_name() {
    let site = Site::new(crate::PROGRAM, "relay-names");
    let [n1, laptop, edge] = laptop_and_host(&site);
    let _vault = in_contact(guest(&site, "vault", "serve:*", &n1.quic));
    let other = in_contact(guest(&site, "intern", "call:*,reach:*", &n1.quic));
    let args = ["accept", "--app", "job", "--from", "ops-*,n1", "--verbose"];
    let accept = Running::script(&edge, &args, "echo $NODOSUM_FROM $NODOSUM_RELAY").ready();
    laptop.text(&["wait", "--app", "job"]);

    assert_eq!(
        laptop.text(&["members", "-o", "name"]),
        "edge-7\nn1\nops-laptop\n"
    );
    assert_eq!(edge.text(&["members", "-o", "name"]), "edge-7\nn1\n");

    let to_edge = ["stream", "--app", "job", "--to", "edge-7"];
    assert_eq!(laptop.text(&to_edge), "ops-laptop n1\n");
    accept.await_note("stream job from ops-laptop through n1: ok");
    assert_eq!(laptop.text(&to_edge[..3]), "ops-laptop n1\n");
    assert_eq!(n1.text(&to_edge), "n1\n");

    // The member may call the host, but that lets nobody else in.
    let refusal = error_of(&with_input(other.command(&to_edge), b""), 1);
    assert!(refusal.contains("has no application \"job\""), "{refusal}");
    accept.await_note("refused intern");

    let stream = |from: &Node<'_>, to| from.client(&["stream", "--app", "job", "--to", to]);
    let error = error_of(&stream(&edge, "vault"), 5);
    assert!(error.contains("guests do not see each other"), "{error}");
    assert!(error.contains("reach:vault"), "{error}");
    error_of(&stream(&laptop, "edge-8"), 4);
}

#[test]
fn no_file_is_stored_and_each_socket_is_reset_if_a_node_of_a_relayed_stream_is_killed() {
    for victim in 0..3 {
        let site = Site::new(crate::PROGRAM, "relay-kill");
        let mut nodes = laptop_and_host(&site);
        let [_, laptop, edge] = &nodes;
        let store = "echo $$ > pid; cat > part; mv part whole";
        let _accept = Running::script(edge, &["accept", "--app", "job"], store).ready();
        let tunnel = Tunnel::new(laptop, edge, &[]);
        let (client, server) = tunnel.connect();
        pass_byte(&client, &server);
        pass_byte(&server, &client);
        let mut upload =
            Running::job(laptop.command(&["stream", "--app", "job", "--to", "edge-7"]));
        let input = upload.child.stdin.as_mut().unwrap();
        input.write_all(b"half\n").unwrap();
        await_file(&site, "part");

        nodes[victim].kill();
        upload.close_stdin();

        assert_ne!(upload.exit_code(), Some(0), "{victim}");
        await_exit_of(&await_file(&site, "pid"));
        assert!(!site.path("whole").exists(), "{victim}");
        assert_reset(&client);
        assert_reset(&server);
    }
}

#[test]
fn ssh_rsync_and_http_pass_between_two_nats_through_an_outage_and_a_change_of_ports() {
    let tools = ["ssh", "rsync", "curl", "python3"].map(find);
    let [Some(ssh), Some(_), Some(_), Some(_)] = tools else {
        return;
    };
    let Some(mut network) = Network::new("relay", 3) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "relay-outage");
    let edge_host = add_host_behind_nat(&mut network, "edge", "n2");
    let laptop_host = add_host_behind_nat(&mut network, "laptop", "n3");
    let Some(sshd) = Sshd::start(&site, &edge_host, "127.0.0.1") else {
        return;
    };

    let mut member = network.node(&site, 1, &[]);
    member.start();
    let [edge, laptop] = [
        ("edge-7", "serve:ssh,serve:postgres", &edge_host),
        (
            "ops-laptop",
            "call:ssh,call:postgres,reach:edge-*",
            &laptop_host,
        ),
    ]
    .map(|(name, grants, host)| {
        let mut node = guest(&site, name, grants, &quic(1)).within(&["ip", "netns", "exec", host]);
        node.bind("172.17.0.2:7946");
        in_contact(node)
    });
    let on_edge = |line: &str| {
        Running::start(typed(
            &site,
            &edge,
            &format!("ip netns exec {edge_host} {line}"),
        ))
    };
    let on_laptop = |line: &str| {
        Running::start(typed(
            &site,
            &laptop,
            &format!("ip netns exec {laptop_host} {line}"),
        ))
    };

    let log = write_logs(&site);
    let [accept_ssh, config, _] = blocks(&site, "Reach a host that has no open port");
    let [connect, listen] = blocks(&site, "Forward a port");
    install_ssh(&site, &ssh, &sshd, &laptop_host, &config);
    // The server's look-up of its own name would leave the test.
    let web = "import http.server as h, socketserver as s; \
        t = s.TCPServer(('127.0.0.1', 5432), h.SimpleHTTPRequestHandler); \
        print('up', flush=True); t.serve_forever()";
    let web = on_edge(&format!("python3 -c \"{web}\""));
    assert_eq!(web.line(), "up");
    let _commands =
        [on_edge(&accept_ssh), on_edge(&connect), on_laptop(&listen)].map(Running::ready);

    let mut programs = [
        on_laptop(&format!("ssh edge-7 'echo > begun; {GATE}; echo survived'")),
        on_laptop("rsync --inplace --bwlimit 1m edge-7:logs/big synced"),
        on_laptop("curl -fsS --limit-rate 1m -o fetched http://127.0.0.1:15432/logs/big"),
    ];
    for file in ["begun", "synced", "fetched"] {
        eventually(file, || site.path(file).exists());
    }

    restart_routers(&network, &["n2", "n3"], Duration::from_secs(20));
    open_gate(&site);

    assert_eq!(programs[0].line(), "survived");
    for file in ["synced", "fetched"] {
        eventually(file, || {
            fs::metadata(site.path(file)).unwrap().len() == log.len() as u64
        });
        assert!(fs::read(site.path(file)).unwrap() == log, "{file}");
    }
    for program in &mut programs {
        assert_eq!(program.exit_code(), Some(0));
    }
}
