//! The fuzz targets for datagrams on the gossip port.

use nodosum::{
    BootId,
    unversioned::{
        membership::{Message, UserEvent},
        trust::{Header, Keyring, Opener, Sealer},
        wire::record::Record,
    },
};
use ring::rand::SystemRandom;

use super::names::{cluster, node};

const RECEIVER_BOOT: BootId = BootId([1; 16]);
const SENDER_BOOT: BootId = BootId([2; 16]);

/// Reads a datagram that arrives on the gossip port, without and with the right key.
pub(super) fn sealed(data: &[u8]) {
    let receiver = node(0);
    let mut ring = Keyring::new();
    ring.rotate(&SystemRandom::new()).unwrap();
    let mut opener = Opener::new(&cluster(), &receiver, RECEIVER_BOOT);

    // Without the key, nobody can create a datagram that decrypts.
    if let Ok(header) = Header::parse(data) {
        let opened = opener.open(&ring, &header, data, header.boot);
        assert!(opened.is_err(), "a forgery was opened");
    }

    let mut sealer = Sealer::new(&cluster(), &node(1), SENDER_BOOT);
    let sealed = sealer.seal(ring.send_key().unwrap(), (&receiver, RECEIVER_BOOT), data);
    let header = Header::parse(&sealed).unwrap();
    let opened = opener.open(&ring, &header, &sealed, SENDER_BOOT);
    assert_eq!(opened.as_deref().ok(), Some(data));

    let replayed = opener.open(&ring, &header, &sealed, SENDER_BOOT);
    assert!(replayed.is_err(), "a replay was opened");

    plaintext(data);
}

/// Decodes the content of a gossip datagram.
pub(super) fn plaintext(data: &[u8]) {
    let sender = node(1);
    let Ok(message) = Message::decode(&sender, data) else {
        return;
    };

    for signed in &message.events {
        if let Ok(event) = UserEvent::decode(&signed.payload) {
            assert_eq!(UserEvent::decode(&event.encode()), Ok(event));
        }
    }
    for signed in &message.records {
        if let Ok(record) = Record::decode(&signed.payload) {
            assert_eq!(Record::decode(&record.encode()), Ok(record));
        }
    }
    assert_eq!(Message::decode(&sender, &message.encode()), Ok(message));
}
