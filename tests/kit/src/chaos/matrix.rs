//! A table with one row for each kind of fault. A row starts its own cluster, causes the fault, and checks what must
//! still be true.
//!
//! At the end of every row, no acknowledged message or request may be lost, and none may have arrived twice. No thread
//! may have panicked. All nodes must see the same members, each pair must have exactly one connection, and all must
//! answer each other.

use std::{
    fs,
    net::Ipv4Addr,
    path::PathBuf,
    time::{Duration, Instant},
};

use nodosum::unversioned::roster::Image;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

use super::{
    cluster::{Cluster, GOSSIP, PROGRAM, Plan, QUIC, Usage, let_pass, rows, span, wait},
    limits::{FailingCalls, Group, SmallDisk, faketime, groups_missing},
    member::time_of_day,
    namespaces::has,
    nemesis,
    network::{address, name_of_host},
    strangers,
    switch::Condition,
};

/// The result of a fault test. `Ok` describes what happened. `Err` describes which requirement was not met.
pub type Outcome = Result<String, String>;

/// The settings from the command line with which the tests of this table run.
#[derive(Debug, Clone, Default)]
pub struct Terms {
    pub seed: u64,
    /// How long a fault lasts. If this is `None`, each test uses its own short default.
    pub length: Option<Duration>,
    pub hosts: Option<usize>,
}

impl Terms {
    pub fn lasts(&self, seconds: u64) -> Duration {
        self.length.unwrap_or_else(|| Duration::from_secs(seconds))
    }
}

pub struct Row {
    pub name: &'static str,
    pub fault: &'static str,
    pub required: &'static str,
    pub play: fn(&Terms) -> (String, Outcome),
}

/// Returns the maximum time until all other members know that one of `n` members is dead. `src/membership/verdict.rs`
/// explains the formula. The members detect the death earlier if the dead member's host reports a closed port.
fn death(n: usize) -> Duration {
    Duration::from_millis(2 * (n as u64 - 1) * 1_000 + 500 + 3_000)
}

/// The time limit for a cluster to become complete after a node starts or the network works again. [`Cluster::agree`]
/// says when a cluster is complete. After a long network fault, the limit is longer by [`DEAD_RETRY`].
pub const HEAL: Duration = Duration::from_secs(10);

/// The maximum time until nodes dial a dead member again after the network is repaired. A dial that is already in
/// progress can take 5 s to fail. The pause before the next dial is at most 37.5 s.
pub const DEAD_RETRY: Duration = Duration::from_millis(37_500 + 5_000);

/// How long members still send gossip to a member that they consider dead. If that member is alive, the gossip tells it
/// about the mistake. The member can then immediately refute its death.
const GOSSIP_TO_DEAD: Duration = Duration::from_secs(15);

/// Fifty processes that start at the same time must form a complete cluster within this time. It is long enough for a
/// machine with two CPUs.
const CROWD_TIMEOUT: Duration = Duration::from_secs(60);

fn heals_within(length: Duration) -> Duration {
    if length < GOSSIP_TO_DEAD {
        HEAL
    } else {
        DEAD_RETRY + HEAL
    }
}

/// Starts a cluster and calls `act`, which causes the fault. Then checks what must be true at the end of every test.
/// `act` writes a description of the fault to its second argument, and returns what it saw.
pub fn with(
    plan: Plan,
    act: impl FnOnce(&mut Cluster, &mut String) -> Outcome,
) -> (String, Outcome) {
    let mut injected = String::new();
    let mut cluster = match Cluster::start(plan) {
        Ok(cluster) => cluster,
        Err(why) => return (injected, Err(why)),
    };
    let seen = act(&mut cluster, &mut injected);
    let outcome = seen.and_then(|seen| conclude(&mut cluster, seen));
    (injected, outcome.map_err(|why| cluster.explain(&why)))
}

/// Checks what must be true at the end of every test.
pub fn conclude(cluster: &mut Cluster, seen: String) -> Outcome {
    let balance = cluster.balance();
    let panics = cluster.alarms();
    let panics: Vec<&String> = panics
        .iter()
        .filter(|line| line.contains("panicked"))
        .collect();
    if !panics.is_empty() {
        return Err(format!("{seen}; {panics:?}"));
    }
    if !balance.lost.is_empty() || balance.twice > 0 || !balance.wrong.is_empty() {
        let (lost, twice) = (&balance.lost, balance.twice);
        return Err(format!(
            "{seen}; lost {lost:?}, twice {twice}, {:?}",
            balance.wrong
        ));
    }
    Ok(format!(
        "{seen}; {} acknowledged, 0 lost",
        balance.acknowledged
    ))
}

/// Calls `spoil`, which disturbs the network. After some time, calls `during`, which checks the cluster while the
/// network is still disturbed. Then repairs the network and waits until the cluster is complete again.
fn spoiled(
    terms: &Terms,
    plan: Plan,
    seconds: u64,
    spoil: impl FnOnce(&Cluster),
    during: impl FnOnce(&mut Cluster, Instant) -> Outcome,
) -> (String, Outcome) {
    let length = terms.lasts(seconds);
    with(plan, |cluster, injected| {
        let before = cluster.network.tally();
        let since = Instant::now();
        spoil(cluster);
        let_pass(length)?;
        let seen = during(cluster, since);
        let tally = cluster.network.tally().since(&before);
        *injected = format!("{}: {tally}", span(length));
        let seen = seen?;
        if tally.is_clean() {
            return Err("the fault has touched nothing".to_owned());
        }
        cluster.network.heal();
        let healed = cluster.agree(heals_within(length))?;
        Ok(format!("{seen}; whole {} after the heal", span(healed)))
    })
}

/// Fails if a member was declared dead after the time `since`.
fn nobody_died(cluster: &Cluster, since: Instant) -> Result<(), String> {
    let deaths = cluster.deaths(since);
    match deaths.is_empty() {
        true => Ok(()),
        false => Err(format!("called dead: {}", deaths.join(", "))),
    }
}

/// Fails if a host has reported the same change of a member more than once per minute.
fn nobody_flapped(cluster: &Cluster, since: Instant) -> Outcome {
    let changes = &["member_up", "member_dead", "connected", "disconnected"];
    let most = cluster.most_told(changes, since);
    let allowed = 1 + since.elapsed().as_secs() as usize / 60;
    let seen = format!("at most {most} changes of each kind a pair");
    match most <= allowed {
        true => Ok(seen),
        false => Err(format!("{seen}, {allowed} allowed")),
    }
}

