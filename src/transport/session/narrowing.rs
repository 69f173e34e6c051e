//! Keeps many stalled raw streams from using too much memory.
//!
//! An application can have a thousand streams, and a thousand initial windows would fill the window of the connection. A
//! limit for all streams of an application would not do: the streams that wait could use it up, and stop the one that is
//! being read. So each stream keeps a window of its own, but the windows get *narrower* as the unread bytes grow.
//!
//! The connection may hold [`WIDE_STREAMS`] initial windows. Beyond that, the windows are halved for each half of that
//! amount. So a thousand stalled streams hold about three times as much as 64 do. Two rules keep the trouble local:
//!
//! - An application that holds next to nothing keeps its windows.
//! - A stream that the application has *begun* to read is judged only by the bytes on such streams. So a backlog does not
//!   slow down the stream at its head.
//!
//! The frame `Narrow` gives the peer the window of the streams that are not begun. Each begun one gets `Window` frames, as
//! under [throttling](super::windows).

use std::collections::BTreeMap;

use super::Session;
use crate::wire::{
    control::{Control, Narrow},
    framing::StreamKind,
};

/// The number of raw streams that can stall with their whole initial window.
pub(crate) const WIDE_STREAMS: usize = 64;

/// An application is not narrowed while it holds at most this many initial windows.
const SPARED_WINDOWS: usize = 2;

/// The narrowest window, which is about one packet.
const MIN_WINDOW_BYTES: u64 = 1 << 10;

/// The most applications whose narrowing this node follows. An honest peer names only those that it has, or has just had.
const MAX_NARROWED_APPS: usize = 1_024;

/// The windows of the raw streams of a narrowed application.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Narrowing {
    pub(super) untouched: u64,
    pub(super) begun: u64,
}

/// Returns the window after `halvings` halvings.
fn narrowed(window: u64, halvings: usize) -> u64 {
    let halvings = u32::try_from(halvings).unwrap_or(u32::MAX);
    let narrow = window.checked_shr(halvings).unwrap_or(0);
    narrow.max(MIN_WINDOW_BYTES).min(window)
}

/// Returns how often windows are halved while `held` bytes are unread: not at all up to `wide`, and once for each half of
/// `wide` that is begun beyond it.
fn halvings(held: usize, wide: usize) -> usize {
    held.saturating_sub(wide).div_ceil((wide / 2).max(1))
}

impl Session {
    /// Decides anew which applications are narrowed, and tells the peer. `unread` has the bytes that quiche holds, by
    /// stream. Returns the bytes that raw streams hold within their initial windows.
    #[cold]
    pub(super) fn narrow(&mut self, unread: &BTreeMap<u64, usize>) -> usize {
        let window = self.config.stream_window;
        let mut by_app: BTreeMap<&str, usize> = BTreeMap::new();
        let mut begun = 0;
        let mut untouched = 0;
        for (id, stream) in self.incoming().filter(|(_, it)| it.is(StreamKind::Raw)) {
            let held =
                unread.get(&id).copied().unwrap_or(0).min(window as usize) + stream.leftover.len();
            *by_app.entry(stream.app()).or_default() += held;
            if stream.progress.is_begun {
                begun += held;
            } else {
                untouched += held;
            }
        }
        self.windows.untouched.release_all();
        self.windows.untouched.add(untouched);

        let wide = WIDE_STREAMS * window as usize;
        let budget = &self.config.budgets.untouched;
        let of_process = halvings(budget.used(), budget.limit());
        let narrowing = Narrowing {
            untouched: narrowed(window, halvings(begun + untouched, wide).max(of_process)),
            begun: narrowed(window, halvings(begun, wide)),
        };

        let mut apps = BTreeMap::new();
        if narrowing.untouched < window && self.outbox.raws.peer_sends_done {
            for (app, held) in by_app {
                if held > SPARED_WINDOWS * window as usize {
                    apps.insert(app.to_owned(), narrowing);
                }
            }
        }
        if apps != self.windows.narrowed {
            self.announce_narrowing(apps);
        }
        begun + untouched
    }

    fn announce_narrowing(&mut self, apps: BTreeMap<String, Narrowing>) {
        let before = std::mem::replace(&mut self.windows.narrowed, apps);
        // The windows of the begun streams go first, so that those streams never fall back to the one for all others.
        self.report_windows();

        for (app, narrowing) in &self.windows.narrowed {
            if before
                .get(app)
                .is_none_or(|it| it.untouched != narrowing.untouched)
            {
                self.outbox.push_control(Control::Narrow(Narrow {
                    app: app.clone(),
                    window: narrowing.untouched,
                }));
            }
        }
        for app in before.into_keys() {
            if !self.windows.narrowed.contains_key(&app) {
                self.outbox
                    .push_control(Control::Narrow(Narrow { app, window: 0 }));
            }
        }
    }

    /// Handles the peer's frame `Narrow`.
    #[cold]
    pub(super) fn on_narrow(&mut self, narrow: Narrow) {
        let windows = &mut self.outbox.narrow_windows;
        windows.remove(&narrow.app);
        if narrow.window > 0 && windows.len() < MAX_NARROWED_APPS {
            windows.insert(narrow.app, narrow.window);
        }
        self.outbox.resume_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::delivery::{inbox::MAX_APPS, stream::MAX_STREAMS};

    const WINDOW: u64 = 512 << 10;

    /// Returns the bytes that streams hold if they fill their windows one after the other, which is the worst order.
    fn held_by(streams: usize) -> usize {
        let mut held = 0;
        for _ in 0..streams {
            held += narrowed(WINDOW, halvings(held, WIDE_STREAMS * WINDOW as usize)) as usize;
        }
        held
    }

    #[test]
    fn few_streams_keep_their_windows_and_all_that_can_be_opened_fit_the_connection() {
        assert_eq!(held_by(WIDE_STREAMS), 32 << 20);
        assert!(held_by(MAX_STREAMS) < 100 << 20);
        assert!(held_by(MAX_APPS * MAX_STREAMS) < 180 << 20);
        assert_eq!(narrowed(WINDOW, usize::MAX), MIN_WINDOW_BYTES);
    }
}
