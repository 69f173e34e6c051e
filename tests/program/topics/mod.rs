//! Runs `examples/topics` as five processes under faults. Each process publishes and subscribes.
//!
//! No test publishes between the end of a fault and its check, so no later message can be what
//! starts the catch-up.

#![expect(
    clippy::disallowed_methods,
    reason = "threads read the processes' output"
)]

mod checker;
mod cluster;
mod subscriptions;

use std::{
    fs,
    io::Write as _,
    process::{Command, Stdio},
    time::Duration,
};

use nodosum::{Identity, Node, Ready};
use rustix::process::Signal;

use kit::{
    ports::free_addr,
    processes::{Process, Site, lines_of, send_signal},
    wait::{TIMEOUT, eventually, for_a_while},
};

use self::{
    checker::Line,
    cluster::{ALL, Cluster, example},
};
use crate::netns::Network;

/// As in the example and the manual.
const HISTORY_CAPACITY: usize = 10_000;

const DEATH: &str = "member dead";

#[test]
fn both_ends_catch_up_after_their_link_was_cut_while_nobody_was_declared_dead() {
    let Some(network) = Network::new("topics-link", 5) else {
        return;
    };
    let mut cluster = Cluster::new("link", Some(&network), &ALL);

    network.cut(&[1], &[2]);
    for _ in 0..5 {
        cluster.publish_round(&ALL);
        for_a_while(Duration::from_secs(5));
    }
    cluster.await_complete(&[3, 4, 5], &ALL);
    assert!(cluster.logged(1, "the stream from n2 has failed") > 0);
    assert!(cluster.logged(2, "the stream from n1 has failed") > 0);
    network.heal();

    cluster.await_all_without_loss();
    for host in ALL {
        assert_eq!(cluster.logged(host, DEATH), 0, "n{host}");
    }
    cluster.stop();
}

#[test]
fn both_sides_of_a_partition_go_on_and_catch_up_afterwards() {
    let Some(network) = Network::new("topics-split", 5) else {
        return;
    };
    let mut cluster = Cluster::new("split", Some(&network), &ALL);

    cluster.publish_round(&ALL);
    network.cut(&[1, 2], &[3, 4, 5]);
    cluster.publish_round(&ALL);
    eventually("each side declares the other one dead", || {
        cluster.logged(1, DEATH) >= 3 && cluster.logged(5, DEATH) >= 2
    });
    cluster.publish_round(&ALL);
    cluster.await_complete(&[1, 2], &[1, 2]);
    cluster.await_complete(&[3, 4, 5], &[3, 4, 5]);
    network.heal();

    cluster.await_all_without_loss();
    cluster.stop();
}

#[test]
fn the_restart_of_a_killed_publisher_is_reported_before_it_publishes_again() {
    let mut cluster = Cluster::new("kill", None, &ALL);
    let others = [2, 3, 4, 5];

    cluster.publish(1, "news", 1_000, 0);
    cluster.kill(1);
    cluster.publish_round(&others);
    cluster.await_complete(&others, &others);
    cluster.start(1);

    cluster.await_complete(&ALL, &ALL);
    cluster.publish_round(&ALL);
    cluster.await_complete(&ALL, &ALL);
    for host in others {
        assert_eq!(cluster.notices(host, 1), [Line::Restarted]);
        assert_eq!(cluster.notices(1, host), []);
    }
    cluster.stop();
}

#[test]
fn a_paused_subscriber_catches_up_after_it_was_declared_dead() {
    let mut cluster = Cluster::new("pause", None, &ALL);
    let others = [1, 2, 3, 4];

    cluster.publish_round(&ALL);
    cluster.signal(5, Signal::STOP);
    cluster.publish_round(&others);
    eventually("all others declare n5 dead", || {
        others.iter().all(|host| cluster.logged(*host, DEATH) > 0)
    });
    cluster.publish_round(&others);
    cluster.await_complete(&others, &others);
    cluster.signal(5, Signal::CONT);

    cluster.await_all_without_loss();
    cluster.stop();
}

#[test]
fn a_rolling_restart_loses_no_message() {
    let mut cluster = Cluster::new("rolling", None, &ALL);

    for host in ALL {
        let others: Vec<u8> = ALL.into_iter().filter(|other| *other != host).collect();
        cluster.publish_round(&ALL);
        cluster.await_complete(&[host], &[host]);
        cluster.signal(host, Signal::TERM);
        cluster.await_clean_exit(host);
        cluster.publish_round(&others);
        cluster.await_complete(&others, &ALL);

        cluster.start(host);
        cluster.publish_round(&[host]);
        cluster.await_complete(&ALL, &ALL);
        for other in others {
            assert_eq!(cluster.notices(other, host), [Line::Restarted]);
            assert_eq!(cluster.notices(host, other), []);
        }
    }
    cluster.stop();
}

