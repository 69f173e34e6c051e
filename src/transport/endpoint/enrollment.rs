//! Asks a member for a certificate, over a connection that carries one request and one reply.
//!
//! The caller is no member yet, or no longer: it has a join token or an expired certificate. So
//! this client needs no running node. It drives one QUIC connection on the calling thread.
//! `session::enrollment` is the other end.

#![expect(
    clippy::disallowed_methods,
    reason = "the exchange runs against the real clock"
)]

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr, UdpSocket},
    time::{Duration, Instant, SystemTime},
};

use boring::ssl::{SslContextBuilder, SslMethod, SslVerifyMode};

use crate::{
    error::EnrollError,
    observe::certificates::IssuerRefusal,
    sys::{address, random_bytes, resolver::Lookups},
    transport::{
        quic::{ENROLLMENT_ALPN, token::ID_BYTES},
        session::classify,
    },
    trust::{Applicant, Identity, Proof, Setback, certified_names},
    wire::{
        close::{CloseCode, CloseReason},
        control::{Control, MAX_CONTROL_BYTES},
        enrollment::{Reply, decode_reply},
        framing::{self, Decoder, Preamble, StreamKind},
    },
};

/// The time for an exchange. The member closes the connection after the same time.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The time after which a silent address is given up, so that the others get their turn. It allows
/// for one lost packet.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a waiting call checks whether it is cancelled.
const CANCEL_INTERVAL: Duration = Duration::from_millis(100);

/// The size that every QUIC path carries.
const DATAGRAM_BYTES: usize = 1_200;

const CONTROL: u64 = 0;

/// The TLS alerts for a certificate of an unknown CA, and for an unknown ALPN.
const UNKNOWN_CA: u8 = 48;
const NO_APPLICATION_PROTOCOL: u8 = 120;

/// The alert for a wrong signature. A CA with the same name but another key causes it.
const DECRYPT_ERROR: u8 = 51;

/// Why an exchange has brought no reply.
enum Failure {
    Denied,
    /// The member and the caller have no CA in common.
    Foreign,
    Other(String),
}

impl<E: std::error::Error> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::Other(error.to_string())
    }
}

/// What has kept the seeds from giving a certificate.
#[derive(Default)]
struct Setbacks {
    asked: BTreeSet<SocketAddr>,
    foreign: Vec<SocketAddr>,
    reasons: Vec<String>,
}

/// Asks the nodes at `seeds`, each once, until one has a usable certificate or a final refusal. As
/// when a node joins, all names are looked up at once, a slow one holds up no other, and its late
/// answer is still used.
///
/// Stops early when `is_cancelled` returns true. It gets the time that the present seeds have
/// waited for their turn. `bind` is the address on which the node listens, or will.
pub(crate) fn ask_for_certificate(
    applicant: &Applicant,
    bind: Option<IpAddr>,
    seeds: &[String],
    is_cancelled: &dyn Fn(Duration) -> bool,
) -> Result<Identity, EnrollError> {
    let began = Instant::now();
    let mut lookups = Lookups::begin(seeds).map_err(|error| EnrollError::Unavailable {
        reasons: vec![error.to_string()],
    })?;

    let mut setbacks = Setbacks::default();
    while !lookups.is_over() && !is_cancelled(began.elapsed()) {
        let mut addresses = Vec::new();
        for (seed, found) in lookups.take(CANCEL_INTERVAL) {
            match found {
                Ok(found) => addresses.extend(found),
                Err(why) => setbacks.reasons.push(format!("{seed}: {why}")),
            }
        }
        addresses.sort_by_cached_key(|_| random_bytes::<4>().unwrap_or_default());

        let waited = began.elapsed();
        for addr in addresses {
            if let Some(identity) = ask_at(
                applicant,
                bind,
                addr,
                &|| is_cancelled(waited),
                &mut setbacks,
            )? {
                return Ok(identity);
            }
        }
    }

    let Setbacks {
        asked,
        foreign,
        mut reasons,
    } = setbacks;
    if !foreign.is_empty() && foreign.len() == asked.len() {
        return Err(EnrollError::OtherCluster { seed: foreign[0] });
    }
    if reasons.is_empty() && !seeds.is_empty() {
        reasons.push("there was no time to ask a seed".to_owned());
    }
    reasons.sort();
    Err(EnrollError::Unavailable { reasons })
}

