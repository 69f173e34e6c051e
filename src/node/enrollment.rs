//! Gets a valid certificate before a node starts: with a join token, with an expired certificate, or from its own CA.

use std::{
    net::SocketAddr,
    path::PathBuf,
    thread,
    time::{Duration, Instant, SystemTime},
};

use super::Builder;
use crate::{
    error::{EnrollError, IdentityError, StartError},
    names::NodeId,
    observe::certificates::CertificateSource,
    reactor::issuing::{MAX_MEMBERS_ASKED, save_renewed},
    roster::disk,
    sys::{files, random_bytes, resolver, waker::deadline_after},
    transport::ask_for_certificate,
    trust::{self, Identity, Issuer, JoinToken, Proof},
    wire::{enrollment::Request, record::Record},
};

/// The pause after the first round of attempts. It doubles up to [`MAX_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(200);
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// Gets the identity of a new node with a [`JoinToken`]. The node makes its own key, and an
/// issuer of the cluster names and certifies it.
///
/// ```no_run
/// use std::time::Duration;
/// use nodosum::{Enrollment, Node};
///
/// let token = std::env::var("NODOSUM_TOKEN")?.parse()?;
/// let identity = Enrollment::new(token)
///     .seeds(["host1:7946"])
///     .dir("/var/lib/shop/tls")
///     .identity(Duration::from_secs(60))?;
/// let node = Node::builder(identity).bind("0.0.0.0:7946".parse()?).seed("host1:7946").start()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone)]
#[must_use = "an enrollment does nothing until `identity`"]
pub struct Enrollment {
    token: JoinToken,
    seeds: Vec<String>,
    dir: Option<PathBuf>,
    node: Option<NodeId>,
}

impl Enrollment {
    /// Prepares to join with this token.
    pub fn new(token: JoinToken) -> Self {
        Self {
            token,
            seeds: Vec::new(),
            dir: None,
            node: None,
        }
    }

    /// Adds nodes to ask, as in [`Builder::seed`]. Any member will do, because it passes the request on to an issuer.
    pub fn seeds(mut self, seeds: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.seeds.extend(seeds.into_iter().map(Into::into));
        self
    }

    /// Keeps the identity in this directory, as [`Identity::from_dir`] reads it. If the directory has one already, the
    /// token is not used. Default: the identity stays in memory, so each start is a new node.
    pub fn dir(mut self, path: impl Into<PathBuf>) -> Self {
        self.dir = Some(path.into());
        self
    }

    /// Sets the name that you expect. The issuer refuses if the token gives another one.
    pub fn expect_node(mut self, node: NodeId) -> Self {
        self.node = Some(node);
        self
    }

    /// Returns the identity. Asks the seeds again and again until `timeout`, which only a slow DNS lookup can overrun.
    ///
    /// # Errors
    ///
    /// [`EnrollError`]. Only after [`EnrollError::Unavailable`] can another call succeed without a change.
    pub fn identity(&self, timeout: Duration) -> Result<Identity, EnrollError> {
        if let Some(dir) = &self.dir
            && dir.join("node.pem").exists()
        {
            return self.check_cluster(Identity::from_dir(dir)?);
        }

        let proof = self.token.proof();
        if SystemTime::now() >= self.token.expires() {
            let on = proof.expiry_in_words();
            return Err(EnrollError::TokenExpired { on });
        }
        if self.seeds.is_empty() {
            return Err(EnrollError::NoSeed);
        }
        if let Some(dir) = &self.dir {
            files::create_private_dir(dir).map_err(|source| EnrollError::Save {
                path: dir.clone(),
                source,
            })?;
        }

        let (key, request) = proof.request_for_new_key(self.node.as_ref())?;
        let deadline = deadline_after(Instant::now(), timeout);
        let chain = keep_asking(proof, &request, &self.seeds, deadline)?;
        let identity = self.check_cluster(proof.identity(&chain, key)?)?;
        identity.check(SystemTime::now())?;
        log::info!(target: "node", node:% = identity.node(); "certificate received for the join token");

        let Some(dir) = &self.dir else {
            return Ok(identity);
        };
        identity.save_in(dir).map_err(|source| EnrollError::Save {
            path: dir.clone(),
            source,
        })
    }

