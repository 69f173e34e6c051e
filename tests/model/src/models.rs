// The models: small programs with a few threads that use the code under test. If a thread misses a
// wake-up, it sleeps for ever, and the model checker reports a deadlock. Assertions at the end
// check everything else.
//
// `main.rs` includes this file several times: once with the unchanged code, and once with each
// known bug in the code. `src/bin/stress.rs` also includes this file, and runs the models with real
// threads.

use std::{
    sync::{Arc, atomic::Ordering::SeqCst},
    time::{Duration, Instant},
};

use self::{
    due::Due,
    futex::FutexLock,
    reader::{Reader, Reading},
    reserve::Reserve,
    slot::Slot,
    wait_list::{Reservation, WaitList},
};
use crate::{
    mpsc,
    sync::{AtomicU32, Condvar, Mutex},
    thread,
};

/// A time that no model reaches.
fn far() -> Instant {
    Instant::now() + Duration::from_secs(3_600)
}

/// One thread waits for a value while another one provides it.
pub(crate) fn whoever_waits_for_a_slot_is_woken() {
    let slot = Arc::new(Slot::default());
    let filling = Arc::clone(&slot);
    let filler = thread::spawn(move || filling.fill(7));
    slot.wait(far());
    assert_eq!(slot.take(), Some(7));
    filler.join().expect("it does not panic");
}

/// Two threads wait for the receipt of one message.
pub(crate) fn all_who_wait_for_one_slot_are_woken() {
    let slot = Arc::new(Slot::default());
    let threads = [(); 2].map(|()| {
        let slot = Arc::clone(&slot);
        thread::spawn(move || slot.wait(far()))
    });
    slot.fill(());
    for thread in threads {
        thread.join().expect("it does not panic");
    }
}

/// Stands for an outbox.
#[derive(Default)]
struct Room {
    free: usize,
    waiting: WaitList<()>,
}

/// Takes `amount` of the room. A call that is not `patient` gives up after one attempt.
fn take_room(room: &Mutex<Room>, amount: usize, is_patient: bool) {
    let reservation = Reservation::default();
    loop {
        let mut room = room.lock();
        let turn = room.waiting.join(&(), &reservation, amount);
        if turn.ahead + amount <= room.free {
            room.free -= amount;
            return reservation.leave();
        }

        // As in the library, a call gives up without the lock.
        drop(room);
        if !is_patient {
            return;
        }
        turn.wait(far(), far());
    }
}

/// Room comes in two steps, and wakes only the first call. One call needs more than will ever come,
/// and gives up at any place in the line.
pub(crate) fn each_call_in_a_line_gets_its_room() {
    let room = Arc::new(Mutex::<Room>::default());
    let threads = [(9, false), (2, true), (1, true)].map(|(amount, is_patient)| {
        let room = Arc::clone(&room);
        thread::spawn(move || take_room(&room, amount, is_patient))
    });
    for amount in [1, 2] {
        let mut room = room.lock();
        room.free += amount;
        room.waiting.wake_first(&());
    }

    for thread in threads {
        thread.join().expect("it does not panic");
    }
    let mut room = room.lock();
    assert!(room.free == 0 && !room.waiting.is_awaited(&()));
}

/// Of four threads, only one may wait at the channel. The handler of the first item blocks until
/// the second has run. Then the channel ends, and so must all threads.
pub(crate) fn no_item_waits_while_a_thread_is_in_reserve() {
    let (sender, receiver) = mpsc::channel();
    let shared = Arc::new((Reserve::new(1), Mutex::new(receiver), Slot::default()));
    let threads = [(); 4].map(|()| {
        let shared = Arc::clone(&shared);
        thread::spawn(move || {
            let (reserve, receiver, second) = &*shared;
            while let Some(is_first) = reserve.next(|| receiver.lock().recv().ok()) {
                if is_first {
                    second.wait(far());
                } else {
                    second.fill(());
                }
            }
        })
    });

    for is_first in [true, false] {
        sender.send(is_first).expect("the threads are there");
    }
    drop(sender);
    for thread in threads {
        thread.join().expect("it does not panic");
    }
}

/// Three threads contend for a lock, so that two can sleep at once.
pub(crate) fn each_thread_gets_the_lock_alone() {
    let lock = Arc::new(FutexLock::new());
    let holders = Arc::new(AtomicU32::new(0));
    let mut threads = Vec::new();
    for _ in 0..3 {
        let lock = Arc::clone(&lock);
        let holders = Arc::clone(&holders);
        threads.push(thread::spawn(move || {
            assert!(lock.try_lock() || lock.lock(None));
            assert_eq!(holders.fetch_add(1, SeqCst), 0);
            holders.fetch_sub(1, SeqCst);
            lock.unlock();
        }));
    }

    for thread in threads {
        thread.join().expect("it does not panic");
    }
    assert!(lock.try_lock());
}

/// The data that all threads of a model share. The threads are the callers, the connection's own
/// thread, the timer and the peer.
struct Wire {
    socket: Mutex<Socket>,
    changed: Condvar,
    /// Stands for the lock of the connection.
    reading: Mutex<Reading>,
    /// The number of threads that wait for a reply.
    waiting: Mutex<usize>,
    slots: Vec<Slot<()>>,
    peer: mpsc::Sender<usize>,
}

#[derive(Default)]
struct Socket {
    replies: Vec<usize>,
    /// Whether the connection's own thread reads the socket.
    is_watched: bool,
    /// True while no thread reads the socket. The timer must soon give the socket back to the
    /// connection's own thread.
    is_vacant: bool,
    is_over: bool,
}

impl Wire {
    fn finish_cycle(&self, reading: &mut Reading, now: Instant) {
        reading.reclaim(now, false);
        self.watch(reading);
    }

