//! Any number of readers pause while their writers have more. The receiver keeps to its budget, a
//! further stream of the same application moves, and so does a paused one whose reader returns.

use std::{
    io::{self, Read as _, Write as _},
    thread,
    time::Duration,
};

use nodosum::{Bytes, Stream, unversioned::Rng};

use super::{LONG, PROMPT, Program, count, now, payload};
use crate::{sim::Group, worlds::random::Draw as _};

/// Only a budget below this size is filled, and only this many bytes are read before the pauses.
/// That bounds the cost of a run.
const MAX_BYTES: usize = 5 << 20;

/// Each stream may hold this much beyond the budget.
const MIN_WINDOW_BYTES: usize = 1 << 10;

struct Paused {
    ends: [Stream; 2],
    /// The bytes that are written, but not read.
    waiting: Bytes,
}

pub(super) fn play(program: &Program<'_>, rng: &mut Rng) {
    let window = program.scene.setup.stream_window;
    let budget = program.scene.setup.unread_bytes_of_connection();
    let read_bytes = rng.pick(&[0, payload::HEADER_BYTES, 8_000, 300_000]);
    let mut most = rng
        .pick(&[10, 100, 400, 1_000])
        .min(MAX_BYTES / read_bytes.max(1));
    if budget > MAX_BYTES {
        most = most.min(MAX_BYTES / window);
    }

    let content = Bytes::from(payload::make(0, 2 * window));
    let wanted = 1 + rng.index(most);
    log::info!(
        "{}: {wanted} readers pause after {read_bytes} bytes",
        program.name()
    );
    let streams: Vec<Paused> = (0..wanted)
        .map_while(|_| pause(program, &content, read_bytes))
        .collect();
    thread::sleep(PROMPT + Duration::from_secs(2));

    // A connection that breaks empties its send queues, and the rest would count as received.
    if !program.may_disconnect() {
        // Readers that have kept up may exceed the budget by half.
        let limit = if read_bytes < MIN_WINDOW_BYTES {
            budget
        } else {
            budget * 3 / 2
        };
        check_memory(program, &streams, limit);
    }

    if streams.len() == wanted {
        if let Some(ends) = program.connect() {
            expect_to_move(program, &ends, &[], budget);
        }
        let last = &streams[wanted - 1];
        expect_to_move(program, &last.ends, &last.waiting, budget);
    }
    for paused in &streams {
        paused.ends[0].reset(0);
    }
}

fn pause(program: &Program<'_>, content: &Bytes, read_bytes: usize) -> Option<Paused> {
    let ends = program.connect()?;
    if read_bytes > 0 {
        program.expect(transfer(&ends, &[], &payload::make(0, read_bytes)))?;
    }

    // The writer gives up as soon as its queue is full.
    let mut rest = content.clone();
    ends[0].set_nonblocking(true);
    let _ = ends[0].write_bytes(&mut rest);
    ends[0].set_nonblocking(false);
    thread::sleep(Duration::from_millis(2));

    let waiting = content.slice(..content.len() - rest.len());
    Some(Paused { ends, waiting })
}

/// Does not trust the receiver's own count: whatever has left the send queues must be there.
fn check_memory(program: &Program<'_>, streams: &[Paused], budget: usize) {
    let written: usize = streams.iter().map(|it| it.waiting.len()).sum();
    let unread = written.saturating_sub(program.sender.member.budgets.queued.used());
    count(Group::Applied, "unread bytes are bounded");
    if unread > budget / 4 {
        count(Group::Faults, "windows shrink");
    }

    // An application keeps two initial windows, and one more arrives between two measurements.
    let spared = 3 * program.scene.setup.stream_window + streams.len() * MIN_WINDOW_BYTES;
    assert!(
        unread <= budget + spared,
        "unread bytes exceed their limit: {} streams hold {unread} of {budget} and {spared}",
        streams.len()
    );
}

/// Reads the bytes that are `waiting` on a stream, and some new ones.
fn expect_to_move(program: &Program<'_>, ends: &[Stream; 2], waiting: &[u8], budget: usize) {
    // Up to here, a reader that keeps up may have a 256th of the budget. Beyond it, that falls to a
    // packet for each round trip.
    let has_room = || program.receiver.member.budgets.unread.used() < budget / 16 * 11;
    let had_room = has_room();
    let bytes = if had_room { 300_000 } else { 30_000 };

    let began_at = now();
    program.expect(transfer(ends, waiting, &payload::make(1, bytes)));
    if had_room && has_room() {
        program.expect_prompt("a reader that keeps up earns a window", began_at);
    } else if waiting.len() + bytes <= 40_000 {
        program.expect_prompt("a stream that is read moves", began_at);
    }
}

fn transfer(ends: &[Stream; 2], waiting: &[u8], more: &[u8]) -> io::Result<()> {
    let [mut writer, mut reader] = ends.each_ref();
    reader.set_read_timeout(Some(LONG));
    writer.set_write_timeout(Some(LONG));

    let mut arrived = vec![0; waiting.len() + more.len()];
    thread::scope(|scope| {
        let writing = scope.spawn(move || writer.write_all(more));
        reader.read_exact(&mut arrived)?;
        writing.join().unwrap()
    })?;
    assert!(arrived == [waiting, more].concat(), "a stream is damaged");
    Ok(())
}
