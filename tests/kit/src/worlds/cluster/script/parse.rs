//! Reads the text of a script.

use std::{str::FromStr, time::Duration};

use super::{Act, Hostility, Kind, LinkFault, Memory, Noise, Profile, Role, Script, WEEK};
use crate::sim::network::Hosts;

impl FromStr for Script {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut script = Self {
            seed: 0,
            nodes: 0,
            profile: Profile::Lan,
            latency: Duration::from_micros(300),
            jitter: Duration::from_micros(500),
            clocks_ppm: 0,
            icmp: true,
            skewed: Hosts::default(),
            guests: Hosts::default(),
            tombstone: Duration::from_secs(3_600),
            remember_for: WEEK,
            certificates_expire: false,
            faults_end: Duration::ZERO,
            acts: Vec::new(),
        };

        for (number, line) in (1..).zip(text.lines()) {
            let without_comment = line.split('#').next().unwrap_or_default();
            script
                .read_line(without_comment)
                .map_err(|why| format!("line {number}: {why}"))?;
        }
        if script.nodes == 0 {
            return Err("no nodes".into());
        }
        Ok(script)
    }
}

impl Script {
    fn read_line(&mut self, line: &str) -> Result<(), String> {
        for name in line.split([' ', ',', '-']) {
            if node(name).is_ok_and(|index| index >= self.nodes) {
                return Err(format!("there is no {name} among {} nodes", self.nodes));
            }
        }

        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            [] => {}
            ["seed", seed] => self.seed = number(seed, "")?,
            ["nodes", count, name] => {
                self.nodes = number(count, "")?;
                self.profile = profile(name)?;
            }
            [
                "network",
                "latency",
                latency,
                "jitter",
                jitter,
                "clocks",
                clocks,
                "icmp",
                icmp,
            ] => {
                self.latency = Duration::from_micros(number(latency, "us")?);
                self.jitter = Duration::from_micros(number(jitter, "us")?);
                self.clocks_ppm = number(clocks, "ppm")?;
                self.icmp = flag(icmp)?;
            }
            ["skewed", names] => self.skewed = nodes(names)?,
            ["guests", names] => self.guests = nodes(names)?,
            ["tombstone", time] => self.tombstone = Duration::from_secs(number(time, "s")?),
            ["remember-for", time] => self.remember_for = Duration::from_secs(number(time, "s")?),
            ["certificates-expire", word] => self.certificates_expire = flag(word)?,
            ["faults-end", time] => self.faults_end = millis(time)?,

            [times, ref rest @ ..] => self.acts.push(act(times, rest)?),
        }
        Ok(())
    }
}

fn act(times: &str, words: &[&str]) -> Result<Act, String> {
    let kind = kind(words)?;
    let act = match times.split_once("..") {
        None => Act::without_end(millis(times)?, kind),
        Some((at, "")) => Act::without_end(millis(at)?, kind),
        Some((at, until)) => Act {
            at: millis(at)?,
            until: Some(millis(until)?),
            kind,
        },
    };

    if !act.is_playable() {
        return Err(format!("\"{act}\" must end after it begins"));
    }
    Ok(act)
}

fn kind(words: &[&str]) -> Result<Kind, String> {
    Ok(match *words {
        ["start", name, "via", via] => Kind::Start {
            node: node(name)?,
            via: nodes(via)?,
        },
        ["crash", name, "memory", saved, "moved", moved, "host", host] => Kind::Crash {
            node: node(name)?,
            memory: memory(saved)?,
            moved: flag(moved)?,
            host: flag(host)?,
        },
        ["leave", name, "memory", saved] => Kind::Leave {
            node: node(name)?,
            memory: memory(saved)?,
        },
        ["stop", name, "memory", saved] => Kind::Stop {
            node: node(name)?,
            memory: memory(saved)?,
        },
        ["role", name, word] => Kind::Role {
            node: node(name)?,
            role: role(word)?,
        },
        ["overlap", name] => Kind::Overlap { node: node(name)? },

        ["sleep", name] => Kind::Sleep { node: node(name)? },
        ["pause", name] => Kind::Pause { node: node(name)? },
        ["stall", name] => Kind::Stall { node: node(name)? },
        ["stress", name, "still", still, "run", run] => Kind::Stress {
            node: node(name)?,
            still: millis(still)?,
            run: millis(run)?,
        },
        ["busy", name, "still", still] => Kind::Busy {
            node: node(name)?,
            still: millis(still)?,
        },

        ["wear", name] => Kind::Wear { node: node(name)? },
        ["join", name, "via", via] => Kind::Join {
            node: node(name)?,
            via: nodes(via)?,
        },
        ["tags", name, value] => Kind::Tags {
            node: node(name)?,
            value: number(value, "")?,
        },
        ["emit", name, "count", count, "bytes", bytes] => Kind::Emit {
            node: node(name)?,
            count: number(count, "")?,
            bytes: number(bytes, "")?,
        },
        ["force-leave", by, name] => Kind::ForceLeave {
            by: node(by)?,
            node: node(name)?,
        },

        _ => fault_of_surroundings(words)?,
    })
}

