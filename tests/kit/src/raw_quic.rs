//! A QUIC connection that does not follow nodosum's rules. It can use any certificate and send any
//! bytes at any time.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{SocketAddr, UdpSocket},
    time::{Duration, Instant},
};

use boring::{
    pkey::PKey,
    ssl::{SslContextBuilder, SslMethod, SslVerifyMode, SslVersion},
    x509::X509,
};
use nodosum::{
    BootId, ClusterName, NodeId,
    ca::Issued,
    wire::control::{Control, Hello},
    wire::framing::{self, Decoder, Preamble, StreamKind},
};

pub const ALPN: &[u8] = b"nodosum/1";

/// The id of the control stream, which the dialling node opens first.
pub const CONTROL: u64 = 0;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A certificate and its key, both in PEM format.
#[derive(Debug, Clone)]
pub struct Certificate {
    pub certificate_pem: String,
    pub key_pem: String,
}

impl From<Issued> for Certificate {
    fn from(issued: Issued) -> Self {
        Self {
            certificate_pem: issued.certificate_pem,
            key_pem: issued.key_pem,
        }
    }
}

/// Returns settings that accept every peer. `certificate` can be missing.
pub fn config(certificate: Option<&Certificate>, alpn: &[&[u8]]) -> quiche::Config {
    let mut tls = SslContextBuilder::new(SslMethod::tls()).unwrap();
    tls.set_min_proto_version(Some(SslVersion::TLS1_3)).unwrap();
    tls.set_verify_callback(SslVerifyMode::PEER, |_, _| true);
    if let Some(issued) = certificate {
        let leaf = X509::from_pem(issued.certificate_pem.as_bytes()).unwrap();
        let key = PKey::private_key_from_pem(issued.key_pem.as_bytes()).unwrap();
        tls.set_certificate(&leaf).unwrap();
        tls.set_private_key(&key).unwrap();
    }
    let mut config =
        quiche::Config::with_boring_ssl_ctx_builder(quiche::PROTOCOL_VERSION, tls).unwrap();
    if !alpn.is_empty() {
        config.set_application_protos(alpn).unwrap();
    }
    config.set_max_idle_timeout(30_000);
    config.set_initial_max_data(1 << 20);
    config.set_initial_max_stream_data_bidi_local(1 << 18);
    config.set_initial_max_stream_data_bidi_remote(1 << 18);
    config.set_initial_max_stream_data_uni(1 << 18);
    config.set_initial_max_streams_bidi(64);
    config.set_initial_max_streams_uni(64);
    config
}

/// Returns the introduction (HELLO) that an honest node with this name sends.
pub fn hello(node: &str, cluster: &ClusterName) -> Hello {
    Hello {
        cluster: cluster.clone(),
        node: NodeId::new(node).unwrap(),
        boot: BootId([0xb0; 16]),
        protocol: (1, 1),
        keyring_digest: Vec::new(),
    }
}

/// Returns the bytes that begin a stream.
pub fn preamble(kind: StreamKind, app: &str) -> Vec<u8> {
    let app = app.to_owned();
    Preamble { kind, app }.encode()
}

/// Adds the length in front of these bytes, as nodosum does on its streams.
pub fn unit(bytes: &[u8]) -> Vec<u8> {
    let mut framed = Vec::new();
    framing::encode_unit(&[], bytes, |frame| framed.extend(frame));
    framed
}

/// Encodes a message for the control stream.
pub fn control(frame: Control) -> Vec<u8> {
    unit(&frame.encode_to_vec())
}

/// Encodes a request.
pub fn request(id: u64, payload: &[u8]) -> Vec<u8> {
    let head = framing::request_head(id, 10_000);
    unit(&[&head, payload].concat())
}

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

pub struct Raw {
    pub quic: quiche::Connection,
    socket: UdpSocket,
    pub local: SocketAddr,
    peer: SocketAddr,
    /// Data that cannot be sent yet: the stream, the bytes, and whether the stream ends with them.
    waiting: Vec<(u64, Vec<u8>, bool)>,
    /// True if this end reads the data that arrives on streams.
    pub reads: bool,
    /// Everything that has arrived on each stream.
    pub received: BTreeMap<u64, Vec<u8>>,
}

