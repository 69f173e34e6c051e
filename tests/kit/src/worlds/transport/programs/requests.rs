//! A request runs at most once, and gets its own reply or an error within its timeout. "Did not
//! run" is true.

use std::{collections::BTreeSet, sync::Arc, thread, time::Duration};

use nodosum::{Request, RequestError, unversioned::Rng};
use parking_lot::Mutex;

use super::{PROMPT, Program, count, now, payload};
use crate::{sim::Group, worlds::random::Draw as _};

const REQUESTS_PER_CALLER: usize = 20;

/// The two largest need several packets, and a stream of their own.
const SIZES: [usize; 7] = [8, 8, 100, 100, 1_400, 10_000, 70_000];

/// The timer of an idle connection can be 100 ms late.
const MAX_LATENESS: Duration = Duration::from_millis(150);

/// The requests that have run, and those of which a caller was told that they have not. None may
/// come twice.
type Decided = Mutex<BTreeSet<usize>>;

pub(super) fn play(program: &Program<'_>, rng: &mut Rng) {
    let decided = Arc::new(Decided::default());
    let of_handler = Arc::clone(&decided);
    let work = Duration::from_millis(rng.pick(&[0, 0, 2, 300]));
    let handler = move |request: &Request| {
        let number = payload::check(&request.payload);
        assert!(
            of_handler.lock().insert(number),
            "a request runs twice, or after \"did not run\""
        );
        if !work.is_zero() {
            thread::sleep(work);
        }
        Ok(payload::make(number, SIZES[number % SIZES.len()]))
    };
    if work.is_zero() && rng.one_in(2) {
        program.expect(program.receiver.app.on_inline_request(handler));
    } else {
        program.expect(program.receiver.app.on_request(3, handler));
    }

    thread::scope(|scope| {
        for caller in 0..=rng.index(3) {
            let mut rng = Rng::new(rng.u64());
            let decided = &decided;
            scope.spawn(move || {
                for index in 0..REQUESTS_PER_CALLER {
                    ask(
                        program,
                        caller * REQUESTS_PER_CALLER + index,
                        decided,
                        &mut rng,
                    );
                    thread::sleep(Duration::from_millis(rng.pick(&[0, 0, 10, 1_000])));
                }
            });
        }
    });
}

fn ask(program: &Program<'_>, number: usize, decided: &Decided, rng: &mut Rng) {
    let app = &program.sender.app;
    let request = payload::make(number, rng.pick(&SIZES));
    let is_hasty = rng.one_in(8);
    let timeout = if is_hasty {
        rng.millis(1..30)
    } else {
        4 * PROMPT
    };

    let began_at = now();
    let outcome = match rng.below(4) {
        0 => app
            .request_async(program.to(), request, timeout)
            .and_then(|it| it.wait()),
        1 => ask_with_callback(program, &request, timeout),
        _ => app.request(program.to(), request, timeout),
    };
    let took = now() - began_at;
    assert!(
        took <= timeout + MAX_LATENESS,
        "a request outlasts its timeout of {timeout:?}: {took:?}"
    );
    program.expect_prompt("a request is answered", began_at);

    match &outcome {
        Ok(reply) => assert_eq!(
            payload::check(reply),
            number,
            "a request gets the reply of another"
        ),
        Err(error) if error.may_have_run() => {}
        Err(error) => {
            count(Group::Applied, "did not run");
            assert!(
                decided.lock().insert(number),
                "a request has run, but its caller hears: {error}"
            );
        }
    }
    if !is_hasty && program.must_progress("a request succeeds") {
        program.expect(outcome);
    }
}

fn ask_with_callback(
    program: &Program<'_>,
    request: &[u8],
    timeout: Duration,
) -> Result<Vec<u8>, RequestError> {
    let (sender, outcome) = crossbeam_channel::bounded(1);
    let callback = move |outcome| sender.send(outcome).unwrap();
    program
        .sender
        .app
        .try_request_then(program.to(), request, timeout, callback)?;
    outcome
        .recv_timeout(timeout + PROMPT)
        .expect("a callback is never called")
}