    fn watch(&self, reading: &Reading) {
        let mut socket = self.socket.lock();
        socket.is_watched = reading.by == Reader::Worker;
        socket.is_vacant = matches!(reading.by, Reader::Vacant(_));
        drop(socket);
        self.changed.notify_all();
    }

    fn request(&self, id: usize, now: Instant) {
        let mut reading = self.reading.lock();
        let is_alone = {
            let mut waiting = self.waiting.lock();
            *waiting += 1;
            *waiting == 1
        };
        let slot = &self.slots[id];
        let mut reads = is_alone;
        if reads {
            reading.take(now, true);
            self.watch(&reading);
        }
        // A thread unlocks while it sends.
        drop(reading);
        self.peer.send(id).expect("the peer is there");
        self.finish_cycle(&mut self.reading.lock(), now);
        while reads {
            let mut socket = self.socket.lock();
            while socket.replies.is_empty() {
                self.changed.wait(&mut socket);
            }
            let replies = std::mem::take(&mut socket.replies);
            drop(socket);
            let mut reading = self.reading.lock();
            replies.iter().for_each(|reply| self.slots[*reply].fill(()));
            if slot.is_done() {
                let is_alone = *self.waiting.lock() == 1;
                reading.leave(now, is_alone);
            }
            reads = matches!(reading.by, Reader::Caller { .. });
            self.finish_cycle(&mut reading, now);
        }
        slot.wait(far());
        *self.waiting.lock() -= 1;
        assert_eq!(slot.take(), Some(()));
    }

    fn work(&self, now: Instant) {
        loop {
            let mut socket = self.socket.lock();
            while !socket.is_over && (!socket.is_watched || socket.replies.is_empty()) {
                self.changed.wait(&mut socket);
            }
            if socket.is_over {
                return;
            }
            drop(socket);
            let mut reading = self.reading.lock();
            if reading.by == Reader::Worker {
                let replies = std::mem::take(&mut self.socket.lock().replies);
                replies.iter().for_each(|reply| self.slots[*reply].fill(()));
            }
            self.finish_cycle(&mut reading, now);
        }
    }

    /// Lets the connection's own thread read the socket again if nobody has read it for some time.
    fn keep_time(&self, now: Instant) {
        loop {
            let mut socket = self.socket.lock();
            while !socket.is_over && !socket.is_vacant {
                self.changed.wait(&mut socket);
            }
            if socket.is_over {
                return;
            }
            drop(socket);
            let later = now + Duration::from_secs(10);
            self.finish_cycle(&mut self.reading.lock(), later);
        }
    }
}

/// Runs callers together with the connection's own thread, a timer and a peer that answers.
fn with_wire(slots: usize, callers: impl FnOnce(&Arc<Wire>, Instant)) {
    let (peer, requests) = mpsc::channel();
    let socket = Socket {
        is_watched: true,
        ..Socket::default()
    };
    let wire = Arc::new(Wire {
        socket: Mutex::new(socket),
        changed: Condvar::new(),
        reading: Mutex::default(),
        waiting: Mutex::default(),
        slots: (0..slots).map(|_| Slot::default()).collect(),
        peer: peer.clone(),
    });
    let now = Instant::now();
    let [answering, working, timing] = [(); 3].map(|()| Arc::clone(&wire));
    let threads = [
        thread::spawn(move || {
            // The number `usize::MAX` is no request. It tells the peer to end.
            while let Ok(id @ 0..usize::MAX) = requests.recv() {
                answering.socket.lock().replies.push(id);
                answering.changed.notify_all();
            }
        }),
        thread::spawn(move || working.work(now)),
        thread::spawn(move || timing.keep_time(now)),
    ];
    callers(&wire, now);
    peer.send(usize::MAX).expect("the peer is there");
    wire.socket.lock().is_over = true;
    wire.changed.notify_all();
    for thread in threads {
        thread.join().expect("it does not panic");
    }
}

/// Two callers send requests at the same time, and only one of them reads the socket. Both must get
/// their replies.
pub(crate) fn all_callers_get_their_replies() {
    with_wire(2, |wire, now| {
        let asking = Arc::clone(wire);
        let caller = thread::spawn(move || asking.request(0, now));
        wire.request(1, now);
        caller.join().expect("it does not panic");
    });
}

/// A caller stops reading the socket after its last request. The connection's own thread must then
/// read what arrives.
pub(crate) fn a_vacant_socket_is_read_again() {
    const ASKED: usize = 3;
    with_wire(ASKED + 1, |wire, now| {
        for id in 0..ASKED {
            wire.request(id, now);
        }
        wire.peer.send(ASKED).expect("the peer is there");
        wire.slots[ASKED].wait(far());
    });
}

/// A caller sets an earlier deadline while the timer calculates when to wake up. The timer must not
/// wake up too late.
pub(crate) fn no_time_is_missed() {
    struct Shared {
        due: Due,
        /// The time at which the timer wakes up next.
        check: Mutex<u64>,
    }
    let shared = Arc::new(Shared {
        due: Due::never(),
        check: Mutex::new(0),
    });
    shared.due.set(9);
    let caller = Arc::clone(&shared);
    let caller = thread::spawn(move || {
        if caller.due.set(5) {
            let mut check = caller.check.lock();
            if *check == caller.due.check_at() && *check > 0 {
                *check = caller.due.plan();
            }
        }
    });
    let mut check = shared.check.lock();
    shared.due.begin_check();
    *check = shared.due.plan();
    drop(check);
    caller.join().expect("it does not panic");
    assert_eq!(*shared.check.lock(), 5, "it looks too late");
}