#[test]
fn a_stopping_publisher_sends_the_rest_to_a_slow_subscriber() {
    let mut cluster = Cluster::new("rest", None, &ALL);

    // This is more than the buffers on the way to n5 hold.
    cluster.publish(1, "bulk", 5_000, 1_000);
    cluster.publish_round(&[1]);
    cluster.await_complete(&[1, 2, 3, 4], &[1]);
    cluster.signal(1, Signal::TERM);
    eventually("n1 stops", || cluster.logged(1, "leaving") > 0);

    cluster.await_complete(&[5], &[1]);
    assert_eq!(cluster.notices(5, 1), []);
    cluster.await_clean_exit(1);
    cluster.stop();
}

#[test]
fn a_publisher_fails_if_its_stop_cuts_off_a_subscriber() {
    let mut cluster = Cluster::new("cut-off", None, &[1, 5]);

    cluster.publish(1, "bulk", 2_500, 1_000);
    cluster.publish_round(&[1]);
    cluster.await_complete(&[1], &[1]);
    cluster.signal(1, Signal::TERM);
    eventually("n1 stops", || cluster.logged(1, "leaving") > 0);
    cluster.kill(5);

    assert!(!cluster.await_exit(1).success());
    assert_eq!(cluster.logged(1, "the stop has cut off n5"), 1);
}

#[test]
fn a_slow_subscriber_delays_nobody_and_is_told_what_the_history_has_lost() {
    let mut cluster = Cluster::new("slow", None, &ALL);
    let others = [1, 2, 3, 4];

    // Nobody reads the output of n5 meanwhile. The parts keep the others within the history.
    for _ in 0..3 {
        cluster.publish(1, "bulk", HISTORY_CAPACITY / 2, 1_000);
        cluster.publish_round(&[1]);
        cluster.await_complete(&others, &ALL);
    }

    cluster.await_complete(&ALL, &ALL);
    assert!(matches!(cluster.notices(5, 1)[..], [Line::Gap(_), ..]));
    for host in others {
        assert_eq!(cluster.notices(host, 1), []);
    }
    cluster.stop();
}

#[test]
fn a_late_subscriber_gets_the_history_and_is_told_if_that_is_not_all() {
    let early = [1, 2, 3, 4];
    let mut cluster = Cluster::new("late", None, &early);

    // With their two rounds, n1 has just filled its history, and n2 has one message more.
    let room = HISTORY_CAPACITY - 2 * cluster.lines(2, 1).len();
    cluster.publish(1, "bulk", room, 0);
    cluster.publish(2, "bulk", room + 1, 0);
    cluster.publish_round(&early);
    cluster.await_complete(&early, &early);
    cluster.start(5);

    cluster.await_complete(&ALL, &ALL);
    assert_eq!(cluster.notices(5, 1), []);
    assert_eq!(cluster.notices(5, 2), [Line::Gap(1)]);
    cluster.stop();
}

#[test]
fn a_member_that_lacks_the_application_disturbs_nobody() {
    let mut cluster = Cluster::new("lacks", None, &ALL);
    let secret = fs::read_to_string(cluster.site.path("secret")).unwrap();
    let identity = Identity::from_secret(&secret.parse().unwrap(), &"n6".parse().unwrap());
    let builder = Node::builder(identity.unwrap());
    let bystander = builder.seed(&cluster.addresses[&1]).start().unwrap();
    bystander.wait_ready(Ready::Peers(5), TIMEOUT).unwrap();

    // So n5 meets n6 at its start, and the others while they run.
    cluster.kill(5);
    cluster.start(5);
    cluster.publish_round(&ALL);
    cluster.await_complete(&ALL, &ALL);

    // A subscriber may try once or twice before n6 has announced its applications.
    let failures = |cluster: &Cluster<'_>| ALL.map(|it| cluster.logged(it, "stream from n6"));
    eventually("nobody keeps trying n6", || {
        let before = failures(&cluster);
        for_a_while(Duration::from_secs(2));
        failures(&cluster) == before
    });
    cluster.stop();
}

