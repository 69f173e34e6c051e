//! Writes a script as text. `parse` reads it again.

use std::{
    fmt::{self, Display, Formatter},
    ops::Range,
    time::Duration,
};

use super::{Act, Hostility, Kind, LinkFault, Memory, Profile, Role, Script};
use crate::sim::network::Hosts;

impl Display for Script {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed {}", self.seed)?;
        writeln!(f, "nodes {} {}", self.nodes, self.profile)?;
        writeln!(
            f,
            "network latency {}us jitter {}us clocks {}ppm icmp {}",
            self.latency.as_micros(),
            self.jitter.as_micros(),
            self.clocks_ppm,
            yes_or_no(self.icmp)
        )?;
        writeln!(f, "skewed {}", Names(&self.skewed))?;
        writeln!(f, "guests {}", Names(&self.guests))?;
        writeln!(f, "tombstone {}s", self.tombstone.as_secs())?;
        writeln!(f, "remember-for {}s", self.remember_for.as_secs())?;
        let expire = yes_or_no(self.certificates_expire);
        writeln!(f, "certificates-expire {expire}")?;
        writeln!(f, "faults-end {}", Millis(self.faults_end))?;

        for act in &self.acts {
            writeln!(f, "{act}")?;
        }
        Ok(())
    }
}

impl Display for Act {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}", Millis(self.at))?;
        match self.until {
            Some(until) => write!(f, "..{}", Millis(until))?,
            None if self.kind.lasts() => f.write_str("..")?,
            None => {}
        }
        write!(f, " {}", self.kind)
    }
}

impl Display for Kind {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Start { node, ref via } => write!(f, "start {} via {}", Name(node), Names(via)),
            Self::Crash {
                node,
                memory,
                moved,
                host,
            } => write!(
                f,
                "crash {} memory {memory} moved {} host {}",
                Name(node),
                yes_or_no(moved),
                yes_or_no(host)
            ),
            Self::Leave { node, memory } => write!(f, "leave {} memory {memory}", Name(node)),
            Self::Stop { node, memory } => write!(f, "stop {} memory {memory}", Name(node)),
            Self::Role { node, role } => write!(f, "role {} {role}", Name(node)),
            Self::Overlap { node } => write!(f, "overlap {}", Name(node)),

            Self::Sleep { node } => write!(f, "sleep {}", Name(node)),
            Self::Pause { node } => write!(f, "pause {}", Name(node)),
            Self::Stall { node } => write!(f, "stall {}", Name(node)),
            Self::Busy { node, still } => write!(f, "busy {} still {}", Name(node), Millis(still)),
            Self::Stress { node, still, run } => {
                write!(
                    f,
                    "stress {} still {} run {}",
                    Name(node),
                    Millis(still),
                    Millis(run)
                )
            }

            Self::Link {
                ref from,
                ref to,
                fault,
            } => write!(f, "{fault} {} -> {}", Names(from), Names(to)),
            Self::Noise { noise, percent } => write!(f, "{} {percent}%", noise.name()),
            Self::Full { node, percent } => write!(f, "full {} {percent}%", Name(node)),
            Self::Unsigned { node } => write!(f, "unsigned {}", Name(node)),
            Self::Sever { a, b } => write!(f, "sever {} {}", Name(a), Name(b)),
            Self::NoNames => f.write_str("no-names"),

            Self::Wear { node } => write!(f, "wear {}", Name(node)),
            Self::Join { node, ref via } => write!(f, "join {} via {}", Name(node), Names(via)),
            Self::Tags { node, value } => write!(f, "tags {} {value}", Name(node)),
            Self::Emit { node, count, bytes } => {
                write!(f, "emit {} count {count} bytes {bytes}", Name(node))
            }
            Self::ForceLeave { by, node } => write!(f, "force-leave {} {}", Name(by), Name(node)),

            Self::Hostile(Hostility::Outsider) => f.write_str("outsider"),
            Self::Hostile(Hostility::KeyHolder) => f.write_str("key-holder"),
            Self::Hostile(Hostility::Insider(node)) => write!(f, "insider {}", Name(node)),
        }
    }
}

impl Display for LinkFault {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Block => f.write_str("block"),
            Self::Clog => f.write_str("clog"),
            Self::Loss { percent } => write!(f, "loss {percent}%"),
            Self::Delay { mean } => write!(f, "delay {}", Millis(mean)),
        }
    }
}

impl Display for Memory {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Kept => "kept",
            Self::Lost => "lost",
            Self::Old => "old",
        })
    }
}

impl Display for Role {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Member => "member",
            Self::Guest => "guest",
        })
    }
}

impl Display for Profile {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Lan => "lan",
            Self::Local => "local",
            Self::Wan => "wan",
        })
    }
}

struct Millis(Duration);

impl Display for Millis {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}ms", self.0.as_millis())
    }
}

struct Name(usize);

impl Display for Name {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "n{}", self.0 + 1)
    }
}

/// Shows a set of nodes like `n1,n3-n5`.
struct Names<'a>(&'a Hosts);

impl Display for Names<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("none");
        }

        let mut ranges: Vec<Range<usize>> = Vec::new();
        for node in self.0.iter() {
            match ranges.last_mut() {
                Some(range) if range.end == node => range.end += 1,
                _ => ranges.push(node..node + 1),
            }
        }

        let mut separator = "";
        for range in ranges {
            write!(f, "{separator}{}", Name(range.start))?;
            if range.len() > 1 {
                write!(f, "-{}", Name(range.end - 1))?;
            }
            separator = ",";
        }
        Ok(())
    }
}

fn yes_or_no(flag: bool) -> &'static str {
    if flag { "yes" } else { "no" }
}