fn others(cluster: &Cluster, victim: usize) -> Vec<usize> {
    let mut others = cluster.running();
    others.retain(|host| *host != victim);
    others
}

/// Returns a plan for tests in which some hosts cannot reach each other. If a member does not answer a probe, other
/// members (helpers) also ping it. The profile `lan` uses up to three helpers, and `local` only one. With three
/// helpers, it is likely that one of them reaches both the prober and the probed member.
fn plan_with_helpers(terms: &Terms, hosts: usize) -> Plan {
    Plan {
        profile: "lan",
        ..plan(terms, hosts)
    }
}

fn plan(terms: &Terms, hosts: usize) -> Plan {
    Plan::new(terms.hosts.unwrap_or(hosts), terms.seed)
}

// ---- processes that end and come back

fn crash(terms: &Terms) -> (String, Outcome) {
    end_one(terms, "1 kill -9", |_, _| ())
}

/// A host that is gone does not report a closed port. Neither does a host behind a firewall.
fn vanish(terms: &Terms) -> (String, Outcome) {
    end_one(terms, "1 host cut off and kill -9", |cluster, victim| {
        cut(cluster, |from, to| from == victim || to == victim);
    })
}

/// Kills the process of one host after `prepare`, and starts it again.
fn end_one(terms: &Terms, what: &str, prepare: fn(&Cluster, usize)) -> (String, Outcome) {
    with(plan(terms, 5), |cluster, injected| {
        let victim = cluster.hosts.len() - 1;
        let others = others(cluster, victim);
        prepare(cluster, victim);
        let since = Instant::now();
        cluster.kill(victim);
        what.clone_into(injected);
        let limit = death(cluster.hosts.len());
        let dead = cluster.all_tell(&others, "member_dead", victim, since, limit)?;
        let deaths = cluster.deaths(since);
        if deaths.len() != others.len() {
            return Err(format!("called dead: {}", deaths.join(", ")));
        }
        cluster.network.heal();
        cluster.spawn(victim)?;
        let back = cluster.agree(HEAL)?;
        let (dead, back) = (span(dead), span(back));
        Ok(format!("dead for all after {dead}, back after {back}"))
    })
}

fn leave(terms: &Terms) -> (String, Outcome) {
    with(plan(terms, 5), |cluster, injected| {
        let limit = Duration::from_secs(2);
        let mut longest = Duration::ZERO;
        let mut known = Duration::ZERO;
        for victim in [PROGRAM, cluster.hosts.len() - 1] {
            let (since, others) = (Instant::now(), others(cluster, victim));
            let took = cluster.leave(victim)?;
            longest = longest.max(took);
            known = known.max(cluster.all_tell(&others, "member_left", victim, since, limit)?);
            nobody_died(cluster, since)?;
            cluster.spawn(victim)?;
            cluster.agree(HEAL)?;
        }
        "2 TERM".clone_into(injected);
        let seen = format!(
            "left for all after {}, ended after {}",
            span(known),
            span(longest)
        );
        match longest <= limit {
            true => Ok(seen),
            false => Err(seen),
        }
    })
}

fn rejoin(terms: &Terms) -> (String, Outcome) {
    with(plan(terms, 5), |cluster, injected| {
        let mut longest = Duration::ZERO;
        for round in 1..=5 {
            let victim = round % cluster.hosts.len();
            cluster.kill(victim);
            cluster.spawn(victim)?;
            longest = longest.max(cluster.agree(HEAL)?);
            *injected = format!("{round} kill -9, started at once");
        }
        Ok(format!("whole after {} at most", span(longest)))
    })
}

fn rolling(terms: &Terms) -> (String, Outcome) {
    with(plan(terms, 7), |cluster, injected| {
        let since = Instant::now();
        let mut longest = Duration::ZERO;
        for host in 0..cluster.hosts.len() {
            cluster.leave(host)?;
            cluster.spawn(host)?;
            longest = longest.max(cluster.agree(HEAL)?);
            *injected = format!("{} restarts, one after the other", host + 1);
        }
        nobody_died(cluster, since)?;
        Ok(format!(
            "whole after {} at most, nobody called dead",
            span(longest)
        ))
    })
}

fn mass(terms: &Terms) -> (String, Outcome) {
    with(plan(terms, 5), |cluster, injected| {
        let mut longest = Duration::ZERO;
        for round in 1..=10 {
            cluster.kill_all();
            cluster.spawn_all()?;
            longest = longest.max(cluster.agree(3 * HEAL)?);
            *injected = format!("{round} times kill -9 of all, started at once");
        }
        Ok(format!("whole after {} at most", span(longest)))
    })
}

fn crowd(terms: &Terms) -> (String, Outcome) {
    let plan = Plan {
        profile: "lan",
        pause: Duration::from_secs(1),
        ..plan(terms, 50)
    };
    let mut injected = String::new();
    let mut cluster = match Cluster::prepare(plan) {
        Ok(cluster) => cluster,
        Err(why) => return (injected, Err(why)),
    };
    let outcome = come_in_crowds(&mut cluster, &mut injected);
    let outcome = outcome.and_then(|seen| conclude(&mut cluster, seen));
    (injected, outcome.map_err(|why| cluster.explain(&why)))
}

fn come_in_crowds(cluster: &mut Cluster, injected: &mut String) -> Outcome {
    let count = cluster.hosts.len();
    let (mut started, mut met, mut whole) = <(Duration, Duration, Duration)>::default();
    let mut deaths = 0;
    for restarts in 0..=10 {
        cluster.kill_all();
        let (began, took) = cluster.spawn_all()?;
        started = started.max(took);
        *injected = format!(
            "{count} nodes started within {}, {restarts} times after kill -9 of all",
            span(started)
        );
        let left = || CROWD_TIMEOUT.saturating_sub(began.elapsed());
        // First waits for the events with which the nodes report their connections. Asking fifty nodes for their views
        // would slow them down while they connect.
        wait(left(), || match cluster.unconnected(began) {
            0 => Ok(()),
            pairs => Err(format!("{pairs} of {} have not met", count * (count - 1))),
        })?;
        met = met.max(began.elapsed());
        cluster.agree(left())?;
        whole = whole.max(began.elapsed());
        deaths += cluster.deaths(began).len();
    }
    let (met, whole) = (span(met), span(whole));
    Ok(format!(
        "all connected after {met}, whole after {whole} at most, {deaths} false deaths"
    ))
}

