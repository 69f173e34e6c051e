//! A kernel for whole nodes in virtual time: a clock, random numbers, a [scheduler](threads), UDP
//! [`sockets`] and a [`network`].
//!
//! Nothing here takes effect by itself. A program must contain `benches/sim/interpose.rs`, which
//! defines functions of the C library, and passes the calls of simulated threads on to this module.
//! Files, epoll sets and eventfds stay real.

pub mod network;
pub mod sockets;
pub mod threads;

use std::{
    env,
    os::unix::process::CommandExt as _,
    process::Command,
    sync::{
        Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use nodosum::unversioned::{Rng, simulate_lease_clocks};
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};

use self::{network::Network, sockets::Sockets, threads::Scheduler};

/// What all clocks show when a simulation begins. For the wall clock, that is a day in 2027.
pub const EPOCH: Duration = Duration::from_secs(1_800_000_000);

/// BoringSSL mixes the instruction RDRAND into its random numbers, unless this environment variable
/// hides it.
const CPU_FEATURES: &str = "OPENSSL_ia32cap";
const WITHOUT_RDRAND: &str = "~0x4000000000000000";

/// Only the running thread takes this lock, so nobody ever waits for it.
static KERNEL: OnceLock<Mutex<Kernel>> = OnceLock::new();

static NOW_NANOS: AtomicU64 = AtomicU64::new(0);

struct Kernel {
    scheduler: Scheduler,
    sockets: Sockets,
    network: Network,
    entropy: Rng,
}

/// Runs `body`, and all threads that it starts, in virtual time. Those that outlive it never run
/// again.
///
/// The process must exist only for this call, because it starts again with another environment.
pub fn run(seed: u64, body: impl FnOnce()) {
    if env::var(CPU_FEATURES).as_deref() != Ok(WITHOUT_RDRAND) {
        let error = Command::new(env::current_exe().unwrap())
            .args(env::args_os().skip(1))
            .env(CPU_FEATURES, WITHOUT_RDRAND)
            .env_remove("NODOSUM_WITHOUT")
            .exec();
        panic!("cannot start again: {error}");
    }

    // Only one thread runs at a time, and waking another CPU for it is slow.
    let mut cpus = CpuSet::new();
    cpus.set(sched_getcpu());
    let _ = sched_setaffinity(None, &cpus);

    let mut seeds = Rng::new(seed);
    let kernel = Kernel {
        scheduler: Scheduler::new(seeds.u64()),
        sockets: Sockets::default(),
        network: Network::new(seeds.u64()),
        entropy: Rng::new(seeds.u64()),
    };
    assert!(
        KERNEL.set(Mutex::new(kernel)).is_ok(),
        "a process has one simulation"
    );

    simulate_lease_clocks(|| EPOCH + now());
    let _first = threads::First::enter();
    assert_eq!(
        SystemTime::now(),
        SystemTime::UNIX_EPOCH + EPOCH,
        "this program has the real clock"
    );
    body();
}

/// Returns the virtual time since the simulation began.
pub fn now() -> Duration {
    Duration::from_nanos(NOW_NANOS.load(Relaxed))
}

pub fn fill_random(bytes: &mut [u8]) {
    let entropy = &mut lock().entropy;
    bytes.fill_with(|| entropy.u64() as u8);
}

fn advance_to(time: Duration) {
    NOW_NANOS.fetch_max(time.as_nanos() as u64, Relaxed);
}

fn lock() -> MutexGuard<'static, Kernel> {
    let kernel = KERNEL.get().expect("a simulation runs");
    kernel.lock().unwrap_or_else(PoisonError::into_inner)
}
