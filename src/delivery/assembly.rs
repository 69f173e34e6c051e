//! Bounds the memory of the large messages, requests and replies that have not reached their application yet.
//!
//! Such a *unit* is of no use until it is whole. If all were read side by side, their parts could fill the budget, and none
//! could finish. So memory is *short* once those without a turn hold a quarter of the budget, and the rest of most units waits
//! at its sender.
//!
//! Messages and replies cannot be refused, so they then take turns. One keeps its turn until its inbox has room. Each
//! application has separate turns for both kinds, because one of them may have to arrive before the program takes the other.
//!
//! Requests take no turns, because a running one may wait for that of any other caller. Each caller sends one at a time
//! instead, and those that take their application beyond the budget are refused.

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
    /// What the units without a turn hold. Turns have their own part of the budget, so that slow ones hold up nobody else.
    bytes: AtomicUsize,
    /// So many units at the head of each queue have their turn.
    turns: usize,
    queues: Mutex<BTreeMap<QueueName, VecDeque<Waiter>>>,
    /// So much of each unit arrives in any case.
    window_bytes: usize,
    /// What the requests of each application hold beyond their first windows. Counting those too would refuse requests
    /// for the mere length of a batch, and counting all applications together for the overload of another one.
    request_bytes: Mutex<BTreeMap<String, usize>>,
    next_id: AtomicU64,
}

impl Assemblies {
    pub(crate) fn new(
        budget: &Arc<Budget>,
        max_unit_bytes: usize,
        window_bytes: usize,
    ) -> Arc<Self> {
        Arc::new(Self {
            budget: Arc::clone(budget),
            bytes: AtomicUsize::new(0),
            turns: buffers::turns(budget.limit(), max_unit_bytes),
            queues: Mutex::default(),
            window_bytes,
            request_bytes: Mutex::default(),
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

    fn is_short(&self) -> bool {
        buffers::share(self.budget.limit(), self.bytes.load(Relaxed)).is_some()
    }

    fn resize_request(&self, app: &str, old_bytes: usize, new_bytes: usize) {
        let before = old_bytes.saturating_sub(self.window_bytes);
        let after = new_bytes.saturating_sub(self.window_bytes);
        if before == after {
            return;
        }

        let mut by_app = self.request_bytes.lock();
        let Some(bytes) = by_app.get_mut(app) else {
            by_app.insert(app.to_owned(), after);
            return;
        };
        *bytes = *bytes + after - before;
        if *bytes == 0 {
            by_app.remove(app);
        }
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
        if self.queue.kind == UnitKind::Request {
            self.all
                .resize_request(&self.queue.app, self.charge.bytes(), bytes);
        }
        if !self.has_turn() {
            self.all.bytes.fetch_add(bytes, Relaxed);
            self.all.bytes.fetch_sub(self.charge.bytes(), Relaxed);
        }
        self.charge.set(bytes);
    }

    fn has_turn(&self) -> bool {
        matches!(self.place, Place::Turn { .. })
    }

    pub(crate) fn is_memory_short(&self) -> bool {
        self.all.is_short()
    }

    /// Returns true if the requests for this unit's application hold more than the budget.
    pub(crate) fn exceeds_budget(&self) -> bool {
        let by_app = self.all.request_bytes.lock();
        by_app
            .get(&self.queue.app)
            .is_some_and(|bytes| *bytes > self.all.budget.limit())
    }

    pub(crate) fn wake_connection(&self) {
        self.waker.wake();
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.place == Place::Waiting
    }

    /// Returns true if the caller may add the bytes that have arrived. Otherwise, the message or reply waits for its turn.
    pub(crate) fn may_grow(&mut self) -> bool {
        debug_assert_ne!(self.queue.kind, UnitKind::Request);
        if let Place::Turn { has_moved } = &mut self.place {
            *has_moved = true;
            return true;
        }
        if !self.all.is_short() {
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
            self.all.bytes.fetch_sub(self.charge.bytes(), Relaxed);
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
        if self.has_turn() {
            self.all.bytes.fetch_add(self.charge.bytes(), Relaxed);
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
    const WINDOW_BYTES: usize = 10;

    /// Returns four half units, of which two can have their turn.
    fn four(budgets: &Budgets) -> [Assembly; 4] {
        let all = Assemblies::new(&budgets.unread, UNIT_BYTES, WINDOW_BYTES);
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
        assert_eq!(all.bytes.load(Relaxed), 0);
        assert!(all.queues.lock().is_empty());
    }

    #[test]
    fn only_the_requests_of_one_application_beyond_their_first_windows_can_exceed_the_budget() {
        let budgets = Budgets::new(Some(4 * UNIT_BYTES));
        let all = Assemblies::new(&budgets.unread, UNIT_BYTES, WINDOW_BYTES);
        let waker = Arc::new(Waker::new().unwrap());
        let begin = |app, kind, bytes| {
            let unit = all.begin(app, kind, &waker);
            unit.set_bytes(bytes);
            unit
        };

        let others = [
            begin("store", UnitKind::Message, UNIT_BYTES),
            begin("store", UnitKind::Request, WINDOW_BYTES),
            begin("search", UnitKind::Request, UNIT_BYTES),
        ];
        let first = begin("store", UnitKind::Request, UNIT_BYTES);
        let second = begin("store", UnitKind::Request, 2 * WINDOW_BYTES);
        assert!(!second.exceeds_budget());

        second.set_bytes(2 * WINDOW_BYTES + 1);
        assert!(second.exceeds_budget());
        assert!(!others[2].exceeds_budget());

        drop(first);
        assert!(!second.exceeds_budget());
        drop((second, others));
        assert!(all.request_bytes.lock().is_empty());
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
