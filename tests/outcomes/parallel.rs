//! Plays all states at once, and all calls of a state at once, because they mostly wait.

use std::{sync::mpsc, thread, time::Duration};

use parking_lot::{Mutex, MutexGuard, RwLock};

use crate::{
    state::State,
    table::{Outcome, Table},
};

/// One state at a time starts its calls. Hundreds of calls at once would use up their timeouts
/// while they wait for a CPU.
pub(crate) static TURN: Mutex<()> = Mutex::new(());

/// Each state holds this for reading while its cluster starts.
static STARTS: RwLock<()> = RwLock::new(());

/// The next call starts when this one has returned, or after this time.
const HEAD_START: Duration = Duration::from_millis(15);

pub(crate) fn play_each(
    states: impl Iterator<Item = State>,
    play: impl Fn(State) -> Vec<Outcome> + Copy + Send,
) -> Table {
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for state in states {
            let thread = thread::Builder::new()
                .name(state.name().to_owned())
                .spawn_scoped(scope, move || play(state));
            threads.push((state, thread.unwrap()));
        }

        let mut table = Table::default();
        for (state, thread) in threads {
            for outcome in thread.join().unwrap() {
                table.insert(state, &outcome);
            }
        }
        table
    })
}

/// Returns when the clusters of all other states have started too. A hundred nodes that start keep
/// the CPUs busy for seconds, in which a handshake or the renewal of a lease can come too late.
pub(crate) fn start_together<T>(start: impl FnOnce() -> T) -> T {
    let starting = STARTS.read();
    let scene = start();
    drop(starting);

    drop(STARTS.write());
    scene
}

/// Gives up the `turn` as soon as all calls have begun.
pub(crate) fn call_each<T: Send>(
    turn: MutexGuard<'_, ()>,
    calls: impl IntoIterator<Item = T>,
    make: impl Fn(T) -> Outcome + Copy + Send,
) -> Vec<Outcome> {
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for call in calls {
            let (running, returned) = mpsc::channel::<()>();
            threads.push(scope.spawn(move || {
                let _running = running;
                make(call)
            }));
            let _ = returned.recv_timeout(HEAD_START);
        }

        drop(turn);
        threads.into_iter().map(|it| it.join().unwrap()).collect()
    })
}