fn new_address(terms: &Terms) -> (String, Outcome) {
    with(plan(terms, 5), |cluster, injected| {
        let victim = cluster.hosts.len() - 1;
        let (old, new) = (address(victim), Ipv4Addr::new(10, 77, 1, 1));
        cluster.kill(victim);
        // Removes the old address first. Otherwise, the new address would be a secondary address. When Linux removes a
        // primary address, it also removes the secondary addresses.
        cluster.network.remove_address(victim, old);
        cluster.network.add_address(victim, new);
        cluster.bind(victim, format!("{new}:{QUIC}"));
        cluster.spawn(victim)?;
        "1 kill -9, started at once at another address".clone_into(injected);
        let back = cluster.agree(HEAL)?;
        Ok(format!("whole after {}", span(back)))
    })
}

fn visits(terms: &Terms) -> (String, Outcome) {
    let length = terms.lasts(20);
    with(plan(terms, 3), |cluster, injected| {
        let visitor = cluster.hosts.len() - 1;
        let others = others(cluster, visitor);
        let visit = |cluster: &mut Cluster, length| {
            cluster.kill(visitor);
            let connected =
                |cluster: &Cluster| cluster.log(visitor).matches("] connected ").count();
            let before = connected(cluster);
            cluster.visit(visitor)?;
            let_pass(length)?;
            cluster.kill(visitor);
            let count = connected(cluster) - before;
            cluster.spawn(visitor)?;
            cluster.agree(HEAL)?;
            Ok::<usize, String>(count)
        };
        // This first, shorter round fills caches and lists up to their limits. They do not grow in the next round.
        visit(cluster, length / 4)?;
        let before: Vec<Usage> = others.iter().map(|host| cluster.usage(*host)).collect();
        let count = visit(cluster, length)?;
        *injected = format!("{count} connections that came and went");
        if count < 10 {
            return Err("hardly anybody came".to_owned());
        }
        let grown = settled(cluster, &others, &before)?;
        Ok(format!("threads and descriptors as before, memory {grown}"))
    })
}

fn dials(terms: &Terms) -> (String, Outcome) {
    let length = terms.lasts(40);
    with(plan(terms, 3), |cluster, injected| {
        let victim = cluster.hosts.len() - 1;
        cluster.kill(victim);
        for port in 20_000..20_030 {
            let seed = format!("{}:{port}", address(PROGRAM));
            cluster.hosts[victim]
                .flags
                .extend(["--seed".to_owned(), seed]);
        }
        cluster.spawn(victim)?;
        cluster.agree(HEAL)?;
        let_pass(length / 4)?;
        let (before, since) = (cluster.usage(victim), cluster.network.tally());
        let_pass(length)?;
        let refused = cluster.network.tally().since(&since).refused;
        *injected = format!("{refused} dials refused");
        if refused == 0 {
            return Err("nobody dialled".to_owned());
        }
        let grown = settled(cluster, &[victim], &[before])?;
        Ok(format!("threads and descriptors as before, memory {grown}"))
    })
}

/// Waits until no process has more threads or file descriptors than before. Returns how much their memory has grown.
pub fn settled(cluster: &Cluster, hosts: &[usize], before: &[Usage]) -> Outcome {
    const MIB: f64 = 1_048_576.0;
    let mut most = f64::MIN;
    for (&host, before) in hosts.iter().zip(before) {
        let now = wait(2 * HEAL, || {
            let now = cluster.usage(host);
            let is_as_before =
                now.threads <= before.threads && now.descriptors <= before.descriptors;
            let differs = || format!("{} had {before:?}, has {now:?}", name_of_host(host));
            is_as_before.then_some(now).ok_or_else(differs)
        })?;
        let grown = now.resident_bytes as f64 - before.resident_bytes as f64;
        most = most.max(grown / MIB);
    }
    match most < 5.0 {
        true => Ok(format!("{most:+.1} MiB")),
        false => Err(format!("{most:+.1} MiB of memory")),
    }
}

// ---- processes that stand still

fn pause_short(terms: &Terms) -> (String, Outcome) {
    with(plan(terms, 5), |cluster, injected| {
        let since = Instant::now();
        for round in 1..=3 {
            cluster.pause(round);
            let paused = let_pass(Duration::from_secs(2));
            cluster.resume(round);
            paused?;
            *injected = format!("{round} times SIGSTOP for 2 s");
        }
        cluster.agree(HEAL)?;
        nobody_died(cluster, since)?;
        Ok("nobody called dead".to_owned())
    })
}

fn pause_long(terms: &Terms) -> (String, Outcome) {
    let length = terms.lasts(30);
    with(plan(terms, 5), |cluster, injected| {
        let (victim, since) = (cluster.hosts.len() - 1, Instant::now());
        let others = others(cluster, victim);
        cluster.pause(victim);
        *injected = format!("SIGSTOP for {}", span(length));
        let dead = cluster.all_tell(&others, "member_dead", victim, since, length);
        let rest = let_pass(length.saturating_sub(since.elapsed()));
        cluster.resume(victim);
        let woken = Instant::now();
        let (dead, ()) = (dead?, rest?);
        let back = cluster.agree(heals_within(length))?;
        // A process that wakes up has heard nothing for a long time. It must not declare the others dead because of
        // this.
        nobody_died(cluster, woken)?;
        let (dead, back) = (span(dead), span(back));
        Ok(format!(
            "dead for all after {dead}, back {back} after it woke, accused nobody"
        ))
    })
}

// ---- partitions

/// Cuts the network between all pairs of hosts for which `is_cut` returns `true`.
pub fn cut(cluster: &Cluster, is_cut: impl Fn(usize, usize) -> bool) {
    let hosts = cluster.hosts.len();
    for from in 0..hosts {
        for to in (0..hosts).filter(|to| is_cut(from, *to)) {
            cluster.network.change(&[from], &[to], |way| way.cut = true);
        }
    }
}

