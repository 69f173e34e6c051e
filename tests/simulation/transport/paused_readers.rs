//! Tests the rules for memory with the default windows, which a campaign cannot afford to fill.

use std::{
    io::{Read as _, Write as _},
    thread,
    time::Duration,
};

use kit::worlds::transport::{
    kernel::{self, network, now},
    nodes::{self, LONG},
};
use nodosum::{
    Bytes, Stream,
    unversioned::transport::{Budgets, Config},
};

use super::{Pair, SECOND};

static FILE: [u8; 2 << 20] = [0; 2 << 20];

fn open(pair: &Pair) -> [Stream; 2] {
    [
        pair.sender.open_stream(&pair.to, LONG).unwrap(),
        pair.receiver.streams().recv_timeout(LONG).unwrap(),
    ]
}

/// Opens streams whose readers stop after a header, and writes until they take no more.
fn pause_after_header(pair: &Pair, count: usize) -> Vec<[Stream; 2]> {
    let streams: Vec<_> = (0..count).map(|_| open(pair)).collect();
    for round in 0..4 {
        for [writer, _] in &streams {
            writer.set_nonblocking(true);
            let _ = writer.write_bytes(&mut Bytes::from_static(&FILE));
            writer.set_nonblocking(false);
        }
        if round == 0 {
            for [_, reader] in &streams {
                (&*reader).read_exact(&mut [0; 16]).unwrap();
            }
        }
        thread::sleep(2 * SECOND);
    }
    streams
}

/// Returns the rate in Mbit/s at which a reader gets 16 MiB.
fn rate([mut writer, mut reader]: [Stream; 2]) -> f64 {
    let began_at = now();
    let took = thread::scope(|scope| {
        scope.spawn(move || while writer.write_all(&FILE).is_ok() {});
        reader.read_exact(&mut vec![0; 16 << 20]).unwrap();
        reader.stop();
        now() - began_at
    });

    thread::sleep(SECOND);
    f64::from(16 << 20) * 8e-6 / took.as_secs_f64()
}

/// Now and then, a transfer slows down for a few round trips after it has filled the path. A window
/// that is too small would slow all three.
fn median_rate(mut next: impl FnMut() -> [Stream; 2]) -> f64 {
    let mut rates = [(); 3].map(|()| rate(next()));
    rates.sort_by(f64::total_cmp);
    rates[1]
}

#[test]
fn beside_paused_downloads_a_new_one_and_one_that_resumes_fill_a_long_path() {
    kit::alone(|| {
        kernel::run(1, || {
            network::change_both(0, 1, |link| {
                link.delay = Duration::from_millis(20);
                link.mbit = 200;
                link.queue_bytes = 1_000_000;
            });
            let pair = Pair::start(&Config::default());
            rate(open(&pair));
            let alone = rate(open(&pair));
            assert!(alone > 150.0, "{alone}");

            let mut paused = pause_after_header(&pair, 200);
            let new = median_rate(|| open(&pair));
            let resumed = median_rate(|| paused.pop().unwrap());
            println!("{alone:.0} Mbit/s alone, {new:.0} new, {resumed:.0} resumed");
            assert!(new > 0.8 * alone && resumed > 0.8 * alone);
        });
    });
}

#[test]
fn the_paused_readers_of_several_peers_share_one_budget_and_let_the_largest_message_through() {
    kit::alone(|| {
        kernel::run(1, || {
            let budgets = Budgets::new(Some(256 << 20));
            let config = Config {
                budgets: budgets.clone(),
                ..Config::default()
            };
            let pairs = [[0, 1], [2, 3], [4, 5], [6, 7]].map(|hosts| Pair::on(hosts, &config));
            let paused = pairs.each_ref().map(|pair| pause_after_header(pair, 200));

            // QUIC's count does not depend on the budget's.
            let arrived: u64 = pairs
                .iter()
                .flat_map(|it| it.nodes[1].connections())
                .map(|it| it.received_bytes)
                .sum();
            println!("{arrived} bytes have arrived: {budgets:?}");
            assert!(arrived < budgets.unread.limit() as u64);

            let pair = &pairs[0];
            let [sender, receiver] = pair
                .nodes
                .each_ref()
                .map(|it| it.register("other").unwrap());
            sender
                .send_confirmed(&pair.to, vec![0; 16 << 20], SECOND)
                .unwrap();
            assert!(nodes::transfer(&sender, &pair.to, &receiver, 4 << 20) < SECOND / 10);

            drop(paused);
            thread::sleep(5 * SECOND);
            assert_eq!(budgets.used(), 0);
        });
    });
}

#[test]
fn the_head_of_a_backlog_keeps_the_initial_window_although_the_budget_is_used_up() {
    kit::alone(|| {
        kernel::run(1, || {
            network::change_both(0, 1, |link| link.delay = Duration::from_millis(20));
            let budgets = Budgets::new(Some(256 << 20));
            let unread = Budgets::new(Some(4 << 20)).unread;
            let config = Config {
                budgets: Budgets { unread, ..budgets },
                ..Config::default()
            };
            let pair = Pair::start(&config);
            let mut paused = pause_after_header(&pair, 10);
            assert!(config.budgets.unread.used() > config.budgets.unread.limit());

            let mbit = rate(paused.pop().unwrap());
            assert!(mbit > 40.0, "{mbit}");

            // A player reads once for each tick, and so never has to wait.
            let [mut writer, mut reader] = open(&pair);
            writer.write_all(&FILE[..500_000]).unwrap();
            let mut bytes = 0;
            for _ in 0..4 {
                thread::sleep(SECOND / 2);
                reader.peek(&mut [0]).unwrap();
                bytes = reader.read(&mut [0; 65_536]).unwrap();
            }
            assert_eq!(bytes, 65_536);
        });
    });
}

#[test]
fn beside_paused_downloads_a_writer_still_queues_large_pieces() {
    kit::alone(|| {
        kernel::run(1, || {
            let config = Config {
                budgets: Budgets::new(Some(32 << 20)),
                ..Config::default()
            };
            let pair = Pair::start(&config);
            let _paused = pause_after_header(&pair, 4);

            let [mut writer, _reader] = open(&pair);
            let bytes = writer.write(&FILE).unwrap();
            assert!(bytes >= 16 << 10, "{bytes}");
        });
    });
}
