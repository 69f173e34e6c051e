//! The fuzz targets for secrets, join tokens, and the messages with which a node gets its
//! certificate.

use std::{
    sync::LazyLock,
    time::{Duration, SystemTime},
};

use nodosum::{
    Identity, JoinToken, Secret,
    ca::CertificateAuthority,
    unversioned::{
        credentials::{Inputs, decide},
        trust::{self, Applicant},
        wire::{
            enrollment::{decode_reply, encode_reply},
            trust::{Question, decode_report, encode_report},
        },
    },
};
use ring::digest;

use super::names::{cluster, node};

const DAY: Duration = Duration::from_secs(86_400);

/// The number of bytes of a valid request that one input can change.
const MAX_CHANGES: usize = 4;

/// Reads a secret and a join token: from text, and from a payload that has the right checksum.
pub(super) fn secret_or_token(data: &[u8]) {
    let redacted = trust::redact(&String::from_utf8_lossy(data));
    assert!(!redacted.contains("PRIVATE KEY-----"));

    for text in [data, &armored("secret", data), &armored("token", data)] {
        read_secrets(text);
        read_token(text);
    }
}

fn read_secrets(text: &[u8]) {
    for secret in Secret::parse_list(text).unwrap_or_default() {
        let exposed = secret.expose();
        assert_eq!(exposed.parse::<Secret>().unwrap().expose(), exposed);
        assert_eq!(trust::redact(&exposed), "(secret)");
    }
}

fn read_token(text: &[u8]) {
    let Ok(token) = JoinToken::from_bytes(text) else {
        return;
    };

    let again: JoinToken = token.expose().parse().unwrap();
    assert_eq!(again.fingerprint(), token.fingerprint());
    assert_eq!(again.cas(), token.cas());

    let inputs = Inputs {
        token: Some(Ok(token)),
        ..Inputs::default()
    };
    let _ = decide(&inputs, SystemTime::now());
}

/// Returns the text of a secret or a token: a prefix, and then `body` and a checksum in URL-safe
/// Base64.
fn armored(kind: &str, body: &[u8]) -> Vec<u8> {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let mut text = format!("nodosum_{kind}_fuzz_").into_bytes();
    let checksum = digest::digest(&digest::SHA256, &[&text, body].concat());

    for group in [body, &checksum.as_ref()[..4]].concat().chunks(3) {
        let mut bytes = [0; 4];
        bytes[1..=group.len()].copy_from_slice(group);
        let bits = u32::from_be_bytes(bytes) as usize;
        for digit in 0..=group.len() {
            text.push(DIGITS[(bits >> (18 - 6 * digit)) & 63]);
        }
    }
    text
}

/// Lets an issuer judge the input, and a valid request that the input has changed. Also takes the
/// input as a reply, and as a member's report of what it trusts.
pub(super) fn certificate_request(data: &[u8]) {
    static RENEWAL: LazyLock<Renewal> = LazyLock::new(Renewal::new);

    RENEWAL.check_reply(data);

    let _ = Question::from_bytes(data);
    if let Ok(report) = decode_report(data) {
        assert_eq!(decode_report(&encode_report(&report)), Ok(report));
    }
    trust::ids_of(data);

    let answer = RENEWAL.authority.answer(data);
    assert!(answer.is_err(), "a forgery was signed");
    RENEWAL.check_changed_request(data);
}

/// A CA, one of its nodes, and that node's valid request for a new certificate.
struct Renewal {
    authority: CertificateAuthority,
    identity: Identity,
    request: Vec<u8>,
}

impl Renewal {
    fn new() -> Self {
        let authority = CertificateAuthority::new(&cluster(), 1_000 * DAY).unwrap();
        let identity = authority.identity(&node(0), 100 * DAY).unwrap();
        let request = identity.renewal_request().unwrap().to_bytes();
        Self {
            authority,
            identity,
            request,
        }
    }

    fn check_reply(&self, data: &[u8]) {
        let Ok(reply) = decode_reply(data) else {
            return;
        };
        let again = decode_reply(&encode_reply(reply.clone()));
        assert_eq!(again.as_ref(), Ok(&reply));

        let applicant = Applicant::renew(&self.identity).unwrap();
        let accepted = applicant.accept(reply, SystemTime::now());
        assert!(accepted.is_err(), "a forgery was accepted");
    }

    /// Each change has three bytes: two for a position in the request, and one with the bits to
    /// flip there.
    fn check_changed_request(&self, changes: &[u8]) {
        let mut changed = self.request.clone();
        for &[high, low, flipped] in changes.as_chunks().0.iter().take(MAX_CHANGES) {
            let position = usize::from(u16::from_be_bytes([high, low])) % changed.len();
            changed[position] ^= flipped;
        }

        match self.authority.answer(&changed) {
            Ok(grant) => {
                let (certified, _) = trust::certified_names(&grant.chain[0]).unwrap();
                assert_eq!(&certified, self.identity.node());
            }
            Err(refusal) => assert!(changed != self.request, "{refusal}"),
        }
    }
}
