//! The queues in which the results of a pure core, such as events, wait for its caller.

use std::collections::VecDeque;

/// If an empty queue has a capacity of more than this number of items, [`pop`] frees its memory.
const KEPT: usize = 64;

/// Removes and returns the first item of an output queue.
///
/// If the queue is then empty but has a large capacity, this function frees the memory. Output
/// queues are nearly always empty. They grow only for a moment, for example when this node learns
/// of a thousand members at the same time.
pub(crate) fn pop<T>(queue: &mut VecDeque<T>) -> Option<T> {
    let next = queue.pop_front();
    if queue.is_empty() && queue.capacity() > KEPT {
        *queue = VecDeque::new();
    }
    next
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_put_in_comes_out_in_order_and_leaves_no_room_behind() {
        let mut queue: VecDeque<u32> = (0..1_000).collect();
        let out: Vec<u32> = std::iter::from_fn(|| pop(&mut queue)).collect();
        assert_eq!(out, (0..1_000).collect::<Vec<_>>());
        assert_eq!(queue.capacity(), 0);
        queue.push_back(1);
        assert_eq!((pop(&mut queue), pop(&mut queue)), (Some(1), None));
        assert!(queue.capacity() > 0, "a little is kept");
    }
}