/// Reads the acts that leave the processes alone.
fn fault_of_surroundings(words: &[&str]) -> Result<Kind, String> {
    Ok(match *words {
        [ref fault @ .., from, "->", to] => Kind::Link {
            fault: link_fault(fault)?,
            from: nodes(from)?,
            to: nodes(to)?,
        },
        ["duplicate", share] => noise(Noise::Duplicate, share)?,
        ["reorder", share] => noise(Noise::Reorder, share)?,
        ["corrupt", share] => noise(Noise::Corrupt, share)?,
        ["sever", a, b] => Kind::Sever {
            a: node(a)?,
            b: node(b)?,
        },

        ["full", name, share] => Kind::Full {
            node: node(name)?,
            percent: number(share, "%")?,
        },
        ["unsigned", name] => Kind::Unsigned { node: node(name)? },
        ["no-names"] => Kind::NoNames,

        ["outsider"] => Kind::Hostile(Hostility::Outsider),
        ["key-holder"] => Kind::Hostile(Hostility::KeyHolder),
        ["insider", name] => Kind::Hostile(Hostility::Insider(node(name)?)),

        _ => return Err(format!("{:?} is no act", words.join(" "))),
    })
}

fn link_fault(words: &[&str]) -> Result<LinkFault, String> {
    match *words {
        ["block"] => Ok(LinkFault::Block),
        ["clog"] => Ok(LinkFault::Clog),
        ["loss", share] => Ok(LinkFault::Loss {
            percent: number(share, "%")?,
        }),
        ["delay", mean] => Ok(LinkFault::Delay {
            mean: millis(mean)?,
        }),
        _ => Err(format!("{:?} is no fault of a link", words.join(" "))),
    }
}

fn noise(noise: Noise, share: &str) -> Result<Kind, String> {
    let percent = number(share, "%")?;
    Ok(Kind::Noise { noise, percent })
}

fn profile(text: &str) -> Result<Profile, String> {
    match text {
        "lan" => Ok(Profile::Lan),
        "local" => Ok(Profile::Local),
        "wan" => Ok(Profile::Wan),
        _ => Err(format!("{text:?} is no profile")),
    }
}

fn role(text: &str) -> Result<Role, String> {
    match text {
        "member" => Ok(Role::Member),
        "guest" => Ok(Role::Guest),
        _ => Err(format!("{text:?} is no role")),
    }
}

fn memory(text: &str) -> Result<Memory, String> {
    match text {
        "kept" => Ok(Memory::Kept),
        "lost" => Ok(Memory::Lost),
        "old" => Ok(Memory::Old),
        _ => Err(format!("{text:?} is no memory")),
    }
}

fn node(text: &str) -> Result<usize, String> {
    text.strip_prefix('n')
        .and_then(|digits| digits.parse::<usize>().ok())
        .and_then(|number| number.checked_sub(1))
        .ok_or_else(|| format!("{text:?} is no node"))
}

fn nodes(text: &str) -> Result<Hosts, String> {
    let mut set = Hosts::default();
    if text == "none" {
        return Ok(set);
    }

    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        for index in node(first)?..=node(last)? {
            set.insert(index);
        }
    }
    Ok(set)
}

fn millis(text: &str) -> Result<Duration, String> {
    number(text, "ms").map(Duration::from_millis)
}

fn number<T: FromStr>(text: &str, unit: &str) -> Result<T, String> {
    text.strip_suffix(unit)
        .and_then(|digits| digits.parse().ok())
        .ok_or_else(|| format!("{text:?} is no number of {unit:?}"))
}

fn flag(text: &str) -> Result<bool, String> {
    match text {
        "yes" => Ok(true),
        "no" => Ok(false),
        _ => Err(format!("{text:?} is neither yes nor no")),
    }
}
