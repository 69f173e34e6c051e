//! One command locks a host out, and one replaces the CA, also for hosts that are off.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
};

use rustix::process::Signal;

use super::*;
use crate::{
    actions::tunnels::add_host_behind_nat,
    netns::{Network, PORT, address},
    operating::typed_under,
};
use kit::{
    processes::Running,
    wait::{TIMEOUT, within},
};

/// The time from the return of a host until it has locked a denied member out.
const LOCKOUT: Duration = Duration::from_secs(5);

/// Returns the arguments of each command of the program in a section of the manual.
fn typed(heading: &str) -> Vec<Vec<&'static str>> {
    let blocks = typed_under(include_str!("../../../docs/IDENTITIES.md"), heading);
    let lines = blocks.into_iter().flat_map(str::lines);
    lines
        .filter_map(|line| line.split(" #").next()?.strip_prefix("nodosum "))
        .map(words)
        .collect()
}

/// Three members, of which `n1` is an issuer, and two guests behind a NAT. The host `n2` is the
/// router.
struct Fleet<'site> {
    members: [Node<'site>; 3],
    guests: [Node<'site>; 2],
}

impl<'site> Fleet<'site> {
    fn start(site: &'site Site, network: &mut Network) -> Self {
        let edge = add_host_behind_nat(network, "edge", "n2");
        for file in ["ca.pem", "ca.key"] {
            write(
                site,
                &format!("issuing/{file}"),
                read(site, &format!("ca/{file}")),
            );
        }
        let seeds = [1, 3, 4].map(|host| format!("--seed {}:{PORT}", address(host)));
        let flags = |name: &str| {
            format!(
                "--profile local --state-dir {name}.state {}",
                seeds.join(" ")
            )
        };

        let mut members =
            [1, 3, 4].map(|host| network.node(site, host, &words(&flags(&format!("n{host}")))));
        members[0].add_flags(&["--ca", "issuing"]);
        let mut guests = ["awake", "asleep"].map(|name| {
            let grants = "--guest --allow call:ingest,serve:agent";
            done(
                site,
                &format!("token create --ca ca --node {name} {grants} --out {name}.token"),
            );
            let flags = format!("{} --role guest --token-file {name}.token", flags(name));
            let mut guest = site.node_without_certificate(name).flags(&words(&flags));
            guest.bind("");
            guest.within(&["ip", "netns", "exec", &edge])
        });

        for node in members.iter_mut().chain(&mut guests) {
            node.start();
        }
        for guest in &guests {
            eventually("a guest is connected to all members", || {
                members
                    .iter()
                    .all(|member| lists(member, &guest.name) && lists(guest, &member.name))
            });
        }
        Self { members, guests }
    }
}

fn lists(node: &Node<'_>, other: &str) -> bool {
    let names = printed(&node.client(&words("members --status alive -o name")));
    names.lines().any(|name| name == other)
}

fn serve(node: &Node<'_>, app: &str) -> Running {
    Running::start(node.command(&["answer", "--app", app, "--", "echo", "done"])).ready()
}

fn calls(node: &Node<'_>, to: &str, app: &str) -> bool {
    let line = format!("request --to {to} --app {app} --timeout 10s x");
    node.client(&words(&line)).status.success()
}

/// Starts a node whose name comes from its token.
fn spawned(mut node: Node<'_>) -> Node<'_> {
    node.spawn();
    node
}

fn stop(node: &mut Node<'_>) {
    node.signal(Signal::TERM);
    node.ended(TIMEOUT);
}

#[test]
fn a_denied_member_is_locked_out_of_guests_behind_a_nat_and_of_hosts_that_were_off() {
    let Some(mut network) = Network::new("deny", 4) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "deny");
    let Fleet {
        members: [n1, n3, mut n4],
        guests: [awake, mut asleep],
    } = Fleet::start(&site, &mut network);
    let _servers = [
        serve(&n1, "ingest"),
        serve(&n3, "ingest"),
        serve(&awake, "agent"),
    ];
    eventually("n3 commands a guest", || calls(&n3, "awake", "agent"));
    let known_keys = n3.text(&words("keys list -o name"));
    stop(&mut asleep);
    n4.kill();
    eventually("n4 is dead", || n1.status_of("n4") == "dead");

    let [deny, list, lift, ..] = &typed("Locking a node out")[..] else {
        panic!("the manual lacks a command")
    };
    let said = exited(0, &n1.client(deny));
    assert!(
        said.contains("node n3 is denied on 1 member") && said.contains("return: n4"),
        "{said}"
    );
    assert!(n1.text(list).contains("node n3"));
    let keys = n1.text(&words("keys list -o name"));
    assert!(known_keys.lines().all(|key| !keys.contains(key)), "{keys}");
    within(LOCKOUT, "the guest drops n3", || !lists(&awake, "n3"));

    for node in [&mut asleep, &mut n4] {
        node.start();
        within(LOCKOUT, "a host that was off drops n3", || {
            lists(node, "n1")
                && !lists(node, "n3")
                && site.path(&format!("{}.state/orders", node.name)).exists()
        });
    }
    assert!(!calls(&n3, "awake", "agent") && !calls(&asleep, "n3", "ingest"));
    assert!(calls(&asleep, "n1", "ingest"));

    exited(0, &n1.client(lift));
    kit::wait::poll("n3 is back", || lists(&n1, "n3") && lists(&asleep, "n3"));
}

#[test]
fn a_new_ca_loses_no_request_no_denial_and_no_host_that_was_off() {
    let Some(mut network) = Network::new("succeed", 4) else {
        return;
    };
    let site = Site::new(crate::PROGRAM, "succeed");
    let Fleet {
        members: [n1, n3, mut n4],
        guests: [awake, mut asleep],
    } = Fleet::start(&site, &mut network);
    let _servers = [serve(&n3, "ingest"), serve(&awake, "agent")];
    eventually("calls work", || {
        calls(&awake, "n3", "ingest") && calls(&n1, "awake", "agent")
    });
    exited(0, &n1.client(&words("deny thief")));
    site.certify("forgotten");
    stop(&mut asleep);
    n4.kill();
    eventually("n4 is dead", || n1.status_of("n4") == "dead");

    let [replace, retire] = &typed("Replacing the CA")[..] else {
        panic!("other commands than two in the manual")
    };
    let is_done = AtomicBool::new(false);
    let mut requests = [(&awake, "n3", "ingest"), (&n1, "awake", "agent")]
        .map(|(from, to, app)| from.command(&["request", "--to", to, "--app", app, "x"]));

    thread::scope(|scope| {
        // The limit ends this thread if the other one panics.
        let caller = scope.spawn(|| {
            kit::wait::retry(4 * TIMEOUT, || {
                for request in &mut requests {
                    exited(0, &request.output().unwrap());
                }
                is_done.load(Relaxed).then_some(()).ok_or(())
            })
        });

        // The first run is interrupted while it waits for the issuer.
        let mut first = Running::start(n1.command(replace));
        first.await_note("now copy");
        first.signal(Signal::TERM);
        first.exit_code();
        for file in ["ca.pem", "ca.key"] {
            write(
                &site,
                &format!("issuing/{file}"),
                read(&site, &format!("ca.new/{file}")),
            );
        }
        assert!(exited(0, &n1.client(replace)).contains("3 nodes use the CA"));
        let onto_itself = words("tls ca replace --ca ca.new --out ./ca.new");
        assert!(exited(5, &n1.client(&onto_itself)).contains("choose an --out"));
        let on_issuer = words("tls ca replace --ca issuing --out ca.new");
        assert!(exited(0, &n1.client(&on_issuer)).contains("3 nodes use the CA"));

        let refused = n1.client(&[&retire[..], &["--timeout", "1s"]].concat());
        assert!(exited(4, &refused).contains("n4: it is dead"));

        asleep.start();
        n4.start();
        eventually("the hosts that were off are back", || {
            calls(&asleep, "n3", "ingest") && lists(&n1, "n4") && lists(&n1, "asleep")
        });
        exited(0, &n1.client(retire));
        exited(0, &n1.client(retire));
        assert!(exited(5, &n1.client(&on_issuer)).contains("choose an --out"));
        exited(0, &n1.client(&words("tls status --round 3 --to ca.new")));

        // The connections from the time of the old CA end within this time.
        kit::wait::for_a_while(Duration::from_secs(12));
        is_done.store(true, Relaxed);
        caller.join().unwrap().unwrap();
    });

    // Their files still name only the old CA.
    for node in [&mut asleep, &mut n4] {
        stop(node);
        node.start();
        eventually("a restarted host is back", || lists(&n1, &node.name));
    }
    assert_eq!(n4.text(&words("deny --list -o name")), "node thief\n");
    assert!(exited(5, &n1.client(&words("deny n4 --ca ca"))).contains("the CA is retired"));

    let seed = format!("{}:{PORT}", address(1));
    let mut old = site.node("forgotten").flags(&["--seed", &seed]);
    old.bind(&format!("{}:{PORT}", address(2)));
    let old = started(old.within(&["ip", "netns", "exec", &network.namespace("n2")]));
    await_logged(&site, &old, "do not accept each other");
}

#[test]
fn the_retirement_names_the_members_that_have_left_before_their_renewal() {
    let site = Site::new(crate::PROGRAM, "retire-absent");
    site.create_dir("issuing");
    let copy_to_issuer = |from: &str| {
        for file in ["ca.pem", "ca.key"] {
            let text = read(&site, &format!("{from}/{file}"));
            write(&site, &format!("issuing/{file}"), text);
        }
    };
    copy_to_issuer("ca");
    let n1 = started(site.node("n1").flags(&["--ca", "issuing"]));
    let [mut early, mut late] = ["early", "late"].map(|name| {
        started(
            site.node(name)
                .flags(&["--seed", &n1.quic, "--state-dir", name]),
        )
    });
    n1.wait(3, 2, TIMEOUT);
    let leave = |node: &mut Node<'_>| {
        stop(node);
        eventually("it has left", || n1.status_of(&node.name) == "left");
    };

    leave(&mut early);
    let mut replace = Running::start(n1.command(&words("tls ca replace --ca ca --out ca.new")));
    replace.await_note("now copy");
    copy_to_issuer("ca.new");
    replace.stderr.iter().for_each(drop);
    assert_eq!(replace.exit_code(), Some(0));
    leave(&mut late);

    let said = exited(0, &n1.client(&words("tls ca retire --ca ca.new")));
    assert!(said.contains("empty directories: early\n"), "{said}");
}

