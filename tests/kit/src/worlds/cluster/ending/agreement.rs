//! Says whether the nodes agree.
//!
//! They do if all running nodes see each other alive with the latest record, and see all ended
//! nodes as gone. Each pair must have exactly one connection. If there are too many nodes for that,
//! the connections must still link all of them.

use nodosum::{
    MemberStatus,
    unversioned::{cluster::Cluster, wire::record::Record},
};

use crate::worlds::cluster::{
    check::Verdict,
    connections::Phase,
    node::{Fate, Process, name_of},
    simulation::Simulation,
};

/// Says that `node` has an old record of `about`, or does not see it alive.
#[derive(Clone)]
pub(super) struct Lag {
    node: usize,
    about: usize,
    latest: Record,
    pub(super) why: String,
}

impl Simulation {
    pub(crate) fn check_agreement(&self) -> Verdict {
        self.check_unity()?;
        match self.lags().into_iter().next() {
            Some(lag) => Err(lag.why),
            None => Ok(()),
        }
    }

    // ---- records

    pub(super) fn lags(&self) -> Vec<Lag> {
        let core = self.core();
        let mut lags = Vec::new();
        for &node in &core {
            for peer in self.reachable_peers(node, &core) {
                lags.extend(self.lag_of(node, peer));
            }
        }
        lags
    }

    fn lag_of(&self, node: usize, about: usize) -> Option<Lag> {
        let name = &self.nodes[node].name;
        let other = name_of(about);
        let latest = &self.cluster(about)?.swim.me().record;

        let why = match self.cluster(node)?.swim.member(&other) {
            None => format!("{name} does not know {other}"),
            Some(view) if view.status == MemberStatus::Alive && view.record.record == *latest => {
                return None;
            }
            Some(view) => format!(
                "{other} is {} at {} for {name}, and alive at {}",
                view.status, view.record.record.incarnation, latest.incarnation
            ),
        };
        Some(Lag {
            node,
            about,
            latest: latest.clone(),
            why,
        })
    }

    /// Returns the record that the lagging node has of the other one, if it sees that one alive
    /// now.
    pub(super) fn alive_record(&self, lag: &Lag) -> Option<&Record> {
        let view = self.cluster(lag.node)?.swim.member(&name_of(lag.about))?;
        if view.status != MemberStatus::Alive {
            return None;
        }
        Some(&view.record.record)
    }

    /// Returns whether the lagging node now sees the other one alive, with the missing record or a
    /// newer one.
    pub(super) fn has_caught_up(&self, lag: &Lag) -> bool {
        self.alive_record(lag).is_some_and(|record| {
            *record == lag.latest || record.incarnation > lag.latest.incarnation
        })
    }

    // ---- all the rest

    /// Checks the agreement without comparing records.
    pub(super) fn check_unity(&self) -> Verdict {
        // A node that leaves or stops still runs for a moment. The others can agree only after it
        // has ended.
        for node in &self.nodes {
            if node.process.is_some() && node.fate != Fate::Running {
                return Err(format!("{} has not ended", node.name));
            }
        }

        let core = self.core();
        for &node in &core {
            let process = self.process(node).expect("the core runs");
            self.check_unity_at(node, process, &core)?;
        }
        self.check_linked(&core)
    }

    fn check_unity_at(&self, node: usize, process: &Process, core: &[usize]) -> Verdict {
        if !process.observer.has_started {
            return Err(format!("{} has not started", name_of(node)));
        }

        for other in 0..self.nodes.len() {
            if !core.contains(&other) {
                self.check_seen_as_gone(node, process, other)?;
            } else if other != node && !self.is_impaired(node, other) {
                self.check_same_connection(node, &process.cluster, other)?;
            }
        }

        if process.cluster.swim.is_large() {
            self.check_kept_links(node, &process.cluster, core)?;
            self.check_no_links_to_gone_nodes(node, &process.cluster)
        } else {
            self.check_full_mesh(node, process, core)
        }
    }

    /// Checks what a node thinks of another that is not in the core.
    fn check_seen_as_gone(&self, node: usize, process: &Process, other: usize) -> Verdict {
        let name = &self.nodes[node].name;
        let other_name = name_of(other);
        if self.runs_as_guest(other) && process.cluster.swim.lists_guest(&other_name) {
            return Ok(());
        }

        let other = &self.nodes[other];
        let is_gone = other.process.is_none();
        let has_confirmed_leave = is_gone
            && other.fate == Fate::Left
            && other.confirmed_by.get(&node) == Some(&process.life);

        match process
            .cluster
            .swim
            .member(&other_name)
            .map(|view| view.status)
        {
            Some(MemberStatus::Dead) if has_confirmed_leave => Err(format!(
                "{name} has confirmed the leave of {other_name}, dead for it"
            )),
            // Only a running attacker may have any status.
            Some(status @ (MemberStatus::Alive | MemberStatus::Suspect))
                if is_gone || !other.is_hostile =>
            {
                Err(format!("{other_name} is gone, and {status} for {name}"))
            }
            _ => Ok(()),
        }
    }

