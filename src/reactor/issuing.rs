//! Drives the core [`credentials`](crate::credentials): gets certificates for this node, and for
//! those that ask it.
//!
//! An issuer's own certificate says that it is one, so every member knows the issuers. A node asks
//! them through an internal application. If its certificate has expired, it cannot open ordinary
//! connections. It then asks any member in the way of a node that joins with a token. That member
//! passes the request on.
//!
//! Each exchange has a thread of its own, so a node without issuers has none.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use parking_lot::Mutex;

use crate::{
    apps::app::App,
    credentials::{
        Action, Counter, Credentials, File, Issued, Notice, Renewal, ask_in_turn, relied_on,
    },
    error::{EnrollError, RegisterError, RenewError},
    names::{CaId, ConnectionId, Fingerprint, NodeId},
    observe::certificates::{CertificateStatus, IssuerRefusal, TrustReport},
    reactor::{
        Reactor,
        commands::not_left,
        rate_limit::{Rate, RateLimiter},
        shared::Shared,
        writer::Content,
    },
    snapshot::Stage,
    sys::{random_bytes, threads::log_safely},
    transport::{Command as WorkerCommand, ask_for_certificate, quic_config},
    trust::{self, Applicant, Identity, Setback},
    wire::{
        control::Control,
        enrollment::{Reply, Request, decode_reply, encode_reply},
    },
};

/// The maximum number of requests that this node handles for strangers at once, each on a thread.
/// Others get `Busy`.
const MAX_RELAYS: usize = 16;

/// The time for one issuer to answer.
const ISSUER_TIMEOUT: Duration = Duration::from_secs(2);

/// The time for all issuers. It fits into the five seconds that a stranger's connection lasts.
const ROUND_TIMEOUT: Duration = Duration::from_millis(4_500);

/// The maximum number of members that a node with an expired certificate asks in one attempt,
/// besides its seeds.
pub(crate) const MAX_MEMBERS_ASKED: usize = 8;

/// The maximum time that a renewal waits for the reactor.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The rate limit for the warning about a denied request. Whoever holds a closed token must not
/// fill the log.
const DENIAL_LINES: Rate = Rate {
    max: 10,
    period: Duration::from_secs(60),
};

/// The rate limit for the warning about an expired certificate. Its node asks every few seconds,
/// and gets one line in this period.
const EXPIRY_LINES: Rate = Rate {
    max: 100,
    period: Duration::from_secs(3_600),
};

/// What the threads of a node share about certificates.
pub(crate) struct Issuing {
    pub(super) state_dir: Option<PathBuf>,
    /// The application that answers members, once this node has had a CA.
    server: Mutex<Option<App>>,
    /// It has its own lock, because signing takes long.
    counter: Mutex<Counter>,
    state: Mutex<IssuingState>,
}

struct IssuingState {
    own: Arc<Credentials>,
    renewal: Renewal,
    issuers: BTreeSet<NodeId>,
    /// The CA of each living member.
    signers: BTreeMap<NodeId, CaId>,
    /// See [`Certificates::anchors`](trust::Certificates::anchors).
    anchors: BTreeMap<CaId, CaId>,
    relays: usize,
    issued: u64,
    refused: BTreeMap<IssuerRefusal, u64>,
    denial_lines: RateLimiter,
    expiry_lines: RateLimiter<NodeId>,
    /// Why the program does not use its files as they are now.
    reload_error: Option<String>,
}

impl Issuing {
    pub(crate) fn new(own: Credentials, state_dir: Option<PathBuf>) -> Self {
        let [share] = random_bytes().unwrap_or_default();
        let renewal = Renewal::new(Instant::now(), share);
        warn_if_idle(&own);

        Self {
            state_dir,
            server: Mutex::new(None),
            counter: Mutex::new(Counter::default()),
            state: Mutex::new(IssuingState {
                own: Arc::new(own),
                renewal,
                issuers: BTreeSet::new(),
                signers: BTreeMap::new(),
                anchors: BTreeMap::new(),
                relays: 0,
                issued: 0,
                refused: BTreeMap::new(),
                denial_lines: RateLimiter::new(DENIAL_LINES),
                expiry_lines: RateLimiter::new(EXPIRY_LINES),
                reload_error: None,
            }),
        }
    }

