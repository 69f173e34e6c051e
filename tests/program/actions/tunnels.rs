//! Runs the recipes of `docs/ACTIONS.md` that use streams, as they are printed.

use std::{fs, process::Command};

use crate::{
    actions::{
        recipes::{blocks, output_of, typed, write_program},
        running::cluster,
    },
    netns::{Network, quic},
};
use kit::{
    namespaces::ip,
    processes::{Node, Running, Site, Sshd},
    tools::find,
    wait::eventually,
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

/// Puts the host `edge` behind `n2`, which translates its address, and lets nothing in unasked.
fn add_host_behind_nat(network: &mut Network) -> String {
    let edge = network.add("edge");
    let router = format!(
        "ip link add inner type veth peer name eth0 netns {edge}
         ip address add 172.17.0.1/24 dev inner
         ip link set inner up
         echo 1 > /proc/sys/net/ipv4/ip_forward
         nft 'add table ip nat
              add chain ip nat out {{ type nat hook postrouting priority 100; }}
              add rule ip nat out oif eth0 masquerade random
              add chain ip nat through {{ type filter hook forward priority 0; }}
              add rule ip nat through iif eth0 ct state new drop'"
    );
    ip(&[
        "netns",
        "exec",
        &network.namespace("n2"),
        "sh",
        "-ec",
        &router,
    ]);

    network.address("edge", "172.17.0.2");
    let host = "ip link set lo up; ip link set eth0 up; ip route add default via 172.17.0.1";
    ip(&["netns", "exec", &edge, "sh", "-ec", host]);
    edge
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
    let edge_host = add_host_behind_nat(&mut network);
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
    let accept = format!("ip netns exec {edge_host} {accept}");
    let accept = Running::start(typed(&site, &edge, &accept)).ready();

    let keys = fs::read_to_string(&sshd.client_config).unwrap();
    fs::write(&sshd.client_config, keys + &config).unwrap();
    let wrapper = format!(
        "#!/bin/sh\nexec ip netns exec {ops_host} '{}' -F '{}' \"$@\"\n",
        ssh.display(),
        sshd.client_config.display()
    );
    write_program(&site.path("bin/ssh"), &wrapper);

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
