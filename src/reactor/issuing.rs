//! Gets certificates from the cluster's issuers: for this node, and for those that ask it.
//!
//! An issuer's own certificate says that it is one, so every member knows the issuers. Between a half and three fifths
//! of its certificate's validity, a node asks one of them through an internal application. If its certificate has
//! expired, it cannot open ordinary connections. It then asks any member in the way of a node that joins with a token.
//! That member passes the request on.
//!
//! The reactor only decides when to ask. Each exchange has a thread of its own, so a node without issuers has none.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use parking_lot::Mutex;

use crate::{
    apps::{app::App, context::AppContext},
    error::{EnrollError, RegisterError, RenewError},
    names::{ConnectionId, Fingerprint, NodeId},
    observe::certificates::{CertificateSource, CertificateStatus, IssuerRefusal},
    published::Stage,
    reactor::{Reactor, shared::Shared},
    sys::{random_bytes, resolver},
    transport::{Command as WorkerCommand, Context, ask_for_certificate, quic_config},
    trust::{self, Identity, Issuer, Policy},
    wire::{
        control::Control,
        enrollment::{Reply, Request, decode_reply, encode_reply},
    },
};

/// The maximum number of requests that this node handles for strangers at once, each on a thread. Others get `Busy`.
const MAX_RELAYS: usize = 16;

/// The maximum number of issuers that one attempt asks.
const MAX_ISSUERS_ASKED: usize = 3;

/// The time for one issuer to answer. Two of them fit into the five seconds that a stranger's connection lasts.
const ISSUER_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of members that a node with an expired certificate asks in one attempt, besides its seeds.
pub(crate) const MAX_MEMBERS_ASKED: usize = 8;

/// An issuer signs at most [`MAX_PER_TOKEN`] certificates for one token, and [`MAX_PER_NODE`] for one name, in
/// this time. So a flood from one holder takes nothing from the others.
const QUOTA_PERIOD: Duration = Duration::from_secs(10);
const MAX_PER_TOKEN: u32 = 100;
const MAX_PER_NODE: u32 = 10;

/// With this many tokens and names, a [`QUOTA_PERIOD`] ends early. Refusing further ones would let a flood keep them out.
const MAX_QUOTAS: usize = 4_096;

/// A node looks at the wall clock a hundred times in its certificate's validity, within these limits. A timer for the
/// whole time would miss a clock that is set, or a host that is suspended. After a failure, each look tries again.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(250);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The longest pause between two attempts while the certificate is expired.
const EXPIRED_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The minimum time between two warnings about the same unfinished renewal.
const WARNING_INTERVAL: Duration = Duration::from_secs(3_600);

/// The maximum time that a renewal waits for the reactor.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(5);

/// What the threads of a node share about certificates.
pub(crate) struct Issuing {
    issuer: Option<Issuer>,
    policy: Policy,
    state_dir: Option<PathBuf>,
    /// The application that answers members, if this node is an issuer.
    server: Mutex<Option<App>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    status: CertificateStatus,
    issuers: BTreeSet<NodeId>,
    /// True once this process has seen an issuer. A cluster without any renews by hand, and needs no warnings.
    has_seen_issuer: bool,
    is_renewing: bool,
    warned_at: Option<Instant>,
    /// Set if the last renewal has brought a certificate that is due already. No attempt starts before this time.
    paused_until: Option<Instant>,
    relays: usize,
    quotas: Quotas,
}

#[derive(Default)]
struct Quotas {
    since: Option<Instant>,
    used: BTreeMap<Fingerprint, u32>,
}

impl Quotas {
    fn try_acquire(&mut self, now: Instant, node: &NodeId, token: Option<Fingerprint>) -> bool {
        let is_over = self.since.is_none_or(|since| now >= since + QUOTA_PERIOD);
        if is_over || self.used.len() >= MAX_QUOTAS {
            self.since = Some(now);
            self.used.clear();
        }

        let name = Fingerprint::of_node(node);
        // A repeated request costs its token nothing, because the member that passed it on could replay it.
        if let Some(token) = token
            && !self.used.contains_key(&name)
            && !self.count(token, MAX_PER_TOKEN)
        {
            return false;
        }
        self.count(name, MAX_PER_NODE)
    }

