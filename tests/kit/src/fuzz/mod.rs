//! The fuzz targets. Each is a function that gets arbitrary bytes and panics if nodosum handles them wrongly.
//!
//! `./run fuzz` searches for inputs that cause a panic. It saves each input that reaches new code, and changes the
//! saved inputs to create further ones. Every `cargo test` also runs saved inputs, with `tests/simulation/fuzz.rs`.
//!
//! Some targets need numbers or choices instead of bytes. These targets get them from the bytes with [`Input`], so
//! every input is valid.

use std::{
    net::SocketAddr,
    sync::{Arc, LazyLock},
    time::{Duration, Instant, SystemTime},
};

use nodosum::{
    BootId, CloseCode, CloseReason, ClusterName, Identity, JoinToken, NodeId, Secret, Side,
    ca::CertificateAuthority,
    credentials::{Inputs, decide},
    transport::token,
    unversioned::{
        ConnectionId,
        cluster::{Action, Cluster, Event},
        head,
        membership::{
            self, Accusation, Body, Doubt, ForcedLeave, Message, Statement, SyncEntry, UserEvent,
            VerifiedEvent,
        },
        mesh,
        record::{Record, SignedRecord, VerifiedRecord},
        roster::Image,
        trust::{self, Applicant, Header, Keyring, Opener, Sealer},
    },
    wire::framing::{Decoder, FramingError, Preamble},
    wire::{
        self,
        control::{Control, Known, SyncFrame},
        enrollment,
    },
};
use ring::{digest, rand::SystemRandom};

mod state;

/// The name and the function of a fuzz target.
pub type Target = (&'static str, fn(&[u8]));

pub const TARGETS: [Target; 12] = [
    ("gossip_sealed", gossip_sealed),
    ("gossip", gossip),
    ("frames", frames),
    ("stream", stream),
    ("retry_token", retry_token),
    ("credentials", credentials),
    ("certificate_request", certificate_request),
    ("roster", roster),
    ("http_head", http_head),
    ("state", state::play),
    ("cores", cores),
    ("api", api),
];

/// Reads numbers and choices from the input. When the input is used up, all further values are zero.
struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn bytes(&mut self, length: usize) -> &'a [u8] {
        let (taken, rest) = self.0.split_at(length.min(self.0.len()));
        self.0 = rest;
        taken
    }

    fn byte(&mut self) -> u8 {
        self.bytes(1).first().copied().unwrap_or_default()
    }

    fn one_in(&mut self, chances: u8) -> bool {
        self.byte().is_multiple_of(chances)
    }

    fn index(&mut self, length: usize) -> usize {
        usize::from(self.byte()) % length
    }

    fn node(&mut self) -> NodeId {
        node(self.index(5))
    }

    /// Returns an incarnation, which is the version number of a member's record. Most of the returned numbers are
    /// small, as in a real cluster, and some are extreme.
    fn incarnation(&mut self) -> u64 {
        match self.byte() {
            255 => u64::MAX - u64::from(self.byte()),
            254 => 1 << (self.byte() % 64),
            near => u64::from(near % 8),
        }
    }
}

fn node(index: usize) -> NodeId {
    let names = ["n1", "n2", "n3", "n4", "n5"];
    NodeId::new(names[index]).unwrap()
}

fn cluster() -> ClusterName {
    ClusterName::new("fuzz").unwrap()
}

fn addr(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port.max(1)))
}

// ---- bytes of the network

/// Reads a datagram that arrives on the gossip port, without and with the right key.
pub fn gossip_sealed(data: &[u8]) {
    let (receiver, boot) = (node(0), BootId([1; 16]));
    let mut ring = Keyring::new();
    ring.rotate(&SystemRandom::new()).unwrap();
    let mut opener = Opener::new(&cluster(), &receiver, boot);
    if let Ok(header) = Header::parse(data) {
        // Without the key, nobody can create a datagram that decrypts.
        let opened = opener.open(&ring, &header, data, header.boot);
        assert!(opened.is_err(), "a forgery was opened");
    }
    let mut sealer = Sealer::new(&cluster(), &node(1), BootId([2; 16]));
    let key = ring.send_key().unwrap();
    let sealed = sealer.seal(key, (&receiver, boot), data);
    let header = Header::parse(&sealed).unwrap();
    let opened = opener.open(&ring, &header, &sealed, BootId([2; 16]));
    assert_eq!(opened.as_deref().ok(), Some(data));
    assert!(
        opener
            .open(&ring, &header, &sealed, BootId([2; 16]))
            .is_err(),
        "a repetition was opened"
    );
    gossip(data);
}

