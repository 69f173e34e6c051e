//! Measures how long a change takes to reach every node of a large cluster.
//!
//! The writer runs in this process. The others run in child processes, the *hosts*, because one
//! process may not have enough file descriptors. This process writes a value to each host's
//! standard input, and the host answers with a line when all its nodes see that value.

use std::{
    env,
    io::{self, BufRead as _, BufReader, Write as _},
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use nodosum::{Node, NodeId, Ready, ca::CertificateAuthority};

use crate::{CHANGES, Outcome, TIMEOUT, with_nodosum};

/// The first argument of a host.
pub(crate) const HOST: &str = "--host";

const HOSTS: usize = 4;
const KEY: &str = "news";

/// The time for the gossip about joins to end: a fixed part, and a part for each node.
const SETTLE: Duration = Duration::from_secs(15);
const SETTLE_PER_NODE: Duration = Duration::from_millis(50);

/// The time between two changes. It is no multiple of any timer of a node.
const PAUSE: Duration = Duration::from_millis(1_370);

struct Host {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Host {
    fn start(
        index: usize,
        count: usize,
        max_connections: usize,
        seed: &Node,
        authority: &CertificateAuthority,
    ) -> Outcome<Self> {
        let mut child = Command::new(env::current_exe()?)
            .arg(HOST)
            .args([index, count, max_connections].map(|number| number.to_string()))
            .arg(seed.quic_addr().to_string())
            .env("CA_CERTIFICATE", authority.certificate_pem())
            .env("CA_KEY", authority.key_pem())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;

        let input = child.stdin.take().expect("piped");
        let output = BufReader::new(child.stdout.take().expect("piped"));
        Ok(Self {
            child,
            input,
            output,
        })
    }

    fn await_line(&mut self) -> Outcome<()> {
        if self.output.read_line(&mut String::new())? == 0 {
            return Err("a host has failed".into());
        }
        Ok(())
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // Ignores errors, because the process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns, for each change, the time until the last of `count` nodes has it.
pub(crate) fn spread(count: usize, max_connections: usize) -> Outcome<Vec<Duration>> {
    let authority = with_nodosum::authority()?;
    let writer = start(&authority, 0, max_connections, None)?;

    let forming_since = Instant::now();
    let mut hosts = Vec::new();
    for index in 0..HOSTS {
        hosts.push(Host::start(
            index,
            count,
            max_connections,
            &writer,
            &authority,
        )?);
    }
    hosts.iter_mut().try_for_each(Host::await_line)?;
    println!(
        "  the cluster has formed after {:.0?}",
        forming_since.elapsed()
    );
    thread::sleep(SETTLE + SETTLE_PER_NODE * u32::try_from(count)?);

    let mut times = Vec::new();
    for number in 0..CHANGES {
        for host in &mut hosts {
            writeln!(host.input, "{number}")?;
        }
        thread::sleep(PAUSE);

        let started_at = Instant::now();
        writer.state().set(KEY, number.to_string())?;
        hosts.iter_mut().try_for_each(Host::await_line)?;
        times.push(started_at.elapsed());
    }
    writer.abort();
    Ok(times)
}

/// Runs the nodes of one host, until its standard input ends.
pub(crate) fn host(words: &[String]) -> Outcome<()> {
    let [index, count, max_connections, seed] = words else {
        return Err("a host takes four arguments".into());
    };
    let index: usize = index.parse()?;
    let count: usize = count.parse()?;
    let authority =
        CertificateAuthority::from_pem(&env::var("CA_CERTIFICATE")?, &env::var("CA_KEY")?)?;

    // All start at once, so that many joins share a sync. One after the other, each join would be
    // gossiped by all.
    let mut nodes: Vec<Node> = Vec::new();
    for number in (1 + index..count).step_by(HOSTS) {
        let seed = Some(seed.clone());
        nodes.push(start(&authority, number, max_connections.parse()?, seed)?);
    }
    for node in &nodes {
        node.wait_ready(Ready::Members(count), TIMEOUT)?;
        node.wait_ready(Ready::FullMesh, TIMEOUT)?;
    }
    println!("ready");

    let writer = NodeId::new("n0")?;
    for line in io::stdin().lines() {
        let value = line?;
        for node in &nodes {
            with_nodosum::await_value(&node.state(), &writer, KEY, &value)?;
        }
        println!("seen");
    }
    Ok(())
}

fn start(
    authority: &CertificateAuthority,
    number: usize,
    max_connections: usize,
    seed: Option<String>,
) -> Outcome<Node> {
    let builder = with_nodosum::builder(authority, number)?;
    Ok(builder
        .max_connections(max_connections)
        .seeds(seed)
        .start()?)
}