#[test]
fn a_leaked_token_is_closed_first_and_its_nodes_are_expelled_later() {
    let site = Site::new(crate::PROGRAM, "leak");
    let n1 = started(site.node("n1").flags(&["--ca", "ca"]));
    done(&site, "token create --ca ca --prefix web --out token");
    let hash = field(&done(&site, "token inspect token"), "fingerprint");
    let joining = format!("--token-file token --seed {}", n1.quic);
    let _nodes = ["a", "b"].map(|dir| spawned(bare(&site, dir, &joining)));
    n1.wait(3, 2, TIMEOUT);
    let names = n1.text(&words("members -o name"));
    let [_, first, second] = words(&names)[..] else {
        panic!("{names}")
    };

    let said = exited(0, &n1.client(&["deny", first]));
    assert!(
        said.contains(&format!("nodosum deny --token {hash} --keep-nodes")),
        "{said}"
    );

    let [close, create, expel] = &typed("After a secret is lost")[..] else {
        panic!("other commands than three in the manual")
    };
    let with_hash = |line: &[&str]| n1.client(&words(&line.join(" ").replace("HASH", &hash)));
    let key = field(&done(&site, "token inspect token"), "to close it");
    let by_key = format!("--token {} --keep-nodes", key.trim_start_matches("key "));
    exited(0, &n1.client(&words(&format!("deny {by_key}"))));
    assert!(refusal(&site, &joining).contains("deny-list"));
    exited(0, &n1.client(&words(&format!("deny --lift {by_key}"))));

    exited(0, &with_hash(close));
    assert!(refusal(&site, &joining).contains("deny-list"));
    assert!(lists(&n1, second));

    site.done(create);
    exited(0, &with_hash(expel));
    assert!(!lists(&n1, second));
    let _new = spawned(bare(
        &site,
        "c",
        &joining.replace("file token", "file token.new"),
    ));
    n1.wait(2, 1, TIMEOUT);
}