/// Decodes the content of a gossip datagram.
pub fn gossip(data: &[u8]) {
    let Ok(message) = Message::decode(&node(1), data) else {
        return;
    };
    for event in &message.events {
        if let Ok(event) = UserEvent::decode(&event.payload) {
            assert_eq!(UserEvent::decode(&event.encode()), Ok(event));
        }
    }
    for signed in &message.records {
        if let Ok(record) = Record::decode(&signed.payload) {
            assert_eq!(Record::decode(&record.encode()), Ok(record));
        }
    }
    let again = Message::decode(&node(1), &message.encode());
    assert_eq!(again, Ok(message));
}

/// Decodes the messages that nodes exchange on their connections, and lists of gossip keys.
pub fn frames(data: &[u8]) {
    if let Ok(Some(frame)) = Control::decode(data) {
        let _ = Control::decode(&frame.encode_to_vec()).unwrap();
    }
    if let Ok(frame) = SyncFrame::decode(data) {
        let _ = SyncFrame::decode(&frame.encode()).unwrap();
    }
    if let Ok(offer) = Keyring::decode(data) {
        let mut ring = Keyring::new();
        ring.merge(&offer);
        // Other nodes must be able to read the encoded keys.
        Keyring::decode(&ring.encode()).unwrap();
        assert!(!ring.merge(&offer).changed);
    }
}

/// Reads a secret and a join token: from text, and from a payload that has the right checksum.
pub fn credentials(data: &[u8]) {
    let redacted = trust::redact(&String::from_utf8_lossy(data));
    assert!(!redacted.contains("PRIVATE KEY-----"));

    for text in [
        data.to_vec(),
        armored("secret", data),
        armored("token", data),
    ] {
        for secret in Secret::parse_list(&text).unwrap_or_default() {
            let text = secret.expose();
            assert_eq!(text.parse::<Secret>().unwrap().expose(), text);
            assert_eq!(trust::redact(&text), "(secret)");
        }
        if let Ok(token) = JoinToken::from_bytes(&text) {
            let again: JoinToken = token.expose().parse().unwrap();
            assert_eq!(again.fingerprint(), token.fingerprint());
            assert_eq!(again.cas(), token.cas());

            let inputs = Inputs {
                token: Some(Ok(token)),
                ..Inputs::default()
            };
            let _ = decide(&inputs, SystemTime::now());
        }
    }
}

fn armored(kind: &str, body: &[u8]) -> Vec<u8> {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let mut text = format!("nodosum_{kind}_fuzz_").into_bytes();
    let sum = digest::digest(&digest::SHA256, &[&text, body].concat());

    for group in [body, &sum.as_ref()[..4]].concat().chunks(3) {
        let mut bytes = [0; 4];
        bytes[1..=group.len()].copy_from_slice(group);
        let bits = u32::from_be_bytes(bytes) as usize;
        text.extend((0..=group.len()).map(|at| DIGITS[(bits >> (18 - 6 * at)) & 63]));
    }
    text
}

/// Lets an issuer judge the input, and a valid request that the input has changed. Also takes the input as a reply,
/// and as a member's report of what it trusts.
pub fn certificate_request(data: &[u8]) {
    static ISSUER: LazyLock<(CertificateAuthority, Identity, Vec<u8>)> = LazyLock::new(|| {
        let day = Duration::from_secs(86_400);
        let authority = CertificateAuthority::new(&cluster(), 1_000 * day).unwrap();
        let identity = authority.identity(&node(0), 100 * day).unwrap();
        let request = identity.renewal_request().unwrap().to_bytes();
        (authority, identity, request)
    });
    let (authority, identity, valid) = &*ISSUER;

    if let Ok(reply) = enrollment::decode_reply(data) {
        let again = enrollment::decode_reply(&enrollment::encode_reply(reply.clone()));
        assert_eq!(again, Ok(reply.clone()));

        let applicant = Applicant::renew(identity).unwrap();
        let accepted = applicant.accept(reply, SystemTime::now());
        assert!(accepted.is_err(), "a forgery was accepted");
    }
    let _ = wire::trust::Question::from_bytes(data);
    if let Ok(report) = wire::trust::decode_report(data) {
        let again = wire::trust::decode_report(&wire::trust::encode_report(&report));
        assert_eq!(again, Ok(report));
    }
    trust::ids_of(data);
    assert!(authority.answer(data).is_err(), "a forgery was signed");

    let mut changed = valid.clone();
    for [high, low, flipped] in data.as_chunks().0.iter().take(4) {
        changed[usize::from(u16::from_be_bytes([*high, *low])) % valid.len()] ^= flipped;
    }
    match authority.answer(&changed) {
        Ok(grant) => assert_eq!(
            &trust::certified_names(&grant.chain[0]).unwrap().0,
            identity.node()
        ),
        Err(refusal) => assert!(changed != *valid, "{refusal}"),
    }
}