    fn count(&mut self, holder: Fingerprint, max: u32) -> bool {
        let used = self.used.entry(holder).or_default();
        *used = used.saturating_add(1);
        *used <= max
    }
}

impl Issuing {
    pub(crate) fn start(
        apps: &Arc<AppContext>,
        context: &Arc<Context>,
        identity: &Identity,
        issuer: Option<Issuer>,
        policy: Policy,
        state_dir: Option<PathBuf>,
    ) -> Result<Arc<Self>, RegisterError> {
        let issuing = Arc::new(Self {
            issuer,
            policy,
            state_dir,
            server: Mutex::new(None),
            state: Mutex::default(),
        });
        issuing.note_identity(identity);

        if issuing.issuer.is_some() {
            let app = App::certificate_server(apps);
            let weak = Arc::downgrade(&issuing);
            let context = Arc::downgrade(context);
            app.on_request(1, move |request| {
                let (issuing, context) =
                    Option::zip(weak.upgrade(), context.upgrade()).ok_or("the node is stopping")?;
                Ok(encode_reply(issuing.answer(&context, &request.payload)))
            })?;
            *issuing.server.lock() = Some(app);
        }
        Ok(issuing)
    }

    pub(crate) fn status(&self) -> CertificateStatus {
        let state = self.state.lock();
        CertificateStatus {
            issuers: state.issuers.iter().cloned().collect(),
            ..state.status.clone()
        }
    }

    fn note_identity(&self, identity: &Identity) {
        let mut state = self.state.lock();
        state.status.source = identity.source();
        state.status.trusts_secret = identity.trusts_secret();
    }

    /// Judges and signs a request, as an issuer.
    fn answer(&self, context: &Context, request: &[u8]) -> Reply {
        self.judge(context, request)
            .inspect_err(|refusal| self.count_refusal(*refusal))
    }

    fn judge(&self, context: &Context, request: &[u8]) -> Reply {
        let issuer = self.issuer.as_ref().ok_or(IssuerRefusal::NoIssuer)?;
        let request = Request::from_bytes(request).map_err(|_| IssuerRefusal::Invalid)?;
        let denied = Arc::clone(&context.denied.lock());
        let now = SystemTime::now();
        let approval = issuer.approve(&request, self.policy, &denied, now)?;

        let mut state = self.state.lock();
        let has_room = state
            .quotas
            .try_acquire(Instant::now(), &approval.node, approval.token);
        drop(state);
        if !has_room {
            return Err(IssuerRefusal::Busy);
        }

        let chain = issuer.issue(&approval, self.policy, &denied, now)?;
        self.state.lock().status.issued += 1;
        let certificate = Fingerprint(trust::fingerprint(&chain[0]));
        match approval.token {
            Some(token) => {
                log::info!(target: "node", node:% = approval.node, certificate:%, token:%;
                "certificate issued to a new node")
            }
            None => log::info!(target: "node", node:% = approval.node, certificate:%;
                "certificate issued"),
        }
        Ok(chain)
    }

    fn count_refusal(&self, refusal: IssuerRefusal) {
        *self.state.lock().status.refused.entry(refusal).or_default() += 1;
        log::debug!(target: "node", reason = refusal.as_str(); "request for a certificate refused");
    }

    /// Asks the other issuers, in random order.
    fn ask_issuers(&self, shared: &Shared, request: &[u8]) -> Reply {
        let mut issuers: Vec<NodeId> = self.state.lock().issuers.iter().cloned().collect();
        issuers.retain(|issuer| *issuer != shared.node);
        // A connected issuer comes first, because the others may be down.
        issuers.sort_by_cached_key(|issuer| {
            let is_absent = shared.snapshot.peer(issuer).is_none();
            (is_absent, random_bytes::<4>().unwrap_or_default())
        });

        let client = App::certificate_client(&shared.apps);
        let mut refusal = IssuerRefusal::NoIssuer;
        for issuer in issuers.iter().take(MAX_ISSUERS_ASKED) {
            let reply = client.request(issuer, request, ISSUER_TIMEOUT);
            match reply.as_deref().map(decode_reply) {
                Ok(Ok(Ok(chain))) => return Ok(chain),
                // The next issuer may have another CA, or more room.
                Ok(Ok(Err(
                    own @ (IssuerRefusal::Untrusted
                    | IssuerRefusal::CaExpiring
                    | IssuerRefusal::Busy),
                ))) => refusal = own,
                Ok(Ok(Err(general))) => return Err(general),
                Ok(Err(error)) => log::debug!(target: "node", issuer:%, error:%; "no certificate"),
                Err(error) => log::debug!(target: "node", issuer:%, error:%; "no certificate"),
            }
        }
        Err(refusal)
    }

