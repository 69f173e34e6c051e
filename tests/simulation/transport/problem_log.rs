//! Tests what linked nodes log over minutes and hours: each problem that lasts, and nothing on an
//! ordinary day.

use std::{thread::sleep, time::Duration};

use kit::{
    logs,
    nodes::id,
    worlds::transport::{
        kernel::{self, network},
        nodes::{self, LONG},
    },
};
use log::{Level, LevelFilter};
use nodosum::{Identity, Node, Request, ca::CertificateAuthority, unversioned::transport::Config};

use super::SECOND;

const MINUTE: Duration = Duration::from_secs(60);

fn with_log(test: impl FnOnce()) {
    logs::capture(LevelFilter::Info);
    kernel::run(1, test);
}

fn voter(ca: &CertificateAuthority, host: network::Host) -> Node {
    nodes::builder(ca, host, 0, Config::default())
        .voters(["n0", "n1", "n2"])
        .start()
        .unwrap()
}

fn single(identity: Identity) -> Node {
    let addr = (network::address_of(0), 7946).into();
    Node::builder(identity).bind(addr).start().unwrap()
}

fn cut_off_the_first(time: Duration) {
    for other in [1, 2] {
        network::change_both(0, other, |link| link.is_down = true);
    }
    sleep(time);
    for other in [1, 2] {
        network::change_both(0, other, |link| link.is_down = false);
    }
}

fn count(text: &str) -> usize {
    logs::lines(|line| line.text.starts_with(text)).len()
}

fn levels_of(kind: &str) -> Vec<Level> {
    let lines = logs::lines(|line| line.is_about("problem", kind));
    lines.iter().map(|line| line.level).collect()
}

#[test]
fn a_start_a_short_cut_and_a_rolling_restart_give_no_warning_and_a_crash_up_to_two_lines() {
    kit::alone(|| {
        with_log(|| {
            let ca = nodes::new_ca();
            let mut voters = [0, 1, 2].map(|host| voter(&ca, host));
            sleep(MINUTE / 2);
            let after_the_start = count("");
            sleep(2 * MINUTE);
            assert_eq!(count(""), after_the_start);

            cut_off_the_first(3 * SECOND);
            sleep(MINUTE / 2);
            for (host, node) in (0..).zip(&mut voters) {
                node.shutdown(LONG);
                sleep(5 * SECOND);
                *node = voter(&ca, host);
                sleep(10 * SECOND);
            }
            sleep(MINUTE);
            assert!(logs::alarms().is_empty());

            // The first node is both a seed and a voter.
            voters[0].abort();
            logs::clear();
            sleep(4 * MINUTE);

            // A node that hears the verdict before it loses the connection logs only the verdict.
            let lines = logs::lines(|_| true);
            assert_eq!(count("member dead"), 2, "{lines:#?}");
            assert!(matches!(count("disconnected"), 1 | 2), "{lines:#?}");
            assert_eq!(lines.len(), 2 + count("disconnected"), "{lines:#?}");
        });
    });
}

#[test]
fn a_lost_quorum_and_a_voter_that_stays_away_are_logged_when_they_begin_and_end() {
    kit::alone(|| {
        with_log(|| {
            let ca = nodes::new_ca();
            let [_first, second, third] = [0, 1, 2].map(|host| voter(&ca, host));
            sleep(MINUTE / 2);

            third.shutdown(LONG);
            sleep(6 * MINUTE);
            assert_eq!(levels_of("voter_missing"), [Level::Warn; 2]);

            logs::clear();
            second.shutdown(LONG);
            sleep(MINUTE / 2);
            assert_eq!(count("the voters have no quorum"), 1);
            sleep(5 * MINUTE);
            assert_eq!(logs::alarms().len(), 1);
            assert!(levels_of("voter_missing").is_empty());

            let _back = [1, 2].map(|host| voter(&ca, host));
            sleep(MINUTE / 2);
            assert_eq!(levels_of("no_quorum"), [Level::Warn, Level::Info]);
            assert_eq!(levels_of("voter_missing"), [Level::Info]);
        });
    });
}

#[test]
fn a_node_that_is_cut_off_does_not_log_all_that_follows_from_it() {
    kit::alone(|| {
        with_log(|| {
            let ca = nodes::new_ca();
            let _nodes = [1, 0, 2].map(|host| {
                let builder = nodes::builder(&ca, host, 1, Config::default());
                builder.start().unwrap()
            });
            sleep(MINUTE / 2);

            cut_off_the_first(6 * MINUTE);
            sleep(2 * MINUTE);
            assert_eq!(count("out of contact with the cluster"), 1);
            assert_eq!(count("in contact with the cluster again"), 1);
            assert_eq!(logs::alarms().len(), 1 + count("alone"));
        });
    });
}

#[test]
fn a_certificate_gets_reminders_before_it_expires_unless_it_is_renewed_on_time() {
    kit::alone(|| {
        with_log(|| {
            // A certificate also covers the five minutes before it was made, so this is due after
            // 35 minutes.
            let ca = nodes::new_ca();
            let identity = || ca.identity(&id("n0"), 55 * MINUTE).unwrap();
            let node = single(identity());
            sleep(36 * MINUTE);
            node.renew_identity(identity()).unwrap();
            sleep(35 * MINUTE);
            assert!(logs::alarms().is_empty());

            sleep(20 * MINUTE - 2 * SECOND);
            assert_eq!(count("the certificate expires soon"), 10);

            logs::clear();
            sleep(4 * SECOND);
            assert_eq!(count("the certificate has expired"), 1);
            sleep(10 * MINUTE);
            assert_eq!(count(""), 1);

            node.renew_identity(identity()).unwrap();
            sleep(MINUTE);
            assert_eq!(
                levels_of("certificate_expired"),
                [Level::Error, Level::Info]
            );
        });
    });
}

#[test]
fn a_ca_gets_a_warning_before_it_expires_and_another_afterwards() {
    kit::alone(|| {
        with_log(|| {
            let ca = CertificateAuthority::new(&"brief".parse().unwrap(), 10 * MINUTE).unwrap();
            let identity = ca.identity(&id("n0"), 9 * MINUTE).unwrap();
            let _node = single(identity);

            sleep(12 * MINUTE);
            assert_eq!(count("a CA above the certificate expires on 2027-"), 1);
            assert_eq!(count("a CA above the certificate expired on 2027-"), 1);
        });
    });
}

#[test]
fn the_end_of_an_overload_is_logged_only_if_it_has_got_a_warning() {
    kit::alone(|| {
        with_log(|| {
            let [server, caller] = nodes::pair([0, 1], Config::default);
            let service = server.register("slow").unwrap();
            service.limit_queue_time(SECOND / 10).unwrap();
            let handler = |_: &Request| {
                sleep(SECOND);
                Ok(Vec::new())
            };
            service.on_request(1, handler).unwrap();
            let client = caller.client("slow").unwrap();

            for _ in 0..6 {
                let running = client.request_async(server.id(), "", LONG).unwrap();
                client.request(server.id(), "", LONG).unwrap_err();
                running.wait().unwrap();
                sleep(20 * SECOND);
            }
            assert_eq!(count("an application is overloaded"), 2);
            assert_eq!(count("a problem has ended"), 2);
        });
    });
}