fn halves(terms: &Terms) -> (String, Outcome) {
    let spoil = |cluster: &Cluster| cut(cluster, |from, to| (from < 2) != (to < 2));
    spoiled(terms, plan(terms, 5), 12, spoil, |cluster, since| {
        let deaths = cluster.deaths(since).len();
        match deaths {
            0 => Err("nobody noticed".to_owned()),
            _ => Ok(format!(
                "{deaths} verdicts, {}",
                nobody_flapped(cluster, since)?
            )),
        }
    })
}

fn nobody_flapped_during(cluster: &mut Cluster, since: Instant) -> Outcome {
    nobody_flapped(cluster, since)
}

fn one_way(terms: &Terms) -> (String, Outcome) {
    // The last host cannot send to the first two, but it receives everything.
    let spoil = |cluster: &Cluster| {
        let last = cluster.hosts.len() - 1;
        cut(cluster, |from, to| from == last && to < 2);
    };
    spoiled(terms, plan(terms, 5), 30, spoil, |cluster, since| {
        let name = name_of_host(cluster.hosts.len() - 1);
        let explained = cluster.client(&["members", &name, "--explain"])?;
        if !explained.contains("last error") {
            return Err(format!("not explained: {explained}"));
        }
        nobody_flapped(cluster, since)
    })
}

fn deaf(terms: &Terms) -> (String, Outcome) {
    // The last host can send to all others, but it receives nothing.
    let spoil = |cluster: &Cluster| {
        let last = cluster.hosts.len() - 1;
        cut(cluster, |_, to| to == last);
    };
    spoiled(terms, plan(terms, 5), 30, spoil, nobody_flapped_during)
}

fn bridge(terms: &Terms) -> (String, Outcome) {
    // Host 0 reaches all other hosts. The other hosts form two halves that cannot reach each other.
    let half = |host: usize| (host > 0).then_some(host % 2);
    let spoil = |cluster: &Cluster| {
        cut(cluster, |from, to| {
            half(from).is_some_and(|from| half(to).is_some_and(|to| from != to))
        });
    };
    spoiled(
        terms,
        plan_with_helpers(terms, 5),
        30,
        spoil,
        |cluster, since| {
            // The halves may declare each other dead. But nobody may declare host 0 dead, and host 0 may declare nobody
            // dead.
            let name = name_of_host(0);
            let deaths = cluster.deaths(since);
            let about_bridge = deaths
                .iter()
                .any(|death| death.split(' ').any(|word| word == name));
            match about_bridge {
                true => Err(format!("called dead: {}", deaths.join(", "))),
                false => nobody_flapped(cluster, since),
            }
        },
    )
}

fn ring(terms: &Terms) -> (String, Outcome) {
    // Each host reaches only its two neighbours.
    let spoil = |cluster: &Cluster| {
        let hosts = cluster.hosts.len();
        cut(cluster, |from, to| {
            let apart = from.abs_diff(to);
            apart.min(hosts - apart) > 1
        });
    };
    spoiled(
        terms,
        plan_with_helpers(terms, 5),
        30,
        spoil,
        nobody_flapped_during,
    )
}

// ---- one port

fn blocked(
    terms: &Terms,
    port: u16,
    during: fn(&mut Cluster, Instant) -> Outcome,
) -> (String, Outcome) {
    let spoil = |cluster: &Cluster| {
        let all: Vec<usize> = (0..cluster.hosts.len()).collect();
        let last = [cluster.hosts.len() - 1];
        let block = |way: &mut Condition| way.blocked_port = Some(port);
        cluster.network.change(&all, &last, block);
        cluster.network.change(&last, &all, block);
    };
    spoiled(terms, plan(terms, 5), 30, spoil, during)
}

fn quic_blocked(terms: &Terms) -> (String, Outcome) {
    blocked(terms, QUIC, |cluster, since| {
        nobody_died(cluster, since)?;
        let seen = nobody_flapped(cluster, since)?;
        let victim = cluster.hosts.len() - 1;
        let (members, ..) = cluster.view(0)?;
        let name = name_of_host(victim);
        let row = rows(&members["members"]).find(|row| row["node"] == name);
        match row {
            Some(row) if row["status"] == "alive" && row["connected"] == false => {
                Ok(format!("alive and not connected, {seen}"))
            }
            row => Err(format!("seen as {row:?}")),
        }
    })
}

fn gossip_blocked(terms: &Terms) -> (String, Outcome) {
    blocked(terms, GOSSIP, |cluster, since| {
        nobody_died(cluster, since)?;
        nobody_flapped(cluster, since)
    })
}

// ---- datagrams that are lost, late, doubled, changed

/// Changes the network in the same way between all hosts.
fn everywhere(
    terms: &Terms,
    seconds: u64,
    change: impl Fn(&mut Condition),
    during: impl FnOnce(&mut Cluster, Instant) -> Outcome,
) -> (String, Outcome) {
    let spoil = |cluster: &Cluster| {
        let all: Vec<usize> = (0..cluster.hosts.len()).collect();
        cluster.network.change(&all, &all, change);
    };
    spoiled(terms, plan(terms, 5), seconds, spoil, during)
}

/// Checks that the cluster still works and that nobody was declared dead.
fn works_meanwhile(cluster: &mut Cluster, since: Instant) -> Outcome {
    nobody_died(cluster, since)?;
    let took = cluster.agree(HEAL)?;
    Ok(format!(
        "nobody called dead, all answered within {} meanwhile",
        span(took)
    ))
}

fn loss_5(terms: &Terms) -> (String, Outcome) {
    everywhere(terms, 30, |way| way.loss_percent = 5, works_meanwhile)
}

fn loss_20(terms: &Terms) -> (String, Outcome) {
    everywhere(
        terms,
        30,
        |way| way.loss_percent = 20,
        |cluster, since| {
            let deaths = cluster.deaths(since);
            let hours = since.elapsed().as_secs_f64() / 3_600.0;
            // One false death is allowed per node and hour. The limit is rounded up, so even a short run may have one.
            let allowed = (hours * cluster.hosts.len() as f64).ceil() as usize;
            match deaths.len() <= allowed {
                true => Ok(format!("{} false deaths", deaths.len())),
                false => Err(format!("called dead: {}", deaths.join(", "))),
            }
        },
    )
}

