//! Simulates signatures: a signature is valid if this registry contains exactly the signed bytes.
//! Signatures have their usual size, so datagrams are as full as in reality.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use nodosum::unversioned::{
    membership::{ForcedLeave, SignedEvent, UserEvent, VerifiedEvent},
    wire::record::{Record, SignedRecord, VerifiedRecord},
};

/// The usual size of a signature (ECDSA P-256 in DER format).
pub(crate) const SIGNATURE_BYTES: usize = 71;

/// The size of one node's certificate.
const CERTIFICATE_BYTES: usize = 520;

/// Everything that was signed in a run. A `HashMap` has no fixed order, so no result may depend on
/// the order of `records`.
#[derive(Default)]
pub(crate) struct Registry {
    records: HashMap<Vec<u8>, Arc<VerifiedRecord>>,
    forced: BTreeSet<Vec<u8>>,
    /// The bytes of all events that applications have sent.
    event_payloads: BTreeSet<Vec<u8>>,
    /// The same events in the order in which they were sent.
    events: Vec<SignedEvent>,
}

impl Registry {
    pub(crate) fn sign(&mut self, record: Record) -> Arc<VerifiedRecord> {
        let payload = record.encode();
        let signature = signature(&payload);
        let signed = SignedRecord { payload, signature };

        // A certificate begins with its simulated hash, and has the size of a real one.
        let mut certificate = vec![0; CERTIFICATE_BYTES];
        certificate[..32].copy_from_slice(&record.certificate);

        let verified = Arc::new(VerifiedRecord {
            record,
            signed,
            certificate: certificate.into(),
        });
        let key = verified.signed.payload.clone();
        self.records.insert(key, Arc::clone(&verified));
        verified
    }

    /// Returns the record if exactly these bytes were signed.
    pub(crate) fn find(&self, signed: &SignedRecord) -> Option<&Arc<VerifiedRecord>> {
        self.records
            .get(&signed.payload)
            .filter(|record| record.signed.signature == signed.signature)
    }

    pub(crate) fn sign_forced(&mut self, forced: &ForcedLeave) -> Vec<u8> {
        let bytes = forced.signed_bytes();
        let signature = signature(&bytes);
        self.forced.insert(bytes);
        signature
    }

    pub(crate) fn is_forced_signed(&self, forced: &ForcedLeave) -> bool {
        let bytes = forced.signed_bytes();
        signature(&bytes) == forced.signature && self.forced.contains(&bytes)
    }

    pub(crate) fn sign_event(&mut self, event: UserEvent) -> VerifiedEvent {
        let payload = event.encode();
        let signature = signature(&payload);
        let signed = SignedEvent { payload, signature };
        if self.event_payloads.insert(signed.payload.clone()) {
            self.events.push(signed.clone());
        }
        VerifiedEvent { event, signed }
    }

    pub(crate) fn is_event_signed(&self, signed: &SignedEvent) -> bool {
        self.event_payloads.contains(&signed.payload)
            && signed.signature == signature(&signed.payload)
    }

    /// Returns whether an application has sent exactly this event.
    pub(crate) fn is_emitted(&self, event: &UserEvent) -> bool {
        self.event_payloads.contains(&event.encode())
    }

    /// Returns one of the events that were sent. `number` selects the event and can have any value.
    pub(crate) fn some_event(&self, number: u64) -> Option<&SignedEvent> {
        let index = number.checked_rem(self.events.len() as u64)? as usize;
        self.events.get(index)
    }
}

/// Stretches a hash of `bytes` (FNV-1a) to the size of a signature.
fn signature(bytes: &[u8]) -> Vec<u8> {
    let mut word = 0xcbf2_9ce4_8422_2325_u64;
    for &byte in bytes {
        word = (word ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
    }

    let mut signature = Vec::with_capacity(SIGNATURE_BYTES);
    for _ in 0..SIGNATURE_BYTES {
        word = word.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(31);
        signature.push(word as u8);
    }
    signature
}
