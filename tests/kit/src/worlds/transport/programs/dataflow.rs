//! One stream is busy in both directions. With `keep_streams_for`, it outlives outages, and moves
//! soon after them.

use std::{
    io::{self, Read as _, Write as _},
    thread,
    time::Duration,
};

use nodosum::{Stream, unversioned::Rng};

use super::{PROMPT, Program, count, now, payload};
use crate::{
    sim::Group,
    worlds::{random::Draw as _, transport::faults::Kind},
};

/// The records take longer than any fault waits before it begins.
const RECORDS: usize = 28;
const RECORD_INTERVAL: Duration = Duration::from_millis(250);

pub(super) fn play(program: &Program<'_>, rng: &mut Rng) {
    let Some(ends) = program.connect() else {
        return;
    };
    let bytes = rng.pick(&[100, 12_000, 12_000]);
    let back_at = end_of_bearable_outages(program);

    thread::scope(|scope| {
        for stream in &ends {
            scope.spawn(move || program.expect(write(stream, bytes)));
            scope.spawn(move || {
                let outcome = read(program, stream, bytes, back_at);
                if back_at.is_some() {
                    count(Group::Applied, "a stream outlives an outage");
                    assert!(
                        outcome.is_ok(),
                        "a kept stream dies: {}: {outcome:?}",
                        program.name()
                    );
                }
                program.expect(outcome);
            });
        }
    });
}

/// Returns when the last outage ends, if there are some and the stream must survive them.
fn end_of_bearable_outages(program: &Program<'_>) -> Option<Duration> {
    let scene = program.scene;
    let keep_for = scene.setup.keep_streams_for?;
    let mut end = None;
    for fault in scene
        .faults_of(program.peer)
        .filter(|it| it.kind.may_disconnect())
    {
        if fault.kind != Kind::Outage || fault.ends_after() + PROMPT > keep_for {
            return None;
        }
        end = end.max(Some(scene.began_at + fault.ends_after()));
    }
    end
}

/// Returns how much longer the stream may have `waited`. Once packets have overtaken each other,
/// BBR declares a packet lost only after up to two round trips, and it takes an outage for one.
fn delay_by_reordering(program: &Program<'_>, waited: Duration) -> Duration {
    let faults = || program.scene.faults_of(program.peer);
    let follows_reordering = |begins_after| {
        faults().any(|it| it.kind == Kind::Reordering && it.begins_after < begins_after)
    };
    let delay: Duration = faults()
        .filter(|it| it.kind == Kind::Outage && follows_reordering(it.begins_after))
        .map(|it| it.duration)
        .sum();

    if waited > PROMPT && !delay.is_zero() {
        count(Group::Excused, "a stream outlives an outage");
    }
    delay
}

fn write(mut stream: &Stream, bytes: usize) -> io::Result<()> {
    for number in 0..RECORDS {
        stream.write_all(&payload::make(number, bytes))?;
        thread::sleep(RECORD_INTERVAL);
    }
    stream.finish();
    Ok(())
}

fn read(
    program: &Program<'_>,
    mut stream: &Stream,
    bytes: usize,
    back_at: Option<Duration>,
) -> io::Result<()> {
    let mut record = vec![0; bytes];
    for number in 0..RECORDS {
        let began_at = now();
        stream.read_exact(&mut record)?;
        assert_eq!(payload::check(&record), number, "a stream is out of order");

        program.expect_prompt("a stream that is read moves", began_at);
        if let Some(back_at) = back_at {
            let waited = now().saturating_sub(began_at.max(back_at));
            assert!(
                waited <= PROMPT + delay_by_reordering(program, waited),
                "a kept stream is slow to resume: {} has waited {waited:.1?}",
                program.name()
            );
        }
    }
    assert_eq!(
        stream.read(&mut record)?,
        0,
        "a stream goes on after its end"
    );
    Ok(())
}