fn loss_40(terms: &Terms) -> (String, Outcome) {
    everywhere(
        terms,
        30,
        |way| way.loss_percent = 40,
        |cluster, since| Ok(format!("{} deaths", cluster.deaths(since).len())),
    )
}

fn delay(terms: &Terms) -> (String, Outcome) {
    let late = |way: &mut Condition| {
        way.delay = Duration::from_millis(50);
        way.jitter = Duration::from_millis(20);
    };
    everywhere(terms, 15, late, works_meanwhile)
}

fn reorder(terms: &Terms) -> (String, Outcome) {
    everywhere(terms, 15, |way| way.reorder_percent = 25, works_meanwhile)
}

fn duplicate(terms: &Terms) -> (String, Outcome) {
    everywhere(terms, 15, |way| way.duplicate_percent = 25, works_meanwhile)
}

fn corrupt(terms: &Terms) -> (String, Outcome) {
    everywhere(terms, 15, |way| way.corrupt_percent = 5, works_meanwhile)
}

fn black_hole(terms: &Terms) -> (String, Outcome) {
    let plan = Plan {
        max_datagram_bytes: 1_452,
        ..plan(terms, 5)
    };
    let spoil = |cluster: &Cluster| {
        let all: Vec<usize> = (0..cluster.hosts.len()).collect();
        let narrow = |way: &mut Condition| way.max_bytes = Some(1_300);
        cluster.network.change(&all, &all, narrow);
    };
    spoiled(terms, plan, 15, spoil, works_meanwhile)
}

fn narrow(terms: &Terms) -> (String, Outcome) {
    let slow = |way: &mut Condition| way.bytes_per_second = Some(50_000);
    everywhere(terms, 20, slow, works_meanwhile)
}

// ---- what a system may lack

/// Takes a resource away from one host by calling `take`. Then restarts another host. Without the resource, the first
/// host cannot connect to the restarted host. Its other connections must still work. When the first host has the
/// resource again, the cluster must become complete.
fn lacking<T>(
    terms: &Terms,
    take: impl FnOnce(&mut Cluster, usize) -> Result<(T, String), String>,
) -> (String, Outcome) {
    with(plan(terms, 5), |cluster, injected| {
        let (victim, other) = (cluster.hosts.len() - 1, 2);
        let began = Instant::now();
        let (taken, what) = take(cluster, victim)?;
        *injected = what;
        cluster.kill(other);
        cluster.spawn(other)?;
        let since = Instant::now();
        let_pass(Duration::from_secs(5))?;
        served(cluster, victim, &[PROGRAM, 1, 3], since)?;
        if cluster.talk_since(victim, other, since) {
            return Err("it did not lack anything".to_owned());
        }
        let deaths = cluster.deaths(began);
        let name = name_of_host(victim);
        if deaths.iter().any(|death| death.starts_with(&name)) {
            return Err(format!("called dead: {}", deaths.join(", ")));
        }
        drop(taken);
        let healed = cluster.agree(HEAL)?;
        Ok(format!(
            "old peers served, whole {} after the end of it",
            span(healed)
        ))
    })
}

/// The original limit for the file descriptors of a process. Dropping this value restores the limit.
struct Descriptors(Option<Pid>, Rlimit);

impl Drop for Descriptors {
    fn drop(&mut self) {
        let _ = prlimit(self.0, Resource::Nofile, self.1);
    }
}

fn descriptors(terms: &Terms) -> (String, Outcome) {
    lacking(terms, |cluster, victim| {
        let pid = Pid::from_raw(cluster.pid(victim) as i32);
        let maximum = getrlimit(Resource::Nofile).maximum;
        // With this limit, all new file descriptors must have a number below 8. These numbers are in use, so the
        // process can open nothing more. Its open descriptors still work. A lower limit would also make `poll` fail.
        let few = Rlimit {
            current: Some(8),
            maximum,
        };
        let before = prlimit(pid, Resource::Nofile, few);
        let before = before.map_err(|error| format!("cannot limit descriptors: {error}"))?;
        Ok((Descriptors(pid, before), "no new descriptor".to_owned()))
    })
}

fn threads(terms: &Terms) -> (String, Outcome) {
    lacking(terms, |cluster, victim| {
        // The victim has one thread for each connection. When the other host restarts, the victim's thread for the old
        // connection ends. The victim then needs a new thread for the new connection. The limit prevents this, because
        // it is one less than the current number of threads.
        let count = cluster.usage(victim).threads - 1;
        let group = Group::threads(cluster.pid(victim), count)?;
        Ok((group, format!("no thread beyond {count}")))
    })
}

/// System calls that fail with a certain error.
struct Failure {
    what: &'static str,
    calls: &'static str,
    error: &'static str,
    /// True if this error can last for a long time on a real system. The test then checks that the host does not use
    /// too much CPU time. If the error is always short, the host may repeat the call without a pause.
    can_last: bool,
}

const fn failure(
    what: &'static str,
    calls: &'static str,
    error: &'static str,
    can_last: bool,
) -> Failure {
    Failure {
        what,
        calls,
        error,
        can_last,
    }
}

const SEND: &str = "sendto,sendmsg,sendmmsg";
const RECEIVE: &str = "recvfrom,recvmsg,recvmmsg";
const OPEN: &str = "socket,eventfd2,epoll_create1,pipe2,accept4,openat";

const FAILURES: &[Failure] = &[
    failure("sending", SEND, "ENOBUFS", true),
    failure("sending", SEND, "EMSGSIZE", true),
    failure("sending", SEND, "EPERM", true),
    failure("sending", SEND, "EAGAIN", false),
    failure("receiving", RECEIVE, "ENOBUFS", true),
    failure("receiving", RECEIVE, "EAGAIN", false),
    failure("receiving", RECEIVE, "ECONNREFUSED", false),
    failure("opening", OPEN, "EMFILE", true),
    failure("threads", "clone,clone3", "EAGAIN", true),
];

/// The maximum share of a CPU that a process may use while its calls fail. `strace` slows the process down, so a
/// thread that never sleeps can use as little as 32 %. The limit must be lower than that.
const MAX_LOAD_PERCENT: u64 = 25;

