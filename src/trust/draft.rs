//! Writes and signs X.509 certificates (RFC 5280), for shared secrets, join tokens and issuers.
//!
//! The module `ca` has a library for that, but it is an optional feature, and every node must be
//! able to use a secret. BoringSSL's own builder cannot sign with Ed25519 through its safe
//! interface.

use std::time::{SystemTime, UNIX_EPOCH};

use boring::{
    error::ErrorStack,
    hash::MessageDigest,
    pkey::{Id, PKey, Private},
    sign::Signer,
    x509::X509,
};

use super::{
    der::{BIT_STRING, BOOLEAN, INTEGER, OBJECT_IDENTIFIER, OCTET_STRING, SEQUENCE, element},
    leaf::{
        BASIC_CONSTRAINTS, CLIENT_AUTH, DNS_NAME, EXTENDED_KEY_USAGE, EXTENSIONS, KEY_USAGE,
        SERVER_AUTH, SUBJECT_ALT_NAME, VERSION,
    },
    sha256,
};

const NULL: u8 = 0x05;
const UTF8_STRING: u8 = 0x0c;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;
const SET: u8 = 0x31;
const KEY_IDENTIFIER: u8 = 0x80;
const PERMITTED_SUBTREES: u8 = 0xa0;
const TRUE: &[u8] = &[BOOLEAN, 1, 0xff];

pub(super) const COMMON_NAME: &[u8] = &[0x55, 0x04, 0x03];
pub(super) const ORGANIZATION: &[u8] = &[0x55, 0x04, 0x0a];
pub(super) const UNIT: &[u8] = &[0x55, 0x04, 0x0b];

const NAME_CONSTRAINTS: &[u8] = &[0x55, 0x1d, 0x1e];
const AUTHORITY_KEY_IDENTIFIER: &[u8] = &[0x55, 0x1d, 0x23];

const ED25519: &[u8] = &[0x2b, 0x65, 0x70];
const ECDSA_WITH_SHA256: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x03, 0x02];
const RSA_WITH_SHA256: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x0b];

/// What the holder of a certificate may do, and under which DNS name.
pub(super) enum Role<'a> {
    /// Be client and server in TLS.
    Node(&'a str),
    /// Be a client in TLS.
    Token(&'a str),
    /// Sign certificates for the names below this one.
    Authority(&'a str),
}

/// A certificate that is not signed yet.
pub(super) struct Draft<'a> {
    /// The subject of the CA, in DER.
    pub(super) issuer: &'a [u8],
    /// The identifier of the CA's key, which tells CAs of one name apart.
    pub(super) issuer_key_id: Option<&'a [u8]>,
    /// The result of [`name`].
    pub(super) subject: &'a [u8],
    /// The SubjectPublicKeyInfo, in DER.
    pub(super) key_info: &'a [u8],
    pub(super) not_before: SystemTime,
    pub(super) not_after: SystemTime,
    pub(super) role: Role<'a>,
}

impl Draft<'_> {
    /// Signs the certificate. With an Ed25519 key, equal drafts give equal certificates.
    pub(super) fn sign(&self, key: &PKey<Private>) -> Result<X509, ErrorStack> {
        let (algorithm, mut signer) = match key.id() {
            Id::ED25519 => (oid(ED25519), Signer::new_without_digest(key)?),
            Id::RSA => (
                [oid(RSA_WITH_SHA256), der(NULL, &[])].concat(),
                Signer::new(MessageDigest::sha256(), key)?,
            ),
            _ => (
                oid(ECDSA_WITH_SHA256),
                Signer::new(MessageDigest::sha256(), key)?,
            ),
        };
        let algorithm = der(SEQUENCE, &[&algorithm]);

        let validity = der(SEQUENCE, &[&time(self.not_before), &time(self.not_after)]);
        // A serial number must be positive and unique. This one is unique without a counter that
        // issuers would share.
        let mut serial = sha256(&[self.subject, self.key_info, &validity]);
        serial[0] = serial[0] & 0x3f | 0x40;

        let body = der(
            SEQUENCE,
            &[
                &der(VERSION, &[&[INTEGER, 1, 2]]),
                &der(INTEGER, &[&serial[..16]]),
                &algorithm,
                self.issuer,
                &validity,
                self.subject,
                self.key_info,
                &der(EXTENSIONS, &[&der(SEQUENCE, &[&self.extensions()])]),
            ],
        );
        let signature = der(BIT_STRING, &[&[0], &signer.sign_oneshot_to_vec(&body)?]);
        X509::from_der(&der(SEQUENCE, &[&body, &algorithm, &signature]))
    }

    fn extensions(&self) -> Vec<u8> {
        let mut extensions = match self.role {
            Role::Node(name) => of_leaf(name, &[oid(SERVER_AUTH), oid(CLIENT_AUTH)].concat()),
            Role::Token(name) => of_leaf(name, &oid(CLIENT_AUTH)),
            Role::Authority(name) => of_authority(name),
        };
        if let Some(id) = self.issuer_key_id {
            let value = der(SEQUENCE, &[&der(KEY_IDENTIFIER, &[id])]);
            extensions.extend(extension(AUTHORITY_KEY_IDENTIFIER, &value));
        }
        extensions
    }
}