impl Raw {
    /// Begins to dial. The first call of [`Raw::turn`] sends the first packet.
    pub fn dial(addr: SocketAddr, server_name: Option<&str>, config: &mut quiche::Config) -> Self {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let local = socket.local_addr().unwrap();
        let mut id = [7; 16];
        id[..2].copy_from_slice(&local.port().to_be_bytes());
        let id = quiche::ConnectionId::from_ref(&id);
        let quic = quiche::connect(server_name, &id, local, addr, config).unwrap();
        Self::new(quic, socket, addr)
    }

    fn new(quic: quiche::Connection, socket: UdpSocket, peer: SocketAddr) -> Self {
        Self {
            quic,
            local: socket.local_addr().unwrap(),
            socket,
            peer,
            waiting: Vec::new(),
            reads: true,
            received: BTreeMap::new(),
        }
    }

    /// Writes to a stream as soon as TLS allows it. If this end dialled, it can write before the
    /// other end has checked this end's certificate.
    pub fn push(&mut self, stream: u64, bytes: impl Into<Vec<u8>>) {
        self.waiting.push((stream, bytes.into(), false));
    }

    /// Writes the last bytes of a stream.
    pub fn push_fin(&mut self, stream: u64, bytes: impl Into<Vec<u8>>) {
        self.waiting.push((stream, bytes.into(), true));
    }

    /// Returns whether QUIC has accepted all data.
    pub fn is_written(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Sends what is ready, waits briefly for an answer, and reads it.
    pub fn turn(&mut self) {
        self.write();
        self.send();
        let wait = self
            .quic
            .timeout()
            .unwrap_or(Duration::from_millis(20))
            .clamp(Duration::from_millis(1), Duration::from_millis(20));
        self.socket.set_read_timeout(Some(wait)).unwrap();
        let mut datagram = [0; 2_048];
        loop {
            match self.socket.recv_from(&mut datagram) {
                Ok((length, from)) if from == self.peer => {
                    let info = quiche::RecvInfo {
                        from,
                        to: self.local,
                    };
                    let _ = self.quic.recv(&mut datagram[..length], info);
                    // Reads the other datagrams that have already arrived, but does not wait for
                    // more.
                    self.socket
                        .set_read_timeout(Some(Duration::from_micros(1)))
                        .unwrap();
                }
                Ok(_) => {}
                Err(error)
                    if matches!(
                        error.kind(),
                        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
                    ) =>
                {
                    break;
                }
                Err(_) => break,
            }
        }
        if self.quic.timeout() == Some(Duration::ZERO) {
            self.quic.on_timeout();
        }
        self.read();
        self.write();
        self.send();
    }

    fn write(&mut self) {
        if !self.quic.is_established() {
            return;
        }
        let mut blocked = BTreeSet::new();
        for (stream, mut bytes, fin) in std::mem::take(&mut self.waiting) {
            if !blocked.contains(&stream) {
                match self.quic.stream_send(stream, &bytes, fin) {
                    Ok(taken) if taken == bytes.len() => continue,
                    Ok(taken) => drop(bytes.drain(..taken)),
                    Err(quiche::Error::Done) => {}
                    // Drops data that QUIC cannot send, for example because the peer has stopped
                    // the stream. The tests do not need this data, because they only check how the
                    // peer ends the connection.
                    Err(_) => continue,
                }
                blocked.insert(stream);
            }
            self.waiting.push((stream, bytes, fin));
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
            self.turn();
        }
    }

    /// Waits until the node ends the connection. Returns how it did this.
    pub fn end(&mut self) -> End {
        self.until("the end of the connection", |raw| {
            raw.quic.peer_error().is_some() || raw.quic.is_closed()
        });
        match self.quic.peer_error() {
            Some(error) if error.is_app => End::Code(error.error_code),
            Some(error) => match u8::try_from(error.error_code.wrapping_sub(0x100)) {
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
            let header = quiche::Header::from_slice(&mut datagram[..length], 16);
            let is_initial = header.is_ok_and(|header| header.ty == quiche::Type::Initial);
            if !is_initial || !self.served.insert(from) {
                continue;
            }
            let mut id = [9; 16];
            id[..2].copy_from_slice(&from.port().to_be_bytes());
            let id = quiche::ConnectionId::from_ref(&id);
            let local = self.addr();
            let mut quic = quiche::accept(&id, None, local, from, &mut self.config).unwrap();
            let info = quiche::RecvInfo { from, to: local };
            let _ = quic.recv(&mut datagram[..length], info);
            return Raw::new(quic, self.socket.try_clone().unwrap(), from);
        }
    }
}
