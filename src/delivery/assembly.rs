//! Bounds the memory of the large messages, requests and replies that have not reached their application yet.
//!
//! Such a *unit* is of no use until it is whole. If all were read side by side, their parts could fill the budget, and none
//! could finish. So once they hold a quarter of the budget, they take turns, and the rest of each waits at its sender.
//!
//! A unit keeps its turn until its inbox has room. Each application has separate turns for messages, requests and replies,
//! because one of them may have to arrive before the program takes another.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
};

use parking_lot::Mutex;

use super::memory::{Budget, Charge};
use crate::{schedule::buffers, sys::waker::Waker};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum UnitKind {
    Message,
    Request,
    Reply,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct QueueName {
    app: String,
    kind: UnitKind,
}

struct Waiter {
    id: u64,
    waker: Arc<Waker>,
}

/// The large units of a node.
pub(crate) struct Assemblies {
    budget: Arc<Budget>,
    bytes: AtomicUsize,
    /// So many units at the head of each queue have their turn.
    turns: usize,
    queues: Mutex<BTreeMap<QueueName, VecDeque<Waiter>>>,
    next_id: AtomicU64,
}

impl Assemblies {
    pub(crate) fn new(budget: &Arc<Budget>, max_unit_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            budget: Arc::clone(budget),
            bytes: AtomicUsize::new(0),
            turns: buffers::turns(budget.limit(), max_unit_bytes),
            queues: Mutex::default(),
            next_id: AtomicU64::new(0),
        })
    }

    /// Registers a unit. `waker` wakes its connection when its turn comes.
    pub(crate) fn begin(
        self: &Arc<Self>,
        app: &str,
        kind: UnitKind,
        waker: &Arc<Waker>,
    ) -> Assembly {
        Assembly {
            all: Arc::clone(self),
            id: self.next_id.fetch_add(1, Relaxed),
            queue: QueueName {
                app: app.to_owned(),
                kind,
            },
            waker: Arc::clone(waker),
            charge: Charge::on(&self.budget),
            place: Place::Outside,
        }
    }

    fn take_turns(&self) -> bool {
        buffers::share(self.budget.limit(), self.bytes.load(Relaxed)).is_some()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Outside,
    Waiting,
    /// `has_moved` is true if the unit has grown since the last [`Assembly::yield_if_silent`].
    Turn {
        has_moved: bool,
    },
}

/// One large unit. Dropping it frees its bytes and its turn.
pub(crate) struct Assembly {
    all: Arc<Assemblies>,
    id: u64,
    queue: QueueName,
    waker: Arc<Waker>,
    charge: Charge,
    place: Place,
}

impl Assembly {
    pub(crate) fn set_bytes(&self, bytes: usize) {
        self.all.bytes.fetch_add(bytes, Relaxed);
        self.all.bytes.fetch_sub(self.charge.bytes(), Relaxed);
        self.charge.set(bytes);
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.place == Place::Waiting
    }

    /// Returns true if the caller may add the bytes that have arrived. Otherwise, the unit waits for its turn.
    pub(crate) fn may_grow(&mut self) -> bool {
        if let Place::Turn { has_moved } = &mut self.place {
            *has_moved = true;
            return true;
        }
        if !self.all.take_turns() {
            self.leave_queue();
            return true;
        }

        let mut queues = self.all.queues.lock();
        if self.place == Place::Outside {
            self.place = Place::Waiting;
            let queue = queues.entry(self.queue.clone()).or_default();
            queue.push_back(Waiter {
                id: self.id,
                waker: Arc::clone(&self.waker),
            });
        }

        let mut head = queues[&self.queue].iter().take(self.all.turns);
        let has_turn = head.any(|it| it.id == self.id);
        if has_turn {
            self.place = Place::Turn { has_moved: true };
        }
        has_turn
    }

    /// Gives up the turn if nothing has arrived since the last call, so that a frozen sender does not hold up the others.
    pub(crate) fn yield_if_silent(&mut self) {
        match self.place {
            Place::Turn { has_moved: true } => self.place = Place::Turn { has_moved: false },
            Place::Turn { has_moved: false } => self.leave_queue(),
            Place::Outside | Place::Waiting => {}
        }
    }

    pub(crate) fn leave_queue(&mut self) {
        if self.place == Place::Outside {
            return;
        }
        self.place = Place::Outside;

        let mut queues = self.all.queues.lock();
        let queue = queues.get_mut(&self.queue).expect("this unit is in it");
        queue.retain(|it| it.id != self.id);
        if let Some(next) = queue.get(self.all.turns - 1) {
            next.waker.wake();
        }
        if queue.is_empty() {
            queues.remove(&self.queue);
        }
    }
}

impl Drop for Assembly {
    fn drop(&mut self) {
        self.set_bytes(0);
        self.leave_queue();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::delivery::memory::Budgets;

    const UNIT_BYTES: usize = 100;

    /// Returns four half units, of which two can have their turn.
    fn four(budgets: &Budgets) -> [Assembly; 4] {
        let all = Assemblies::new(&budgets.unread, UNIT_BYTES);
        let waker = Arc::new(Waker::new().unwrap());
        [(); 4].map(|()| {
            let unit = all.begin("reports", UnitKind::Message, &waker);
            unit.set_bytes(UNIT_BYTES / 2);
            unit
        })
    }

    #[test]
    fn units_take_turns_in_order_and_leave_nothing_behind() {
        let budgets = Budgets::new(Some(16 * UNIT_BYTES));
        let mut units = four(&budgets);
        let all = Arc::clone(&units[0].all);
        assert_eq!(
            units.each_mut().map(Assembly::may_grow),
            [true, true, false, false]
        );
        assert_eq!(budgets.used(), 2 * UNIT_BYTES);

        let [first, second, mut third, mut fourth] = units;
        drop(first);
        assert!(!fourth.may_grow());
        assert!(third.may_grow());

        drop([second, third, fourth]);
        assert_eq!(budgets.used(), 0);
        assert!(all.queues.lock().is_empty());
    }

    #[test]
    fn only_a_silent_unit_loses_its_turn() {
        let mut units = four(&Budgets::new(Some(16 * UNIT_BYTES)));
        assert_eq!(
            units.each_mut().map(Assembly::may_grow),
            [true, true, false, false]
        );

        for _ in 0..2 {
            assert!(units[1].may_grow());
            units.iter_mut().for_each(Assembly::yield_if_silent);
        }
        assert_eq!(
            units.each_mut().map(Assembly::may_grow),
            [false, true, true, false]
        );
    }
}