fn of_leaf(name: &str, purposes: &[u8]) -> Vec<u8> {
    const DIGITAL_SIGNATURE: &[u8] = &[BIT_STRING, 2, 7, 0x80];
    let names = der(SEQUENCE, &[&der(DNS_NAME, &[name.as_bytes()])]);
    [
        critical_extension(BASIC_CONSTRAINTS, &der(SEQUENCE, &[])),
        critical_extension(KEY_USAGE, DIGITAL_SIGNATURE),
        extension(EXTENDED_KEY_USAGE, &der(SEQUENCE, &[purposes])),
        extension(SUBJECT_ALT_NAME, &names),
    ]
    .concat()
}

fn of_authority(name: &str) -> Vec<u8> {
    const CERTIFICATE_SIGNATURE: &[u8] = &[BIT_STRING, 2, 2, 0x04];
    const NO_INTERMEDIATES: &[u8] = &[INTEGER, 1, 0];
    let subtree = der(SEQUENCE, &[&der(DNS_NAME, &[name.as_bytes()])]);
    let constraints = der(SEQUENCE, &[&der(PERMITTED_SUBTREES, &[&subtree])]);
    [
        critical_extension(BASIC_CONSTRAINTS, &der(SEQUENCE, &[TRUE, NO_INTERMEDIATES])),
        critical_extension(KEY_USAGE, CERTIFICATE_SIGNATURE),
        critical_extension(NAME_CONSTRAINTS, &constraints),
    ]
    .concat()
}

fn extension(id: &[u8], value: &[u8]) -> Vec<u8> {
    der(SEQUENCE, &[&oid(id), &der(OCTET_STRING, &[value])])
}

fn critical_extension(id: &[u8], value: &[u8]) -> Vec<u8> {
    der(SEQUENCE, &[&oid(id), TRUE, &der(OCTET_STRING, &[value])])
}

/// Encodes a distinguished name. Each attribute is an id, such as [`COMMON_NAME`], and a text.
pub(super) fn name(attributes: &[(&[u8], &str)]) -> Vec<u8> {
    let mut content = Vec::new();
    for (id, text) in attributes {
        let text = der(UTF8_STRING, &[text.as_bytes()]);
        content.extend(der(SET, &[&der(SEQUENCE, &[&oid(id), &text])]));
    }
    der(SEQUENCE, &[&content])
}

fn oid(id: &[u8]) -> Vec<u8> {
    der(OBJECT_IDENTIFIER, &[id])
}

fn der(tag: u8, content: &[&[u8]]) -> Vec<u8> {
    element(tag, content).expect("every part of a draft has at most a few kilobytes")
}

/// Encodes a time in the form that RFC 5280 §4.1.2.5 demands for its year.
fn time(time: SystemTime) -> Vec<u8> {
    const DAY: u64 = 86_400;
    let seconds = time
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs();

    let mut days = seconds / DAY;
    let mut year = 1970;
    while days >= month_lengths(year).iter().sum() {
        days -= month_lengths(year).iter().sum::<u64>();
        year += 1;
    }
    let mut month = 1;
    for length in month_lengths(year) {
        if days < length {
            break;
        }
        days -= length;
        month += 1;
    }

    let day = days + 1;
    let hour = seconds % DAY / 3_600;
    let minute = seconds % 3_600 / 60;
    let second = seconds % 60;
    let text = format!("{year}{month:02}{day:02}{hour:02}{minute:02}{second:02}Z");
    if year < 2050 {
        der(UTC_TIME, &[&text.as_bytes()[2..]])
    } else {
        der(GENERALIZED_TIME, &[text.as_bytes()])
    }
}

fn month_lengths(year: u64) -> [u64; 12] {
    let is_leap = year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400));
    let february = if is_leap { 29 } else { 28 };
    [31, february, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31]
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn times_are_written_by_the_calendar() {
        for (seconds, text) in [
            (0, "700101000000Z"),
            (951_868_799, "000229235959Z"),
            (2_524_607_999, "491231235959Z"),
            (2_524_608_000, "20500101000000Z"),
            (4_107_542_400, "21000301000000Z"),
        ] {
            let written = time(UNIX_EPOCH + Duration::from_secs(seconds));
            assert_eq!(&written[2..], text.as_bytes());
        }
    }
}
