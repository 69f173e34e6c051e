//! Divides a budget of memory among buffers, so that those which stand still leave room for those
//! which move.
//!
//! Both directions use the same [`share`]: what one buffer may hold shrinks as the budget fills.
//!
//! - **Sending.** What an application sends to one peer may queue up to the share; see
//!   [`queue_limit`].
//! - **Receiving.** A stream whose reader keeps up may have the share unread, and any other a small
//!   part of it; see [`window`].
//! - **Guests.** Thousands can begin at once, so each may send only its part of the free room
//!   before a reader asks for more; see [`guest_room`].
//!
//! A switch gives each queue a fixed fraction of its free memory. That relies on queues which
//! drain. Here, a buffer can stand still for ever, and a few hundred fixed fractions would leave
//! nothing. A share that is halved step by step lasts longer: twice as many stalled buffers take
//! only one more step. Of 256 MiB, the share is 64 MiB while 64 MiB are used, 4 MiB at 128 MiB, and
//! 256 KiB at 192 MiB.

/// The share is halved each time that another of this many parts of the budget is used.
const STEPS: usize = 16;

/// Each stream may always buffer this much, which is about one packet. So none depends on another
/// one to move.
pub(crate) const MIN_BYTES: usize = 1 << 10;

/// A stream whose reader does not keep up gets this part of the share. Beside a thousand such
/// streams, the share is then still several megabytes.
const PAUSED_PART: usize = 256;

/// The window that a reader earns with each byte. So a header earns next to nothing, but a download
/// gets from the smallest window to a megabyte in two round trips.
const EARNED_PER_BYTE: usize = 32;

/// The most that the streams of one application queue for one peer, however empty the budget is.
const MAX_APP_QUEUE_BYTES: usize = 32 << 20;

/// Returns how much one buffer may hold while `used` bytes of a budget are taken. Returns `None`
/// within the first quarter, where nobody has to save.
pub(crate) fn share(budget: usize, used: usize) -> Option<usize> {
    let quarter = budget / 4;
    let beyond = used.checked_sub(quarter)?;
    if used >= budget {
        return Some(0);
    }

    let halvings = beyond / budget.div_ceil(STEPS);
    Some((quarter >> halvings).min(budget - used))
}

/// Returns the share of a stream whose reader keeps up. Its bytes do not stay, so it keeps the
/// initial window however many others have paused. But it may be the next to pause. So that window
/// too runs out, at one and a half budgets.
pub(crate) fn share_of_moving(budget: usize, used: usize, initial_window: usize) -> Option<usize> {
    let reserve = budget.saturating_add(budget / 2).saturating_sub(used);
    let floor = initial_window.min(reserve / STEPS);
    Some(share(budget, used)?.max(floor))
}

/// Returns how many large units of one kind are read at a time while they take turns: as many as
/// surely fit into half of the budget.
pub(crate) fn turns(budget: usize, max_unit_bytes: usize) -> usize {
    (budget / 2 / max_unit_bytes.max(1)).max(1)
}

/// Returns the smaller of two shares.
pub(crate) fn smaller_share(first: Option<usize>, second: Option<usize>) -> Option<usize> {
    first.into_iter().chain(second).min()
}

/// Returns how many unread bytes a stream may have. `kept_up_bytes` is what its reader had read
/// when it last wanted more than was there, or 0 if it has paused since.
pub(crate) fn window(share: usize, kept_up_bytes: u64) -> usize {
    let earned = usize::try_from(kept_up_bytes)
        .unwrap_or(usize::MAX)
        .saturating_mul(EARNED_PER_BYTE);
    earned.clamp(share / PAUSED_PART, share).max(MIN_BYTES)
}

/// Returns true if an application has left so much of one peer's streams unread that their windows
/// may fall below the initial one. Until then, it does not pay for the pauses of others.
pub(crate) fn has_backlog(unread_bytes: usize, initial_window: usize) -> bool {
    unread_bytes > 2 * initial_window
}

/// What quiche and the session need for a stream besides its bytes.
pub(crate) const STREAM_BYTES: usize = 1 << 10;

/// A guest's room is divided so that it can begin this many streams at once.
const GUEST_STREAMS: usize = 64;

/// A guest may always have this many byte streams whose readers have not caught up.
const MIN_GUEST_BACKLOG: usize = 8;

/// A guest's messages, requests and replies always have this window. It has few such streams.
const MIN_UNIT_WINDOW: usize = 16 << 10;

/// The byte streams that a guest has opened.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct GuestStreams {
    /// Those that the application has begun to use, and on which nothing is unread.
    pub(crate) served: usize,
    pub(crate) waiting: usize,
}

/// What a guest may send before a reader asks for more.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct GuestRoom {
    /// The guest's part of the free room, from which the rest follows.
    pub(crate) bytes: usize,
    pub(crate) stream_window: usize,
    pub(crate) unit_window: usize,
    /// Includes the streams that are open.
    pub(crate) streams: usize,
}

/// Divides the free room among `guests`. It ends at one and a quarter budgets. The next quarter is
/// a reserve, of which each guest keeps its part however much the others have left unread. The
/// windows are powers of two, so they rarely change.
pub(crate) fn guest_room(
    budget: usize,
    used: usize,
    guests: usize,
    open: GuestStreams,
    initial_window: usize,
) -> GuestRoom {
    let room = budget.saturating_add(budget / 4).saturating_sub(used) / guests;
    let reserve = budget / 4 / guests;
    let window = |bytes: usize, min: usize| (1 << bytes.max(min).ilog2()).min(initial_window);

    // A larger first window also applies to the streams that wait already.
    let stream_window = window(room / (GUEST_STREAMS + open.waiting), MIN_BYTES);
    let per_stream = stream_window + STREAM_BYTES;
    let new_streams = room / per_stream;
    let min_backlog = (reserve / 2 / per_stream).max(MIN_GUEST_BACKLOG);
    let backlog = (open.waiting + new_streams).max(min_backlog + open.served / 8);
    GuestRoom {
        bytes: room,
        stream_window,
        unit_window: window(reserve, MIN_UNIT_WINDOW),
        streams: open.served + backlog,
    }
}

