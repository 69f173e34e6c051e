//! Payloads that show when they are cut, mixed or changed. Each begins with its number and its
//! length.

use std::sync::LazyLock;

use nodosum::unversioned::Rng;

pub(super) const HEADER_BYTES: usize = 8;

/// Its length is a prime, so that a lost piece of a usual size shifts the rest.
static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut rng = Rng::new(0);
    (0..8_191).map(|_| rng.u64() as u8).collect()
});

pub(super) fn make(number: usize, bytes: usize) -> Vec<u8> {
    let mut payload = Vec::with_capacity(bytes);
    payload.extend((number as u32).to_be_bytes());
    payload.extend((bytes as u32).to_be_bytes());

    let mut noise = &NOISE[number % NOISE.len()..];
    while payload.len() < bytes {
        payload.extend_from_slice(&noise[..noise.len().min(bytes - payload.len())]);
        noise = &NOISE;
    }
    payload
}

pub(super) fn number_of(payload: &[u8]) -> usize {
    u32::from_be_bytes(*payload.first_chunk().unwrap()) as usize
}

/// Returns the number of a payload that must be whole.
#[track_caller]
pub(super) fn check(payload: &[u8]) -> usize {
    let number = number_of(payload);
    assert!(
        payload == make(number, payload.len()),
        "a payload is damaged: number {number}, {} bytes",
        payload.len()
    );
    number
}