#[test]
fn a_message_that_does_not_fit_is_refused_and_the_longest_one_arrives() {
    let site = Site::new(crate::PROGRAM, "topics-limits");
    let mut node = alone(&site, "news");
    let output = lines_of(node.stdout.take().unwrap());

    let longest = "x".repeat(1_024 - "news".len());
    let input = node.stdin.as_mut().unwrap();
    input.write_all(b"news \xff\n").unwrap();
    writeln!(input, "news {longest}y\n\nnews,sport both\nnews {longest}").unwrap();

    assert!(output.recv_timeout(TIMEOUT).unwrap().starts_with("n1 at "));
    let delivered = output.recv_timeout(TIMEOUT).unwrap();
    assert_eq!(delivered, format!("n1 news: {longest}"));
    let errors = fs::read_to_string(site.path("errors")).unwrap();
    assert_eq!(errors.matches("not published").count(), 4, "{errors}");
}

#[test]
fn topics_that_no_publisher_could_serve_are_refused_and_the_longest_list_works() {
    let site = Site::new(crate::PROGRAM, "topics-lists");
    let longest = format!("{}, news,", "x".repeat(4_040 - ",news".len()));
    let too_long = format!("x{longest}");
    for (topics, reason) in [("news sport", "one word"), (&too_long, "4041 bytes")] {
        assert!(!alone(&site, topics).await_exit().success());
        let errors = fs::read_to_string(site.path("errors")).unwrap();
        assert!(errors.contains(reason), "{errors}");
    }

    let mut node = alone(&site, &longest);
    let output = lines_of(node.stdout.take().unwrap());
    writeln!(node.stdin.as_mut().unwrap(), "news hello").unwrap();
    assert!(output.recv_timeout(TIMEOUT).unwrap().starts_with("n1 at "));
    assert_eq!(output.recv_timeout(TIMEOUT).unwrap(), "n1 news: hello");
}

/// Starts a node without peers, which logs to the file `errors`.
fn alone(site: &Site, topics: &str) -> Process {
    let secret = "NODOSUM_SECRET=$(\"$PROGRAM\" secret create --cluster demo 2>/dev/null)";
    let run = "exec \"$EXAMPLE\" n1 127.0.0.1:0 2>errors";
    shell(site, &format!("{secret} TOPICS='{topics}' {run}"))
}

#[test]
fn the_terminals_of_the_manual_show_what_it_says() {
    let site = Site::new(crate::PROGRAM, "topics-manual");
    site.create_dir("target");
    // The marks keep a free port such as 17956 from being replaced again.
    let page = include_str!("../../../docs/TOPICS.md")
        .replace(":7946", ":@1@")
        .replace(":7956", ":@2@")
        .replace("@1@", &free_addr().port().to_string())
        .replace("@2@", &free_addr().port().to_string())
        .replace("cargo run -q --example topics --", "exec \"$EXAMPLE\"")
        .replace("cargo run -q --", "\"$PROGRAM\"");
    let preparation = format!("exec 2>hints\n{}", blocks(&page, "sh")[0]);
    assert!(shell(&site, &preparation).await_exit().success());

    let mut terminals = Vec::new();
    for block in blocks(&page, "console") {
        let (command, lines) = block.split_once('\n').unwrap();
        let mut terminal = shell(&site, command.strip_prefix("$ ").unwrap());
        let output = lines_of(terminal.stdout.take().unwrap());
        for line in lines.lines() {
            match line.strip_suffix("← you type this") {
                Some(input) => {
                    writeln!(terminal.stdin.as_mut().unwrap(), "{}", input.trim_end()).unwrap();
                }
                None => assert_eq!(output.recv_timeout(TIMEOUT).unwrap(), line),
            }
        }
        terminals.push(terminal);
    }

    assert_eq!(terminals.len(), 2);
    for mut terminal in terminals {
        send_signal(&terminal, Signal::TERM);
        assert!(terminal.await_exit().success());
    }
}

fn blocks<'page>(page: &'page str, language: &str) -> Vec<&'page str> {
    page.split("```")
        .filter_map(|part| part.strip_prefix(language)?.strip_prefix('\n'))
        .collect()
}

fn shell(site: &Site, command: &str) -> Process {
    Command::new("bash")
        .args(["-c", command])
        .current_dir(site.path(""))
        .env("EXAMPLE", example())
        .env("PROGRAM", crate::PROGRAM.path)
        .env_remove("RUST_LOG")
        .env_remove("SUBSCRIBE_ONLY")
        .env_remove("TOPICS")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map(Process)
        .unwrap()
}
