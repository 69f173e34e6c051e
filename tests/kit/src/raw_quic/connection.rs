//! Drives one QUIC connection on the thread of the test.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    net::{SocketAddr, UdpSocket},
    time::{Duration, Instant},
};

use nodosum::unversioned::wire::{control::Control, framing::Decoder};
use quiche::{ConnectionId, RecvInfo};

use super::CONTROL;
use crate::wait::TIMEOUT;

/// How long a cycle waits for its first datagram.
const MIN_WAIT: Duration = Duration::from_millis(1);
const MAX_WAIT: Duration = Duration::from_millis(20);

/// The shortest read timeout. A socket does not accept zero.
const NO_WAIT: Duration = Duration::from_micros(1);

const CONNECTION_ID_BYTES: usize = 16;

/// QUIC reports a TLS alert as this error code plus the number of the alert (RFC 9001, section
/// 4.8).
const CRYPTO_ERROR: u64 = 0x100;

/// How a node ended the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The node sent this TLS alert.
    Alert(u8),
    /// The node sent this error code of nodosum's own protocol.
    Code(u64),
    /// The node sent this error code of QUIC.
    Transport(u64),
    /// The node sent no error.
    Silent,
}

/// Data for a stream that QUIC has not accepted yet.
struct Unsent {
    stream: u64,
    bytes: Vec<u8>,
    fin: bool,
}

/// One end of a connection. It makes progress only during [`Raw::cycle`].
pub struct Raw {
    pub quic: quiche::Connection,
    pub(super) socket: UdpSocket,
    pub local: SocketAddr,
    pub(super) peer: SocketAddr,
    unsent: Vec<Unsent>,
    /// True if this end reads the data that arrives on streams.
    pub reads: bool,
    /// Everything that has arrived on each stream.
    pub received: BTreeMap<u64, Vec<u8>>,
}

impl Raw {
    /// Begins to dial. The first call of [`Raw::cycle`] sends the first packet.
    pub fn dial(addr: SocketAddr, server_name: Option<&str>, config: &mut quiche::Config) -> Self {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let local = socket.local_addr().unwrap();
        let id = connection_id(7, local);
        let quic = quiche::connect(server_name, &id, local, addr, config).unwrap();
        Self::new(quic, socket, addr)
    }

    fn new(quic: quiche::Connection, socket: UdpSocket, peer: SocketAddr) -> Self {
        Self {
            quic,
            local: socket.local_addr().unwrap(),
            socket,
            peer,
            unsent: Vec::new(),
            reads: true,
            received: BTreeMap::new(),
        }
    }

    /// Writes to a stream as soon as TLS allows it. If this end dialled, that is before the other
    /// end has checked its certificate.
    pub fn push(&mut self, stream: u64, bytes: impl Into<Vec<u8>>) {
        self.unsent.push(Unsent {
            stream,
            bytes: bytes.into(),
            fin: false,
        });
    }

    /// Writes the last bytes of a stream.
    pub fn push_fin(&mut self, stream: u64, bytes: impl Into<Vec<u8>>) {
        self.unsent.push(Unsent {
            stream,
            bytes: bytes.into(),
            fin: true,
        });
    }

    /// Returns whether QUIC has accepted all data.
    pub fn is_written(&self) -> bool {
        self.unsent.is_empty()
    }

    /// Sends what is ready, waits briefly for an answer, and reads it.
    pub fn cycle(&mut self) {
        self.write();
        self.send();

        self.receive();
        if self.quic.timeout() == Some(Duration::ZERO) {
            self.quic.on_timeout();
        }
        self.read();

        self.write();
        self.send();
    }

    /// Closes the connection as soon as the node has begun the handshake, and before TLS is done.
    /// Returns the datagram that says so.
    pub fn end_handshake(&mut self, is_app: bool, code: u64) -> Vec<u8> {
        self.socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        while self.quic.stats().recv == 0 {
            // The node may ask for a token first.
            self.send();
            let mut datagram = [0; 2_048];
            let length = self.socket.recv(&mut datagram).unwrap();
            self.handle(&mut datagram[..length]);
        }

        assert!(!self.quic.is_established());
        self.quic.close(is_app, code, b"").unwrap();
        let mut close = [0; 1_350];
        let (length, _) = self.quic.send(&mut close).unwrap();
        self.socket.send_to(&close[..length], self.peer).unwrap();
        close[..length].to_vec()
    }

    /// Waits for one datagram, and also takes those that have arrived with it.
    fn receive(&mut self) {
        let wait = self
            .quic
            .timeout()
            .unwrap_or(MAX_WAIT)
            .clamp(MIN_WAIT, MAX_WAIT);
        self.socket.set_read_timeout(Some(wait)).unwrap();

        let mut datagram = [0; 2_048];
        while let Ok((length, from)) = self.socket.recv_from(&mut datagram) {
            if from == self.peer {
                self.handle(&mut datagram[..length]);
                self.socket.set_read_timeout(Some(NO_WAIT)).unwrap();
            }
        }
    }

