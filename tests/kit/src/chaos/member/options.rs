//! The arguments of the test application. Those without a comment mean the same as for
//! `nodosum run`.

use std::time::Duration;

use nodosum::{Builder, Identity, Node, NodeId, Profile, unversioned::transport::Config};

use super::Fallible;

pub(super) struct Options {
    pub(super) tls_dir: String,
    bind: String,
    seeds: Vec<String>,
    state_dir: Option<String>,
    profile: Profile,
    /// `--max-datagram BYTES` sets the maximum size of QUIC datagrams.
    transport: Config,
    /// `--life N`: how many processes this host has started, including this one. Requests and
    /// messages contain this number, so the test knows which process sent them.
    pub(super) life: u32,
    /// `--talk-to NODE`: a peer to which the application sends.
    pub(super) peers: Vec<NodeId>,
    /// `--pause MS`: the time between two requests, and between two messages, to each peer.
    pub(super) pause: Duration,
    /// `--visit N`: the application joins the cluster and disappears N times, and does nothing
    /// else.
    pub(super) visits: Option<u32>,
    /// `--voter NODE,NODE…`: if there are voters, the application takes turns with the others to
    /// hold some leases.
    pub(super) voters: Vec<String>,
}

impl Options {
    pub(super) fn parse(mut args: impl Iterator<Item = String>) -> Fallible<Self> {
        let mut options = Self {
            tls_dir: String::new(),
            bind: String::new(),
            seeds: Vec::new(),
            state_dir: None,
            profile: Profile::Lan,
            transport: Config::default(),
            life: 0,
            peers: Vec::new(),
            pause: Duration::from_millis(100),
            visits: None,
            voters: Vec::new(),
        };

        while let Some(flag) = args.next() {
            let value = args.next().ok_or("a flag without a value")?;
            match flag.as_str() {
                "--tls-dir" => options.tls_dir = value,
                "--bind" => options.bind = value,
                "--seed" => options.seeds.push(value),
                "--state-dir" => options.state_dir = Some(value),
                "--profile" if value == "local" => options.profile = Profile::Local,
                "--profile" if value == "lan" => options.profile = Profile::Lan,
                "--max-datagram" => options.transport.max_datagram_bytes = value.parse()?,
                "--life" => options.life = value.parse()?,
                "--talk-to" => options.peers.push(value.parse()?),
                "--pause" => options.pause = Duration::from_millis(value.parse()?),
                "--visit" => options.visits = Some(value.parse()?),
                "--voter" => options.voters.extend(value.split(',').map(str::to_owned)),
                _ => return Err(format!("unknown flag {flag} {value}").into()),
            }
        }
        Ok(options)
    }

    pub(super) fn builder(&self, identity: Identity) -> Fallible<Builder> {
        let mut builder = Node::builder(identity)
            .bind(self.bind.parse()?)
            .seeds(self.seeds.clone())
            .profile(self.profile)
            .transport(self.transport.clone())
            .voters(self.voters.clone());

        if let Some(dir) = &self.state_dir {
            builder = builder.state_dir(dir);
        }
        Ok(builder)
    }
}
