//! Says what a cluster lacks because some members run an older release. `docs/OLDER-RELEASES.md`
//! has the whole list.

use std::collections::BTreeMap;

use nodosum::{NodeId, unversioned::json::Member};

use super::finding::{Finding, ok, warn};
use crate::print::{join, plural};

pub(super) const SUBJECT: &str = "versions";

/// The most members that one finding names, so that it stays readable in a large cluster.
const MAX_NAMES: usize = 5;

/// The releases that lack something. The first three call themselves 0.1.0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum OldRelease {
    Protocol1,
    Protocol2,
    Protocol3,
    Version011,
    Version012,
    Version013,
    Version014,
    Version015,
}

impl OldRelease {
    fn of(protocol: u32, version: &str) -> Option<Self> {
        match protocol {
            1 => Some(Self::Protocol1),
            2 => Some(Self::Protocol2),
            3 if version == "0.1.0" => Some(Self::Protocol3),
            3 => Some(Self::Version011),
            4 => Some(Self::Version012),
            5 if version == "0.1.3" => Some(Self::Version013),
            5 => Some(Self::Version014),
            6 if version == "0.1.5" => Some(Self::Version015),
            _ => None,
        }
    }

    fn describe(self) -> &'static str {
        match self {
            Self::Protocol1 => {
                "protocol 1 has no leases, shared state or renewal of certificates, keeps the nodes of a removed CA, \
                 and ignores max_connections of its peers"
            }
            Self::Protocol2 => {
                "protocol 2 has no shared state or renewal of certificates, keeps the nodes of a removed CA, \
                 and evicts busy connections"
            }
            Self::Protocol3 => {
                "0.1.0 with protocol 3 does not answer 'nodosum tls status', confirm writes of shared state, \
                 or read 'key' and 'token' in a deny-list"
            }
            Self::Version011 => {
                "0.1.1 does not protect its services from overload, and its requests carry no deadline"
            }
            Self::Version012 => {
                "0.1.2 takes only 64 streams of a peer, and resets further ones without telling a sender that only writes"
            }
            Self::Version013 => {
                "0.1.3 leaves before it has finished its work, so it can lose confirmed messages when it stops"
            }
            Self::Version014 => {
                "0.1.4 refuses messages that are on their way when it stops, and its broadcasts wait for a stopping member"
            }
            Self::Version015 => {
                "0.1.5 can confirm messages that it never handles when it stops, and makes the large requests of callers wait for each other"
            }
        }
    }
}

/// Returns a warning for each older release that living members run. Returns nothing if the node is
/// itself too old to report their protocols.
pub(super) fn check(members: &[Member]) -> Vec<Finding> {
    let mut living = 0_usize;
    let mut old: BTreeMap<OldRelease, Vec<&NodeId>> = BTreeMap::new();
    for member in members.iter().filter(|member| member.status.is_here()) {
        let Some(protocol) = member.protocol else {
            return Vec::new();
        };
        living += 1;
        if let Some(release) = OldRelease::of(protocol, &member.version) {
            old.entry(release).or_default().push(&member.node);
        }
    }

    if old.is_empty() {
        let message = format!("{}, none lacks a feature", plural(living, "member"));
        return vec![ok(SUBJECT, message)];
    }

    let mut findings = Vec::new();
    for (release, nodes) in old {
        let mut names = join(nodes.iter().take(MAX_NAMES), ", ");
        if nodes.len() > MAX_NAMES {
            names += &format!(" and {} more", nodes.len() - MAX_NAMES);
        }
        let message = format!("{names}: {}", release.describe());
        let hint = "upgrade them; until then, follow UPGRADING.md, above all when you replace a CA";
        findings.push(warn(SUBJECT, message, hint));
    }
    findings
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::ask::samples;

    fn findings(members: &[Value]) -> Vec<Value> {
        let members: Vec<Member> = members.iter().map(samples::member).collect();
        check(&members).iter().map(|it| json!(it)).collect()
    }

    #[test]
    fn each_old_release_of_a_living_member_gets_one_warning() {
        let found = findings(&[
            json!({"node": "n1", "protocol": 3, "version": "0.1.1"}),
            json!({"node": "n6", "protocol": 4}),
            json!({"node": "n7", "protocol": 5, "version": "0.1.3"}),
            json!({"node": "n8", "protocol": 6, "version": env!("CARGO_PKG_VERSION")}),
            json!({"node": "n9", "protocol": 6, "version": "0.1.5"}),
            json!({"node": "n2", "protocol": 3}),
            json!({"node": "n3", "protocol": 2}),
            json!({"node": "n4", "protocol": 2}),
            json!({"node": "n5", "protocol": 1, "status": "left"}),
        ]);

        assert_eq!(found.len(), 6);
        for (finding, start) in found.iter().zip([
            "n3, n4: protocol 2 ",
            "n2: 0.1.0 ",
            "n1: 0.1.1 ",
            "n6: 0.1.2 ",
            "n7: 0.1.3 ",
            "n9: 0.1.5 ",
        ]) {
            assert_eq!(finding["level"], "warn");
            assert!(
                finding["told"].as_str().unwrap().starts_with(start),
                "{finding}"
            );
        }
    }

    #[test]
    fn a_node_that_reports_no_protocols_gets_no_verdict() {
        assert!(findings(&[json!({"node": "n1"})]).is_empty());
    }
}