    fn handle(&mut self, datagram: &mut [u8]) {
        let info = RecvInfo {
            from: self.peer,
            to: self.local,
        };
        let _ = self.quic.recv(datagram, info);
    }

    fn write(&mut self) {
        if !self.quic.is_established() {
            return;
        }

        // Later data must not overtake what its stream had no room for.
        let mut blocked = BTreeSet::new();
        for mut data in mem::take(&mut self.unsent) {
            if blocked.contains(&data.stream) || !self.try_write(&mut data) {
                blocked.insert(data.stream);
                self.unsent.push(data);
            }
        }
    }

    /// Returns false if some of `data` must wait for room. Only that part remains in it.
    fn try_write(&mut self, data: &mut Unsent) -> bool {
        match self.quic.stream_send(data.stream, &data.bytes, data.fin) {
            Ok(written) => {
                data.bytes.drain(..written);
                data.bytes.is_empty()
            }
            Err(quiche::Error::Done) => false,
            // The peer has stopped the stream, for example. Tests then care only about how it
            // closes the connection.
            Err(_) => true,
        }
    }

    fn send(&mut self) {
        let mut datagram = [0; 1_350];
        while let Ok((length, info)) = self.quic.send(&mut datagram) {
            let _ = self.socket.send_to(&datagram[..length], info.to);
        }
    }

    fn read(&mut self) {
        if !self.reads {
            return;
        }

        let mut piece = [0; 4_096];
        for stream in self.quic.readable().collect::<BTreeSet<u64>>() {
            while let Ok((length, fin)) = self.quic.stream_recv(stream, &mut piece) {
                let bytes = self.received.entry(stream).or_default();
                bytes.extend_from_slice(&piece[..length]);
                if fin || length == 0 {
                    break;
                }
            }
        }
    }

    /// Sends and receives until `holds` returns `true`.
    pub fn until(&mut self, what: &str, mut holds: impl FnMut(&mut Self) -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        while !holds(self) {
            assert!(
                Instant::now() < deadline,
                "not in time: {what}; received {:?}, peer's error {:?}",
                self.received,
                self.quic.peer_error()
            );
            self.cycle();
        }
    }

    /// Waits until the node ends the connection. Returns how it did this.
    pub fn end(&mut self) -> End {
        self.until("the end of the connection", |raw| {
            raw.quic.peer_error().is_some() || raw.quic.is_closed()
        });

        match self.quic.peer_error() {
            Some(error) if error.is_app => End::Code(error.error_code),
            Some(error) => match u8::try_from(error.error_code.wrapping_sub(CRYPTO_ERROR)) {
                Ok(alert) => End::Alert(alert),
                Err(_) => End::Transport(error.error_code),
            },
            None => End::Silent,
        }
    }

    /// Returns the control messages that have arrived so far.
    pub fn control_frames(&self) -> Vec<Control> {
        let Some(bytes) = self.received.get(&CONTROL) else {
            return Vec::new();
        };
        let mut decoder = Decoder::new(1 << 16);
        let mut input = bytes.as_slice();

        // Only the end that dialled begins the control stream with a preamble.
        if self.quic.is_server() && decoder.preamble(&mut input).unwrap().is_none() {
            return Vec::new();
        }

        let mut frames = Vec::new();
        while let Some(unit) = decoder.unit(&mut input).unwrap() {
            frames.extend(Control::decode(&unit).unwrap());
        }
        frames
    }
}

/// A server that accepts one connection at a time.
pub struct RawServer {
    socket: UdpSocket,
    config: quiche::Config,
    served: BTreeSet<SocketAddr>,
}

impl RawServer {
    pub fn bind(config: quiche::Config) -> Self {
        Self {
            socket: UdpSocket::bind("127.0.0.1:0").unwrap(),
            config,
            served: BTreeSet::new(),
        }
    }

    pub fn addr(&self) -> SocketAddr {
        self.socket.local_addr().unwrap()
    }

    /// Waits for the next connection and reads its first datagram.
    pub fn accept(&mut self) -> Raw {
        self.socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut datagram = [0; 2_048];
        loop {
            let (length, from) = self
                .socket
                .recv_from(&mut datagram)
                .expect("nobody dialled");
            let header = quiche::Header::from_slice(&mut datagram[..length], CONNECTION_ID_BYTES);
            let is_initial = header.is_ok_and(|header| header.ty == quiche::Type::Initial);
            if !is_initial || !self.served.insert(from) {
                continue;
            }

            let id = connection_id(9, from);
            let quic = quiche::accept(&id, None, self.addr(), from, &mut self.config).unwrap();
            let mut raw = Raw::new(quic, self.socket.try_clone().unwrap(), from);
            raw.handle(&mut datagram[..length]);
            return raw;
        }
    }
}

/// Returns an id that differs from client to client. Each end uses another `filler`.
fn connection_id(filler: u8, client: SocketAddr) -> ConnectionId<'static> {
    let mut id = vec![filler; CONNECTION_ID_BYTES];
    id[..2].copy_from_slice(&client.port().to_be_bytes());
    ConnectionId::from_vec(id)
}