    /// Starts to answer the requests of members, unless this node does so already.
    pub(crate) fn serve(shared: &Arc<Shared>) -> Result<(), RegisterError> {
        let mut server = shared.issuing.server.lock();
        if server.is_some() {
            return Ok(());
        }

        let app = App::certificate_server(&shared.apps);
        let weak = Arc::downgrade(shared);
        app.on_request(1, move |request| {
            let shared = weak.upgrade().ok_or("the node is stopping")?;
            let reply = shared.issuing.judge(&shared, &request.payload);
            Ok(encode_reply(shared.issuing.counted(reply)))
        })?;
        *server = Some(app);
        Ok(())
    }

    pub(crate) fn credentials(&self) -> Arc<Credentials> {
        Arc::clone(&self.state.lock().own)
    }

    pub(crate) fn status(&self, shared: &Shared) -> CertificateStatus {
        let save_error = shared.writer.trouble(File::Certificate);
        let state = self.state.lock();
        CertificateStatus {
            save_error,
            issuers: state.issuers.iter().cloned().collect(),
            issued: state.issued,
            refused: state.refused.clone(),
            ..state.renewal.status(&state.own)
        }
    }

    pub(crate) fn report(&self, shared: &Shared) -> TrustReport {
        let save_error = shared.writer.trouble(File::Certificate);
        let state = self.state.lock();
        let reload_error = state.reload_error.clone();
        TrustReport {
            of_members: relied_on(state.signers.values().copied(), &state.anchors),
            ..state.renewal.report(&state.own, reload_error, save_error)
        }
    }

    /// Returns the CAs that have signed the certificates of the living issuers.
    pub(super) fn cas_of_issuers(&self) -> BTreeSet<CaId> {
        let state = self.state.lock();
        let issuers = state.issuers.iter();
        issuers
            .filter_map(|it| state.signers.get(it))
            .copied()
            .collect()
    }

    pub(super) fn set_anchors(&self, certificates: &trust::Certificates) {
        self.state.lock().anchors = certificates.anchors();
    }

    pub(crate) fn set_reload_error(&self, error: Option<String>) {
        self.state.lock().reload_error = error;
    }

    pub(crate) fn request_renewal(&self, shared: &Shared) {
        self.state.lock().renewal.handle_request(Instant::now());
        shared.context.reactor.wake();
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.state.lock().renewal.poll_timeout()
    }

    /// Judges and signs a request, as an issuer.
    fn judge(&self, shared: &Shared, request: &[u8]) -> Reply {
        let request = Request::from_bytes(request).map_err(|_| IssuerRefusal::Invalid)?;
        let denied = Arc::clone(&shared.context.denied.lock());
        let own = self.credentials();
        let wall = SystemTime::now();
        let answer = self
            .counter
            .lock()
            .answer(Instant::now(), wall, &own, &denied, &request);
        if matches!(answer, Err(IssuerRefusal::Expired)) {
            self.warn_of_expired(&request.proof, wall);
        }
        let Issued { grant, node, token } = answer?;

        self.state.lock().issued += 1;
        let certificate = Fingerprint(trust::fingerprint(&grant.chain[0]));
        match token {
            Some(token) => log::info!(target: "nodosum::node",
                node:%, certificate:%, token:% = token.certificate, token_key:% = token.key;
                "certificate issued to a new node"),
            None => {
                log::info!(target: "nodosum::node", node:%, certificate:%; "certificate issued")
            }
        }
        Ok(grant)
    }

    /// Warns that a node stays out because its certificate has expired. Only an operator knows
    /// whether that host was retired, or only off for too long.
    fn warn_of_expired(&self, proof: &[u8], wall: SystemTime) {
        // The proof can also be a token, or a certificate that is not valid yet.
        let Some((node, not_after)) = trust::node_and_expiry(proof) else {
            return;
        };
        let Ok(since) = wall.duration_since(not_after) else {
            return;
        };

        let mut state = self.state.lock();
        if !state.expiry_lines.try_acquire_for(Instant::now(), &node) {
            return;
        }
        drop(state);

        let expired_days_ago = since.as_secs() / 86_400;
        log::warn!(target: "nodosum::node", node:%, expired_days_ago;
            "expired certificate not renewed; if the node may come back, give it a new certificate or token with the same role and grants, or raise renewal_grace");
    }

