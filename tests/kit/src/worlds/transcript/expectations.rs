//! The commands that say what the nodes must know.

use std::time::Duration;

use nodosum::{NodeId, unversioned::membership::Swim};

use super::{
    Simulation, Verdict,
    commands::{parse_name, parse_number},
    nodes::Status,
};

/// `observers sees members status`.
pub(super) struct Condition<'a> {
    observers: Selection,
    members: Selection,
    status: &'a str,
}

enum Selection {
    /// The nodes that have not crashed.
    All,
    One(NodeId),
}

impl<'a> Condition<'a> {
    pub(super) fn parse(words: &[&'a str]) -> Result<Self, String> {
        let [observers, "sees", members, status] = *words else {
            return Err("not `a sees b status`".to_owned());
        };
        Ok(Self {
            observers: Selection::parse(observers)?,
            members: Selection::parse(members)?,
            status,
        })
    }
}

impl Selection {
    fn parse(word: &str) -> Result<Self, String> {
        match word {
            "all" => Ok(Self::All),
            name => Ok(Self::One(parse_name(name)?)),
        }
    }
}

impl Simulation {
    pub(super) fn expect_now(&self, condition: &Condition<'_>) -> Verdict {
        if !self.holds(condition)? {
            return Err("does not hold".to_owned());
        }
        Ok(())
    }

    pub(super) fn expect_within(&mut self, time: Duration, condition: &Condition<'_>) -> Verdict {
        if !self.wait_for(time, condition)? {
            return Err(format!("does not hold after {time:?}"));
        }
        Ok(())
    }

    pub(super) fn expect_never(&mut self, time: Duration, condition: &Condition<'_>) -> Verdict {
        if self.wait_for(time, condition)? {
            return Err("came to hold".to_owned());
        }
        Ok(())
    }

    /// Plays until the condition holds. Returns false if `time` is over first.
    fn wait_for(&mut self, time: Duration, condition: &Condition<'_>) -> Result<bool, String> {
        let until = self.clock.now() + time;
        while !self.holds(condition)? {
            if !self.step(until)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn holds(&self, condition: &Condition<'_>) -> Result<bool, String> {
        let members = self.select(&condition.members);
        for name in self.select(&condition.observers) {
            let observer = self
                .nodes
                .get(name)
                .ok_or_else(|| format!("no node {name}"))?;
            for member in &members {
                let status = match observer.process.core.member(member) {
                    Some(member) => member.status.as_str(),
                    None => "unknown",
                };
                if status != condition.status {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    fn select<'a>(&'a self, selection: &'a Selection) -> Vec<&'a NodeId> {
        match selection {
            Selection::One(name) => vec![name],
            Selection::All => self
                .nodes
                .iter()
                .filter(|(_, node)| node.process.status != Status::Crashed)
                .map(|(name, _)| name)
                .collect(),
        }
    }

    pub(super) fn expect_events(
        &mut self,
        observer: &NodeId,
        member: &NodeId,
        expected: &[&str],
    ) -> Verdict {
        let events = self.node(observer).process.history.take_events(member);
        if events != expected {
            return Err(format!("has reported {events:?}"));
        }
        Ok(())
    }

    pub(super) fn expect_count(&self, name: &NodeId, counter: &str, bound: &[&str]) -> Verdict {
        let value = read_counter(&self.nodes[name].process.core, counter)?;
        let holds = match *bound {
            [">=", min] => value >= parse_number(min)?,
            ["<=", max] => value <= parse_number(max)?,
            [exactly] => value == parse_number(exactly)?,
            _ => return Err("not a number or a bound".to_owned()),
        };
        if !holds {
            return Err(format!("is {value}"));
        }
        Ok(())
    }

    pub(super) fn expect_incarnation(&self, name: &NodeId, expected: u64) -> Verdict {
        let incarnation = self.nodes[name].record().incarnation;
        if incarnation != expected {
            return Err(format!("is {incarnation}"));
        }
        Ok(())
    }

    /// Returns who sees whom in which state, for the message of a failed test.
    pub(super) fn describe_views(&self) -> String {
        let mut text = String::new();
        for (name, node) in &self.nodes {
            let mut members = Vec::new();
            for member in node.process.core.members() {
                let record = &member.record.record;
                members.push(format!(
                    "{}@{} {}",
                    record.node, record.incarnation, member.status
                ));
            }
            text += &format!(
                "  {name} ({:?}): {}\n",
                node.process.status,
                members.join(", ")
            );
        }
        text
    }
}

fn read_counter(core: &Swim, name: &str) -> Result<u64, String> {
    let counters = core.counters();
    Ok(match name {
        "refutations" => counters.refutations,
        "deaths" => counters.deaths,
        "suspicions" => counters.suspicions,
        "probes_failed" => counters.probes_failed,
        "probes_indirect" => counters.probes_indirect,
        "probes_connection" => counters.probes_connection,
        "probes_by_evidence" => counters.probes_by_evidence,
        "doubts" => counters.doubts,
        "vetoes" => counters.vetoes,
        "fast_deaths" => counters.fast_deaths,
        "stale" => counters.stale,
        "unknown_members" => counters.unknown_members,
        "implausible" => counters.implausible,
        "late_timeouts" => counters.late_timeouts,
        "health_score" => u64::from(core.health_score()),
        _ => return Err("no such counter".to_owned()),
    })
}
