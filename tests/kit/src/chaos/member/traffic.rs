//! Sends numbered requests and messages to the peers, and prints what is acknowledged and what
//! arrives.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use nodosum::{App, Node, NodeId};

use super::{Fallible, TIMEOUT, options::Options, print_line};

/// Every seventh payload is long, so that it needs several datagrams.
const LONG_EVERY: u64 = 7;
const LONG_BYTES: usize = 30_000;

/// After every third message, the sender pauses before it asks for the acknowledgement. The peer
/// may restart during this pause. If its old process did not receive the message, the receipt must
/// then fail.
const LATE_WAIT_EVERY: u64 = 3;
const LATE_WAIT_PAUSE: Duration = Duration::from_secs(1);

pub(super) struct Traffic {
    requests: App,
    messages: App,
    life: u32,
    pause: Duration,
    is_quiet: AtomicBool,
}

impl Traffic {
    /// Begins to receive, and starts two threads for each peer: one sends requests, and one sends
    /// messages.
    pub(super) fn start(node: &Node, options: &Options) -> Fallible<Arc<Self>> {
        let traffic = Arc::new(Self {
            // `nodosum run` has this application too.
            requests: node.register("echo")?,
            messages: node.register("ledger")?,
            life: options.life,
            pause: options.pause,
            is_quiet: AtomicBool::new(false),
        });

        traffic.requests.on_request(2, |request| {
            print_arrival("request", &request.from, &request.payload);
            Ok(request.payload.clone())
        })?;
        traffic.messages.on_message(1, |message| {
            print_arrival("message", &message.from, &message.payload);
        })?;

        for peer in &options.peers {
            for exchange in [Self::request, Self::send] {
                let traffic = Arc::clone(&traffic);
                let peer = peer.clone();
                thread::spawn(move || traffic.repeat(exchange, &peer));
            }
        }
        Ok(traffic)
    }

    pub(super) fn stop_sending(&self) {
        self.is_quiet.store(true, Relaxed);
    }

    fn repeat(&self, exchange: fn(&Self, &NodeId, u64), peer: &NodeId) {
        for number in 1.. {
            // This pause only limits how much is sent.
            thread::sleep(self.pause);
            if self.is_quiet.load(Relaxed) {
                return;
            }
            exchange(self, peer, number);
        }
    }

    fn request(&self, peer: &NodeId, number: u64) {
        let payload = payload(self.life, number);
        let began = Instant::now();
        let Ok(reply) = self.requests.request(peer, payload.as_slice(), TIMEOUT) else {
            return;
        };

        print_line(format_args!("took {}", began.elapsed().as_micros()));
        print_line(format_args!("acknowledged request {peer} {number}"));
        if reply != payload {
            print_line(format_args!("wrong reply of {peer} to {number}"));
        }
    }

    fn send(&self, peer: &NodeId, number: u64) {
        let payload = payload(self.life, number);
        let Ok(receipt) = self.messages.send_async(peer, payload, TIMEOUT) else {
            return;
        };

        if number.is_multiple_of(LATE_WAIT_EVERY) {
            thread::sleep(LATE_WAIT_PAUSE);
        }
        if receipt.wait(TIMEOUT).is_ok() {
            print_line(format_args!("acknowledged message {peer} {number}"));
        }
    }
}

/// Returns a payload that contains `life` and `number`. Long ones are filled with dots.
fn payload(life: u32, number: u64) -> Vec<u8> {
    let mut payload = format!("{life} {number} ").into_bytes();
    if number.is_multiple_of(LONG_EVERY) {
        payload.resize(LONG_BYTES, b'.');
    }
    payload
}

fn print_arrival(kind: &str, from: &NodeId, bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let mut numbers = text.split(' ').map(str::parse::<u64>);
    let (Some(Ok(life)), Some(Ok(number))) = (numbers.next(), numbers.next()) else {
        // This is a request from somebody else, such as `nodosum request`.
        log::debug!("{kind} from {from}: {text}");
        return;
    };

    print_line(format_args!("got {kind} {from} {life} {number}"));
    if bytes != payload(life as u32, number) {
        print_line(format_args!("wrong payload of {kind} {number} from {from}"));
    }
}
