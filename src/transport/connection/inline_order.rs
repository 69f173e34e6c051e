//! Keeps the calls of an inline handler in order when a peer's messages move to a new connection.
//!
//! A message is confirmed when it waits for its inline handler, so its sender may go on with a new
//! connection before that handler has run. Each connection has its own thread. So the new one first
//! waits for the handlers of the connection that has brought the last messages.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;

use super::Connection;
use crate::{names::NodeId, sys::clock, transport::socket::buffers};

/// Far longer than a thread waits for a CPU. An inline handler must not block, and one that does
/// must not stop the new connection too.
const HANDLER_TIMEOUT: Duration = Duration::from_secs(1);

/// The connection that has last brought messages from each peer to each inline handler.
#[derive(Default)]
pub(crate) struct LastCarriers(Mutex<BTreeMap<Flow, Weak<Connection>>>);

/// A peer and an application.
type Flow = (NodeId, Arc<str>);

impl LastCarriers {
    /// Notes that `connection` brings the messages for `app` from now on. Returns the other
    /// connection that has done so until now.
    pub(super) fn replace(
        &self,
        connection: &Connection,
        app: &Arc<str>,
    ) -> Option<Weak<Connection>> {
        let mut carriers = self.0.lock();
        carriers.retain(|_, carrier| carrier.strong_count() > 0);

        let flow = (connection.peer_name(), Arc::clone(app));
        let earlier = carriers.insert(flow, connection.weak());
        earlier.filter(|earlier| !earlier.ptr_eq(&connection.weak()))
    }
}

impl Connection {
    /// Runs the waiting calls of inline handlers, or waits for the thread that does.
    #[cold]
    pub(super) fn finish_effects(&self) {
        let now = clock::now();
        let deadline = now + HANDLER_TIMEOUT;
        self.contain(|| {
            let mut state = self.state.lock();
            // They may have been left to a shared worker, which can be this very thread.
            if state.dispatch.has_work() {
                let buffer = &mut buffers::take().0;
                state = self.run_effects(state, buffer, now);
                self.finish_cycle(&mut state, buffer, now);
            }

            while state.dispatch.is_running && clock::now() < deadline {
                state.dispatch.is_awaited = true;
                self.changed.wait_until(&mut state, deadline);
            }
        });
    }
}