    /// Gets the reply for a stranger.
    fn relay(&self, shared: &Shared, request: &[u8]) -> Reply {
        let own = self.judge(&shared.context, request);
        let reply = match own {
            // While the CA is replaced, the issuers have different ones.
            Err(IssuerRefusal::NoIssuer | IssuerRefusal::Untrusted | IssuerRefusal::CaExpiring) => {
                match self.ask_issuers(shared, request) {
                    Err(IssuerRefusal::NoIssuer) => own,
                    reply => reply,
                }
            }
            Ok(_) | Err(_) => own,
        };
        reply.inspect_err(|refusal| self.count_refusal(*refusal))
    }

    /// Renews this node's certificate, and reports how that went.
    fn renew(&self, shared: &Shared, identity: &Identity, members: Vec<SocketAddr>) {
        let renewed = self
            .obtain(shared, identity, members)
            .map_err(|error| error.to_string())
            .and_then(|chain| install(shared, chain));

        match renewed {
            Ok(identity) => {
                self.state.lock().status.renewals += 1;
                save_renewed(&identity, self.state_dir.as_deref());
                if SystemTime::now() >= renew_at(&identity) {
                    self.state.lock().paused_until =
                        Some(Instant::now() + validity(&identity) / 10);
                    log::warn!(target: "node",
                        "the renewed certificate is due already: compare the clock with the issuers', and look at the CA's expiry");
                }
            }
            Err(_) if shared.snapshot.stage() != Stage::Started => {}
            Err(why) => self.note_failure(identity, why),
        }
        self.state.lock().is_renewing = false;
    }

    fn obtain(
        &self,
        shared: &Shared,
        identity: &Identity,
        mut addresses: Vec<SocketAddr>,
    ) -> Result<Vec<Vec<u8>>, EnrollError> {
        if let Some(issuer) = &self.issuer {
            let denied = Arc::clone(&shared.context.denied.lock());
            let now = SystemTime::now();
            return issuer
                .approve_own(identity, &denied, now)
                .and_then(|approval| issuer.issue(&approval, self.policy, &denied, now))
                .map_err(EnrollError::Refused);
        }

        let request = identity.renewal_request()?;
        match self.ask_issuers(shared, &request.to_bytes()) {
            Err(IssuerRefusal::NoIssuer) if !is_valid(identity, SystemTime::now()) => {}
            reply => return reply.map_err(EnrollError::Refused),
        }

        for seed in shared.snapshot.seeds() {
            addresses.extend(resolver::look_up(&seed.seed).unwrap_or_default());
        }
        let is_cancelled = || shared.snapshot.stage() != Stage::Started;
        ask_for_certificate(&identity.proof(), &request, &addresses, &is_cancelled)
    }

    fn note_failure(&self, identity: &Identity, why: String) {
        let now = Instant::now();
        let mut state = self.state.lock();
        state.status.renewal_failures += 1;
        state.status.renewal_error = Some(why.clone());
        if state
            .warned_at
            .is_some_and(|at| now < at + WARNING_INTERVAL)
        {
            return;
        }
        state.warned_at = Some(now);
        drop(state);

        log::warn!(target: "node", error = why.as_str(), expires:% = identity.chain()[0].not_after();
            "cannot renew the certificate; retrying");
    }
}

/// Makes the node use a renewed certificate.
fn install(shared: &Shared, chain: Vec<Vec<u8>>) -> Result<Identity, String> {
    let installed = shared.ask(INSTALL_TIMEOUT, move |reactor, now| {
        // An operator may have changed the trusted CAs meanwhile, so this builds on the current identity.
        let identity = reactor.identity.with_issued(&chain)?;
        identity.check(SystemTime::now())?;
        reactor.install(now, identity.clone())?;
        Ok(identity)
    });
    installed
        .map_err(RenewError::Command)
        .and_then(|outcome| outcome)
        .map_err(|error| error.to_string())
}