    /// Counts a reply if it is a refusal.
    fn counted(&self, reply: Reply) -> Reply {
        if let Err(refusal) = reply {
            self.note_refusal(refusal);
        }
        reply
    }

    /// Counts and logs a refused request. A denial is a warning, because somebody who was locked
    /// out tries to get in.
    pub(super) fn note_refusal(&self, refusal: IssuerRefusal) {
        let mut state = self.state.lock();
        *state.refused.entry(refusal).or_default() += 1;
        let level =
            if refusal == IssuerRefusal::Denied && state.denial_lines.try_acquire(Instant::now()) {
                log::Level::Warn
            } else {
                log::Level::Debug
            };
        drop(state);

        log_safely(|| {
            log::log!(target: "nodosum::node", level, reason = refusal.as_str(); "request for a certificate refused");
        });
    }

    /// Asks the issuers until `accept` takes a reply. The order is random, also if this node is one
    /// of them. So a stranger that asks again gets past an issuer with a wrong clock.
    fn ask_issuers<T>(
        &self,
        shared: &Shared,
        request: &[u8],
        accept: impl Fn(Reply) -> Result<T, Setback>,
    ) -> Result<T, Setback> {
        let state = self.state.lock();
        let mut issuers: Vec<NodeId> = state.issuers.iter().cloned().collect();
        if state.own.issuer().is_some() && !issuers.contains(&shared.node) {
            issuers.push(shared.node.clone());
        }
        drop(state);

        // Connected issuers come first, because the others may be down.
        issuers.sort_by_cached_key(|issuer| {
            let is_absent = *issuer != shared.node && shared.snapshot.peer(issuer).is_none();
            (is_absent, random_bytes::<4>().unwrap_or_default())
        });

        let deadline = Instant::now() + ROUND_TIMEOUT;
        ask_in_turn(&issuers, |issuer| {
            if *issuer == shared.node {
                return accept(self.judge(shared, request));
            }
            accept(ask_issuer(shared, issuer, request, deadline))
        })
    }

    /// Gets the reply for a stranger, who judges it by its own clock.
    fn relay(&self, shared: &Shared, request: &[u8]) -> Reply {
        let reply = self.ask_issuers(shared, request, |reply| reply.map_err(Setback::Refused));
        self.counted(reply.map_err(|setback| match setback {
            Setback::Refused(refusal) => refusal,
            Setback::Clocks | Setback::Unusable(_) | Setback::Failed(_) => IssuerRefusal::NoIssuer,
        }))
    }

    /// Carries out an action of the core, and tells it the result.
    fn execute(&self, shared: &Shared, action: Action, members: Vec<String>) {
        let own = self.credentials();
        let obtained = match action {
            Action::Ask => self.obtain(shared, own.identity(), members),
            Action::SignOwn => {
                let denied = Arc::clone(&shared.context.denied.lock());
                own.sign_own(&denied, SystemTime::now())
            }
        };

        match obtained.and_then(|renewed| install(shared, renewed)) {
            Ok(identity) => self.finish(shared, &identity),
            // The node is stopping.
            Err(_) if shared.snapshot.stage() != Stage::Started => {}
            Err(setback) => self.fail(own.identity(), setback),
        }
    }

    fn obtain(
        &self,
        shared: &Shared,
        identity: &Identity,
        mut seeds: Vec<String>,
    ) -> Result<Identity, Setback> {
        let denied = Arc::clone(&shared.context.denied.lock());
        let applicant = Applicant::renew(identity).map_err(failed)?.avoiding(denied);
        let request = applicant.request().to_bytes();
        match self.ask_issuers(shared, &request, |reply| {
            applicant.accept(reply, SystemTime::now())
        }) {
            // The issuer of this node's own CA may be among those to which it can no longer
            // connect.
            Err(Setback::Refused(IssuerRefusal::NoIssuer | IssuerRefusal::Untrusted))
                if !identity.is_current(SystemTime::now()) => {}
            outcome => return outcome,
        }

        seeds.extend(shared.snapshot.seeds().into_iter().map(|it| it.seed));
        let is_cancelled = |_| shared.snapshot.stage() != Stage::Started;
        let bind = Some(shared.bind.ip());
        ask_for_certificate(&applicant, bind, &seeds, &is_cancelled).map_err(|error| match error {
            EnrollError::Refused(refusal) => Setback::Refused(refusal),
            error => failed(error),
        })
    }