/// How long the calls fail. A node that can send nothing for much longer is rightly declared dead.
const FAILING_FOR: Duration = Duration::from_secs(2);

fn system_calls(terms: &Terms) -> (String, Outcome) {
    with(plan(terms, 5), |cluster, injected| {
        let (mut count, mut most, mut seen) = (0, 0, Vec::new());
        for failure in FAILURES {
            let Failure { what, error, .. } = failure;
            let mut longest = Duration::ZERO;
            for victim in [PROGRAM, cluster.hosts.len() - 1] {
                for is_partial in [true, false] {
                    let played = fail(cluster, victim, failure, is_partial);
                    let (failed, load, healed) = played.map_err(|why| {
                        let which = if is_partial { "every third" } else { "all" };
                        format!(
                            "{} has {error} for {which} of {what}: {why}",
                            name_of_host(victim)
                        )
                    })?;
                    count += failed;
                    most = most.max(load);
                    longest = longest.max(healed);
                    *injected = format!("{count} calls of {} kinds failed", seen.len() + 1);
                }
            }
            seen.push(format!("{what} {error} {}", span(longest)));
        }
        Ok(format!(
            "old peers served, {most} % of a processor, whole after: {}",
            seen.join(", ")
        ))
    })
}

/// Makes system calls of one host fail for some time while another host restarts. Returns the number of failed calls,
/// the host's share of a CPU, and how long the cluster then took to be complete. The share is 0 if it is not
/// checked.
fn fail(
    cluster: &mut Cluster,
    victim: usize,
    failure: &Failure,
    is_partial: bool,
) -> Result<(usize, u64, Duration), String> {
    let other = 2;
    // `1+3` means the first call of each thread, then every third one.
    let when = if is_partial { "1+3" } else { "1+" };
    let (pid, output) = (cluster.pid(victim), cluster.path("strace"));
    let (began, computed) = (Instant::now(), cluster.computed(victim));
    let failing = FailingCalls::of(pid, failure.calls, failure.error, when, output)?;
    cluster.kill(other);
    cluster.spawn(other)?;
    let since = Instant::now();
    let_pass(FAILING_FOR)?;
    if is_partial || !matches!(failure.calls, SEND | RECEIVE) {
        let mut rest = others(cluster, victim);
        rest.retain(|host| *host != other);
        served(cluster, victim, &rest, since)?;
    }
    let computed = cluster.computed(victim) - computed;
    let load = computed.as_millis() as u64 * 100 / began.elapsed().as_millis() as u64;
    let failed = failing.end();
    let healed = cluster.agree(HEAL / 2)?;
    let name = name_of_host(other);
    let mut deaths = cluster.deaths(began);
    deaths.retain(|death| !death.starts_with(&name));
    if !deaths.is_empty() {
        return Err(format!("called dead: {}", deaths.join(", ")));
    }
    if failed == 0 {
        return Err("no call failed".to_owned());
    }
    let load = if failure.can_last { load } else { 0 };
    match load < MAX_LOAD_PERCENT {
        true => Ok((failed, load, healed)),
        false => Err(format!("it took {load} % of a processor")),
    }
}

/// Waits until a host has exchanged replies with all of `rest`.
fn served(cluster: &Cluster, host: usize, rest: &[usize], since: Instant) -> Result<(), String> {
    wait(HEAL, || {
        let silent = rest
            .iter()
            .find(|other| !cluster.talk_since(host, **other, since));
        match silent {
            None => Ok(()),
            Some(other) => Err(format!(
                "no replies between it and {}",
                name_of_host(*other)
            )),
        }
    })
}

fn memory(terms: &Terms) -> (String, Outcome) {
    let length = terms.lasts(15);
    with(plan(terms, 5), |cluster, injected| {
        let since = Instant::now();
        let mut groups = Vec::new();
        for host in cluster.running() {
            groups.push(Group::memory(cluster.pid(host), 128 << 20)?);
        }
        "128 MiB for each process".clone_into(injected);
        let_pass(length)?;
        cluster.agree(HEAL)?;
        nobody_died(cluster, since)?;
        let most = (0..groups.len())
            .map(|host| cluster.usage(host).resident_bytes >> 20)
            .max();
        Ok(format!(
            "all live, with {} MiB at most",
            most.unwrap_or_default()
        ))
    })
}

fn processor(terms: &Terms) -> (String, Outcome) {
    let length = terms.lasts(30);
    with(plan(terms, 5), |cluster, injected| {
        let (victim, since) = (cluster.hosts.len() - 1, Instant::now());
        let group = Group::processor(cluster.pid(victim), 3)?;
        *injected = format!("3 % of a processor for {}", span(length));
        let_pass(length)?;
        let deaths = cluster.deaths(since);
        drop(group);
        cluster.agree(HEAL)?;
        let allowed = 1 + length.as_secs() as usize / 600;
        match deaths.len() <= allowed {
            true => Ok(format!("{} false deaths", deaths.len())),
            false => Err(format!("called dead: {}", deaths.join(", "))),
        }
    })
}

fn processors(terms: &Terms) -> (String, Outcome) {
    let length = terms.lasts(60);
    with(plan(terms, 5), |cluster, injected| {
        let since = Instant::now();
        let pids = (0..cluster.hosts.len()).map(|host| cluster.pid(host));
        let groups: Result<Vec<Group>, String> = pids.map(|pid| Group::processor(pid, 2)).collect();
        *injected = format!("2 % of a processor for each of them for {}", span(length));
        let_pass(length)?;
        drop(groups?);
        let back = cluster.agree(3 * HEAL)?;
        let deaths = cluster.deaths(since).len();
        Ok(format!(
            "whole {} after it, {deaths} false deaths",
            span(back)
        ))
    })
}

