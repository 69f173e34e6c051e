//! The functions of [`Node`] for leases.

use std::time::Duration;

use crate::{apps::leases::Lease, lease::error::LeaseError, node::Node};

impl Node {
    /// Waits until this node holds the lease `name`, but not longer than `patience`. With a `patience` of zero, this
    /// function fails as soon as it learns that another node holds the lease.
    ///
    /// A lease is a cluster-wide lock that expires unless its holder renews it. At most one node holds it at a time,
    /// even if the network, hosts or processes fail. So use leases for jobs that only one node may do.
    ///
    /// This node renews the lease as long as you keep the returned [`Lease`]. When you drop it, a waiting node gets the
    /// lease at once. This node loses the lease if it cannot reach a majority of the
    /// [voters](crate::Builder::voters), or if it stops.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use nodosum::{Node, Profile, ca::Authority};
    /// # let hour = Duration::from_secs(3_600);
    /// # let authority = Authority::new(&"test".parse()?, hour)?;
    /// # let identity = authority.identity(&"n1".parse()?, hour)?;
    /// # let mut work = vec![1, 2, 3];
    /// // Name three or five voters, the same on all nodes.
    /// let node = Node::builder(identity).profile(Profile::Local).voters(["n1"]).start()?;
    /// let lease = node.lease("nightly report", Duration::from_secs(30))?;
    /// while lease.is_held() && let Some(item) = work.pop() {
    ///     println!("write {item} with the fence {}", lease.fence());
    /// }
    /// drop(lease);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// Two threads of the same node cannot hold the same lease either: the second one waits for the first. Do not call
    /// this function in an inline handler.
    ///
    /// # Errors
    ///
    /// [`LeaseError`]. After an error, this node no longer waits for the lease.
    pub fn lease(&self, name: &str, patience: Duration) -> Result<Lease, LeaseError> {
        let leases = self.handle.shared.leases.as_ref();
        leases.ok_or(LeaseError::NoVoters)?.lease(name, patience)
    }

    /// Returns the answer to the command `nodosum leases`.
    #[cfg(feature = "http")]
    #[doc(hidden)]
    pub fn leases(&self, timeout: Duration) -> Result<crate::http::json::Json, LeaseError> {
        let leases = self.handle.shared.leases.as_ref();
        let leases = leases.ok_or(LeaseError::NoVoters)?;
        Ok(crate::http::json::leases(self.id(), leases, timeout))
    }
}