/// Decodes a stream as a whole and in small pieces. Both must give the same result.
pub fn stream(data: &[u8]) {
    const MAX_UNIT: usize = 4_096;
    type Units = (Option<Preamble>, Vec<Vec<u8>>, Option<FramingError>);
    let read = |pieces: &mut dyn Iterator<Item = &[u8]>| -> Units {
        let (mut decoder, mut preamble, mut units) = (Decoder::new(MAX_UNIT), None, Vec::new());
        for mut piece in pieces {
            if preamble.is_none() {
                match decoder.preamble(&mut piece) {
                    Ok(Some(read)) => preamble = Some(read),
                    Ok(None) => continue,
                    Err(error) => return (None, units, Some(error)),
                }
            }
            loop {
                match decoder.unit(&mut piece) {
                    Ok(Some(unit)) => {
                        assert!(unit.len() <= MAX_UNIT);
                        units.push(unit.into_owned());
                    }
                    Ok(None) => break,
                    Err(error) => return (preamble, units, Some(error)),
                }
            }
        }
        (preamble, units, None)
    };
    let Some((&cut, data)) = data.split_first() else {
        return;
    };
    let whole = read(&mut std::iter::once(data));
    let cut = read(&mut data.chunks(usize::from(cut).max(1)));
    assert_eq!(whole, cut);
}

/// Checks a token. A node gives out such tokens so that clients can prove their address.
pub fn retry_token(data: &[u8]) {
    static TOKENS: LazyLock<token::RetryTokens> =
        LazyLock::new(|| token::RetryTokens::new().unwrap());
    let age = Duration::from_secs(100);
    // No input may be a valid token for `addr(2)`. This check cannot use `addr(1)`: the fuzzer can find the tokens for
    // `addr(1)` in memory and use them as inputs.
    let id = [7; token::ID_BYTES];
    assert_eq!(TOKENS.open(addr(2), &id, data, age), None);
    let original = &data[..data.len().min(20)];
    let sealed = TOKENS.seal(addr(1), &id, original, age);
    assert_eq!(
        TOKENS.open(addr(1), &id, &sealed, age).as_deref(),
        Some(original)
    );
    let mut changed = sealed.clone();
    for (byte, change) in changed.iter_mut().zip(data) {
        *byte ^= change;
    }
    assert!(changed == sealed || TOKENS.open(addr(1), &id, &changed, age).is_none());
}

// ---- files and clients

/// Decodes the input as a file in which a node saves its members. Then adds a correct checksum to the input and decodes
/// it again. Without the checksum, the decoder would reject almost every input.
pub fn roster(data: &[u8]) {
    let summed = [data, digest::digest(&digest::SHA256, data).as_ref()].concat();
    for bytes in [data, &summed] {
        if let Ok(image) = Image::decode(bytes) {
            assert_eq!(Image::decode(&image.encode()), Ok(image));
        }
    }
}

/// Parses a request to the HTTP server. Without its last byte, the request must count as incomplete.
pub fn http_head(data: &[u8]) {
    let hosts = ["node.example".to_owned()];
    let parse = |bytes: &[u8]| head::parse(bytes, &hosts);
    if let Ok(Some((request, length))) = parse(data) {
        assert!(length <= data.len() && length <= head::MAX_HEAD_BYTES);
        assert!(request.path.starts_with('/') && !request.path.contains('?'));
        let _ = request.value("a");
        assert_eq!(parse(&data[..length]), Ok(Some((request, length))));
        assert_eq!(parse(&data[..length - 1]), Ok(None));
    }
}

// ---- the cores

struct World {
    now: Instant,
    core: Cluster,
    /// The connections that are being dialled. A connection that comes up moves to `up`. A connection that has ended is
    /// in neither list, because a real connection causes no events after its end.
    dialled: Vec<ConnectionId>,
    up: Vec<ConnectionId>,
}

