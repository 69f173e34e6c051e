//! The rules of shared state.
//!
//! At every moment, a reader sees only whole versions that the owner has published, and no lower one than before. So it
//! sees no forged entry and no half update, and a removed key never returns. In the end, all readers see the last one.

use std::{sync::Arc, time::Duration};

use nodosum::{
    Incomplete, NodeId,
    state::{Map, Members as _, WINDOW},
    unversioned::ConnectionId,
    wire::state::StateFrame,
};

use super::world::{Verdict, World};

/// For this long before the end of a run without liars, nothing may be sent.
const SILENCE: Duration = Duration::from_secs(20);

impl World {
    /// Shows the changed maps to the application on `host`, and checks what it sees then.
    pub(super) fn check_shown(
        &mut self,
        host: usize,
        changed: Vec<(NodeId, Option<Arc<Map>>)>,
    ) -> Verdict {
        *self.tally.entry("versions_seen").or_default() += changed.len() as u64;
        let capacity_bytes = self.hosts[host].capacity_bytes;
        let process = self.hosts[host].process.as_mut().expect("it runs");

        for (node, map) in changed {
            let Some(map) = map else {
                process.shown.remove(&node);
                continue;
            };
            let version = map.version();
            let Some(boot) = process.view.living(&node) else {
                return Err(format!("n{host} shows the dead {node}"));
            };

            let mut versions = self.published.get(&boot).into_iter().flatten();
            let original = versions.find(|it| it.map.version() == version);
            if !original.is_some_and(|it| it.map.scan("").eq(map.scan(""))) {
                return Err(format!(
                    "n{host} shows a version {version} that {node} has not published"
                ));
            }
            if let Some((old_boot, old)) = process.seen.insert(node.clone(), (boot, version))
                && old_boot == boot
                && version < old
            {
                return Err(format!(
                    "n{host} goes back from version {old} of {node} to {version}"
                ));
            }
            process.shown.insert(node, map);
        }

        for node in process.shown.keys() {
            if process.view.living(node) != Some(process.seen[node].0) {
                return Err(format!("n{host} still shows an ended process of {node}"));
            }
        }
        let bytes: usize = process.shown.values().map(|map| map.heap_bytes()).sum();
        if bytes != process.core.held_bytes() || bytes > capacity_bytes {
            return Err(format!(
                "n{host} holds {bytes} bytes, and has miscounted them"
            ));
        }
        Ok(())
    }

    /// Checks that a frame which the end `from` sends fits into its window.
    pub(super) fn check_window(
        &mut self,
        connection: ConnectionId,
        from: usize,
        frame: &StateFrame,
    ) -> Verdict {
        if !frame.has_content() {
            return Ok(());
        }
        let end = &mut self
            .connections
            .get_mut(&connection)
            .expect("it exists")
            .ends[from];
        end.in_flight += 1;
        if end.in_flight > WINDOW {
            return Err("a connection is flooded".to_owned());
        }
        if end.in_flight == WINDOW {
            self.count("full_windows");
        }
        Ok(())
    }

    /// Checks that every node has the last version of every other, or has no room for it and says so.
    pub(super) fn check_agreement(&mut self) -> Verdict {
        let mut omitted = 0;
        let mut refused = 0;
        let mut incomplete = Vec::new();
        for host in &mut self.hosts {
            let core = &mut host.process.as_mut().expect("all have started").core;
            incomplete.push(core.incomplete(None));
        }

        for (host, incomplete) in self.hosts.iter().zip(incomplete) {
            let me = &host.name;
            let reader = host.process.as_ref().expect("all have started");
            refused += reader.core.counters().refused;

            for other in self.hosts.iter().filter(|other| other.name != *me) {
                let node = &other.name;
                let own = &other.process.as_ref().expect("all have started").own;
                let has = reader.shown.get(node).map_or(0, |map| map.version());
                let has_no_room =
                    has == 0 && reader.core.held_bytes() + own.heap_bytes() > host.capacity_bytes;
                // A liar's offer of a small size can hide the reason for a while.
                if has_no_room && (reader.core.omitted().contains(node) || self.has_liars) {
                    omitted += 1;
                } else if has != own.version() {
                    let wanted = own.version();
                    return Err(format!(
                        "in the end, {me} has version {has} of {node}, not {wanted}"
                    ));
                }
            }

            let is_lacking = matches!(incomplete, Some(Incomplete::NotArrived(_)));
            if !self.has_liars && (is_lacking || reader.core.behind_since().len() > 0) {
                return Err(format!(
                    "in the end, {me} believes that it is behind: {incomplete:?}"
                ));
            }
        }

        if !self.has_liars && self.time - self.last_frame_at < SILENCE {
            return Err("the nodes never stop sending".to_owned());
        }
        for (what, count) in [("omitted", omitted), ("refused", refused)] {
            if count > 0 {
                *self.tally.entry(what).or_default() += count;
            }
        }
        Ok(())
    }
}