/// For all that `n1` knows, the other two run behind a cut, and are the cluster.
#[test]
fn no_order_is_a_success_on_the_smaller_side_of_a_partition() {
    let site = Site::new(crate::PROGRAM, "smaller");
    let n1 = started(site.node("n1").flags(&words("--ca ca")));
    let others = ["n2", "n3"].map(|name| started(site.node(name).flags(&["--seed", &n1.quic])));
    for node in others.iter().chain([&n1]) {
        node.wait(3, 2, TIMEOUT);
    }
    for mut node in others {
        node.kill();
    }
    eventually("n1 calls both dead", || {
        n1.status_of("n2") == "dead" && n1.status_of("n3") == "dead"
    });

    for command in ["deny thief", "tls ca replace --ca ca --out ca.new"] {
        let said = exited(4, &n1.client(&words(&format!("{command} --timeout 1s"))));
        assert!(said.contains("n2") && said.contains("n3"), "{said}");
    }

    exited(0, &n1.client(&words("force-leave --missing")));
    exited(0, &n1.client(&words("deny thief")));
}

#[test]
fn deny_says_what_it_cannot_do_and_names_who_has_not_saved_the_order() {
    let site = Site::new(crate::PROGRAM, "cannot");
    write(&site, "denied", "node listed\n# end\n");
    let n1 = started(site.node("n1").flags(&words("--denied-file denied")));
    let n2 = started(site.node("n2").flags(&["--seed", &n1.quic]));
    n1.wait(2, 1, TIMEOUT);

    assert!(exited(5, &n1.client(&words("deny n3"))).contains("--ca DIR"));
    assert!(exited(5, &n1.client(&words("deny n1 --ca ca"))).contains("this node itself"));
    assert!(exited(4, &n1.client(&words("deny --lift listed --ca ca"))).contains("denied_file"));

    fs::create_dir(site.path("n2/orders")).unwrap();
    let said = exited(4, &n1.client(&words("deny n3 --ca ca --timeout 2s")));
    assert!(said.contains("n2: it has not saved its orders"), "{said}");
    let list = n1.json(&words("deny --list"));
    assert_eq!(list["unconfirmed"][0]["node"], "n2");
    assert_eq!(
        n1.text(&words("deny --list -o name")),
        "node n3\nnode listed\n"
    );

    fs::remove_dir(site.path("n2/orders")).unwrap();
    exited(0, &n2.client(&words("deny n3 --ca ca")));

    done(&site, "secret create --cluster cannot --out secret");
    let alone = started(bare(&site, "s1", "--node s1 --secret-file secret"));
    assert!(exited(5, &alone.client(&words("deny n3"))).contains("shared secret has no orders"));
}