/// Saves and logs a renewed certificate. A failure is only a warning, because the next start can renew the older one.
pub(crate) fn save_renewed(identity: &Identity, state_dir: Option<&Path>) {
    let expires = identity.chain()[0].not_after();
    match identity.save_renewed(state_dir) {
        Ok(file) => {
            let file = file.map_or_else(|| "none".to_owned(), |it| it.display().to_string());
            log::info!(target: "node", expires:%, file = file.as_str(); "certificate renewed");
        }
        Err(error) => log::warn!(target: "node", expires:%, error:%;
            "certificate renewed, but not saved: make its directory writable, or set a state directory"),
    }
}

/// Returns when to renew. The fingerprint spreads the nodes of a cluster over a tenth of the validity, which ends
/// before the warnings about expiry begin.
fn renew_at(identity: &Identity) -> SystemTime {
    let validity = validity(identity);
    let share = u32::from(identity.fingerprint()[0]);
    identity.not_before() + validity / 2 + validity / 10 / 256 * share
}

fn is_valid(identity: &Identity, now: SystemTime) -> bool {
    (identity.not_before()..identity.not_after()).contains(&now)
}

fn validity(identity: &Identity) -> Duration {
    identity
        .not_after()
        .duration_since(identity.not_before())
        .unwrap_or_default()
}

impl Reactor {
    /// Replaces the identity in TLS and in the reactor. Both change here, on one thread, so that two renewals at the
    /// same time cannot leave them with different certificates.
    pub(crate) fn install(&mut self, now: Instant, identity: Identity) -> Result<(), RenewError> {
        self.not_left().map_err(RenewError::Command)?;
        let shared = &self.shared;
        let quic = quic_config(&identity, &shared.context.config).map_err(RenewError::Tls)?;
        *shared.context.quic.lock() = quic;
        *shared.certificate.lock() = (identity.not_before(), identity.not_after());

        shared.issuing.note_identity(&identity);
        if identity.fingerprint() != self.identity.fingerprint() {
            let mut state = shared.issuing.state.lock();
            state.status.renewal_error = None;
            state.warned_at = None;
            state.paused_until = None;
        }

        self.renewal_check_at = Some(now + MIN_CHECK_INTERVAL);
        self.renew(now, identity);
        Ok(())
    }

    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Updates the list of issuers after a change of `node`.
    pub(super) fn note_issuer(&mut self, node: &NodeId) {
        let certificates = &self.verifier.certificates;
        let member = self.cluster.swim.member(node);
        let is_issuer = member
            .as_ref()
            .is_some_and(|it| certificates.is_issuer(&it.record.record.certificate));
        let is_here = member.is_some_and(|it| it.status.is_here());
        let is_retired = *node == self.shared.node && self.shared.issuing.issuer.is_none();

        let mut state = self.shared.issuing.state.lock();
        state.has_seen_issuer |= is_issuer;
        if !is_issuer || !is_here || is_retired {
            state.issuers.remove(node);
        } else if state.issuers.insert(node.clone()) {
            self.renewal_check_at = Some(Instant::now() + MIN_CHECK_INTERVAL);
        }
    }