    fn check_cluster(&self, identity: Identity) -> Result<Identity, EnrollError> {
        if identity.cluster() != self.token.cluster() {
            return Err(EnrollError::Identity(IdentityError::OtherCluster {
                what: "token",
                found: self.token.cluster().to_string(),
                expected: identity.cluster().to_string(),
            }));
        }
        Ok(identity)
    }
}

fn keep_asking(
    proof: &Proof,
    request: &Request,
    seeds: &[String],
    deadline: Instant,
) -> Result<Vec<Vec<u8>>, EnrollError> {
    let mut pause = FIRST_PAUSE;
    loop {
        let reasons = match ask_once(proof, request, seeds, deadline) {
            Err(EnrollError::Unavailable { reasons }) => reasons,
            outcome => return outcome,
        };

        // The random part keeps nodes that have started together from asking together.
        let [share] = random_bytes().unwrap_or_default();
        let next_at = Instant::now() + pause / 2 + pause * u32::from(share) / 512;
        thread::sleep(
            next_at
                .min(deadline)
                .saturating_duration_since(Instant::now()),
        );
        // A round that the deadline cuts short would only hide the reasons of this one.
        if Instant::now() + FIRST_PAUSE >= deadline {
            return Err(EnrollError::Unavailable { reasons });
        }
        pause = MAX_PAUSE.min(2 * pause);
    }
}

fn ask_once(
    proof: &Proof,
    request: &Request,
    seeds: &[String],
    deadline: Instant,
) -> Result<Vec<Vec<u8>>, EnrollError> {
    let mut addresses = Vec::new();
    let mut unresolved = Vec::new();
    for seed in seeds {
        match resolver::look_up(seed) {
            Ok(found) => addresses.extend(found),
            Err(why) => unresolved.push(format!("{seed}: {why}")),
        }
    }

    let is_late = || Instant::now() >= deadline;
    match ask_for_certificate(proof, request, &addresses, &is_late) {
        Err(EnrollError::Unavailable { mut reasons }) => {
            reasons.extend(unresolved);
            Err(EnrollError::Unavailable { reasons })
        }
        outcome => outcome,
    }
}

/// The members that a node has saved in its state directory.
#[derive(Default)]
struct Remembered {
    issuers: Vec<SocketAddr>,
    others: Vec<SocketAddr>,
}

impl Builder {
    /// Makes sure that the node has a valid certificate, if issuers can provide one. [`start`](Self::start) calls this
    /// with a timeout of 30 s. Call it yourself to wait longer, or in steps.
    ///
    /// An issuer renews its own certificate. Any other node asks its seeds and the members in its
    /// [`state_dir`](Self::state_dir), if its certificate has expired. It asks only once if it has never met an issuer,
    /// or if its certificate is from an issuer and not valid yet.
    ///
    /// # Errors
    ///
    /// [`StartError::Enroll`] if the issuers refuse or do not answer. [`StartError::Identity`] if the certificate has
    /// expired in a cluster without issuers. [`StartError::StateDir`] or [`StartError::Config`].
    pub fn renew_if_expired(&mut self, timeout: Duration) -> Result<(), StartError> {
        if let Some(dir) = &self.state_dir {
            self.identity = self.identity.or_saved_in(dir);
        }

        let now = SystemTime::now();
        let is_expired = now >= self.identity.not_after();
        let is_secret = self.identity.source() == CertificateSource::Secret;
        let chain = match self.load_issuer()? {
            Some(issuer) if !is_secret && !self.identity.is_fit_for_issuer(now) => {
                self.issue_own(&issuer, now)?
            }
            None if is_expired || self.identity.is_postdated(now) => {
                self.ask_for_renewal(timeout)?
            }
            Some(_) | None => return Ok(()),
        };

        let renewed = self.identity.with_issued(&chain)?;
        renewed.check(SystemTime::now())?;
        if let Some(dir) = &self.state_dir {
            // `start` reports a directory that is unusable.
            let _ = files::create_private_dir(dir);
        }
        save_renewed(&renewed, self.state_dir.as_deref());
        self.identity = renewed;
        Ok(())
    }