fn verified(record: Record) -> Arc<VerifiedRecord> {
    let (payload, signature) = (record.encode(), vec![0; 8]);
    let signed = SignedRecord { payload, signature };
    Arc::new(VerifiedRecord {
        record,
        signed,
        certificate: Arc::default(),
    })
}

impl World {
    fn new() -> Self {
        let now = Instant::now();
        let me = Self::record(node(2), 1, [1; 16]);
        let (swim, mesh) = (membership::Config::local(), mesh::Config::default());
        let mut world = Self {
            now,
            core: Cluster::new(swim, mesh, verified(me), 7, now),
            dialled: Vec::new(),
            up: Vec::new(),
        };
        world.core.start(now, vec!["seed:1".to_owned()]);
        world
    }

    fn record(node: NodeId, incarnation: u64, boot: [u8; 16]) -> Record {
        let port = 1_000 + u16::from(node.as_str().as_bytes()[1]);
        Record {
            cluster: cluster(),
            node,
            incarnation,
            boot: BootId(boot),
            quic_addr: addr(port),
            gossip_addr: addr(port + 100),
            tags: [].into(),
            left: false,
            protocol: (1, 1),
            version: "1".to_owned(),
            certificate: [boot[0]; 32],
            apps: None,
            state_version: None,
        }
    }

    fn any_record(input: &mut Input<'_>) -> Arc<VerifiedRecord> {
        let node = input.node();
        let boot = [1 + input.byte() % 3; 16];
        let mut record = Self::record(node, input.incarnation(), boot);
        let change = input.byte();
        record.left = change & 7 == 1;
        if change & 24 == 8 {
            record.quic_addr = addr(u16::from(input.byte()));
            record.gossip_addr = record.quic_addr;
        }
        verified(record)
    }

    fn forced(input: &mut Input<'_>) -> ForcedLeave {
        ForcedLeave {
            node: input.node(),
            incarnation: input.incarnation(),
            issuer: input.node(),
            signature: vec![0; 8],
        }
    }

    fn message(input: &mut Input<'_>) -> Message {
        let (seq, target) = (u32::from(input.byte()), input.node());
        let body = match input.byte() % 5 {
            0 => Body::Ping { seq, target },
            1 => Body::PingReq { seq, target },
            2 => Body::Ack { seq },
            3 => Body::Nack { seq },
            _ => Body::Gossip,
        };
        let statements = (0..input.byte() % 4).map(|_| {
            let accusation = Accusation {
                node: input.node(),
                incarnation: input.incarnation(),
                accuser: input.node(),
            };
            match input.byte() % 3 {
                0 => Statement::Dead(accusation),
                1 => Statement::ForcedLeave(Self::forced(input)),
                _ => Statement::Suspect(accusation),
            }
        });
        Message {
            body,
            statements: statements.collect(),
            records: Vec::new(),
            events: Vec::new(),
            certificates: Vec::new(),
        }
    }

    fn event(input: &mut Input<'_>) -> VerifiedEvent {
        let event = UserEvent {
            origin: input.node(),
            boot: BootId([1 + input.byte() % 3; 16]),
            number: input.incarnation().max(1),
            lamport: input.incarnation(),
            name: "news".to_owned(),
            payload: vec![0; input.byte().into()],
            query: None,
        };
        let signed = membership::SignedEvent {
            payload: event.encode(),
            signature: vec![0; 8],
        };
        VerifiedEvent { event, signed }
    }

