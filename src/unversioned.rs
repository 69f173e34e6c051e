//! The one entrance to the internals, for the program `nodosum`, tests, simulations and benchmarks.
//! Any new version of the library can change them.

/// A private module cannot be exported, so each gets a public one with the same items.
macro_rules! expose {
    ($($module:ident),*) => {$(
        pub mod $module {
            pub use crate::$module::*;
        }
    )*};
}
expose!(
    cluster,
    credentials,
    lease,
    membership,
    mesh,
    roster,
    schedule,
    state,
    transport,
    trust,
    wire
);

// Parts of further modules.
#[cfg(all(unix, feature = "testing"))]
pub use crate::sys::clock::simulate_lease_clocks;
pub use crate::{
    apps::queries::RefusalKind,
    delivery::{chunk_buffer::ChunkBuffer, fallback::with_fallbacks, stream::MAX_STREAMS},
    grants::Right,
    lag::SchedulingLag,
    names::ConnectionId,
    node::{Aim, Confirmations, Hit, Revision, StateLock, check_seed, roster_in},
    observe::{
        certificates::{Keeping, OrdersReport, Silence, TrustReport},
        words::new_certificate_advice,
    },
    reactor::reachability::{WrongAddress, wrong_address},
    rng::Rng,
    schedule::FairPlaces,
    sys::{
        address::{connected, connected_from, is_here},
        files::describe_error,
        group,
        open_files::raise_open_files_limit,
        text_file,
        threads::spawn as spawn_for_app,
        udp::forbid_fragments,
    },
};
#[cfg(feature = "http")]
pub use crate::{
    http::{
        head, json,
        text::{bytes, clean, duration, plural},
    },
    sys::process::cpu_time,
};
#[cfg(feature = "node")]
pub use crate::{
    node::default_state_capacity,
    observe::rows::Counters,
    sys::{
        allocator::return_large_blocks,
        clock::{now, uptime},
        environment::blank_variables,
        peer::{Peer, peer_of},
        resolver::avoid_nss_modules,
    },
};