    /// Checks that the connection that `node` uses to `peer`, if any, is also the one that `peer`
    /// uses.
    fn check_same_connection(&self, node: usize, cluster: &Cluster, peer: usize) -> Verdict {
        let name = name_of(node);
        let peer_name = name_of(peer);
        let Some(here) = cluster.mesh.current(&peer_name) else {
            return Ok(());
        };
        let there = self
            .cluster(peer)
            .and_then(|cluster| cluster.mesh.current(&name));

        if let Some(end) = self.established_end(node, here)
            && let Some(there) = there
            && self.established_end(peer, there) == Some(end.other())
        {
            return Ok(());
        }
        Err(format!(
            "{name} uses {here} to {peer_name}, which uses {there:?}"
        ))
    }

    /// Checks that a node of a small cluster has exactly one connection to each peer that it can
    /// reach.
    fn check_full_mesh(&self, node: usize, process: &Process, core: &[usize]) -> Verdict {
        let name = &self.nodes[node].name;
        let peers = self.reachable_peers(node, core).count();

        // It may also have links to attackers, and to nodes that are cut off from it in at least
        // one direction.
        let others = self.process_count() - 1 - peers;
        let links = count_links(&process.cluster);
        if !(peers..=peers + others).contains(&links) {
            return Err(format!("{name} has {links} links, and {peers} peers"));
        }

        // A connection that only one end has accepted may soon be closed.
        let connections = process
            .open_ends
            .iter()
            .filter(|end| {
                self.is_up(**end) && self.connections[end.other()].phase != Phase::Handshaking
            })
            .count();
        if others == 0 && connections != peers {
            return Err(format!(
                "{name} has {connections} connections, and {peers} peers"
            ));
        }
        Ok(())
    }

    /// Checks that a node of a large cluster has the connections that it wants to keep, and not too
    /// many.
    fn check_kept_links(&self, node: usize, cluster: &Cluster, core: &[usize]) -> Verdict {
        let name = &self.nodes[node].name;
        for peer in self.reachable_peers(node, core) {
            let peer_name = name_of(peer);
            // Which connections a node keeps is only settled when it knows all members.
            let Some(view) = cluster.mesh.peer(&peer_name) else {
                return Ok(());
            };
            if view.is_kept && cluster.mesh.links(&peer_name).is_empty() {
                return Err(format!("{name} has no connection to {peer_name}"));
            }
        }

        let links = count_links(cluster) - cluster.mesh.guest_connections().len();
        let max = self.config.mesh.max_connections;
        if links > max {
            return Err(format!("{name} has {links} connections, not {max}"));
        }
        Ok(())
    }

    /// As in a small cluster, the nodes are at rest only when these links have ended.
    fn check_no_links_to_gone_nodes(&self, node: usize, cluster: &Cluster) -> Verdict {
        for other in &self.nodes {
            if other.process.is_none() && !cluster.mesh.links(&other.name).is_empty() {
                return Err(format!("{} has a link to {}", name_of(node), other.name));
            }
        }
        Ok(())
    }

    /// Checks that a chain of connections leads from the first node of `group` to each other one,
    /// unless some of them cannot reach each other.
    pub(super) fn check_linked(&self, group: &[usize]) -> Verdict {
        let Some((&first, others)) = group.split_first() else {
            return Ok(());
        };
        if self.has_impaired_pair(group) {
            return Ok(());
        }

        let mut unreached = others.to_vec();
        let mut to_visit = vec![first];
        while let Some(node) = to_visit.pop() {
            let mesh = &self.cluster(node).expect("the group runs").mesh;
            to_visit
                .extend(unreached.extract_if(.., |peer| !mesh.links(&name_of(*peer)).is_empty()));
        }

        match unreached.first() {
            Some(&node) => Err(format!("no connection leads to {}", name_of(node))),
            None => Ok(()),
        }
    }
}

/// Returns the number of connections that can get new work.
fn count_links(cluster: &Cluster) -> usize {
    cluster
        .mesh
        .connected()
        .map(|(peer, _)| cluster.mesh.links(peer).len())
        .sum()
}
