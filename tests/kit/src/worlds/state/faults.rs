//! The writes and the faults of a run.

use std::{sync::Arc, time::Duration};

use nodosum::{
    Bytes,
    state::{self, Changes, Replica},
    unversioned::{ConnectionId, record::Signed},
};

use super::world::{Event, Shape, Verdict, World, signature};

/// Few keys, so that the same ones are often removed and set again.
const KEYS: u64 = 6;

/// The longest duration of a fault. It is longer than the timeout of a fetch.
const FAULT: Duration = Duration::from_secs(6);

impl World {
    /// Lets one random thing happen.
    pub(super) fn act(&mut self) -> Verdict {
        let host = self.rng.index(self.hosts.len());
        let other = (host + 1 + self.rng.index(self.hosts.len() - 1)) % self.hosts.len();
        if self.hosts[host].process.is_none() {
            return Ok(());
        }

        match self.rng.below(48) {
            0 => self.crash(host),
            1 => {
                self.count("restarts");
                self.end_process(host);
                self.start(host);
            }
            2 => self.partition(),
            3 => self.freeze(host),
            4..=6 => self.break_one(),
            7..=9 => self.stall_one(),
            10..=13 => self.declare_dead(host, other)?,
            14 => self.forget(host, other)?,
            15 => self.lose_certificate(host, other),
            16 | 17 if self.shape != Shape::Holes && self.reaches(host, other) => {
                self.count("second_connections");
                self.connect([Some(host.min(other)), Some(host.max(other))], false);
            }
            18 | 19 if self.has_liars => self.connect([Some(host), None], true),
            _ => self.write(host)?,
        }
        Ok(())
    }

    /// Ends all faults. The liars stay.
    pub(super) fn calm_down(&mut self) {
        self.heal();
        for host in 0..self.hosts.len() {
            self.start(host);
        }
    }

    fn write(&mut self, host: usize) -> Verdict {
        let mut changes = Changes::new();
        for _ in 0..=self.rng.below(3) {
            let key = format!("k{}", self.rng.below(KEYS));
            let length = match self.rng.below(12) {
                0..=3 => {
                    self.count("removals");
                    changes.insert(key, None);
                    continue;
                }
                4 => self.large_bytes,
                _ => self.rng.index(20),
            };
            let value = vec![self.rng.u64() as u8; length];
            changes.insert(key, Some(Bytes::from(value)));
        }

        let name = self.hosts[host].name.clone();
        let process = self.hosts[host].process.as_mut().expect("it runs");
        let edit = process.own.prepare(changes).map_err(|it| it.to_string())?;
        if edit.is_empty() {
            return Ok(());
        }
        process.own.commit(edit);

        let payload = state::head(&name, process.boot, &process.own);
        let replica = Replica {
            boot: process.boot,
            map: Arc::new(process.own.clone()),
            head: Signed {
                signature: signature(&payload),
                payload,
            },
        };
        process.core.publish(replica.clone());
        self.published
            .entry(replica.boot)
            .or_default()
            .push(replica);
        self.count("updates");
        self.drive(host)
    }

    fn crash(&mut self, host: usize) {
        self.count("crashes");
        self.end_process(host);
        self.spread_news_of(host);
        self.plan_within(FAULT, Event::Start(host));
    }

    fn end_process(&mut self, host: usize) {
        self.hosts[host].process = None;
        self.break_where(|_, hosts| hosts.contains(&Some(host)));
    }

    fn partition(&mut self) {
        self.count("partitions");
        for host in 0..self.hosts.len() {
            self.hosts[host].is_cut_off = self.rng.below(2) == 0;
            self.spread_news_of(host);
        }
        self.break_where(|world, hosts| match hosts {
            [Some(one), Some(other)] => !world.reaches(one, other),
            _ => false,
        });
        self.plan_within(FAULT, Event::Heal);
    }

    pub(super) fn heal(&mut self) {
        for host in 0..self.hosts.len() {
            if std::mem::take(&mut self.hosts[host].is_cut_off) {
                self.spread_news_of(host);
            }
        }
    }

    fn break_where(&mut self, is_hit: impl Fn(&Self, [Option<usize>; 2]) -> bool) {
        let hit: Vec<ConnectionId> = self
            .connections
            .iter()
            .filter(|(_, connection)| is_hit(self, connection.hosts()))
            .map(|(id, _)| *id)
            .collect();
        for id in hit {
            self.break_connection(id);
        }
    }

    /// Returns a connection that works, preferably one with something in flight.
    fn pick_connection(&mut self) -> Option<ConnectionId> {
        let mut working = Vec::new();
        let mut busy = Vec::new();
        for (id, connection) in self.connections.iter().filter(|(_, it)| !it.is_broken) {
            working.push(*id);
            if connection.ends.iter().any(|end| !end.arriving.is_empty()) {
                busy.push(*id);
            }
        }
        let choice = if busy.is_empty() { working } else { busy };
        choice.get(self.rng.index(choice.len())).copied()
    }

    fn break_one(&mut self) {
        if let Some(id) = self.pick_connection() {
            self.count("broken_connections");
            self.break_connection(id);
        }
    }

    fn stall_one(&mut self) {
        if let Some(id) = self.pick_connection() {
            self.count("stalls");
            let until = self.time + self.rng.between(Duration::ZERO, FAULT);
            self.connections.get_mut(&id).expect("picked").stalled_until = until;
        }
    }

    fn freeze(&mut self, host: usize) {
        self.count("frozen");
        let until = self.time + self.rng.between(Duration::ZERO, FAULT);
        self.hosts[host]
            .process
            .as_mut()
            .expect("it runs")
            .frozen_until = until;
    }

    fn declare_dead(&mut self, observer: usize, host: usize) -> Verdict {
        self.count("false_deaths");
        let now = self.now();
        let name = self.hosts[host].name.clone();
        let process = self.hosts[observer].process.as_mut().expect("it runs");
        process.view.members.insert(name.clone(), None);
        process.core.handle_member(now, &process.view, &name);

        let span = [FAULT, FAULT / 100][self.rng.index(2)];
        self.plan_within(span, Event::Learn(observer, host));
        self.drive(observer)
    }

    fn forget(&mut self, observer: usize, host: usize) -> Verdict {
        self.declare_dead(observer, host)?;
        self.count("forgotten");
        let name = self.hosts[host].name.clone();
        let process = self.hosts[observer].process.as_mut().expect("it runs");
        process.view.members.remove(&name);
        process.core.forget(&name);
        // Nothing is promised about a member that a node has forgotten, which takes a day.
        process.seen.remove(&name);
        Ok(())
    }

    fn lose_certificate(&mut self, observer: usize, host: usize) {
        self.count("unknown_certificates");
        let name = self.hosts[host].name.clone();
        let process = self.hosts[observer].process.as_mut().expect("it runs");
        process.view.strangers.insert(name);
        self.plan_within(FAULT, Event::Learn(observer, host));
    }
}
