//! Interprets the lines of a transcript.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use nodosum::{
    NodeId,
    unversioned::membership::{Accusation, Config, FailureSign, ForcedLeave, Statement},
};

use super::{Simulation, Verdict, expectations::Condition, nodes::SIGNATURE};

impl Simulation {
    pub(super) fn execute(&mut self, line: &str) -> Verdict {
        // A colon after a name is only there for the reader.
        let words: Vec<&str> = line
            .split_whitespace()
            .map(|word| word.trim_end_matches(':'))
            .collect();

        match words[..] {
            // The cluster, and what its operator does.
            ["nodes", ref words @ ..] => self.create_nodes(words)?,
            ["tombstones", time] => self.tombstone = Some(parse_duration(time)?),
            ["connections", switch] => self.pings_over_connections = switch == "on",
            ["evidence", switch] => self.set_health_pings(switch == "on"),
            ["join", "all"] => self.join_all(),
            ["join", node, seed] => self.join(&self.known(node)?, &self.known(seed)?),
            ["start", node, "at", old] => self.start_at(parse_name(node)?, &self.known(old)?),
            ["leave", node] => self.leave(&self.known(node)?)?,
            ["tags", node, tag] => self.set_tag(&self.known(node)?, tag)?,
            ["force-leave", at, node] => self.force_leave(&self.known(at)?, &parse_name(node)?)?,
            ["advance", time] => self.advance(parse_duration(time)?)?,

            // Faults.
            ["crash", node] => self.crash(&self.known(node)?),
            ["restart", node] => self.restart(&self.known(node)?),
            ["restart", node, "moved"] => self.restart_elsewhere(&self.known(node)?),
            ["pause", node] => self.pause(&self.known(node)?),
            ["resume", node] => self.resume(&self.known(node)?)?,
            ["drop", link] => self.drop_datagrams(self.parse_link(link)?),
            ["pass", link] => self.pass_datagrams(self.parse_link(link)?),
            ["partition", ref groups @ ..] => self.parse_partition(groups)?,
            ["loss", percent] => self.set_loss(parse_number(percent)?),
            ["heal"] => self.heal(),
            ["doubt", at, "of", peer, doubt] => {
                self.doubt(&self.known(at)?, &parse_name(peer)?, parse_doubt(doubt)?)?;
            }
            ["remember", node] => self.remember(self.known(node)?),
            ["replay", node, "to", to, "via", via] => {
                self.replay(&parse_name(node)?, &self.known(via)?, &self.known(to)?)?;
            }
            ["say", from, "to", to, ref statement @ ..] => {
                self.say(
                    &self.known(from)?,
                    &self.known(to)?,
                    parse_statement(statement)?,
                )?;
            }

            // Expectations.
            ["expect", ref condition @ ..] => self.expect_now(&Condition::parse(condition)?)?,
            ["within", time, ref condition @ ..] => {
                self.expect_within(parse_duration(time)?, &Condition::parse(condition)?)?;
            }
            ["never", time, ref condition @ ..] => {
                self.expect_never(parse_duration(time)?, &Condition::parse(condition)?)?;
            }
            ["events", observer, node, ref events @ ..] => {
                self.expect_events(&self.known(observer)?, &parse_name(node)?, events)?;
            }
            ["count", node, counter, ref bound @ ..] => {
                self.expect_count(&self.known(node)?, counter, bound)?;
            }
            ["incarnation", node, number] => {
                self.expect_incarnation(&self.known(node)?, parse_number(number)?)?;
            }
            _ => return Err("no such command".to_owned()),
        }
        Ok(())
    }

    /// Parses the name of a node that exists.
    fn known(&self, word: &str) -> Result<NodeId, String> {
        let name = parse_name(word)?;
        if !self.nodes.contains_key(&name) {
            return Err(format!("no node {name}"));
        }
        Ok(name)
    }

    fn parse_host(&self, word: &str) -> Result<usize, String> {
        Ok(self.nodes[&self.known(word)?].host)
    }

    /// Parses `a->b` into the hosts of the sender and the receiver.
    fn parse_link(&self, word: &str) -> Result<(usize, usize), String> {
        let (from, to) = word.split_once("->").ok_or("not a->b")?;
        Ok((self.parse_host(from)?, self.parse_host(to)?))
    }

    fn parse_hosts(&self, words: &[&str]) -> Result<Vec<usize>, String> {
        words.iter().map(|word| self.parse_host(word)).collect()
    }