    /// Starts a renewal if one is due.
    pub(super) fn renew_if_due(&mut self, now: Instant) {
        if self.renewal_check_at.is_none_or(|at| now < at) {
            return;
        }

        let issuing = Arc::clone(&self.shared.issuing);
        let is_issuer = issuing.issuer.is_some();
        let can_renew = match self.identity.source() {
            CertificateSource::Secret => false,
            CertificateSource::Issuer => true,
            CertificateSource::Manual => is_issuer || issuing.state.lock().has_seen_issuer,
        };
        if !can_renew {
            // A new identity or a new issuer starts the checks again.
            self.renewal_check_at = None;
            return;
        }

        let wall = SystemTime::now();
        let is_expired = wall >= self.identity.not_after();
        let longest = if is_expired {
            EXPIRED_CHECK_INTERVAL
        } else {
            MAX_CHECK_INTERVAL
        };
        let interval = (validity(&self.identity) / 100).clamp(MIN_CHECK_INTERVAL, longest);
        self.renewal_check_at = Some(now + interval);

        let is_unfit = if is_issuer {
            !self.identity.is_fit_for_issuer(wall)
        } else {
            // A former issuer must lose its mark, or the members would go on counting on it.
            self.identity.has_issuer_mark() || self.identity.is_postdated(wall)
        };
        if !is_unfit && wall < renew_at(&self.identity) {
            // An attempt may have failed while the clock was wrong.
            issuing.state.lock().status.renewal_error = None;
            return;
        }
        if issuing.state.lock().paused_until.is_some_and(|at| now < at) {
            return;
        }
        if self.shared.snapshot.stage() != Stage::Started {
            // A node that is still joining does not know the issuers yet.
            self.renewal_check_at = Some(now + MIN_CHECK_INTERVAL);
            return;
        }
        if std::mem::replace(&mut issuing.state.lock().is_renewing, true) {
            return;
        }

        let shared = Arc::clone(&self.shared);
        let identity = self.identity.clone();
        let members = self.members_to_ask();
        let renew = move || shared.issuing.renew(&shared, &identity, members);
        if let Err(error) = self.shared.apps.workers.start(renew) {
            issuing.state.lock().is_renewing = false;
            issuing.note_failure(&self.identity, error.to_string());
        }
    }

    /// Returns the addresses of a few members, first the issuers. Dead ones count too: a node with an expired
    /// certificate cannot reach those that have restarted, so it takes them for dead.
    fn members_to_ask(&self) -> Vec<SocketAddr> {
        let certificates = &self.verifier.certificates;
        let mut records: Vec<_> = self
            .cluster
            .swim
            .members()
            .map(|member| &member.record.record)
            .filter(|record| record.node != self.shared.node)
            .collect();
        records.sort_by_cached_key(|record| {
            let is_other = !certificates.is_issuer(&record.certificate);
            (is_other, random_bytes::<4>().unwrap_or_default())
        });
        records
            .iter()
            .take(MAX_MEMBERS_ASKED)
            .map(|record| record.quic_addr)
            .collect()
    }

    /// Answers somebody who has connected to ask for a certificate.
    pub(super) fn handle_enrollment(&self, connection: ConnectionId, request: Vec<u8>) {
        let Some(link) = self.endpoint.connection(connection).cloned() else {
            return;
        };
        let issuing = &self.shared.issuing;

        let mut state = issuing.state.lock();
        let has_room = state.relays < MAX_RELAYS;
        if has_room {
            state.relays += 1;
        }
        drop(state);

        if has_room {
            let shared = Arc::clone(&self.shared);
            let started = self.shared.apps.workers.start(move || {
                let reply = shared.issuing.relay(&shared, &request);
                shared.issuing.state.lock().relays -= 1;
                link.command(WorkerCommand::Controls(vec![enrolled(reply)]));
            });
            if started.is_ok() {
                return;
            }
            issuing.state.lock().relays -= 1;
        }

        issuing.count_refusal(IssuerRefusal::Busy);
        self.tell(connection, vec![enrolled(Err(IssuerRefusal::Busy))]);
    }
}

fn enrolled(reply: Reply) -> Control {
    Control::Enrolled(encode_reply(reply))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_holder_uses_up_only_its_own_quota() {
        let now = Instant::now();
        let node = |number: usize| NodeId::new(&format!("n{number}")).unwrap();
        let [token, other] = [1, 2].map(|byte| Some(Fingerprint([byte; 32])));
        let mut quotas = Quotas::default();

        let replayed = (0..500).filter(|_| quotas.try_acquire(now, &node(0), token));
        assert_eq!(replayed.count(), 10);
        let joined = (1..500).filter(|number| quotas.try_acquire(now, &node(*number), token));
        assert_eq!(joined.count(), 99);
        assert!(quotas.try_acquire(now, &node(500), other));
        assert!(quotas.try_acquire(now + QUOTA_PERIOD, &node(501), token));

        for number in 1_000..1_000 + 2 * MAX_QUOTAS {
            assert!(quotas.try_acquire(now + QUOTA_PERIOD, &node(number), None));
            assert!(quotas.used.len() <= MAX_QUOTAS);
        }
    }
}