    fn step(&mut self, input: &mut Input<'_>) {
        let now = self.now;
        let chosen = match self.up.len() {
            0 => 0,
            count => input.index(count),
        };
        // Uses the id 0 if no connection is up. No connection has this id, so the node must ignore it.
        let connection = self.up.get(chosen).copied().unwrap_or(ConnectionId(0));
        let core = &mut self.core;
        match input.byte() % 19 {
            0..=2 => {
                self.now += Duration::from_millis(u64::from(input.byte()) * 20);
                self.core.handle_timeout(self.now);
            }
            3 | 4 => {
                let (from, message) = (input.node(), Self::message(input));
                let records = (0..input.byte() % 3).map(|_| Self::any_record(input));
                let records = records.collect();
                core.swim.handle_message(now, &from, message, records);
            }
            5 | 6 => {
                let (peer, boot) = (input.node(), BootId([1 + input.byte() % 3; 16]));
                let answers = !self.dialled.is_empty() && !input.one_in(4);
                let (side, connection) = match self.dialled.pop_if(|_| answers) {
                    Some(connection) => (Side::Dialed, connection),
                    None => (Side::Accepted, core.mesh.allocate()),
                };
                self.up.push(connection);
                core.handle_up(now, connection, &peer, boot, side, addr(9), true);
            }
            7 => {
                let reasons = [
                    CloseReason::Idle,
                    CloseReason::Refused,
                    CloseReason::Reset,
                    CloseReason::Peer(CloseCode::Shutdown),
                    CloseReason::Peer(CloseCode::SelfDial),
                    CloseReason::Local(CloseCode::Denied),
                ];
                let reason = &reasons[input.index(reasons.len())];
                let ended = if input.one_in(2) {
                    self.dialled.pop()
                } else {
                    (chosen < self.up.len()).then(|| self.up.swap_remove(chosen))
                };
                if let Some(connection) = ended {
                    core.handle_down(now, connection, reason);
                }
            }
            8 => core.mesh.handle_used(now, connection),
            9 => core.handle_answered(now, connection, now),
            10 => {
                let doubts = [
                    Doubt::Refused,
                    Doubt::Lost,
                    Doubt::Stalled,
                    Doubt::Unanswered,
                ];
                core.handle_doubted(now, connection, doubts[input.index(4)]);
            }
            11 => {
                let seq = u32::from(input.byte());
                let frame = match input.byte() % 5 {
                    0 => Control::LeaveAck(input.incarnation()),
                    1 => Control::Probe(seq),
                    2 => Control::ProbeAck(seq),
                    3 => Control::GivesWay(true),
                    _ => return core.handle_record(now, connection, Self::any_record(input)),
                };
                core.handle_frame(now, connection, frame);
            }
            12 | 13 => {
                let statuses = [
                    nodosum::MemberStatus::Alive,
                    nodosum::MemberStatus::Suspect,
                    nodosum::MemberStatus::Dead,
                    nodosum::MemberStatus::Left,
                ];
                let entries = (0..input.byte() % 5).map(|_| SyncEntry {
                    record: Self::any_record(input),
                    status: statuses[input.index(4)],
                    forced: input.one_in(4).then(|| Box::new(Self::forced(input))),
                });
                let entries: Vec<_> = entries.collect();
                let stream = input.one_in(2).then_some(4);
                if let Some(first) = entries.first().filter(|_| stream.is_none()) {
                    core.handle_omitted(std::slice::from_ref(&first.record.record.node));
                }
                core.handle_entries(now, connection, entries);
                let known = Known {
                    marks: (0..input.byte() % 3).map(u64::from).collect(),
                    is_asked_back: input.one_in(2),
                };
                match stream {
                    Some(stream) => core.handle_sync_request(now, connection, stream, known),
                    None => core.handle_sync_response(now, connection),
                }
            }
            14 => core.swim.handle_forced_leave(now, Self::forced(input)),
            15 => core.handle_user_event(now, Self::event(input)),
            16 => {
                let _ = core.swim.force_leave(&input.node());
            }
            17 => {
                let found = Ok(vec![addr(input.byte().into())]);
                core.mesh.handle_resolved(now, "seed:1", found);
            }
            _ => {
                let denied = 1 + input.byte() % 3;
                core.expel(now, 8, |certificate| certificate[0] == denied);
            }
        }
    }

    fn settle(&mut self, input: &mut Input<'_>) {
        self.core.pass_on(self.now);
        while let Some(transmit) = self.core.swim.poll_transmit() {
            let max = self.core.swim.config().max_payload_bytes;
            assert!(transmit.payload.len() <= max);
            Message::decode(&node(2), &transmit.payload).unwrap();
        }
        while let Some(action) = self.core.poll_action() {
            match action {
                Action::Sign(_) if input.byte() == 77 => {
                    self.core.swim.handle_sign_failed(self.now)
                }
                Action::Sign(record) => self.core.handle_signed(self.now, verified(record)),
                Action::SignForcedLeave(mut forced) => {
                    forced.signature = vec![0; 8];
                    self.core.swim.handle_forced_leave(self.now, forced);
                }
                Action::Mesh(mesh::Action::Dial { connection, .. }) => {
                    self.dialled.push(connection);
                }
                Action::Mesh(_)
                | Action::Tell { .. }
                | Action::SendSync { .. }
                | Action::Ping { .. }
                | Action::SaveRoster => {}
            }
            self.core.pass_on(self.now);
        }
        while let Some(event) = self.core.poll_event() {
            if let Event::Member(membership::Event::Dead { node: dead, .. }) = event {
                assert_ne!(dead, node(2), "this node is dead to itself");
            }
        }
    }
}

