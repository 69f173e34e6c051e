//! Decides when a node renews its certificate.
//!
//! The node looks at the wall clock regularly. A timer for the whole time would miss a clock that
//! is set, or a host that is suspended. A renewal is due between a half and three fifths of the
//! certificate's validity, when the certificate is unfit, or when somebody asks for it. After a
//! failure, each look tries again.
//!
//! A node that knows no issuer asks only once its certificate has expired. It can then make no
//! connection, and so would not hear of an issuer that comes to the cluster.

use std::time::{Duration, Instant, SystemTime};

use super::Credentials;
use crate::{
    observe::certificates::{CertificateSource, CertificateStatus, IssuerRefusal, TrustReport},
    trust::{Identity, Setback},
};

/// A node looks at the wall clock a hundred times in its certificate's validity, within these
/// limits.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(250);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The longest pause between two attempts while the certificate is expired.
const EXPIRED_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The minimum time between two requested renewals. Any member can ask for one, and each costs a
/// sync with all peers.
const REQUEST_INTERVAL: Duration = Duration::from_secs(2);

/// The minimum time between two warnings about the same trouble.
const WARNING_INTERVAL: Duration = Duration::from_secs(3_600);

/// How long a start waits for a renewal that is due. Silent seeds delay each such start by this
/// time.
const DUE_WAIT: Duration = Duration::from_secs(1);

/// The same in the last quarter of the validity. This is enough for a slow path, or to get past a
/// silent seed.
const URGENT_WAIT: Duration = Duration::from_secs(5);

/// Returns how long a starting node should try to renew a certificate that is still valid, if at
/// all. A short job exits before its running node would look at the certificate.
///
/// `has_met_issuers` is `None` if the node remembers no members. Only asking can then tell whether
/// the cluster renews a hand-made certificate.
pub fn wait_at_start(
    own: &Credentials,
    has_met_issuers: Option<bool>,
    wall: SystemTime,
) -> Option<Duration> {
    let identity = own.identity();
    let may_find_issuer = match identity.source() {
        CertificateSource::Secret => false,
        CertificateSource::Issuer => true,
        CertificateSource::Manual if identity.is_hand_made_guest() => false,
        CertificateSource::Manual => has_met_issuers != Some(false),
    };
    // An issuer can sign its own certificate even after the expiry.
    if !may_find_issuer || own.issuer().is_some() {
        return None;
    }

    let remaining = identity.not_after().duration_since(wall).ok()?;
    if remaining > validity(identity) / 2 {
        return None;
    }
    let wait = if remaining > validity(identity) / 4 {
        DUE_WAIT
    } else {
        URGENT_WAIT
    };

    // If the seeds that it asks are silent, the node must still join before the expiry.
    Some(wait.min(remaining / 4))
}

/// The renewals of one process.
#[derive(Debug)]
pub struct Renewal {
    /// Spreads the nodes of a cluster over a tenth of the validity, which ends before the warnings
    /// about expiry begin.
    share: u8,
    state: RenewalPhase,
    request: Request,
    /// `None` if the certificate is of a shared secret.
    check_at: Option<Instant>,
    /// No requested renewal starts before this time.
    next_request_at: Instant,
    /// A cluster without issuers renews by hand, and needs no warnings about failures.
    has_seen_issuer: bool,
    renewals: u64,
    failures: u64,
    failure: Option<Trouble>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RenewalPhase {
    Idle,
    /// The driver carries out an [`Action`].
    Busy {
        expects_issuer: bool,
    },
    /// The last renewal has brought a certificate that is due already.
    Paused {
        until: Instant,
    },
}

/// The renewal that somebody has asked for.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Request {
    None,
    Waiting,
    InFlight,
    Failed(Setback),
}

#[derive(Debug)]
struct Trouble {
    error: Setback,
    warned_at: Instant,
}

/// What the driver must do. It ends each action with [`Renewal::handle_failed`] or
/// [`Renewal::handle_renewed`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Sign a certificate with the node's own CA, and install it.
    SignOwn,
    /// Ask the issuers for a certificate, and install it.
    Ask,
}

/// What the driver must warn of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// A renewal has failed.
    Failed(Setback),
    /// The new certificate is due already.
    DueAlready,
}