    fn finish(&self, shared: &Shared, renewed: &Identity) {
        // Whoever has asked for the renewal may look at the file as soon as it is reported.
        shared.writer.await_write(File::Certificate);

        let mut state = self.state.lock();
        let notice = state
            .renewal
            .handle_renewed(Instant::now(), SystemTime::now(), renewed);
        drop(state);

        if let Some(notice) = notice {
            warn(notice, renewed);
        }
    }

    fn fail(&self, identity: &Identity, setback: Setback) {
        let mut state = self.state.lock();
        let notice = state.renewal.handle_failed(Instant::now(), setback);
        drop(state);

        if let Some(notice) = notice {
            warn(notice, identity);
        }
    }
}

fn ask_issuer(shared: &Shared, issuer: &NodeId, request: &[u8], deadline: Instant) -> Reply {
    let timeout = ISSUER_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()));
    if timeout.is_zero() {
        return Err(IssuerRefusal::NoIssuer);
    }

    let reply = App::certificate_client(&shared.apps)
        .request(issuer, request, timeout)
        .map_err(failed)
        .and_then(|bytes| decode_reply(&bytes).map_err(failed));
    reply.unwrap_or_else(|error| {
        log_safely(|| {
            log::debug!(target: "nodosum::node", issuer:%, error:%; "no certificate");
        });
        Err(IssuerRefusal::NoIssuer)
    })
}

fn failed(error: impl ToString) -> Setback {
    Setback::Failed(error.to_string())
}

/// Makes the node use a renewed certificate. Returns the identity that it then has.
fn install(shared: &Shared, renewed: Identity) -> Result<Identity, Setback> {
    let installed = shared.ask(INSTALL_TIMEOUT, move |reactor, now| {
        let current = reactor.shared.issuing.credentials();
        let own = current.with_renewed(&renewed, SystemTime::now())?;
        let identity = own.identity().clone();
        reactor.install(now, own).map_err(failed)?;
        let content = Content::Certificate(identity.clone());
        reactor.shared.writer.save(content);
        Ok(identity)
    });
    installed.map_err(failed)?
}

fn warn(notice: Notice, identity: &Identity) {
    let expires = identity.chain()[0].not_after();
    match notice {
        Notice::Failed(error) => log::warn!(target: "nodosum::node", error:%, expires:%;
            "cannot renew the certificate; retrying"),
        Notice::DueAlready => log::warn!(target: "nodosum::node",
            "the renewed certificate is due already: compare the clock with the issuers', and look at the CA's expiry"),
    }
}

fn warn_if_idle(own: &Credentials) {
    if let Some(error) = own.idle() {
        log::error!(target: "nodosum::node", error:%; "this issuer cannot use its CA");
    }
}

impl Reactor {
    /// Replaces the credentials in TLS and in the reactor. Both change here, on one thread, so that
    /// two renewals at the same time cannot leave them with different certificates.
    pub(crate) fn install(&mut self, now: Instant, own: Credentials) -> Result<(), RenewError> {
        not_left(&self.cluster).map_err(RenewError::Command)?;
        let shared = Arc::clone(&self.shared);
        let identity = self.under_orders(own.identity());
        let own = own.with_identity(identity.clone(), SystemTime::now())?;
        let quic = quic_config(&identity, &shared.context.config).map_err(RenewError::Tls)?;
        *shared.context.quic.lock() = quic;
        *shared.certificate.lock() = (identity.not_before(), identity.not_after());

        if own.idle() != shared.issuing.credentials().idle() {
            warn_if_idle(&own);
        }
        let is_new_certificate = identity.certificate_fingerprint()
            != self.certificates.identity().certificate_fingerprint();
        let mut state = shared.issuing.state.lock();
        state.own = Arc::new(own);
        state.renewal.handle_installed(now, is_new_certificate);
        drop(state);

        self.problem_log.note_change(now);
        self.renew(now, identity);
        self.note_certificate(&shared.node);
        Ok(())
    }