    fn parse_partition(&mut self, words: &[&str]) -> Verdict {
        let groups: Vec<&[&str]> = words.split(|word| *word == "|").collect();
        let [one, other] = groups[..] else {
            return Err("not two groups".to_owned());
        };
        self.partition(self.parse_hosts(one)?, self.parse_hosts(other)?);
        Ok(())
    }

    fn create_nodes(&mut self, words: &[&str]) -> Verdict {
        let mut names = Vec::new();
        for word in words {
            match *word {
                "lan" => self.config = Config::lan(),
                "wan" => self.config = Config::wan(),
                "local" => self.config = Config::local(),
                _ => match word.parse::<usize>() {
                    Ok(count) => names.extend((1..=count).map(|number| format!("n{number}"))),
                    Err(_) => names.push((*word).to_owned()),
                },
            }
        }
        if let Some(tombstone) = self.tombstone {
            self.config.tombstone = tombstone;
        }

        for name in names {
            let addr = self.unused_addr();
            self.add_node(parse_name(&name)?, addr);
        }
        Ok(())
    }

    fn start_at(&mut self, name: NodeId, predecessor: &NodeId) {
        self.add_node(name, self.nodes[predecessor].addr());
    }

    fn join_all(&mut self) {
        let names: Vec<NodeId> = self.nodes.keys().cloned().collect();
        for name in names.iter().skip(1) {
            self.join(name, &names[0]);
        }
    }

    fn leave(&mut self, name: &NodeId) -> Verdict {
        let now = self.clock.instant();
        self.core(name).leave(now);
        self.drive(name)
    }

    fn set_tag(&mut self, name: &NodeId, tag: &str) -> Verdict {
        let (key, value) = tag.split_once('=').ok_or("not key=value")?;
        let tags = BTreeMap::from([(key.to_owned(), value.to_owned())]);
        self.core(name)
            .set_tags(tags)
            .map_err(|error| error.to_string())?;
        self.drive(name)
    }

    fn force_leave(&mut self, name: &NodeId, member: &NodeId) -> Verdict {
        self.core(name)
            .force_leave(member)
            .map_err(|error| error.to_string())?;
        self.drive(name)
    }

    fn remember(&mut self, name: NodeId) {
        let record = Arc::clone(self.core(&name).me());
        self.remembered.insert(name, record);
    }
}

pub(super) fn parse_name(word: &str) -> Result<NodeId, String> {
    NodeId::new(word).map_err(|error| error.to_string())
}

pub(super) fn parse_number(word: &str) -> Result<u64, String> {
    word.parse()
        .map_err(|_| format!("{word:?} is not a number"))
}

fn parse_duration(word: &str) -> Result<Duration, String> {
    let digits = word.trim_end_matches(char::is_alphabetic);
    let number = parse_number(digits)?;
    match &word[digits.len()..] {
        "ms" => Ok(Duration::from_millis(number)),
        "s" => Ok(Duration::from_secs(number)),
        "m" => Ok(Duration::from_secs(number * 60)),
        "h" => Ok(Duration::from_secs(number * 3_600)),
        _ => Err(format!("{word:?} is not a duration")),
    }
}

fn parse_doubt(word: &str) -> Result<FailureSign, String> {
    match word {
        "refused" => Ok(FailureSign::Refused),
        "lost" => Ok(FailureSign::Lost),
        "stalled" => Ok(FailureSign::Stalled),
        "unanswered" => Ok(FailureSign::Unanswered),
        _ => Err("no such doubt".to_owned()),
    }
}

/// Parses `suspect|dead|forced-leave a@1 by d [unsigned]`.
fn parse_statement(words: &[&str]) -> Result<Statement, String> {
    let [kind, subject, "by", accuser, ref options @ ..] = *words else {
        return Err("not a statement".to_owned());
    };
    let (node, incarnation) = subject.split_once('@').ok_or("not node@incarnation")?;
    let accusation = Accusation {
        node: parse_name(node)?,
        incarnation: match incarnation {
            "max" => u64::MAX,
            number => parse_number(number)?,
        },
        accuser: parse_name(accuser)?,
    };

    match kind {
        "suspect" => Ok(Statement::Suspect(accusation)),
        "dead" => Ok(Statement::Dead(accusation)),
        "forced-leave" => Ok(Statement::ForcedLeave(ForcedLeave {
            node: accusation.node,
            incarnation: accusation.incarnation,
            issuer: accusation.accuser,
            signature: match options {
                ["unsigned"] => Vec::new(),
                _ => SIGNATURE.to_vec(),
            },
        })),
        _ => Err("no such statement".to_owned()),
    }
}