/// Gives arbitrary events in any order to a `Cluster`. This is the part of a node that decides about members and
/// connections.
pub fn cores(data: &[u8]) {
    let mut input = Input(data);
    let mut world = World::new();
    while !input.0.is_empty() {
        world.step(&mut input);
        world.settle(&mut input);
    }
    let me = world.core.swim.member(&node(2)).unwrap();
    assert_eq!(me.status, nodosum::MemberStatus::Alive);
    assert!(world.core.swim.members().count() <= 5);
}

// ---- the public face

/// Two nodes that all inputs share. Each input finds them as the previous one left them.
struct Pair {
    nodes: [nodosum::Node; 2],
    apps: [nodosum::App; 2],
}

impl Pair {
    fn start() -> Self {
        let day = Duration::from_secs(86_400);
        let authority = CertificateAuthority::new(&cluster(), day).unwrap();
        let builder = |index: usize| {
            let identity = authority.identity(&node(index), day).unwrap();
            nodosum::Node::builder(identity).profile(nodosum::Profile::Local)
        };
        let first = builder(0).start().unwrap();
        let seed = first.quic_addr().to_string();
        let nodes = [first, builder(1).seed(seed).start().unwrap()];
        for node in &nodes {
            let timeout = Duration::from_secs(60);
            node.wait_ready(nodosum::Ready::Peers(1), timeout).unwrap();
        }
        let apps = [0, 1].map(|index: usize| {
            let app = nodes[index].register("echo").unwrap();
            app.on_request(1, |request| Ok(request.payload.clone()))
                .unwrap();
            app
        });
        Self { nodes, apps }
    }
}

/// Calls the public functions in any order and with any arguments.
pub fn api(data: &[u8]) {
    static PAIR: LazyLock<Pair> = LazyLock::new(Pair::start);
    const SOON: Duration = Duration::from_millis(50);
    const TIMEOUT: Duration = Duration::from_secs(30);
    let mut input = Input(data);
    let mut streams = Vec::new();
    let mut registered = Vec::new();
    for _ in 0..16 {
        if input.0.is_empty() {
            break;
        }
        let here = input.index(2);
        let (node, app) = (&PAIR.nodes[here], &PAIR.apps[here]);
        let peer = PAIR.nodes[1 - here].id();
        let length = usize::from(input.byte());
        let text = String::from_utf8_lossy(input.bytes(length % 16)).into_owned();
        let payload = text.as_bytes().repeat(1 + length);
        match input.byte() % 14 {
            0 => {
                let answer = app.request(peer, payload.clone(), TIMEOUT);
                assert_eq!(answer, Ok(payload));
            }
            1 => app.send(peer, payload, TIMEOUT).unwrap(),
            2 => {
                let _ = app.send_datagram(peer, &payload);
            }
            3 => {
                let _ = node.emit_event(&text, payload);
            }
            4 => {
                let filter = nodosum::QueryFilter::default();
                drop(node.query(&text, payload, filter, SOON));
            }
            5 => {
                let _ = node.set_tags([(text.clone(), text)].into());
            }
            6 => registered.extend(node.register(&text)),
            7 => streams.extend(app.open_stream(peer, TIMEOUT)),
            8 => {
                use std::io::Write as _;
                for stream in &mut streams {
                    stream.set_write_timeout(Some(SOON));
                    let _ = stream.write(&payload);
                }
            }
            9 => {
                if let Some(stream) = streams.pop() {
                    match length % 3 {
                        0 => stream.finish(),
                        1 => stream.reset(length as u64),
                        _ => stream.stop(),
                    }
                }
            }
            10 => {
                let _ = node.edit_seeds(Vec::new(), vec![text]);
            }
            11 => {
                let print = [length as u8; 32];
                node.set_denied([nodosum::Fingerprint(print)]).unwrap();
            }
            12 => drop(app.request_async(peer, payload, SOON)),
            _ => {
                let (_, _) = (node.members(), node.stats());
                let _ = (node.status(), node.connections(), node.explain(peer));
            }
        }
        // Reads everything that arrived, because otherwise the senders would have to wait.
        for app in &PAIR.apps {
            while app.messages().try_recv().is_ok() {}
            while app.datagrams().try_recv().is_ok() {}
            while app.streams().try_recv().is_ok() {}
        }
    }
    let answer = PAIR.apps[0].request(PAIR.nodes[1].id(), "still there", TIMEOUT);
    assert_eq!(answer.as_deref(), Ok(&b"still there"[..]));
}