    /// Does the same as [`install`](Self::install) with what the program or the operator's files
    /// say. A renewal that is not saved yet must not overwrite a certificate from there.
    pub(crate) fn reload(&mut self, now: Instant, own: Credentials) -> Result<(), RenewError> {
        let before = self.certificates.identity().certificate_fingerprint();
        self.install(now, own)?;
        self.review_anchors(now);

        let writer = &self.shared.writer;
        if self.certificates.identity().certificate_fingerprint() != before {
            writer.cancel(File::Certificate);
        } else if writer.is_unsaved(File::Certificate) {
            writer.save(Content::Certificate(self.certificates.identity().clone()));
        }
        Ok(())
    }

    /// Updates the lists of issuers and of the members' CAs after a change of `node`.
    pub(super) fn note_certificate(&self, node: &NodeId) {
        let certificates = self.certificates.table();
        let member = self.cluster.swim.member(node);
        let is_here = member.as_ref().is_some_and(|it| it.status.is_here());
        let record = member.map(|it| it.record);
        let has_mark = record.is_some_and(|it| certificates.is_issuer(&it.record.certificate));
        let signer = record.and_then(|it| {
            certificates
                .ids(&it.record.certificate, &it.certificate)?
                .signer
        });

        let mut state = self.shared.issuing.state.lock();
        match signer {
            Some(ca) if is_here => state.signers.insert(node.clone(), ca),
            Some(_) | None => state.signers.remove(node),
        };

        let is_retired = *node == self.shared.node && state.own.issuer().is_none();
        if has_mark && !state.issuers.contains(node) {
            state.renewal.handle_issuer(Instant::now());
        }
        if has_mark && is_here && !is_retired {
            state.issuers.insert(node.clone());
        } else {
            state.issuers.remove(node);
        }
    }

    /// Starts what the core asks for.
    pub(super) fn renew_if_due(&self, now: Instant) {
        let issuing = &self.shared.issuing;
        if issuing.poll_timeout().is_none_or(|at| now < at) {
            return;
        }

        let is_joined = self.shared.snapshot.stage() == Stage::Started;
        let own = issuing.credentials();
        let mut state = issuing.state.lock();
        let Some(action) = state.renewal.poll(now, SystemTime::now(), &own, is_joined) else {
            return;
        };
        drop(state);

        let shared = Arc::clone(&self.shared);
        let members = self.members_to_ask();
        let execute = move || shared.issuing.execute(&shared, action, members);
        if let Err(error) = self.shared.apps.workers.start(execute) {
            issuing.fail(self.certificates.identity(), failed(error));
        }
    }

    /// Returns the addresses of a few members, first the issuers. Dead ones count too: a node with
    /// an expired certificate cannot reach those that have restarted, so it takes them for dead.
    fn members_to_ask(&self) -> Vec<String> {
        let certificates = self.certificates.table();
        let mut records: Vec<_> = self
            .cluster
            .swim
            .members_without_guests()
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
            .map(|record| record.quic_addr.to_string())
            .collect()
    }

    /// Answers somebody who has connected to ask for a certificate.
    pub(super) fn handle_enrollment(
        &self,
        now: Instant,
        connection: ConnectionId,
        request: Vec<u8>,
    ) {
        let Some(link) = self.connections.get(connection).cloned() else {
            return;
        };
        let issuing = &self.shared.issuing;

        let is_too_early =
            issuing.credentials().issuer().is_some() && self.awaits_first_orders(now);

        let mut state = issuing.state.lock();
        let has_room = state.relays < MAX_RELAYS && !is_too_early;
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

        let reply = issuing.counted(Err(IssuerRefusal::Busy));
        self.connections.tell(connection, vec![enrolled(reply)]);
    }
}

fn enrolled(reply: Reply) -> Control {
    Control::Enrolled(encode_reply(reply))
}