/// Returns `None` if another seed may do better.
fn ask_at(
    applicant: &Applicant,
    bind: Option<IpAddr>,
    addr: SocketAddr,
    is_cancelled: &dyn Fn() -> bool,
    setbacks: &mut Setbacks,
) -> Result<Option<Identity>, EnrollError> {
    if !setbacks.asked.insert(addr) || is_cancelled() {
        return Ok(None);
    }

    let outcome = match exchange_from_either(applicant, bind, addr, is_cancelled) {
        Ok(reply) => applicant.accept(reply, SystemTime::now()),
        Err(Failure::Denied) => Err(Setback::Refused(IssuerRefusal::Denied)),
        Err(Failure::Foreign) => {
            setbacks.foreign.push(addr);
            let why = "it belongs to another cluster, or has another CA";
            Err(Setback::Failed(why.to_owned()))
        }
        Err(Failure::Other(why)) => Err(Setback::Failed(why)),
    };

    let setback = match outcome {
        Ok(identity) => return Ok(Some(identity)),
        Err(setback) => setback,
    };
    if let Some(refusal) = applicant.final_refusal(&setback) {
        return Err(EnrollError::Refused(refusal));
    }
    setbacks.reasons.push(format!("{addr}: {setback}"));
    Ok(None)
}

/// Asks from the address that the system chooses, and then from `bind`, because a firewall may
/// admit only that. Unlike a connection, an exchange is too short to suffer from a source that
/// moves to another host.
fn exchange_from_either(
    applicant: &Applicant,
    bind: Option<IpAddr>,
    addr: SocketAddr,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<Reply, Failure> {
    let socket = address::connected(addr);
    let routed = match &socket {
        Ok(socket) => Some(socket.local_addr()?.ip()),
        Err(_) => None,
    };
    let outcome = match socket {
        Ok(socket) => exchange(applicant, socket, addr, is_cancelled),
        Err(error) => Err(error.into()),
    };

    if matches!(outcome, Err(Failure::Other(_)))
        && !is_cancelled()
        && let Some(source) = bind.and_then(|bind| address::bound_source(bind, routed, addr.ip()))
        && let Ok(socket) = address::connected_from(source, addr)
    {
        return match exchange(applicant, socket, addr, is_cancelled) {
            Err(Failure::Other(_)) => outcome,
            answered => answered,
        };
    }
    outcome
}

fn exchange(
    applicant: &Applicant,
    socket: UdpSocket,
    addr: SocketAddr,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<Reply, Failure> {
    let mut client = Client::connect(applicant.proof(), socket, addr, is_cancelled)?;
    let reply = client.ask(applicant);

    // The member frees the connection at its deadline, so a lost packet does no harm.
    let _ = client.quic.close(true, CloseCode::Shutdown.to_wire(), b"");
    let _ = client.send_one();
    Ok(decode_reply(&reply?)?)
}

struct Client<'a> {
    socket: UdpSocket,
    path: quiche::RecvInfo,
    quic: quiche::Connection,
    started_at: Instant,
    is_cancelled: &'a dyn Fn() -> bool,
}

impl<'a> Client<'a> {
    fn connect(
        proof: &Proof,
        socket: UdpSocket,
        addr: SocketAddr,
        is_cancelled: &'a dyn Fn() -> bool,
    ) -> Result<Self, Failure> {
        let mut tls = SslContextBuilder::new(SslMethod::tls())?;
        tls.set_verify(SslVerifyMode::PEER);
        // The exchange carries nothing secret, so a post-quantum key exchange would only cost time.
        tls.set_curves_list("X25519")?;
        proof.configure(&mut tls, SystemTime::now())?;

        let mut config =
            quiche::Config::with_boring_ssl_ctx_builder(quiche::PROTOCOL_VERSION, tls)?;
        config.set_application_protos(&[ENROLLMENT_ALPN])?;
        config.set_max_recv_udp_payload_size(DATAGRAM_BYTES);
        config.set_max_send_udp_payload_size(DATAGRAM_BYTES);
        config.set_initial_max_data(2 * MAX_CONTROL_BYTES as u64);
        config.set_initial_max_stream_data_bidi_local(2 * MAX_CONTROL_BYTES as u64);

        let local = socket.local_addr()?;
        let id: [u8; ID_BYTES] = random_bytes()?;
        let id = quiche::ConnectionId::from_ref(&id);
        Ok(Self {
            socket,
            path: quiche::RecvInfo {
                from: addr,
                to: local,
            },
            quic: quiche::connect(None, &id, local, addr, &mut config)?,
            started_at: Instant::now(),
            is_cancelled,
        })
    }

    /// Returns the encoded reply.
    fn ask(&mut self, applicant: &Applicant) -> Result<Vec<u8>, Failure> {
        while !self.quic.is_established() {
            self.cycle()?;
        }
        certified_names(self.quic.peer_cert().unwrap_or_default())
            .map_err(|why| Failure::Other(format!("its certificate {why}")))?;
        if applicant.avoids(&self.quic.peer_cert_chain().unwrap_or_default()) {
            let why = "its certificate is on this node's deny-list";
            return Err(Failure::Other(why.to_owned()));
        }

        let preamble = Preamble {
            kind: StreamKind::Control,
            app: String::new(),
        };
        let mut bytes = preamble.encode();
        let frame = Control::Enroll(applicant.request().to_bytes()).encode_to_vec();
        framing::append_unit(&[], &frame, &mut bytes);

        let mut unsent = bytes.as_slice();
        while !unsent.is_empty() {
            match self.quic.stream_send(CONTROL, unsent, false) {
                Ok(length) => unsent = &unsent[length..],
                Err(quiche::Error::Done) => self.cycle()?,
                Err(error) => return Err(self.closed().unwrap_or_else(|| error.into())),
            }
        }
        self.read_reply()
    }

    fn read_reply(&mut self) -> Result<Vec<u8>, Failure> {
        let malformed = || Failure::Other("its reply is malformed".to_owned());
        let mut decoder = Decoder::new(MAX_CONTROL_BYTES);
        let mut piece = [0; 2_048];
        loop {
            self.cycle()?;
            while let Ok((length, _)) = self.quic.stream_recv(CONTROL, &mut piece) {
                let mut input = &piece[..length];
                let Some(unit) = decoder.unit(&mut input).map_err(|_| malformed())? else {
                    continue;
                };
                return match Control::decode(&unit)? {
                    Some(Control::Enrolled(reply)) => Ok(reply),
                    Some(_) | None => Err(malformed()),
                };
            }
        }
    }

    /// Sends what is due, and waits for one datagram or timer.
    fn cycle(&mut self) -> Result<(), Failure> {
        if let Some(failure) = self.closed() {
            return Err(failure);
        }
        let limit = if self.quic.stats().recv == 0 {
            SILENCE_TIMEOUT
        } else {
            EXCHANGE_TIMEOUT
        };
        if self.started_at.elapsed() >= limit || (self.is_cancelled)() {
            return Err(Failure::Other("no answer in time".to_owned()));
        }

        while self.send_one()? {}

        let timer = self.quic.timeout().unwrap_or(CANCEL_INTERVAL);
        let wait = timer.clamp(Duration::from_millis(1), CANCEL_INTERVAL);
        self.socket.set_read_timeout(Some(wait))?;
        let mut datagram = [0; 2 * DATAGRAM_BYTES];
        match self.socket.recv(&mut datagram) {
            // quiche stores an error that ends the connection, and the others do not matter.
            Ok(length) => drop(self.quic.recv(&mut datagram[..length], self.path)),
            Err(error) if is_timeout(&error) => {}
            Err(error) => return Err(error.into()),
        }
        self.quic.on_timeout();
        Ok(())
    }

    /// Returns false if there was nothing to send.
    fn send_one(&mut self) -> Result<bool, Failure> {
        let mut datagram = [0; DATAGRAM_BYTES];
        match self.quic.send(&mut datagram) {
            Ok((length, _)) => {
                self.socket.send(&datagram[..length])?;
                Ok(true)
            }
            Err(quiche::Error::Done) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns why the connection is closed, if it is.
    fn closed(&self) -> Option<Failure> {
        let reason = match (self.quic.peer_error(), self.quic.local_error()) {
            (Some(error), _) => classify(error.is_app, error.error_code, true),
            (None, Some(error)) => classify(error.is_app, error.error_code, false),
            (None, None) if self.quic.is_closed() => CloseReason::Reset,
            (None, None) => return None,
        };

        Some(match reason {
            CloseReason::Peer(CloseCode::Denied) => Failure::Denied,
            CloseReason::Peer(CloseCode::Identity)
            | CloseReason::Tls {
                alert: UNKNOWN_CA | DECRYPT_ERROR,
                ..
            } => Failure::Foreign,
            CloseReason::Tls {
                alert: NO_APPLICATION_PROTOCOL,
                ..
            } => Failure::Other("its version of nodosum knows no issuers".to_owned()),
            reason => Failure::Other(reason.to_string()),
        })
    }
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted
    )
}
