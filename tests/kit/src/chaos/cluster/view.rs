//! Asks a host which members and connections it sees.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{Cluster, PROGRAM_HOST};
use crate::chaos::{Outcome, network::name_of_host, time::time_of_day};

pub(in crate::chaos) struct View {
    /// As `nodosum members -o json` prints them.
    members: Value,
    /// As `nodosum conns -o json` prints them.
    connections: Value,
    /// The host's clock, in seconds since 1970.
    pub(in crate::chaos) time_of_day: u64,
}

impl View {
    pub(super) fn parse(line: &str) -> Option<Self> {
        let mut view: Value = serde_json::from_str(line).ok()?;
        Some(Self {
            members: view.get_mut("members")?.take(),
            connections: view.get_mut("connections")?.take(),
            time_of_day: view["time_of_day"].as_u64()?,
        })
    }

    pub(in crate::chaos) fn member(&self, host: usize) -> Option<&Value> {
        let name = name_of_host(host);
        rows(&self.members["members"]).find(|row| row["node"] == name)
    }

    /// Returns the names of the members that are neither dead nor have left. Suspected members are
    /// marked, so that they match no host.
    pub(super) fn present_members(&self) -> BTreeSet<String> {
        let mut present = BTreeSet::new();
        for row in rows(&self.members["members"]) {
            let name = text(&row["node"]);
            if row["status"] == "alive" {
                present.insert(name.to_owned());
            } else if row["status"] == "suspect" {
                present.insert(format!("{name} (suspect)"));
            }
        }
        present
    }

    /// Returns `dialed` if this host opened its connection to `peer`, and `accepted` if the peer
    /// did. Fails if there is not exactly one connection, or if it is not established.
    pub(super) fn side_towards(&self, peer: usize) -> Outcome {
        let name = name_of_host(peer);
        let mut rows = rows(&self.connections["connections"]).filter(|row| row["peer"] == name);
        let row = rows.next().ok_or("no connection")?;
        if rows.next().is_some() {
            return Err("more than one connection".to_owned());
        }

        match row["side"].as_str() {
            Some(side) if row["state"] == "established" => Ok(side.to_owned()),
            _ => Err(format!(
                "{} {}",
                text(&row["state"]),
                text(&row["last_error"])
            )),
        }
    }
}

impl Cluster {
    pub(in crate::chaos) fn view(&mut self, host: usize) -> Outcome<View> {
        if host == PROGRAM_HOST {
            return Ok(View {
                members: self.ask_program("members")?,
                connections: self.ask_program("conns")?,
                time_of_day: time_of_day(),
            });
        }

        self.process(host)?
            .request_view()
            .ok_or_else(|| format!("{} does not answer", name_of_host(host)))
    }

    fn ask_program(&self, command: &str) -> Outcome<Value> {
        let output = self.client(&[command, "-o", "json"])?;
        serde_json::from_str(&output)
            .map_err(|error| format!("{}: {error}", name_of_host(PROGRAM_HOST)))
    }
}

fn rows(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