fn clock(terms: &Terms) -> (String, Outcome) {
    with(plan(terms, 4), |cluster, injected| {
        let library = faketime().ok_or("there is no libfaketime")?;
        let offset = cluster.path("offset");
        let set = |to: &str| fs::write(&offset, to).map_err(|error| error.to_string());
        set("+0")?;
        let variables = [
            ("LD_PRELOAD", library.to_string_lossy().into_owned()),
            (
                "FAKETIME_TIMESTAMP_FILE",
                offset.to_string_lossy().into_owned(),
            ),
            ("FAKETIME_CACHE_DURATION", "1".to_owned()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
        ];
        let victims = 1..cluster.hosts.len();
        for host in victims {
            let variables = variables
                .iter()
                .map(|(name, value)| ((*name).to_owned(), value.clone()));
            cluster.hosts[host].env = variables.collect();
            cluster.kill(host);
            cluster.spawn(host)?;
        }
        cluster.agree(HEAL)?;
        let since = Instant::now();
        for jump in [3_600, -3_600, 0] {
            set(&format!("{jump:+}"))?;
            let_pass(Duration::from_secs(6))?;
            let (.., there) = cluster.view(1)?;
            let apart = there as i64 - time_of_day() as i64;
            if apart.abs_diff(jump) > 10 {
                return Err(format!(
                    "the clock was to be off by {jump} s, is by {apart} s"
                ));
            }
        }
        "an hour forward, two back, one forward".clone_into(injected);
        let changes = &["member_suspect", "member_dead", "disconnected"];
        match cluster.most_told(changes, since) {
            0 => Ok("no change in any view".to_owned()),
            count => Err(format!("up to {count} doubts, deaths or breaks a pair")),
        }
    })
}

/// Restarts a host with a state directory. Waits until the host has saved its list of members there. Returns the path
/// of the saved list.
fn with_state(cluster: &mut Cluster, victim: usize) -> Result<PathBuf, String> {
    let dir = cluster.path("state");
    let flags = ["--state-dir".to_owned(), dir.to_string_lossy().into_owned()];
    cluster.hosts[victim].flags.extend(flags);
    cluster.kill(victim);
    cluster.spawn(victim)?;
    cluster.agree(HEAL)?;
    let roster = dir.join("roster");
    wait(HEAL, || match roster.exists() {
        true => Ok(roster.clone()),
        false => Err("no roster was written".to_owned()),
    })
}

fn disk(terms: &Terms) -> (String, Outcome) {
    with(plan(terms, 5), |cluster, injected| {
        let victim = cluster.hosts.len() - 1;
        let disk = SmallDisk::at(cluster.path("state"))?;
        let roster = with_state(cluster, victim)?;
        let since = Instant::now();
        disk.fill()?;
        "a disk without room".clone_into(injected);
        // Host 1 leaves and returns, so the victim must save its list of members again.
        cluster.leave(1)?;
        cluster.spawn(1)?;
        cluster.agree(HEAL)?;
        let name = name_of_host(victim);
        let warned = wait(2 * HEAL, || {
            let alarms = cluster.alarms();
            let alarms = alarms.into_iter().filter(|line| line.starts_with(&name));
            let alarms: Vec<String> = alarms.collect();
            let missing = || "nobody was told that the roster is not saved".to_owned();
            (!alarms.is_empty()).then_some(alarms).ok_or_else(missing)
        })?;
        let image = fs::read(&roster).map_err(|error| error.to_string())?;
        Image::decode(&image).map_err(|error| format!("the old roster is broken: {error}"))?;
        nobody_died(cluster, since)?;
        cluster.kill(victim);
        cluster.spawn(victim)?;
        let back = cluster.agree(HEAL)?;
        disk.clear();
        let (count, back) = (warned.len(), span(back));
        Ok(format!(
            "{count} warning, the old roster is whole, back from it after {back}"
        ))
    })
}

fn broken_state(terms: &Terms) -> (String, Outcome) {
    with(plan(terms, 5), |cluster, injected| {
        let victim = cluster.hosts.len() - 1;
        let roster = with_state(cluster, victim)?;
        let wrong = |error: std::io::Error| error.to_string();
        let mut longest = Duration::ZERO;
        for is_cut in [false, true] {
            cluster.kill(victim);
            let mut image = fs::read(&roster).map_err(wrong)?;
            let middle = image.len() / 2;
            match is_cut {
                true => image.truncate(middle),
                false => image[middle] ^= 1,
            }
            fs::write(&roster, &image).map_err(wrong)?;
            cluster.spawn(victim)?;
            longest = longest.max(cluster.agree(HEAL)?);
        }
        "a roster with a wrong bit, and half a roster".clone_into(injected);
        let warnings = cluster.alarms().len();
        let seen = format!("back after {} at most, {warnings} warnings", span(longest));
        match warnings {
            2 => Ok(seen),
            _ => Err(format!("{seen}: {:?}", cluster.alarms())),
        }
    })
}

fn keys(terms: &Terms) -> (String, Outcome) {
    with(plan(terms, 5), |cluster, injected| {
        let since = Instant::now();
        for round in 1..=5 {
            cluster.client(&["keys", "rotate"])?;
            *injected = format!("{round} new gossip keys");
            let_pass(Duration::from_secs(1))?;
        }
        cluster.agree(HEAL)?;
        nobody_died(cluster, since)?;
        Ok("nobody called dead".to_owned())
    })
}

/// Returns one line for each test in `rows` that cannot run on this system. The line says what the system lacks.
pub fn missing(rows: &[&Row]) -> Vec<String> {
    let mut missing = Vec::new();
    for row in rows {
        let why = match row.name {
            "clock" if faketime().is_none() => {
                Some("there is no libfaketime; it comes with the package faketime".to_owned())
            }
            "system-calls" if !has("strace") => Some("there is no strace".to_owned()),
            "threads" => groups_missing("pids"),
            "memory" => groups_missing("memory"),
            "processor" | "processors" => groups_missing("cpu"),
            _ => None,
        };
        missing.extend(why.map(|why| format!("{}: {why}", row.name)));
    }
    missing
}

/// All tests, in the order in which they run.
pub const ROWS: &[Row] = &[
    Row {
        name: "crash",
        fault: "a node is killed",
        required: "dead for all within (2n − 2)·P + 3.5 s, nobody else is; back within 10 s",
        play: crash,
    },
    Row {
        name: "vanish",
        fault: "a host is gone, and nothing answers for it",
        required: "dead for all within 11.5 s, nobody else is",
        play: vanish,
    },
    Row {
        name: "leave",
        fault: "a node is asked to end",
        required: "left for all and ended within 2 s, never called dead",
        play: leave,
    },
    Row {
        name: "rejoin",
        fault: "a node is killed and started at once",
        required: "whole within 10 s",
        play: rejoin,
    },
    Row {
        name: "rolling",
        fault: "all are restarted, one after the other",
        required: "whole within 10 s each time, nobody called dead",
        play: rolling,
    },
    Row {
        name: "mass",
        fault: "all are killed and started at once",
        required: "whole within 30 s each time",
        play: mass,
    },
    Row {
        name: "crowd",
        fault: "50 nodes start at once, then ten times all are killed and started at once",
        required: "every two connected and the cluster whole within 60 s each time",
        play: crowd,
    },
    Row {
        name: "new-address",
        fault: "a node is killed and comes back at another address",
        required: "whole within 10 s",
        play: new_address,
    },
    Row {
        name: "visits",
        fault: "a node comes and is gone without a word, again and again",
        required: "threads and descriptors as before, less than 5 MiB more memory",
        play: visits,
    },
    Row {
        name: "dials",
        fault: "30 seeds refuse every dial",
        required: "threads and descriptors as before, less than 5 MiB more memory",
        play: dials,
    },
    Row {
        name: "pause-short",
        fault: "a process stands still for 2 s",
        required: "nobody called dead",
        play: pause_short,
    },
    Row {
        name: "pause-long",
        fault: "a process stands still for long",
        required: "dead for all; back once it wakes, and it accuses nobody",
        play: pause_long,
    },
    Row {
        name: "halves",
        fault: "the network falls into two halves",
        required: "one verdict a pair; whole within 10 s of the heal (52 s after 15 s or more)",
        play: halves,
    },
    Row {
        name: "one-way",
        fault: "one host reaches two others no more, and hears them",
        required: "at most one change a minute and pair, `--explain` names the connection; whole again",
        play: one_way,
    },
    Row {
        name: "deaf",
        fault: "one host hears nobody, and all hear it",
        required: "at most one change a minute and pair; whole again",
        play: deaf,
    },
    Row {
        name: "bridge",
        fault: "two halves that only one host reaches both",
        required: "the bridge and all others stay alive for each other; at most one change a minute and pair",
        play: bridge,
    },
    Row {
        name: "ring",
        fault: "everybody reaches two neighbours only",
        required: "at most one change a minute and pair; whole again",
        play: ring,
    },
    Row {
        name: "quic-blocked",
        fault: "a host's QUIC port is blocked, gossip passes",
        required: "alive and not connected for all; at most one change a minute and pair",
        play: quic_blocked,
    },
    Row {
        name: "gossip-blocked",
        fault: "a host's gossip port is blocked, QUIC passes",
        required: "nobody called dead; at most one change a minute and pair",
        play: gossip_blocked,
    },
    Row {
        name: "loss-5",
        fault: "5 % of all datagrams are lost",
        required: "nobody called dead, everybody answers",
        play: loss_5,
    },
    Row {
        name: "loss-20",
        fault: "20 % of all datagrams are lost",
        required: "at most one false death a node and hour",
        play: loss_20,
    },
    Row {
        name: "loss-40",
        fault: "40 % of all datagrams are lost",
        required: "whole again by itself",
        play: loss_40,
    },
    Row {
        name: "delay",
        fault: "every datagram takes 50 to 70 ms",
        required: "nobody called dead, everybody answers",
        play: delay,
    },
    Row {
        name: "reorder",
        fault: "a quarter of all datagrams is overtaken",
        required: "nobody called dead, everybody answers",
        play: reorder,
    },
    Row {
        name: "duplicate",
        fault: "a quarter of all datagrams comes twice",
        required: "nobody called dead, everybody answers",
        play: duplicate,
    },
    Row {
        name: "corrupt",
        fault: "5 % of all datagrams have a wrong byte",
        required: "nobody called dead, everybody answers",
        play: corrupt,
    },
    Row {
        name: "black-hole",
        fault: "packets of more than 1,300 bytes vanish, and members send larger ones",
        required: "nobody called dead, everybody answers",
        play: black_hole,
    },
    Row {
        name: "narrow",
        fault: "every way carries 50 kB a second, and more is sent",
        required: "nobody called dead, everybody answers",
        play: narrow,
    },
    Row {
        name: "initials",
        fault: "5,000 strangers a second begin a handshake",
        required: "32 threads and 64 MiB more at most, at most 3 bytes answered for one, others half as fast at worst",
        play: strangers::initials,
    },
    Row {
        name: "descriptors",
        fault: "a process can open nothing more",
        required: "its old peers are served, nobody calls it dead; whole within 10 s of the end",
        play: descriptors,
    },
    Row {
        name: "threads",
        fault: "a process can start no more threads",
        required: "its old peers are served, nobody calls it dead; whole within 10 s of the end",
        play: threads,
    },
    Row {
        name: "system-calls",
        fault: "system calls of a process fail: for each kind and error every third one, then all",
        required: "old peers are served while every third fails, nobody calls it dead, errors that last take less than a quarter of a processor; whole within 5 s of the end",
        play: system_calls,
    },
    Row {
        name: "memory",
        fault: "every process may have 128 MiB",
        required: "nobody ends or is called dead",
        play: memory,
    },
    Row {
        name: "processor",
        fault: "a process gets 3 % of a processor",
        required: "at most one false death in 10 min",
        play: processor,
    },
    Row {
        name: "processors",
        fault: "every process gets 2 % of a processor",
        required: "whole within 30 s of the end",
        play: processors,
    },
    Row {
        name: "clock",
        fault: "the clocks of three jump by hours",
        required: "no doubt, no death, no connection breaks",
        play: clock,
    },
    Row {
        name: "disk",
        fault: "the disk of the state directory is full",
        required: "a warning, the old roster stays whole, membership does not notice",
        play: disk,
    },
    Row {
        name: "broken-state",
        fault: "the roster on the disk is damaged",
        required: "one warning each, back within 10 s",
        play: broken_state,
    },
    Row {
        name: "keys",
        fault: "the gossip key is changed under load",
        required: "nobody called dead",
        play: keys,
    },
    Row {
        name: "leases",
        fault: "one fault after the other, until leases have changed their holder 10,000 times",
        required: "never two holders of a lease, and higher fences for later ones",
        play: nemesis::play_leases,
    },
];
