//! Defines functions of the C library, so that simulated threads reach the [`kernel`] of the
//! transport's world.
//!
//! The linker prefers these definitions for all code in the program: nodosum, quiche, BoringSSL and
//! `std`. Threads that are not simulated get the real functions.
//!
//! **A program with this file has predictable keys.** So it is no part of the library or the kit,
//! and only the simulator and its tests include it. `tests/project/interposition.rs` checks that.

#![expect(unsafe_code, reason = "these functions take the raw pointers of C")]

use std::{
    collections::BTreeMap,
    ffi::{c_int, c_long, c_uint, c_void},
    mem,
    net::SocketAddrV4,
    os::fd::BorrowedFd,
    ptr, slice,
    sync::{
        Mutex,
        atomic::{AtomicPtr, AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use kit::worlds::transport::kernel::{
    self, EPOCH, now, sockets,
    threads::{self, Thread},
};
use libc::{pthread_t, sockaddr_in, socklen_t, timespec};
use rustix::io::{Errno, Result};

/// Defines each function. Its body runs only on simulated threads, and can call the real function
/// by the same name. An error becomes `errno` and the result -1.
macro_rules! interpose {
    ($(fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty $body:block)*) => {$(
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($argument: $type),*) -> $result {
            type Real = unsafe extern "C" fn($($type),*) -> $result;
            // A `OnceLock` could wait, and so call one of these functions.
            static REAL: AtomicPtr<c_void> = AtomicPtr::new(ptr::null_mut());

            // SAFETY: Each signature is that of the C library, and callers keep its contract. A
            // body uses a pointer or a descriptor only as the real function would, and only until
            // it returns.
            unsafe {
                if REAL.load(Relaxed).is_null() {
                    let name = concat!(stringify!($name), "\0");
                    REAL.store(libc::dlsym(libc::RTLD_NEXT, name.as_ptr().cast()), Relaxed);
                }
                let $name = mem::transmute::<*mut c_void, Real>(REAL.load(Relaxed));
                if !threads::is_simulated() {
                    return $name($($argument),*);
                }
                or_errno(|| $body).unwrap_or(-1)
            }
        }
    )*};
}

// Time and random numbers.
interpose! {
    fn clock_gettime(clock: c_int, out: *mut timespec) -> c_int {
        let time = EPOCH + now();
        (*out).tv_sec = time.as_secs() as _;
        (*out).tv_nsec = time.subsec_nanos().into();
        Ok(0)
    }

    fn time(out: *mut libc::time_t) -> libc::time_t {
        let seconds = (EPOCH + now()).as_secs() as _;
        if !out.is_null() {
            *out = seconds;
        }
        Ok(seconds)
    }

    fn getrandom(out: *mut u8, bytes: usize, flags: c_uint) -> isize {
        if bytes > 0 {
            out.write_bytes(0, bytes);
            kernel::fill_random(slice::from_raw_parts_mut(out, bytes));
        }
        Ok(bytes as isize)
    }
}

type Routine = unsafe extern "C" fn(*mut c_void) -> *mut c_void;

static JOINABLE: Mutex<BTreeMap<pthread_t, &Thread>> = Mutex::new(BTreeMap::new());

struct Start {
    thread: &'static Thread,
    routine: Routine,
    argument: *mut c_void,
}

unsafe extern "C" fn start_thread(start: *mut c_void) -> *mut c_void {
    // SAFETY: `pthread_create` has made the box for this call, from a routine and the argument that
    // belongs to it.
    unsafe {
        // Otherwise a thread would preempt the one that has chosen it, which is about to sleep
        // anyway.
        libc::sched_setscheduler(0, libc::SCHED_BATCH, &mem::zeroed());
        let start = Box::from_raw(start.cast::<Start>());
        start.thread.run(|| {
            (start.routine)(start.argument);
        })
    }
}

// Threads, and all ways in which they wait.
interpose! {
    fn pthread_create(id: *mut pthread_t, attributes: *const c_void, routine: Routine, argument: *mut c_void) -> c_int {
        let thread = Thread::add();
        let start = Box::into_raw(Box::new(Start { thread, routine, argument }));
        let error = pthread_create(id, attributes, start_thread, start.cast());
        assert_eq!(error, 0, "the real system has refused a thread");
        JOINABLE.lock().expect("no holder panics").insert(*id, thread);
        Ok(0)
    }

    fn pthread_join(id: pthread_t, result: *mut c_void) -> c_int {
        let thread = JOINABLE.lock().expect("no holder panics")[&id];
        thread.join();
        Ok(0)
    }

    fn sched_yield() -> c_int {
        threads::yield_now();
        Ok(0)
    }

    fn nanosleep(time: *const timespec, left: *mut timespec) -> c_int {
        threads::sleep_until(after(&*time));
        Ok(0)
    }

    fn clock_nanosleep(clock: c_int, flags: c_int, time: *const timespec, left: *mut timespec) -> c_int {
        let is_absolute = flags == libc::TIMER_ABSTIME;
        threads::sleep_until(if is_absolute { at(&*time) } else { after(&*time) });
        Ok(0)
    }

    // The real one is variadic. Linux on x86-64 and AArch64 passes such integers like fixed ones.
    fn syscall(number: c_long, a: usize, b: usize, c: usize, d: usize, e: usize, f: usize) -> c_long {
        match number {
            libc::SYS_futex => futex(a as _, b as _, c as _, d as _),
            libc::SYS_getrandom => Ok(getrandom(a as _, b, c as _) as _),
            _ => Ok(syscall(number, a, b, c, d, e, f)),
        }
    }

    fn epoll_wait(set: c_int, events: *mut c_void, max: c_int, timeout_ms: c_int) -> c_int {
        let deadline = u64::try_from(timeout_ms).ok().map(|ms| now() + Duration::from_millis(ms));
        loop {
            threads::await_readable(vec![BorrowedFd::borrow_raw(set)], deadline);
            let count = epoll_wait(set, events, max, 0);
            if count != 0 || has_passed(deadline) {
                return Ok(count);
            }
        }
    }

    fn ppoll(fds: *mut libc::pollfd, count: usize, timeout: *const timespec, signals: *const c_void) -> c_int {
        let polled = slice::from_raw_parts(fds, count);
        assert!(polled.iter().all(|it| it.events == libc::POLLIN), "only reading is simulated");
        let borrowed = polled.iter().map(|it| BorrowedFd::borrow_raw(it.fd));
        threads::await_readable(borrowed.collect(), timeout.as_ref().map(after));
        Ok(ppoll(fds, count, &mem::zeroed(), signals))
    }
}

/// # Safety
///
/// For a wait, `address` must be valid, and `timeout` valid or null.
unsafe fn futex(
    address: *mut u32,
    operation: c_int,
    value: u32,
    timeout: *const timespec,
) -> Result<c_long> {
    let to_deadline = match operation & !libc::FUTEX_PRIVATE_FLAG {
        libc::FUTEX_WAKE => return Ok(threads::futex_wake(address.addr(), value as usize) as _),
        libc::FUTEX_WAIT => after,
        libc::FUTEX_WAIT_BITSET => at,
        other => panic!("the futex operation {other} is not simulated"),
    };

    // SAFETY: This is a wait.
    let deadline = unsafe { timeout.as_ref() }.map(to_deadline);
    // SAFETY: This is a wait.
    threads::futex_wait(unsafe { AtomicU32::from_ptr(address) }, value, deadline);
    if has_passed(deadline) {
        return Err(Errno::TIMEDOUT);
    }
    Ok(0)
}

// Sockets. A simulated thread cannot open a real one.
interpose! {
    fn socket(domain: c_int, kind: c_int, protocol: c_int) -> c_int {
        if domain != libc::AF_INET || kind & !libc::SOCK_CLOEXEC != libc::SOCK_DGRAM {
            return Err(Errno::AFNOSUPPORT);
        }
        sockets::open()
    }

    fn close(fd: c_int) -> c_int {
        sockets::forget(fd);
        Ok(close(fd))
    }

    fn bind(fd: c_int, address: *const sockaddr_in, length: socklen_t) -> c_int {
        sockets::bind(fd, from_c(&*address))?;
        Ok(0)
    }

    fn connect(fd: c_int, address: *const sockaddr_in, length: socklen_t) -> c_int {
        sockets::with(fd, |it| it.peer = Some(from_c(&*address)))?;
        Ok(0)
    }

    fn shutdown(fd: c_int, how: c_int) -> c_int {
        sockets::with(fd, |it| it.is_shut_down = true)?;
        Ok(0)
    }

    fn getsockname(fd: c_int, out: *mut sockaddr_in, length: *mut socklen_t) -> c_int {
        *out = to_c(sockets::with(fd, |it| it.local)?);
        *length = ADDRESS_BYTES;
        Ok(0)
    }

    fn getpeername(fd: c_int, out: *mut sockaddr_in, length: *mut socklen_t) -> c_int {
        *out = to_c(sockets::with(fd, |it| it.peer)?.ok_or(Errno::NOTCONN)?);
        *length = ADDRESS_BYTES;
        Ok(0)
    }

    fn getsockopt(fd: c_int, level: c_int, option: c_int, out: *mut c_int, length: *mut socklen_t) -> c_int {
        if (level, option) != (libc::IPPROTO_IP, libc::IP_MTU) {
            return Err(Errno::NOPROTOOPT);
        }
        *out = sockets::route_mtu(fd)? as c_int;
        Ok(0)
    }

    fn setsockopt(fd: c_int, level: c_int, option: c_int, value: *const c_int, length: socklen_t) -> c_int {
        sockets::with(fd, |it| match (level, option) {
            (libc::SOL_UDP, libc::UDP_SEGMENT) => it.gso_segment = (*value > 0).then_some(*value as usize),
            (libc::SOL_UDP, libc::UDP_GRO) => it.has_gro = *value != 0,
            (libc::SOL_SOCKET, libc::SO_RCVTIMEO) => {
                let time = *value.cast::<libc::timeval>();
                it.read_timeout = Some(Duration::new(time.tv_sec as u64, time.tv_usec as u32 * 1_000));
            }
            // The others ask for what a simulated socket does anyway.
            _ => {}
        })?;
        Ok(0)
    }

    fn send(fd: c_int, data: *const u8, bytes: usize, flags: c_int) -> isize {
        Ok(sendto(fd, data, bytes, flags, ptr::null(), 0))
    }

    fn sendto(fd: c_int, data: *const u8, bytes: usize, flags: c_int, to: *const sockaddr_in, length: socklen_t) -> isize {
        sockets::send(fd, slice::from_raw_parts(data, bytes), to.as_ref().map(from_c))?;
        Ok(bytes as isize)
    }

    fn recvmsg(fd: c_int, message: *mut libc::msghdr, flags: c_int) -> isize {
        if flags & libc::MSG_DONTWAIT == 0 && !sockets::with(fd, |it| it.is_readable())? {
            let timeout = sockets::with(fd, |it| it.read_timeout)?;
            threads::await_readable(vec![BorrowedFd::borrow_raw(fd)], timeout.map(|it| now() + it));
        }

        let message = &mut *message;
        let piece = *message.msg_iov;
        let buffer = slice::from_raw_parts_mut(piece.iov_base.cast(), piece.iov_len);
        let received = sockets::with(fd, |it| it.receive(buffer))??;
        *message.msg_name.cast() = to_c(received.from);
        message.msg_namelen = ADDRESS_BYTES;

        let control = libc::CMSG_FIRSTHDR(message);
        let room = mem::take(&mut message.msg_controllen);
        if received.bytes > received.segment {
            message.msg_controllen = libc::CMSG_LEN(size_of::<c_int>() as _) as _;
            assert!(message.msg_controllen <= room, "GRO needs room for a control message");
            (*control).cmsg_len = message.msg_controllen;
            (*control).cmsg_level = libc::SOL_UDP;
            (*control).cmsg_type = libc::UDP_GRO;
            *libc::CMSG_DATA(control).cast() = received.segment as c_int;
        }
        Ok(received.bytes as isize)
    }
}

fn or_errno<T>(call: impl FnOnce() -> Result<T>) -> Option<T> {
    call()
        // SAFETY: Each thread has its own `errno`.
        .inspect_err(|error| unsafe { *libc::__errno_location() = error.raw_os_error() })
        .ok()
}

fn duration(time: &timespec) -> Duration {
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

fn after(timeout: &timespec) -> Duration {
    now() + duration(timeout)
}

fn at(time: &timespec) -> Duration {
    duration(time).saturating_sub(EPOCH)
}

fn has_passed(deadline: Option<Duration>) -> bool {
    deadline.is_some_and(|it| it <= now())
}

const ADDRESS_BYTES: socklen_t = size_of::<sockaddr_in>() as _;

fn from_c(address: &sockaddr_in) -> SocketAddrV4 {
    SocketAddrV4::new(
        u32::from_be(address.sin_addr.s_addr).into(),
        u16::from_be(address.sin_port),
    )
}

fn to_c(address: SocketAddrV4) -> sockaddr_in {
    sockaddr_in {
        sin_family: libc::AF_INET as _,
        sin_port: address.port().to_be(),
        sin_addr: libc::in_addr {
            s_addr: address.ip().to_bits().to_be(),
        },
        sin_zero: [0; 8],
    }
}
