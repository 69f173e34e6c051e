//! Readers stop for good while their writers have more. The receiver holds no more than SECURITY says for a connection, and a
//! further stream of the same application still moves.

use std::{
    io::{Read as _, Write as _},
    thread,
    time::Duration,
};

use nodosum::{Bytes, unversioned::Rng};

use super::{LONG, PROMPT, Program, count, now, payload};
use crate::{sim::Group, worlds::random::Draw as _};

/// 1,024 stalled streams hold about 192 initial windows.
const MAX_WINDOWS: usize = 200;

/// What the streams would hold without narrower windows. It bounds the cost of a run.
const TOTAL_BYTES: usize = 4 << 20;

pub(super) fn play(program: &Program<'_>, rng: &mut Rng) {
    let window = program.scene.setup.stream_window;
    let content = Bytes::from(payload::make(0, 2 * window));
    let reads_header = rng.one_in(2);
    let total_bytes = rng.pick(&[TOTAL_BYTES / 4, TOTAL_BYTES]);

    let mut streams = Vec::new();
    let mut written = 0;
    let mut is_connected = true;
    for _ in 0..total_bytes / window {
        let Some([writer, mut reader]) = program.connect() else {
            is_connected = false;
            break;
        };

        // The writer gives up as soon as its queue is full.
        let mut rest = content.clone();
        writer.set_nonblocking(true);
        let _ = writer.write_bytes(&mut rest);
        written += content.len() - rest.len();

        if reads_header {
            program.expect(reader.read_exact(&mut [0; payload::HEADER_BYTES]));
        }
        streams.push([writer, reader]);
        thread::sleep(Duration::from_millis(10));
    }
    thread::sleep(PROMPT + Duration::from_secs(2));

    // A connection that breaks empties its send queues, and the rest would count as received.
    if !program.may_disconnect() {
        count(Group::Applied, "unread bytes are bounded");
        let unread = written.saturating_sub(program.sender.member.budgets.queued.used());
        // The node reads up to 64 KiB together with the beginning of a stream.
        let allowed = (MAX_WINDOWS * window).min(streams.len() * (window + (64 << 10)));
        assert!(
            unread <= allowed,
            "unread bytes exceed their limit: {} streams hold {unread} of {allowed}",
            streams.len()
        );
    }

    if is_connected {
        move_another_stream(program);
    }
    for [writer, _] in &streams {
        writer.reset(0);
    }
}

fn move_another_stream(program: &Program<'_>) {
    let Some([mut writer, mut reader]) = program.connect() else {
        return;
    };

    // Beside many streams that are begun, its window can be as narrow as 1 KiB for each round trip.
    let content = payload::make(1, 30_000);
    let began_at = now();
    reader.set_read_timeout(Some(LONG));
    thread::scope(|scope| {
        scope.spawn(|| program.expect(writer.write_all(&content)));
        program.expect(reader.read_exact(&mut vec![0; content.len()]));
    });
    program.expect_prompt("a stream that is read moves", began_at);
}
