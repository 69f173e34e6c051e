//! What must hold for shared state.
//!
//! At every moment, a reader sees only whole versions that the owner has published, and no lower
//! one than before. So it sees no forged entry and no half update, and a removed key never returns.
//! In the end, all readers see the last one.

use std::time::Duration;

use nodosum::{
    Incomplete, NodeId,
    unversioned::{
        ConnectionId,
        state::{Map, Members as _, WINDOW},
        wire::state::StateFrame,
    },
};

use super::{Simulation, Verdict, nodes::Seen};
use crate::sim::Group;

/// For this long before the end of a run without liars, nothing may be sent.
const SILENCE: Duration = Duration::from_secs(20);

impl Simulation {
    /// Checks a map of `node` that the application on `host` is about to see.
    pub(super) fn check_version(
        &self,
        host: usize,
        node: &NodeId,
        map: &Map,
    ) -> Result<Seen, String> {
        let process = self.hosts[host].running();
        let Some(boot) = process.view.living(node) else {
            return Err(format!("n{host} shows the dead {node}"));
        };

        let version = map.version();
        let original = self.published.get(&boot).and_then(|replicas| {
            replicas
                .iter()
                .find(|replica| replica.map.version() == version)
        });
        if !original.is_some_and(|replica| replica.map.scan("").eq(map.scan(""))) {
            return Err(format!(
                "n{host} shows a version {version} that {node} has not published"
            ));
        }

        if let Some(before) = process.seen.get(node)
            && before.boot == boot
            && version < before.version
        {
            return Err(format!(
                "n{host} goes back from version {} of {node} to {version}",
                before.version
            ));
        }
        Ok(Seen { boot, version })
    }

    /// Checks all maps that the application on `host` sees.
    pub(super) fn check_shown(&self, host: usize) -> Verdict {
        let process = self.hosts[host].running();
        for node in process.shown.keys() {
            if process.view.living(node) != Some(process.seen[node].boot) {
                return Err(format!("n{host} still shows an ended process of {node}"));
            }
        }

        let bytes: usize = process.shown.values().map(|map| map.heap_bytes()).sum();
        if bytes != process.core.held_bytes() || bytes > self.hosts[host].capacity_bytes {
            return Err(format!(
                "n{host} holds {bytes} bytes, and has miscounted them"
            ));
        }
        Ok(())
    }

    /// Checks that a frame which the end `from` sends fits into its window.
    pub(super) fn check_window(
        &mut self,
        id: ConnectionId,
        from: usize,
        frame: &StateFrame,
    ) -> Verdict {
        if !frame.has_content() {
            return Ok(());
        }

        let end = &mut self.connection(id).ends[from];
        end.in_flight += 1;
        if end.in_flight > WINDOW {
            return Err("a connection is flooded".to_owned());
        }
        if end.in_flight == WINDOW {
            self.outcome.tally.count("full_windows");
        }
        Ok(())
    }

    /// Checks that all nodes have converged, know it, and have fallen silent.
    pub(super) fn check_agreement(&mut self) -> Verdict {
        for host in 0..self.hosts.len() {
            let core = &mut self.hosts[host].running_mut().core;
            let incomplete = core.incomplete(None);
            let is_behind = matches!(incomplete, Some(Incomplete::NotArrived(_)))
                || core.behind_since().len() > 0;
            self.outcome
                .tally
                .add(Group::Counts, "refused", core.counters().refused);

            for owner in (0..self.hosts.len()).filter(|owner| *owner != host) {
                self.check_last_version(host, owner)?;
            }
            if is_behind && !self.has_liars {
                return Err(format!(
                    "in the end, n{host} believes that it is behind: {incomplete:?}"
                ));
            }
        }

        if !self.has_liars && self.clock.now() - self.last_frame_at < SILENCE {
            return Err("the nodes never stop sending".to_owned());
        }
        Ok(())
    }

    /// Checks that `host` has the last version of `owner`, or has no room for it and says so.
    fn check_last_version(&mut self, host: usize, owner: usize) -> Verdict {
        let reader = self.hosts[host].running();
        let node = &self.hosts[owner].name;
        let original = &self.hosts[owner].running().own;
        let version = reader.shown.get(node).map_or(0, |map| map.version());

        let needed_bytes = reader.core.held_bytes() + original.heap_bytes();
        let has_no_room = version == 0 && needed_bytes > self.hosts[host].capacity_bytes;
        // A liar's offer of a small size can hide the reason for a while.
        if has_no_room && (reader.core.omitted().contains(node) || self.has_liars) {
            self.outcome.tally.count("omitted");
            return Ok(());
        }

        if version != original.version() {
            return Err(format!(
                "in the end, n{host} has version {version} of {node}, not {}",
                original.version()
            ));
        }
        Ok(())
    }
}
