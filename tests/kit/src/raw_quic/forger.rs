//! Seals packets with frames that quiche would never send, such as those behind a lasting gap.

use std::{
    io::{self, Write},
    sync::Arc,
};

use boring::ssl::SslRef;
use parking_lot::Mutex;
use ring::{
    aead::{self, Aad, LessSafeKey, Nonce, UnboundKey, quic},
    hkdf::{self, HKDF_SHA256, Prk},
};

use super::Raw;

/// Far above the numbers that the connection has used itself.
const FIRST_NUMBER: u32 = 1 << 20;

/// Takes the secrets of a connection; see `quiche::Connection::set_keylog`.
#[derive(Clone, Default)]
pub struct KeyLog(Arc<Mutex<Vec<u8>>>);

impl Write for KeyLog {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl KeyLog {
    fn client_secret(&self) -> Prk {
        let text = String::from_utf8(self.0.lock().clone()).unwrap();
        let mut lines = text.lines();
        let line = lines.find(|it| it.starts_with("CLIENT_TRAFFIC_SECRET_0"));
        let (_, hex) = line.unwrap().rsplit_once(' ').unwrap();
        let bytes: Vec<u8> = (0..hex.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap())
            .collect();
        Prk::new_less_safe(HKDF_SHA256, &bytes)
    }
}

/// Takes over a connection that this end has dialled. It only sends.
pub struct Forger {
    raw: Raw,
    key: LessSafeKey,
    iv: [u8; 12],
    header_key: quic::HeaderProtectionKey,
    number: u32,
}

impl Forger {
    /// Derives the keys of the connection (RFC 9001 §5.1).
    pub fn new(mut raw: Raw, log: &KeyLog) -> Self {
        let tls: &mut SslRef = raw.quic.as_mut();
        let (cipher, mask) = match tls.current_cipher().unwrap().name() {
            name if name.contains("CHACHA20") => (&aead::CHACHA20_POLY1305, &quic::CHACHA20),
            _ => (&aead::AES_128_GCM, &quic::AES_128),
        };

        let secret = log.client_secret();
        let key = expand(&secret, "quic key", cipher.key_len());
        let header_key = expand(&secret, "quic hp", mask.key_len());
        Self {
            raw,
            key: LessSafeKey::new(UnboundKey::new(cipher, &key).unwrap()),
            iv: expand(&secret, "quic iv", 12).try_into().unwrap(),
            header_key: quic::HeaderProtectionKey::new(mask, &header_key).unwrap(),
            number: FIRST_NUMBER,
        }
    }

    /// Returns a STREAM frame with this many bytes.
    pub fn stream_frame(stream: u32, offset: u32, bytes: u32) -> Vec<u8> {
        let mut frame = vec![0x0e];
        for number in [stream, offset, bytes] {
            frame.extend((0x8000_0000 | number).to_be_bytes());
        }
        frame.resize(frame.len() + bytes as usize, 0);
        frame
    }

    /// Sends one packet, and never repeats it.
    pub fn send(&mut self, mut frames: Vec<u8>) {
        self.number += 1;
        let number = self.number.to_be_bytes();
        let header = [&[0x43], &*self.raw.quic.destination_id(), &number].concat();

        let mut nonce = self.iv;
        xor(&mut nonce[8..], &number);
        let nonce = Nonce::assume_unique_for_key(nonce);
        self.key
            .seal_in_place_append_tag(nonce, Aad::from(&header), &mut frames)
            .unwrap();

        let mask = self.header_key.new_mask(&frames[..16]).unwrap();
        let mut packet = [&header[..], &frames].concat();
        packet[0] ^= mask[0] & 0x1f;
        xor(&mut packet[header.len() - number.len()..], &mask[1..]);
        let _ = self.raw.socket.send_to(&packet, self.raw.peer);
    }
}

fn xor(bytes: &mut [u8], mask: &[u8]) {
    for (byte, mask) in bytes.iter_mut().zip(mask) {
        *byte ^= mask;
    }
}

/// HKDF-Expand-Label of TLS 1.3, without a context.
fn expand(secret: &Prk, label: &str, bytes: usize) -> Vec<u8> {
    struct Length(usize);
    impl hkdf::KeyType for Length {
        fn len(&self) -> usize {
            self.0
        }
    }

    let label = format!("tls13 {label}");
    let info = [&[0, bytes as u8, label.len() as u8], label.as_bytes(), &[0]];
    let mut key = vec![0; bytes];
    let expanded = secret.expand(&info, Length(bytes)).unwrap();
    expanded.fill(&mut key).unwrap();
    key
}
