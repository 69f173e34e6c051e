//! Serves a connection on which somebody asks for a certificate.
//!
//! The client chooses this kind of connection by its ALPN. TLS then also accepts a join token or an
//! expired certificate, so the client must never become a peer. The session stays in the phase
//! `Enrolling`, where it reads only the control stream, and takes one request there. It counts as
//! an unfinished handshake, and ends at that deadline.

use crate::{
    observe::rows::Side,
    transport::{
        common::notice::Notice,
        quic::ENROLLMENT_ALPN,
        session::{Host, Phase, Refusal, Session, refusal},
    },
    trust,
    wire::close::CloseCode,
};

/// The maximum number of bytes that the client may send. A handshake and a request with
/// retransmissions need far fewer. QUIC's flow control is made for members, and would let a client
/// fill much memory.
const MAX_RECEIVED_BYTES: u64 = 64 * 1_024;

impl Session {
    pub(super) fn is_for_enrollment(&self) -> bool {
        self.quic.application_proto() == ENROLLMENT_ALPN
    }

    /// Checks the client's certificate. The issuer does that again, and also judges its dates.
    #[cold]
    pub(super) fn check_enrollee(&mut self, host: &dyn Host) -> Result<(), Refusal> {
        if self.side == Side::Dialed {
            return Err(refusal(CloseCode::Protocol));
        }

        let leaf = self.quic.peer_cert().unwrap_or_default();
        let cluster = match trust::certified_names(leaf) {
            Ok((_, cluster)) => Some(cluster),
            Err(_) => trust::cluster_of_token(leaf),
        };
        if cluster != Some(host.hello().cluster) {
            return Err(refusal(CloseCode::Identity));
        }
        if host.is_denied(leaf) {
            self.notices.push_back(Notice::EnrollmentDenied);
            return Err(refusal(CloseCode::Denied));
        }
        Ok(())
    }

    pub(crate) fn limit_enrollment(&mut self, received_bytes: u64) {
        if matches!(self.phase, Phase::Enrolling { .. }) && received_bytes > MAX_RECEIVED_BYTES {
            self.close(CloseCode::Overloaded);
        }
    }
}