    fn issue_own(&self, issuer: &Issuer, now: SystemTime) -> Result<Vec<Vec<u8>>, EnrollError> {
        issuer
            .approve_own(&self.identity, &self.denied, now)
            .and_then(|approval| issuer.issue(&approval, self.policy, &self.denied, now))
            .map_err(EnrollError::Refused)
    }

    fn ask_for_renewal(&self, timeout: Duration) -> Result<Vec<Vec<u8>>, StartError> {
        let Remembered { issuers, others } = self.remembered()?;
        let has_issuers =
            !issuers.is_empty() || self.identity.source() == CertificateSource::Issuer;
        let members = issuers.iter().chain(&others).take(MAX_MEMBERS_ASKED);
        let mut seeds = self.seeds.clone();
        seeds.extend(members.map(SocketAddr::to_string));

        let proof = self.identity.proof();
        let request = self.identity.renewal_request()?;
        let deadline = deadline_after(Instant::now(), timeout);
        // If the certificate is not valid yet, this host's clock is the likely cause, and no issuer can help.
        let is_expired = SystemTime::now() >= self.identity.not_after();
        if is_expired && has_issuers && !seeds.is_empty() {
            return Ok(keep_asking(&proof, &request, &seeds, deadline)?);
        }

        // Issuers may have come to the cluster while this node was stopped.
        match ask_once(&proof, &request, &seeds, deadline) {
            Ok(chain) => Ok(chain),
            Err(error @ EnrollError::Refused(_)) => Err(error.into()),
            Err(error) => {
                self.identity.check(SystemTime::now())?;
                Err(error.into())
            }
        }
    }

    fn remembered(&self) -> Result<Remembered, StartError> {
        let mut remembered = Remembered::default();
        let Some(path) = &self.state_dir else {
            return Ok(remembered);
        };
        let image = disk::load(path, self.identity.cluster(), self.identity.node())?;

        for entry in image.into_iter().flat_map(|image| image.entries) {
            let Ok(record) = Record::decode(&entry.record.payload) else {
                continue;
            };
            if trust::is_issuer(&entry.certificate) {
                remembered.issuers.push(record.quic_addr);
            } else {
                remembered.others.push(record.quic_addr);
            }
        }
        remembered
            .others
            .sort_by_cached_key(|_| random_bytes::<4>().unwrap_or_default());
        Ok(remembered)
    }

    /// Returns the CA with which this node issues certificates, if it has one.
    pub(super) fn load_issuer(&self) -> Result<Option<Issuer>, StartError> {
        const MIN_LIFETIME: Duration = Duration::from_secs(5);
        let Some(issuer) = self.issuer.clone() else {
            return Ok(None);
        };
        let issuer = issuer.map_err(|why| StartError::Config(format!("the issuer's CA: {why}")))?;

        if issuer.cluster() != self.identity.cluster() {
            return Err(StartError::Identity(IdentityError::OtherCluster {
                what: "CA",
                found: issuer.cluster().to_string(),
                expected: self.identity.cluster().to_string(),
            }));
        }
        if self.policy.lifetime < MIN_LIFETIME {
            let why = format!("the lifetime of certificates is below {MIN_LIFETIME:?}");
            return Err(StartError::Config(why));
        }
        Ok(Some(issuer))
    }
}