/// Returns after how many changes of its streams a guest needs a new [`GuestRoom`]. It can cause
/// that many within its smallest backlog.
pub(crate) fn changes_per_guest_room(open: GuestStreams) -> usize {
    MIN_GUEST_BACKLOG / 2 + (open.served + open.waiting) / 16
}

/// Returns how many bytes may wait on a stream, while `others_bytes` wait on the application's
/// other streams to that peer. If those have taken the whole share, it still gets a part.
pub(crate) fn queue_limit(
    share: usize,
    others_bytes: usize,
    open_streams: usize,
    max_streams: usize,
) -> usize {
    let of_app = share.min(MAX_APP_QUEUE_BYTES);

    // Stalled streams keep the larger parts that they got when fewer were open. So the open ones
    // divide only a quarter, and none gets more than all could have at once.
    let parts = (4 * open_streams).min(max_streams);
    let own_part = (of_app / parts).clamp(MIN_BYTES, MAX_APP_QUEUE_BYTES / max_streams);
    of_app.saturating_sub(others_bytes).max(own_part)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: usize = 256 << 20;
    const INITIAL_WINDOW: usize = 512 << 10;

    #[test]
    fn the_share_begins_at_a_quarter_is_halved_with_each_sixteenth_and_ends_with_the_budget() {
        let shares = [63, 64, 79, 80, 128, 255, 256, 999].map(|mib| share(BUDGET, mib << 20));
        let kib = [65_536, 65_536, 32_768, 4_096, 32, 0, 0].map(|kib| Some(kib << 10));
        assert_eq!(shares[0], None);
        assert_eq!(shares[1..], kib);

        assert_eq!(share(BUDGET, BUDGET - 1), Some(1));
        assert_eq!(share(0, 0), Some(0));
        assert_eq!(share(usize::MAX, usize::MAX - 1), Some(1));
    }

    /// Returns what streams hold if they fill their windows one after the other, which is the worst
    /// order.
    fn unread_bytes(streams: usize, kept_up_bytes: u64) -> usize {
        let mut used = 0;
        for _ in 0..streams {
            let window = share(BUDGET, used).map_or(usize::MAX, |it| window(it, kept_up_bytes));
            used += window.min(INITIAL_WINDOW);
        }
        used
    }

    #[test]
    fn beside_thousands_of_readers_that_stop_after_a_header_another_one_fills_a_long_path() {
        let share = share(BUDGET, unread_bytes(4_000, 16)).unwrap();
        assert!(window(share, 1 << 20) >= 2 << 20, "{share}");
    }

    #[test]
    fn readers_that_keep_up_and_then_stop_stay_within_the_budget_and_a_packet_each() {
        assert!(unread_bytes(10_000, u64::MAX) <= BUDGET + 10_000 * MIN_BYTES);
        assert_eq!(window(0, u64::MAX), MIN_BYTES);
    }

    #[test]
    fn a_moving_stream_keeps_its_initial_window_beyond_the_budget_but_not_for_ever() {
        let shares =
            [0, 128, 256, 384].map(|mib| share_of_moving(BUDGET, mib << 20, INITIAL_WINDOW));
        assert_eq!(shares, [None, Some(4 << 20), Some(INITIAL_WINDOW), Some(0)]);
    }

    #[test]
    fn a_lone_guest_has_the_initial_windows_and_thousands_fit_the_budget_together() {
        let room_of =
            |guests| guest_room(BUDGET, 0, guests, GuestStreams::default(), INITIAL_WINDOW);
        let lone = room_of(1);
        assert_eq!(lone.stream_window, INITIAL_WINDOW);
        assert_eq!(lone.unit_window, INITIAL_WINDOW);
        assert!(lone.streams > 512);

        for guests in [10, 400, 5_000] {
            let room = room_of(guests);
            let bytes = room.streams * (room.stream_window + STREAM_BYTES);
            assert!(guests * bytes <= BUDGET + BUDGET / 4, "{guests}: {room:?}");
        }
    }

    #[test]
    fn without_room_a_guest_among_thousands_keeps_a_small_backlog_beside_the_streams_that_are_served()
     {
        let open = GuestStreams {
            served: 80,
            waiting: 3,
        };
        let expected = GuestRoom {
            bytes: 0,
            stream_window: MIN_BYTES,
            unit_window: MIN_UNIT_WINDOW,
            streams: 98,
        };
        assert_eq!(
            guest_room(BUDGET, 2 * BUDGET, 5_000, open, INITIAL_WINDOW),
            expected
        );
    }

    #[test]
    fn a_few_guests_keep_their_messages_moving_and_many_streams_without_room() {
        let open = GuestStreams::default();
        let room = guest_room(BUDGET, 2 * BUDGET, 16, open, INITIAL_WINDOW);

        assert_eq!(room.unit_window, INITIAL_WINDOW);
        assert_eq!((room.streams, room.stream_window), (1_024, MIN_BYTES));
    }

    #[test]
    fn all_streams_to_dozens_of_peers_can_stall_without_using_up_the_budget() {
        let mut used = 0;
        for _peer in 0..50 {
            let before = used;
            for open in 1..=1_024 {
                let share = share(BUDGET, used).unwrap_or(BUDGET);
                used += queue_limit(share, used - before, open, 1_024).min(1 << 20);
            }
        }
        assert!(BUDGET - used > 20 << 20, "{used}");
    }
}
