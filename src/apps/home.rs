//! The parts of a node that all its applications use.

use std::sync::Arc;

use crate::{
    apps::{app::App, leases, loopback::Loopback, queries, rtts, workers::Workers},
    error::RegisterError,
    names::NodeId,
    published::{Snapshot, Stage},
    wire::framing::is_app_name,
};

/// The state that all applications of a node share. It exists before the node starts, so that applications can set
/// their handlers before the first data arrives.
pub(crate) struct Home {
    pub(crate) node: NodeId,
    pub(crate) snapshot: Arc<Snapshot>,
    /// The threads that run the handlers of applications.
    pub(crate) workers: Workers,
    pub(super) loopback: Loopback,
    pub(super) far: parking_lot::Mutex<super::far::Far>,
}

impl std::fmt::Debug for Home {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Home").field(&self.node).finish()
    }
}

impl Home {
    pub(crate) fn new(node: NodeId) -> Arc<Self> {
        Arc::new(Self {
            node,
            snapshot: Arc::default(),
            workers: Workers::default(),
            loopback: Loopback::default(),
            far: Default::default(),
        })
    }

    pub(super) fn is_stopped(&self) -> bool {
        matches!(self.snapshot.stage(), Stage::Stopped | Stage::Failed(_))
    }

    /// Returns an error if the name is invalid or reserved for this library, or if the node has stopped.
    fn check_name(&self, name: &str) -> Result<(), RegisterError> {
        if !is_app_name(name) {
            return Err(RegisterError::Invalid(name.chars().take(80).collect()));
        }
        if self.is_stopped() {
            return Err(RegisterError::Stopped);
        }
        if [queries::APP, rtts::APP, leases::APP].contains(&name) {
            return Err(RegisterError::Taken(name.to_owned()));
        }
        Ok(())
    }

    /// Returns an application that only sends. It gets no data, and other nodes do not learn about it.
    pub(crate) fn sender(self: &Arc<Self>, name: &str) -> Result<App, RegisterError> {
        self.check_name(name)?;
        Ok(App::new(self.snapshot.registry.inbox(name, false), self))
    }

    /// Registers an application of the user.
    pub(crate) fn register(self: &Arc<Self>, name: &str) -> Result<App, RegisterError> {
        self.check_name(name)?;
        let app = App::new(self.snapshot.registry.register(name)?, self);
        if self.is_stopped() {
            // The node has stopped since `check_name` saw it running. It may have closed all inboxes before
            // `register` added this one. Dropping `app` closes the new inbox.
            return Err(RegisterError::Stopped);
        }
        self.tell_peers();
        Ok(app)
    }

    /// Registers an application that is a part of this library.
    pub(super) fn register_internal(self: &Arc<Self>, name: &str) -> App {
        App::new(self.snapshot.registry.register_internal(name), self)
    }

    /// Wakes all connections and the reactor, so that they announce this node's current list of applications to other
    /// nodes.
    pub(super) fn tell_peers(&self) {
        for connection in self.snapshot.links() {
            connection.wake();
        }
        self.snapshot.wake_reactor();
    }

    /// Ends all applications, because the node has stopped.
    pub(crate) fn close(&self) {
        self.snapshot.set_stage(Stage::Stopped);
        self.snapshot.registry.close();
        self.loopback.close();
    }
}
