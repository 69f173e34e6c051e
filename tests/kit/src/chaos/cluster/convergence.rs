//! Decides whether a cluster has converged. The reports call such a cluster *whole*.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use super::{Cluster, PROGRAM_HOST, process::Process};
use crate::chaos::{Outcome, network::name_of_host, time::retry};

impl Cluster {
    /// Waits until the cluster has converged, and returns how long this took. All running hosts
    /// must see each other as alive. Each pair must have exactly one connection. Each test
    /// application must have received new replies from all hosts to which it sends requests.
    pub(in crate::chaos) fn converge(&mut self, limit: Duration) -> Outcome<Duration> {
        let began = Instant::now();
        retry(limit, || {
            self.check_nobody_exited()?;
            self.check_views()?;
            self.check_replies(began)
        })?;
        let took = began.elapsed();

        // `nodosum run` sends no requests by itself.
        if self.is_running(PROGRAM_HOST) {
            for host in self.running_except(PROGRAM_HOST) {
                let name = name_of_host(host);
                self.client(&["request", "--to", &name, "--app", "echo", "hello"])?;
            }
        }
        Ok(took)
    }

    fn check_nobody_exited(&mut self) -> Outcome<()> {
        for (number, host) in self.hosts.iter_mut().enumerate() {
            if let Some(status) = host.process.as_mut().and_then(Process::exit_status) {
                return Err(format!(
                    "{} ended by itself: {status}",
                    name_of_host(number)
                ));
            }
        }
        Ok(())
    }

    fn check_views(&mut self) -> Outcome<()> {
        let running = self.running();
        let expected: BTreeSet<String> = running.iter().copied().map(name_of_host).collect();

        let mut sides = BTreeMap::new();
        for host in running {
            let name = name_of_host(host);
            let view = self.view(host)?;

            let present = view.present_members();
            if present != expected {
                return Err(format!(
                    "{name} sees {}",
                    Vec::from_iter(present).join(", ")
                ));
            }

            for peer in self.running_except(host) {
                let side = view
                    .side_towards(peer)
                    .map_err(|why| format!("{name} to {}: {why}", name_of_host(peer)))?;
                sides.insert((host, peer), side);
            }
        }

        // One end of a connection has dialed it, and the other has accepted it.
        for (&(host, peer), side) in &sides {
            if sides.get(&(peer, host)) == Some(side) {
                return Err(format!(
                    "{} and {} use different connections",
                    name_of_host(host),
                    name_of_host(peer)
                ));
            }
        }
        Ok(())
    }

    fn check_replies(&self, since: Instant) -> Outcome<()> {
        for host in self.running_except(PROGRAM_HOST) {
            for peer in self.peers(host) {
                if self.is_running(peer) && !self.books().has_reply(host, peer, since) {
                    return Err(format!(
                        "{} has no reply of {}",
                        name_of_host(host),
                        name_of_host(peer)
                    ));
                }
            }
        }
        Ok(())
    }
}