impl Renewal {
    /// Starts the checks. `share` is a random number.
    pub fn new(now: Instant, share: u8) -> Self {
        Self {
            share,
            state: RenewalPhase::Idle,
            request: Request::None,
            check_at: Some(now),
            next_request_at: now,
            has_seen_issuer: false,
            renewals: 0,
            failures: 0,
            failure: None,
        }
    }

    /// Returns when to call [`poll`](Self::poll) next.
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.check_at
    }

    /// Returns what to do now. `is_joined` is false while the node does not know the issuers yet.
    pub fn poll(
        &mut self,
        now: Instant,
        wall: SystemTime,
        own: &Credentials,
        is_joined: bool,
    ) -> Option<Action> {
        if self.check_at.is_none_or(|at| now < at) {
            return None;
        }
        if self.request != Request::Waiting && !self.can_renew(own, wall) {
            // New credentials, a new issuer or a request hasten the next check.
            self.check_at = match own.identity().source() {
                CertificateSource::Secret => None,
                _ => Some(now + until_expiry(own.identity(), wall)),
            };
            self.failure = None;
            return None;
        }
        if self.is_busy() || !is_joined {
            self.check_at = Some(now + MIN_CHECK_INTERVAL);
            return None;
        }

        self.check_at = Some(now + check_interval(own.identity(), wall));
        let action = self.choose(now, wall, own)?;
        self.state = RenewalPhase::Busy {
            expects_issuer: self.expects_issuer(own) || self.request == Request::InFlight,
        };
        Some(action)
    }

    fn can_renew(&self, own: &Credentials, wall: SystemTime) -> bool {
        match own.identity().source() {
            CertificateSource::Secret => false,
            CertificateSource::Issuer => true,
            CertificateSource::Manual if own.identity().is_hand_made_guest() => false,
            CertificateSource::Manual => {
                self.expects_issuer(own) || wall >= own.identity().not_after()
            }
        }
    }

    fn expects_issuer(&self, own: &Credentials) -> bool {
        own.identity().source() == CertificateSource::Issuer
            || own.issuer().is_some()
            || self.has_seen_issuer
    }

    fn choose(&mut self, now: Instant, wall: SystemTime, own: &Credentials) -> Option<Action> {
        let renew = match own.issuer() {
            Some(_) => Action::SignOwn,
            None => Action::Ask,
        };

        if self.request == Request::Waiting {
            if now < self.next_request_at {
                self.check_at = Some(self.next_request_at);
                return None;
            }
            self.next_request_at = now + REQUEST_INTERVAL;
            self.request = Request::InFlight;
            return Some(renew);
        }

        let is_due = own.is_unfit(wall) || wall >= self.renew_at(own.identity());
        let is_paused = matches!(self.state, RenewalPhase::Paused { until } if now < until);
        if is_due && !is_paused {
            return Some(renew);
        }
        if !is_due {
            // An attempt may have failed while the clock was wrong.
            self.failure = None;
        }
        None
    }

    fn is_busy(&self) -> bool {
        matches!(self.state, RenewalPhase::Busy { .. })
    }

    fn renew_at(&self, identity: &Identity) -> SystemTime {
        let validity = validity(identity);
        identity.not_before() + validity / 2 + validity / 10 / 256 * u32::from(self.share)
    }

    fn check_soon(&mut self, now: Instant) {
        let soon = now + MIN_CHECK_INTERVAL;
        self.check_at = Some(self.check_at.map_or(soon, |at| at.min(soon)));
    }

    /// Notes that somebody wants a renewal now.
    pub fn handle_request(&mut self, now: Instant) {
        // An attempt in flight may have begun before the change that the request is about.
        self.request = Request::Waiting;
        self.check_at = Some(now);
    }

    /// Notes that a member is an issuer, or was one before it died.
    pub fn handle_issuer(&mut self, now: Instant) {
        self.has_seen_issuer = true;
        self.check_soon(now);
    }

    /// Notes that the node has new credentials. `is_new_certificate` is false if only its CAs have
    /// changed.
    pub fn handle_installed(&mut self, now: Instant, is_new_certificate: bool) {
        if is_new_certificate {
            self.failure = None;
        }
        if !self.is_busy() {
            self.state = RenewalPhase::Idle;
        }
        self.check_soon(now);
    }

    /// Ends an action that has brought no certificate.
    pub fn handle_failed(&mut self, now: Instant, setback: Setback) -> Option<Notice> {
        let attempt = std::mem::replace(&mut self.state, RenewalPhase::Idle);
        let has_found_none = matches!(
            setback,
            Setback::Failed(_) | Setback::Refused(IssuerRefusal::NoIssuer)
        );
        if has_found_none
            && attempt
                == (RenewalPhase::Busy {
                    expects_issuer: false,
                })
        {
            return None;
        }

        self.failures += 1;
        if self.request == Request::InFlight {
            self.request = Request::Failed(setback.clone());
            // The next look forgets the failure if no renewal is due.
            self.check_soon(now);
        }
        note(&mut self.failure, setback, now).map(Notice::Failed)
    }

    /// Ends an action that has brought the identity `renewed`.
    pub fn handle_renewed(
        &mut self,
        now: Instant,
        wall: SystemTime,
        renewed: &Identity,
    ) -> Option<Notice> {
        self.state = RenewalPhase::Idle;
        self.renewals += 1;
        if self.request == Request::InFlight {
            self.request = Request::None;
        }

        if wall < self.renew_at(renewed) {
            return None;
        }
        let until = now + validity(renewed) / 10;
        self.state = RenewalPhase::Paused { until };
        Some(Notice::DueAlready)
    }

    /// Returns the state of the certificate and its renewals. The fields about other nodes and
    /// about the disk stay empty.
    pub fn status(&self, own: &Credentials) -> CertificateStatus {
        let identity = own.identity();
        CertificateStatus {
            source: identity.source(),
            trusts_secret: identity.trusts_secret(),
            renewals: self.renewals,
            renewal_failures: self.failures,
            renewal_error: self.failure.as_ref().map(|it| it.error.to_string()),
            is_renewal_requested: matches!(self.request, Request::Waiting | Request::InFlight),
            request_error: match &self.request {
                Request::Failed(setback) => Some(setback.to_string()),
                Request::None | Request::Waiting | Request::InFlight => None,
            },
            issuer_error: own.idle().map(|idle| idle.to_string()),
            chain: own.chain().to_vec(),
            ca_expiry: own.ca_expiry(),
            trusted: own.trusted().to_vec(),
            signs_with: own.signs_with(),
            ..CertificateStatus::default()
        }
    }

    /// Returns what the node tells other members, without the CAs of those.
    pub fn report(
        &self,
        own: &Credentials,
        reload_error: Option<String>,
        save_error: Option<String>,
    ) -> TrustReport {
        let status = self.status(own);
        let unsaved = save_error.map(|why| format!("its certificate is not saved: {why}"));
        let leftover = own.leftover().map(|it| it.to_string());
        TrustReport {
            certificate: own.identity().certificate_fingerprint(),
            chain: status.chain,
            trusted: status.trusted,
            expiries: own.identity().trusted().expiries(),
            signs_with: status.signs_with,
            of_members: Vec::new(),
            problem: reload_error
                .or(status.issuer_error)
                .or(unsaved)
                .or(leftover),
            is_renewal_requested: status.is_renewal_requested,
            request_error: status.request_error,
            orders: None,
        }
    }
}

/// Stores the latest error of a trouble. Returns it if a warning is due.
fn note(trouble: &mut Option<Trouble>, error: Setback, now: Instant) -> Option<Setback> {
    if let Some(known) = trouble
        && now < known.warned_at + WARNING_INTERVAL
    {
        known.error = error;
        return None;
    }

    *trouble = Some(Trouble {
        error: error.clone(),
        warned_at: now,
    });
    Some(error)
}

fn check_interval(identity: &Identity, wall: SystemTime) -> Duration {
    let longest = if wall >= identity.not_after() {
        EXPIRED_CHECK_INTERVAL
    } else {
        MAX_CHECK_INTERVAL
    };
    (validity(identity) / 100).clamp(MIN_CHECK_INTERVAL, longest)
}

/// Returns the time until the certificate expires, or until the next look at a clock that may be
/// set meanwhile.
fn until_expiry(identity: &Identity, wall: SystemTime) -> Duration {
    let remaining = identity.not_after().duration_since(wall);
    remaining
        .unwrap_or_default()
        .clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL)
}

fn validity(identity: &Identity) -> Duration {
    identity
        .not_after()
        .duration_since(identity.not_before())
        .unwrap_or_default()
}
