//! Messages arrive whole, once and in order, or both ends are told. A sender waits only while the
//! queues are full.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use nodosum::{EventKind, unversioned::Rng};
use parking_lot::Mutex;

use super::{LONG, LONGEST_PAUSE, MAX_PAYLOAD_BYTES, Program, count, draw_pause, now, payload};
use crate::{sim::Group, worlds::random::Draw as _};

/// The inbox and the send queue hold 1 MiB each, but a sender that waits is woken only for a
/// quarter of that.
const SURE_ROOM_BYTES: usize = 1_600_000;

/// In a small container, the queue to a paused reader shrinks to its share, and only the inbox is
/// sure.
const INBOX_BYTES: usize = 1 << 20;

/// More than a message costs in an inbox, besides its payload.
const OVERHEAD_BYTES: usize = 256;

struct Step {
    pause: Duration,
    bytes: usize,
    is_confirmed: bool,
}

pub(super) fn mixed(program: &Program<'_>, rng: &mut Rng) {
    let mut steps = Vec::new();
    for _ in 0..rng.within(1..120) {
        steps.push(Step {
            pause: Duration::from_millis(rng.pick(&[0, 0, 0, 5, 400])),
            bytes: rng.pick(&[8, 100, 100, 1_400, 5_000, 70_000]),
            is_confirmed: rng.one_in(20),
        });
    }
    send_all(program, &steps, draw_pause(rng));
}

/// Fills the inbox of a reader that is slow to begin, and then sends a trickle, for which the send
/// queue has room.
pub(super) fn backlog(program: &Program<'_>, _: &mut Rng) {
    let mut steps = Vec::new();
    for (pause_ms, bytes) in [(0, 30_000), (300, 1_000)] {
        steps.extend((0..40).map(|_| Step {
            pause: Duration::from_millis(pause_ms),
            bytes,
            is_confirmed: false,
        }));
    }
    send_all(program, &steps, LONGEST_PAUSE);
}

fn send_all(program: &Program<'_>, steps: &[Step], pause: Duration) {
    let app = &program.sender.app;
    let arrived = start_reader(program, pause);
    let mut accepted = BTreeSet::<usize>::new();
    let mut confirmed = BTreeSet::new();
    let mut refused = BTreeSet::new();
    let mut receipts = Vec::new();
    let sure_room_bytes = match program.scene.setup.container_bytes {
        Some(_) => INBOX_BYTES,
        None => SURE_ROOM_BYTES,
    };

    for (number, step) in steps.iter().enumerate() {
        if !step.pause.is_zero() {
            thread::sleep(step.pause);
        }
        let message = payload::make(number, step.bytes);
        if step.is_confirmed {
            if program
                .expect(app.send_confirmed(program.to(), message, LONG))
                .is_some()
            {
                confirmed.insert(number);
            }
            continue;
        }

        let unread = &steps[arrived.lock().len()..=number];
        let has_room = unread
            .iter()
            .map(|it| it.bytes + OVERHEAD_BYTES)
            .sum::<usize>()
            <= sure_room_bytes;
        let began_at = now();
        if let Some(receipt) = program.expect(app.send_async(program.to(), message, LONG)) {
            accepted.insert(number);
            receipts.push((number, receipt));
        } else {
            refused.insert(number);
        }
        if has_room {
            program.expect_prompt("a message that fits is taken", began_at);
        }
    }

    let deadline = now() + LONG;
    for (number, receipt) in receipts {
        let outcome = receipt.wait(deadline.saturating_sub(now()));
        if outcome.as_ref().is_err_and(|it| !it.may_have_arrived()) {
            refused.insert(number);
        }
        if program.expect(outcome).is_some() {
            confirmed.insert(number);
        }
    }
    if program
        .scene
        .faults_of(program.peer)
        .any(|it| it.kind.is_restart())
    {
        // An inbox dies with its node, and a node that has stopped reports nothing.
        return;
    }
    program.eventually("a confirmed message is missing", || {
        confirmed.is_subset(&arrived.lock())
    });
    program.eventually("messages are lost silently", || {
        let missing = accepted.difference(&arrived.lock()).count();
        missing == 0 || is_loss_reported(program, missing as u64)
    });
    assert!(
        refused.is_disjoint(&arrived.lock()),
        "a refused message has arrived"
    );
}

/// Returns the numbers of the messages that the reader has got. It ends with its application.
fn start_reader(program: &Program<'_>, pause: Duration) -> Arc<Mutex<BTreeSet<usize>>> {
    let arrived = Arc::new(Mutex::new(BTreeSet::new()));
    let numbers = Arc::clone(&arrived);
    let messages = program.receiver.app.messages().clone();
    thread::spawn(move || {
        thread::sleep(pause);
        for message in messages {
            let number = payload::check(&message.payload);
            let mut numbers = numbers.lock();
            assert!(
                numbers.last() < Some(&number),
                "messages are out of order: {number} follows {:?}",
                numbers.last()
            );
            numbers.insert(number);
        }
    });
    arrived
}

fn is_loss_reported(program: &Program<'_>, missing: u64) -> bool {
    let unacknowledged = program
        .sender
        .reported(&program.receiver, |event| match event {
            EventKind::Disconnected { unacknowledged, .. } => *unacknowledged,
            EventKind::Unacknowledged { messages, .. } => *messages,
            _ => 0,
        });
    let gaps = program
        .receiver
        .reported(&program.sender, |event| match event {
            EventKind::MessagesMissed { .. } => 1,
            _ => 0,
        });
    if unacknowledged < missing || gaps == 0 {
        return false;
    }
    count(Group::Applied, "lost messages are reported");
    true
}

/// One thread keeps the send queue full of small messages, while another sends one that needs the
/// whole queue.
pub(super) fn large_among_small(program: &Program<'_>, rng: &mut Rng) {
    const SMALL_BYTES: usize = 50_000;
    // The calls line up anew on a new connection, so some can overtake. These are three full
    // queues.
    const MAX_OVERTAKING: usize = 63;
    const POLL_INTERVAL: Duration = Duration::from_millis(20);

    let app = &program.sender.app;
    let messages = program.receiver.app.messages().clone();
    thread::spawn(move || {
        for message in messages {
            payload::check(&message.payload);
            thread::sleep(Duration::from_millis(20));
        }
    });

    let small = payload::make(0, SMALL_BYTES);
    while app
        .send(program.to(), small.clone(), Duration::ZERO)
        .is_ok()
    {}

    // A sender that waits sleeps behind the large message. One that polls sees each new room.
    let is_polling = rng.one_in(2);
    let overtaking = AtomicUsize::new(0);
    let is_taken = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_taken.load(Relaxed) && overtaking.load(Relaxed) < MAX_OVERTAKING {
                let send = |timeout| app.send(program.to(), small.clone(), timeout);
                if !is_polling {
                    program.expect(send(LONG));
                } else if send(Duration::ZERO).is_err() {
                    thread::sleep(POLL_INTERVAL);
                    continue;
                }
                overtaking.fetch_add(1, Relaxed);
            }
        });
        program.expect(app.send(program.to(), payload::make(1, MAX_PAYLOAD_BYTES), LONG));
        is_taken.store(true, Relaxed);
    });

    if program.must_progress("a large message gets its turn") {
        assert!(
            overtaking.into_inner() < MAX_OVERTAKING,
            "small messages starve a large one: {}",
            program.name()
        );
    }
    program.expect(app.send_confirmed(program.to(), small, LONG));
}
