//! The fuzz targets for what arrives on a QUIC connection, and during its handshake.

use std::{iter, sync::LazyLock, time::Duration};

use nodosum::unversioned::{
    transport::token::{self, RetryTokens},
    trust::Keyring,
    wire::{
        control::{Control, SyncFrame},
        framing::{Decoder, FramingError, Preamble},
    },
};

use super::names::addr;

const MAX_UNIT_BYTES: usize = 4_096;

/// The longest connection id that QUIC allows.
const MAX_ID_BYTES: usize = 20;

/// Decodes the messages that nodes exchange on their connections, and lists of gossip keys.
pub(super) fn frames(data: &[u8]) {
    if let Ok(Some(frame)) = Control::decode(data) {
        Control::decode(&frame.encode_to_vec()).unwrap();
    }
    if let Ok(frame) = SyncFrame::decode(data) {
        SyncFrame::decode(&frame.encode()).unwrap();
    }

    if let Ok(offer) = Keyring::decode(data) {
        let mut ring = Keyring::new();
        ring.merge(&offer);
        // Other nodes must be able to read the encoded keys.
        Keyring::decode(&ring.encode()).unwrap();
        assert!(!ring.merge(&offer).changed);
    }
}

/// Decodes a stream as a whole and in pieces, whose size is the first byte. Both must give the same
/// result.
pub(super) fn stream(data: &[u8]) {
    let Some((&piece_bytes, stream)) = data.split_first() else {
        return;
    };

    let whole = Decoded::from_pieces(iter::once(stream));
    let in_pieces = Decoded::from_pieces(stream.chunks(usize::from(piece_bytes).max(1)));
    assert_eq!(whole, in_pieces);
}

/// The content of a stream, up to its first error.
#[derive(Debug, Default, PartialEq)]
struct Decoded {
    preamble: Option<Preamble>,
    units: Vec<Vec<u8>>,
    error: Option<FramingError>,
}

impl Decoded {
    fn from_pieces<'a>(pieces: impl Iterator<Item = &'a [u8]>) -> Self {
        let mut decoder = Decoder::new(MAX_UNIT_BYTES);
        let mut decoded = Self::default();
        for piece in pieces {
            if let Err(error) = decoded.read(&mut decoder, piece) {
                decoded.error = Some(error);
                break;
            }
        }
        decoded
    }

    fn read(&mut self, decoder: &mut Decoder, mut piece: &[u8]) -> Result<(), FramingError> {
        if self.preamble.is_none() {
            let Some(preamble) = decoder.preamble(&mut piece)? else {
                return Ok(());
            };
            self.preamble = Some(preamble);
        }

        while let Some(unit) = decoder.unit(&mut piece)? {
            assert!(unit.len() <= MAX_UNIT_BYTES);
            self.units.push(unit.into_owned());
        }
        Ok(())
    }
}

/// Checks a Retry token. A node gives out such tokens so that clients can prove their address.
pub(super) fn retry_token(data: &[u8]) {
    static TOKENS: LazyLock<RetryTokens> = LazyLock::new(|| RetryTokens::new().unwrap());
    let age = Duration::from_secs(100);
    let id = [7; token::ID_BYTES];
    let client = addr(1);

    // This check needs another address: the fuzzer can find the tokens of `client` in memory and
    // use them as inputs.
    assert_eq!(TOKENS.open(addr(2), &id, data, age), None);

    let original_id = &data[..data.len().min(MAX_ID_BYTES)];
    let sealed = TOKENS.seal(client, &id, original_id, age);
    let opened = TOKENS.open(client, &id, &sealed, age);
    assert_eq!(opened.as_deref(), Some(original_id));

    let mut changed = sealed.clone();
    for (byte, flipped) in changed.iter_mut().zip(data) {
        *byte ^= flipped;
    }
    if changed != sealed {
        assert_eq!(TOKENS.open(client, &id, &changed, age), None);
    }
}
