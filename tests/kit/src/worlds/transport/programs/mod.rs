//! What applications do between the hub and one peer, in either direction. Each program has an
//! application of its own.
//!
//! Programs are ordinary blocking code, and assert what the manual promises. Without a fault that
//! may break their connection, no call may fail, and whoever has a willing reader is served
//! [promptly](PROMPT), whatever the other programs do.

mod dataflow;
mod messages;
mod payload;
mod requests;
mod stalled;
mod uploads;

use std::{
    fmt::Display,
    sync::{Arc, atomic::Ordering::Relaxed},
    thread,
    time::Duration,
};

use nodosum::{App, EventKind, NodeId, Stream, unversioned::Rng};

use super::{
    kernel::{network::Host, now},
    nodes::LONG,
    process::count,
    scene::{Member, Scene, WATCH_INTERVAL},
    setup::HUB,
};
use crate::{sim::Group, worlds::random::Draw as _};

/// More than a send queue or an inbox holds.
const MAX_PAYLOAD_BYTES: usize = 1_100_000;

/// Enough for a share of the slowest path, and much less than the longest pause of a reader.
const PROMPT: Duration = Duration::from_secs(6);
const LONGEST_PAUSE: Duration = Duration::from_secs(20);

type Play = fn(&Program<'_>, &mut Rng);

/// The cheap ones stand twice, which makes them twice as likely.
const PROGRAMS: [(&str, Play); 12] = [
    ("messages", messages::mixed),
    ("messages", messages::mixed),
    ("backlog", messages::backlog),
    ("large message", messages::large_among_small),
    ("requests", requests::play),
    ("requests", requests::play),
    ("uploads", uploads::few),
    ("uploads", uploads::few),
    ("many uploads", uploads::many),
    ("dataflow", dataflow::play),
    ("dataflow", dataflow::play),
    ("stalled streams", stalled::play),
];

struct Program<'a> {
    scene: &'a Scene,
    peer: Host,
    sender: End,
    receiver: End,
}

struct End {
    member: Arc<Member>,
    app: App,
}

pub(super) fn play(scene: &Scene, number: usize, mut rng: Rng) {
    if number > 0 && rng.one_in(3) {
        return;
    }

    let (name, play) = rng.pick(&PROGRAMS);
    let peer = scene.setup.draw_peer(&mut rng);
    let hosts = rng.pick(&[[HUB, peer], [peer, HUB]]);
    let [sender, receiver] = hosts.map(|host| {
        let member = scene.member(host);
        let app = member.node.register(&format!("p{number}")).unwrap();
        End { member, app }
    });
    let program = Program {
        scene,
        peer,
        sender,
        receiver,
    };

    thread::sleep(rng.millis(0..3_000));
    log::info!(
        "p{number} begins: {name} from n{} to n{}",
        hosts[0],
        hosts[1]
    );
    count(Group::Acts, name);
    play(&program, &mut rng);
    log::info!("p{number} ends");
}

impl Program<'_> {
    fn name(&self) -> &str {
        self.sender.app.name()
    }

    fn to(&self) -> &NodeId {
        self.receiver.member.node.id()
    }

    fn may_disconnect(&self) -> bool {
        self.scene.may_disconnect(self.peer)
    }

    /// Returns the value of a call that only a broken connection may fail.
    #[track_caller]
    fn expect<T>(&self, result: Result<T, impl Display>) -> Option<T> {
        if let Err(error) = &result {
            log::info!("{}: {error}", self.name());
            assert!(
                self.may_disconnect(),
                "a call fails without a fault: {}: {error}",
                self.name()
            );
        }
        result.ok()
    }

    /// Returns true if a rule of progress applies, and counts that.
    fn must_progress(&self, rule: &'static str) -> bool {
        if self.may_disconnect() {
            count(Group::Excused, rule);
            return false;
        }
        count(Group::Applied, rule);
        true
    }

    #[track_caller]
    fn expect_prompt(&self, rule: &'static str, began_at: Duration) {
        let took = now() - began_at;
        if self.must_progress(rule) {
            assert!(
                took <= PROMPT,
                "it is not true that {rule}: {} has waited {took:.1?}",
                self.name()
            );
        }
    }

    #[track_caller]
    fn eventually(&self, otherwise: &str, mut holds: impl FnMut() -> bool) {
        let deadline = now() + LONG;
        while !holds() {
            assert!(now() < deadline, "{otherwise}: {}", self.name());
            thread::sleep(WATCH_INTERVAL);
        }
    }

    /// Returns both ends of a new stream. The program must have no other stream on its way.
    fn connect(&self) -> Option<[Stream; 2]> {
        let ours = self.expect(self.sender.app.open_stream(self.to(), LONG))?;
        let theirs = self.expect(self.receiver.app.streams().recv_timeout(PROMPT))?;
        Some([ours, theirs])
    }
}

impl End {
    fn is_stopped(&self) -> bool {
        self.member.is_stopped.load(Relaxed)
    }

    /// Adds up what the events of this node say about the other end.
    fn reported(&self, other: &Self, amount: impl Fn(&EventKind) -> u64) -> u64 {
        let events = self.member.events.lock();
        events
            .iter()
            .filter(|it| it.node() == Some(other.member.node.id()))
            .map(amount)
            .sum()
    }
}

fn draw_pause(rng: &mut Rng) -> Duration {
    if rng.one_in(2) {
        return Duration::ZERO;
    }
    rng.up_to(LONGEST_PAUSE)
}
