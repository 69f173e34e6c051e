//! A peer with a guest certificate and code of its own. It checks nothing itself, so only the
//! member can refuse it. Each test also does something that is granted, in the same way.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime},
};

use kit::{
    nodes::{Lab, await_event, id},
    ports::free_addr,
    raw_quic::{ALPN, CONTROL, End, Raw, config, control, hello, preamble, request, unit},
    wait::TIMEOUT,
};
use nodosum::{
    CloseCode, EventKind, Identity, LeaseState, MemberInfo, MemberStatus, Node, QueryFilter, Ready,
    testing::eventually,
    unversioned::{
        lease::{self, Core, Now, Uptime},
        membership::{ForcedLeave, Query, UserEvent},
        transport::{Budgets, Config},
        trust::Keyring,
        wire::{
            control::{Apps, Control, Count, Entry, Join, Known, SyncFrame, View},
            framing::{Decoder, LEASES_APP, NOT_GRANTED, StreamKind},
            record::{Record, Signed},
            relay::{Header, Route, Verdict},
            state::{Fetch, Offer, StateFrame},
        },
    },
};
use prost::Message as _;
use ring::rand::SystemRandom;

use super::{guest_builder, in_contact};

/// It is lower than the members' names, so the guest chooses the connection.
const NAME: &str = "edge";

const RELAY: &str = "nodosum.relay";

struct Hostile {
    raw: Raw,
    identity: Identity,
    next_bidirectional: u64,
    next_unidirectional: u64,
    probes: u32,
    events: u64,
}

impl Hostile {
    /// Dials with the HELLO of a member.
    fn dial(lab: &Lab, name: &str, grants: &[&str], member: &Node) -> Self {
        let issued = lab.issue_guest(name, grants);
        let identity = lab.load(&issued);
        let mut config = config(Some(&issued.into()), &[ALPN]);
        config.enable_dgram(true, 8, 8);

        let mut raw = Raw::dial(member.quic_addr(), None, &mut config);
        raw.push(CONTROL, preamble(StreamKind::Control, ""));
        raw.push(
            CONTROL,
            control(Control::Hello(hello(name, lab.cluster()).into())),
        );
        raw.push(CONTROL, control(Control::Ready(true)));
        Self {
            raw,
            identity,
            next_bidirectional: CONTROL + 4,
            next_unidirectional: 2,
            probes: 0,
            events: 0,
        }
    }

    /// Returns once the member lists the guest.
    fn join(lab: &Lab, grants: &[&str], member: &Node) -> Self {
        let mut guest = Self::dial(lab, NAME, grants, member);
        guest.tell(Control::Use(true));
        guest.tell(Control::Record(guest.record(1, |_| ())));
        guest.raw.until("the guest is listed", |_| {
            listed(member, NAME).is_some_and(|it| it.connected)
        });
        guest
    }

    fn record(&self, incarnation: u64, change: impl FnOnce(&mut Record)) -> Signed {
        let addr = free_addr();
        let mut record = record_of(&self.identity, incarnation);
        (record.quic_addr, record.gossip_addr, record.guest) = (addr, addr, true);
        change(&mut record);
        self.identity.sign(record).unwrap().signed.clone()
    }

    /// Returns once the member's reactor has handled the frame.
    fn tell(&mut self, frame: Control) {
        self.raw.push(CONTROL, control(frame));
        self.await_reactor();
    }

    /// Waits until the member's reactor has handled all that this guest has sent.
    fn await_reactor(&mut self) {
        self.probes += 1;
        self.raw.push(CONTROL, control(Control::Probe(self.probes)));
        let answer = Control::ProbeAck(self.probes);
        self.raw.until("the answer to a probe", |raw| {
            raw.control_frames().contains(&answer)
        });
    }

    fn await_frame(&mut self, what: &str, is_wanted: impl Fn(&Control) -> bool) {
        self.raw
            .until(what, |raw| raw.control_frames().iter().any(&is_wanted));
    }

    /// Sends these frames as a request for a sync, and returns the response.
    fn sync(&mut self, frames: Vec<SyncFrame>) -> Vec<SyncFrame> {
        let stream = self.open_bidirectional(StreamKind::Sync, "");
        for frame in frames {
            self.raw.push(stream, unit(&frame.encode()));
        }
        self.raw.push_fin(stream, []);
        self.raw.until("the response to a sync", |raw| {
            raw.received.contains_key(&stream) && raw.quic.stream_finished(stream)
        });

        let units = units(&self.raw.received[&stream]).into_iter();
        units
            .map(|unit| SyncFrame::decode(&unit).unwrap())
            .collect()
    }

    fn open_bidirectional(&mut self, kind: StreamKind, app: &str) -> u64 {
        let stream = self.next_bidirectional;
        self.next_bidirectional += 4;
        self.raw.push(stream, preamble(kind, app));
        stream
    }

    fn open(&mut self, kind: StreamKind, app: &str, bytes: Vec<u8>) -> u64 {
        let stream = self.next_unidirectional;
        self.next_unidirectional += 4;
        self.raw.push(stream, [preamble(kind, app), bytes].concat());
        stream
    }

    /// Sends a request, and waits for a reply that contains `expected`.
    fn expect_reply(&mut self, app: &str, payload: &[u8], expected: &[u8]) {
        let bytes = request(self.next_unidirectional, payload);
        self.open(StreamKind::Requests, app, bytes);
        let start = preamble(StreamKind::Replies, app);
        self.raw.until(&format!("the reply of {app}"), |raw| {
            let mut streams = raw.received.values();
            streams.any(|bytes| bytes.starts_with(&start) && contains(bytes, expected))
        });
    }

    /// Sends a message, and returns whether the member has taken it.
    fn send(&mut self, app: &str, payload: &[u8]) -> bool {
        let stream = self.open(StreamKind::Messages, app, unit(payload));
        self.await_frame("the fate of a message", |frame| match frame {
            Control::MessageAck(ack) => ack.stream == stream,
            other => *other == Control::Refused(stream),
        });
        !self
            .raw
            .control_frames()
            .contains(&Control::Refused(stream))
    }

    fn event(&mut self, name: &str, is_query: bool) -> Control {
        self.events += 1;
        let query = Query {
            timeout: TIMEOUT,
            filter: QueryFilter::all(),
        };
        let event = UserEvent {
            origin: self.identity.node().clone(),
            boot: hello(NAME, self.identity.cluster()).boot,
            number: self.events,
            lamport: self.events,
            name: name.to_owned(),
            payload: Vec::new(),
            query: is_query.then_some(query),
        };
        let payload = event.encode();
        let signature = self.identity.sign_event(&payload).unwrap();
        Control::UserEvent(Signed { payload, signature })
    }

    fn events_heard(&self) -> Vec<UserEvent> {
        let mut events = Vec::new();
        for frame in self.raw.control_frames() {
            if let Control::UserEvent(signed) = frame {
                events.push(UserEvent::decode(&signed.payload).unwrap());
            }
        }
        events
    }

    /// Asks for a stream to a host, and returns the member's first byte.
    fn ask_relay(&mut self, host: &str, app: &str) -> Verdict {
        let stream = self.open_bidirectional(StreamKind::ByteStream, RELAY);
        self.raw.push(stream, header(&self.identity, host, app));
        self.raw.until("the member's verdict", |raw| {
            raw.received.get(&stream).is_some_and(|it| !it.is_empty())
        });
        Verdict::decode(self.raw.received[&stream][0])
    }

    fn has_received(&self, text: &str) -> bool {
        let mut streams = self.raw.received.values();
        streams.any(|bytes| contains(bytes, text.as_bytes()))
    }

    /// Sends the messages that the core of leases has for the voter `n1`.
    fn send_leases(&mut self, core: &mut Core) {
        while let Some((to, bytes)) = core.poll_transmit() {
            if to == id("n1") {
                assert!(self.send(LEASES_APP, &bytes));
            }
        }
    }

    /// Returns all messages about leases that have arrived.
    fn lease_answers(&self) -> Vec<Vec<u8>> {
        let start = preamble(StreamKind::Messages, LEASES_APP);
        let streams = self.raw.received.values();
        streams
            .filter_map(|bytes| bytes.strip_prefix(start.as_slice()))
            .flat_map(units)
            .collect()
    }
}

fn units(mut input: &[u8]) -> Vec<Vec<u8>> {
    let mut decoder = Decoder::new(1 << 16);
    let mut units = Vec::new();
    while let Some(unit) = decoder.unit(&mut input).unwrap() {
        units.push(unit.into_owned());
    }
    units
}

fn record_of(identity: &Identity, incarnation: u64) -> Record {
    Record {
        incarnation,
        ..kit::raw_quic::record(identity)
    }
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

fn listed(member: &Node, name: &str) -> Option<MemberInfo> {
    member.members().into_iter().find(|it| it.node == id(name))
}

fn refusals(member: &Node) -> u64 {
    member.status().refused.not_granted
}

fn entry(record: Signed, certificate: &[u8], status: MemberStatus) -> Entry {
    Entry {
        record,
        status,
        gone_for: Duration::ZERO,
        certificate: certificate.to_vec(),
        forced: None,
    }
}

fn entries(frames: Vec<SyncFrame>) -> BTreeMap<String, Entry> {
    let mut entries = BTreeMap::new();
    for frame in frames {
        if let SyncFrame::Entry(entry) = frame {
            let node = Record::decode(&entry.record.payload).unwrap().node;
            entries.insert(node.to_string(), entry);
        }
    }
    entries
}

#[test]
fn its_record_is_a_guests_and_has_only_granted_tags_and_applications() {
    let lab = Lab::new("record");
    let member = in_contact(lab.builder("n1"));
    let mut guest = Hostile::dial(&lab, NAME, &["tag:site=*", "serve:agent"], &member);
    guest.tell(Control::Use(true));

    let as_member = guest.record(1, |record| record.guest = false);
    guest.tell(Control::Record(as_member.clone()));
    let certificate = guest.identity.certificate_der().to_vec();
    let in_sync = entry(as_member, &certificate, MemberStatus::Alive);
    guest.sync(vec![SyncFrame::Entry(in_sync)]);
    assert_eq!(listed(&member, NAME), None);
    assert_eq!(refusals(&member), 2);

    let names = vec!["agent".to_owned(), "orders".to_owned()];
    guest.tell(Control::Record(guest.record(2, |record| {
        record.tags = ["site", "role"].map(|key| (key.into(), "a".into())).into();
        record.apps = Some(names.clone());
    })));
    let agent = ["agent".to_owned()];
    let info = listed(&member, NAME).unwrap();
    assert!(info.guest && info.tags.keys().eq(["site"]), "{info:?}");
    assert_eq!(info.apps(), Some(&agent[..]));

    let queries = None;
    guest.tell(Control::Apps(Apps { names, queries }));
    assert_eq!(listed(&member, NAME).unwrap().apps(), Some(&agent[..]));
    assert_eq!(refusals(&member), 4);
}

#[test]
fn a_guest_that_names_no_applications_is_no_replica() {
    let lab = Lab::new("silent");
    let member = in_contact(lab.builder("n1"));
    let _guest = Hostile::join(&lab, &[], &member);

    let orders = member.client("orders").unwrap();
    assert_eq!(orders.members(), []);
    assert_eq!(orders.broadcast(b"", TIMEOUT).failed, []);
}

#[test]
fn it_tells_nothing_about_other_nodes_and_forces_nobody_out() {
    let lab = Lab::new("others");
    let mut nodes = lab.start_as(&["n1", "n2", "n3"]);
    nodes.pop().unwrap().abort();
    let member = &nodes[0];
    eventually("n3 is dead", || {
        listed(member, "n3").unwrap().status == MemberStatus::Dead
    });
    let mut guest = Hostile::join(&lab, &["call:*", "emit:*", "state:*"], member);
    let mut known = entries(guest.sync(vec![SyncFrame::Known(Known::default())]));
    let incarnations = || ["n1", "n2"].map(|name| listed(member, name).unwrap().incarnation);
    let before = incarnations();

    let stranger = lab.identity("n9");
    let record = stranger
        .sign(record_of(&stranger, 1))
        .unwrap()
        .signed
        .clone();
    let certificate = stranger.certificate_der().to_vec();
    let mut frames = vec![entry(record.clone(), &certificate, MemberStatus::Alive)];
    guest.tell(Control::Join(Box::new(Join {
        record: record.clone(),
        certificate,
    })));
    guest.tell(Control::Record(record));
    guest.tell(Control::Unseated("n1".to_owned()));
    guest.tell(Control::View(Box::<View>::default()));

    let mut forced = known.remove("n3").unwrap();
    let statement = ForcedLeave {
        node: id("n3"),
        incarnation: Record::decode(&forced.record.payload).unwrap().incarnation,
        issuer: id(NAME),
        signature: Vec::new(),
    };
    let signature = guest.identity.sign_statement(&statement.signed_bytes());
    forced.forced = Some((id(NAME), signature.unwrap()));
    frames.push(forced);
    for name in ["n1", "n2"] {
        let status = MemberStatus::Dead;
        frames.push(Entry {
            status,
            ..known[name].clone()
        });
    }
    let mut invented = Record::decode(&known["n1"].record.payload).unwrap();
    invented.incarnation += 1_000;
    invented.certificate = [9; 32];
    let invented = Signed {
        payload: invented.encode(),
        signature: vec![0; 70],
    };
    frames.push(entry(invented, &[], MemberStatus::Alive));

    let mut frames: Vec<_> = frames.into_iter().map(SyncFrame::Entry).collect();
    frames.push(SyncFrame::Omitted(vec![id("n8")]));
    frames.push(SyncFrame::Count(Count {
        members: vec![id("n7")],
        ..Count::default()
    }));
    guest.sync(frames);
    guest.await_reactor();

    assert_eq!(listed(member, "n9"), None);
    assert_eq!(listed(member, "n3").unwrap().status, MemberStatus::Dead);
    assert_eq!(incarnations(), before);
    assert_eq!(
        member.status().refused.unproven_records,
        1,
        "only the invented one"
    );
    assert_eq!(refusals(member), 3);
}

#[test]
fn it_neither_gets_nor_plants_a_gossip_key() {
    let lab = Lab::new("keys");
    let member = in_contact(lab.builder("n1"));
    let mut guest = Hostile::join(&lab, &["call:*", "serve:*", "state:*"], &member);
    member.rotate_key().unwrap();
    let keys = || Vec::from_iter(member.keys().unwrap().keys.into_iter().map(|key| key.id));
    let before = keys();

    let mut planted = Keyring::new();
    for _ in 0..3 {
        planted.rotate(&SystemRandom::new()).unwrap();
    }
    guest.tell(Control::Keyring(planted.encode()));
    guest.tell(Control::KeysHeld(Vec::new()));
    let response = guest.sync(vec![SyncFrame::Keyring(planted.encode())]);

    assert!(keys().iter().all(|key| before.contains(key)));
    assert_eq!(refusals(&member), 2);
    assert!(
        !response
            .iter()
            .any(|it| matches!(it, SyncFrame::Keyring(_)))
    );
    assert!(entries(response).contains_key("n1"));
    guest.await_frame("a view", |frame| matches!(frame, Control::View(_)));
    for frame in guest.raw.control_frames() {
        assert!(!matches!(frame, Control::Keyring(_) | Control::KeysHeld(_)));
    }
}

#[test]
fn it_sends_and_gets_only_granted_events_and_queries_and_relays_none() {
    let lab = Lab::new("events");
    let member = in_contact(lab.builder("n1"));
    let (asked, questions) = crossbeam_channel::bounded(64);
    for name in ["payroll", "orders"] {
        let asked = asked.clone();
        let handler =
            move |query: &nodosum::Query| asked.send(query.name.clone()).ok().map(|()| vec![]);
        member.on_query(name, handler).unwrap();
    }
    member.emit_event("earlier", "").unwrap();
    let grants = ["emit:done", "call:orders", "hear:config", "serve:agent"];
    let mut other = Hostile::dial(&lab, "other", &["emit:*"], &member);
    other.tell(Control::Record(other.record(1, |_| ())));
    let mut guest = Hostile::join(&lab, &grants, &member);

    let events = member.events();
    guest.tell(other.event("done", false));
    for (name, is_query) in [
        ("deploy", false),
        ("orders", false),
        ("done", true),
        ("payroll", true),
        ("orders", true),
        ("done", false),
    ] {
        let event = guest.event(name, is_query);
        guest.tell(event);
    }
    let is_event = |kind: &EventKind| matches!(kind, EventKind::UserEvent { .. });
    let first = await_event(&events, "an event", is_event).pop().unwrap();
    let EventKind::UserEvent { name, from, .. } = &first.kind else {
        unreachable!()
    };
    assert_eq!((name.as_str(), from.as_str()), ("done", NAME));
    assert_eq!(questions.recv_timeout(TIMEOUT).unwrap(), "orders");
    assert_eq!(refusals(&member), 4);

    member.emit_event("salaries", "").unwrap();
    member.emit_event("agent", "").unwrap();
    member.emit_event("config", "").unwrap();
    let query = |name| member.query(name, "", QueryFilter::all(), TIMEOUT).unwrap();
    let _queries = [query("config"), query("agent")];
    // A sync also brings the recent events.
    guest.sync(vec![SyncFrame::Known(Known::default())]);
    guest.await_reactor();
    let heard = guest.events_heard().into_iter();
    let heard: BTreeSet<_> = heard.map(|it| (it.name, it.query.is_some())).collect();
    assert_eq!(
        heard,
        [("agent".into(), true), ("config".into(), false)].into()
    );
}

#[test]
fn it_reads_state_only_with_the_grant_and_never_offers_any() {
    for grants in [&[][..], &["state:*"]] {
        let lab = Lab::new("state");
        let member = in_contact(lab.builder("n1"));
        member.state().set("db", "a secret").unwrap();
        member.state().wait_replicated(TIMEOUT).unwrap();
        let mut guest = Hostile::join(&lab, grants, &member);
        let boot = listed(&member, "n1").unwrap().boot.0.to_vec();

        let offer = Offer {
            node: NAME.to_owned(),
            boot: hello(NAME, lab.cluster()).boot.0.to_vec(),
            version: 9,
            bytes: 9,
            keys: 1,
        };
        let fetch = Fetch {
            node: "n1".to_owned(),
            boot,
            base: 0,
        };
        guest.tell(Control::State(Box::new(StateFrame {
            offers: vec![offer],
            fetches: vec![fetch],
            ..StateFrame::default()
        })));
        if !grants.is_empty() {
            guest.raw.until("the state", |raw| {
                contains(&raw.received[&CONTROL], b"a secret")
            });
        }
        guest.await_reactor();

        for frame in guest.raw.control_frames() {
            if let Control::State(frame) = frame {
                assert!(!grants.is_empty() && frame.fetches.is_empty(), "{frame:?}");
            }
        }
        assert_eq!(refusals(&member), u64::from(grants.is_empty()));
        assert_eq!(member.state().incomplete(), None);
    }
}

#[test]
fn its_messages_requests_streams_and_datagrams_reach_only_granted_applications() {
    let lab = Lab::new("calls");
    let member = in_contact(lab.builder("n1"));
    let [payroll, orders] = ["payroll", "orders"].map(|name| member.register(name).unwrap());
    for app in [&payroll, &orders] {
        app.on_request(1, |_| Ok(b"has run".to_vec())).unwrap();
    }
    let mut guest = Hostile::join(&lab, &["call:orders", "serve:payroll"], &member);

    for (app, reply) in [("payroll", NOT_GRANTED), ("orders", b"has run")] {
        guest.expect_reply(app, b"", reply);
        assert_eq!(guest.send(app, b""), app == "orders");
        let datagram = [&[app.len() as u8], app.as_bytes()].concat();
        guest.raw.quic.dgram_send(&datagram).unwrap();
        guest.open_bidirectional(StreamKind::ByteStream, app);
    }
    guest.raw.until("all has arrived", |_| {
        refusals(&member) == 4 && !orders.streams().is_empty() && !orders.datagrams().is_empty()
    });
    assert!(payroll.messages().is_empty());
    assert!(payroll.streams().is_empty() && payroll.datagrams().is_empty());
}

#[test]
fn no_grant_opens_the_applications_of_the_library() {
    let lab = Lab::new("internal");
    let member = in_contact(lab.builder("n1").issuer(&lab.authority));
    let mut guest = Hostile::join(&lab, &["call:*", "call:nodosum.trust"], &member);

    for app in ["nodosum.trust", "nodosum.rtts", "nodosum.receipts"] {
        guest.expect_reply(app, b"", NOT_GRANTED);
    }
    assert_eq!(refusals(&member), 3);

    // A renewal needs no grant. It reaches the issuer, which judges it.
    let renewal = guest.identity.renewal_request().unwrap().to_bytes();
    guest.expect_reply("nodosum.certificates", &renewal, b"hand_made_guest");
}

/// The answer to a query.
#[derive(Clone, PartialEq, prost::Message)]
struct Answer {
    #[prost(bytes = "vec", tag = "1")]
    boot: Vec<u8>,
    #[prost(uint64, tag = "2")]
    number: u64,
    #[prost(bytes = "vec", tag = "3")]
    answer: Vec<u8>,
}

#[test]
fn it_answers_only_a_query_that_has_asked_it() {
    let lab = Lab::new("answers");
    let member = in_contact(lab.builder("n1"));
    let mut guest = Hostile::join(&lab, &["serve:agent"], &member);
    let boot = listed(&member, "n1").unwrap().boot.0.to_vec();
    let answer = |number| {
        let (boot, answer) = (boot.clone(), b"mine".to_vec());
        Answer {
            boot,
            number,
            answer,
        }
        .encode_to_vec()
    };
    let query = |name, filter| member.query(name, "", filter, TIMEOUT).unwrap();

    let not_granted = query("orders", QueryFilter::all());
    let not_named = query("agent", QueryFilter::all().node(id("n1")));
    let named = query("agent", QueryFilter::all().node(id(NAME)));
    let answers = (1..=3).flat_map(|number| request(number, &answer(number)));
    guest.open(StreamKind::Requests, "nodosum.query", answers.collect());
    guest.raw.until("the last answer is taken", |_| {
        named.report().answered == [id(NAME)]
    });

    assert_eq!(not_granted.count() + not_named.count(), 0);
}

#[test]
fn it_takes_and_watches_only_granted_leases_and_its_list_of_voters_blocks_none() {
    let lab = Lab::new("leases");
    let lease_time = Duration::from_secs(4);
    let member = in_contact(lab.builder("n1").voters(["n1"]).lease_time(lease_time));
    let _held = member.lease("payroll", 2 * TIMEOUT).unwrap();
    let mut guest = Hostile::join(&lab, &["lease:ci/*"], &member);
    #[expect(clippy::disallowed_methods, reason = "the members read this clock too")]
    let now = Now {
        uptime: Uptime::from_micros(1_000_000),
        wall: SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap(),
    };
    let core = |voters: &[&str]| {
        let config = lease::Config {
            node: id(NAME),
            voters: voters.iter().map(|name| id(name)).collect(),
            lease_time,
            process: 1,
        };
        Core::new(now, config)
    };

    let mut own = core(&["n1"]);
    let refused = own.claim(now, "leader");
    own.watch(now, "payroll");
    own.begin_listing(now);
    let granted = own.claim(now, "ci/a");
    let mut handled = 0;
    eventually("the guest holds a lease", || {
        guest.send_leases(&mut own);
        guest.raw.cycle();
        for answer in &guest.lease_answers()[handled..] {
            own.handle_message(now, member.id(), answer);
            handled += 1;
        }
        own.held_until(granted).is_some()
    });
    assert_eq!(own.held_until(refused), None);
    assert!(refusals(&member) >= 3);

    // It poses as one of other voters.
    let mut rival = core(&["n1", NAME, "x"]);
    rival.compare_voters(member.id());
    rival.claim(now, "ci/b");
    rival.handle_timeout(now);
    guest.send_leases(&mut rival);
    guest.await_reactor();

    assert_eq!(member.lease_state("leader", TIMEOUT), Ok(LeaseState::Free));
    member
        .lease("leader", TIMEOUT)
        .unwrap()
        .release(TIMEOUT)
        .unwrap();
    assert_eq!(member.list_leases(TIMEOUT).unwrap().warnings, []);
    assert!(!guest.has_received("payroll"));
}

#[test]
fn it_cannot_have_the_name_of_a_voter_or_of_a_member_that_has_not_left() {
    let lab = Lab::new("names");
    let member = in_contact(lab.builder("n1").voters(["n1", "v2", "v3"]));
    let start = |name| in_contact(lab.builder(name).seed(member.quic_addr().to_string()));
    let (_alive, dead) = (start("alive"), start("dead"));
    member.wait_ready(Ready::Members(3), TIMEOUT).unwrap();
    dead.abort();
    eventually("one is dead", || {
        listed(&member, "dead").unwrap().status == MemberStatus::Dead
    });

    for name in ["alive", "dead", "v2"] {
        let end = Hostile::dial(&lab, name, &[], &member).raw.end();
        assert_eq!(
            end,
            End::Code(CloseCode::NAME_OF_MEMBER.to_wire()),
            "{name}"
        );
    }
    assert_eq!(refusals(&member), 3);

    member.force_leave(&id("dead")).unwrap();
    let mut heir = Hostile::dial(&lab, "dead", &[], &member);
    heir.tell(Control::Record(heir.record(1, |_| ())));
    assert!(listed(&member, "dead").unwrap().guest);
}

#[test]
fn its_connection_counts_as_a_guests_from_the_handshake() {
    let lab = Lab::new("places");
    let member = in_contact(lab.builder("n1").max_guests(1));
    let mut first = Hostile::dial(&lab, NAME, &[], &member);
    first.tell(Control::Use(true));

    let end = Hostile::dial(&lab, "second", &[], &member).raw.end();
    assert_eq!(end, End::Code(CloseCode::TOO_MANY_GUESTS.to_wire()));
}

#[test]
fn the_mark_of_an_issuer_means_nothing_in_its_certificate() {
    let lab = Lab::new("issuer");
    let (certificate, key) = kit::certificates::issue(&lab.authority, NAME, |params| {
        params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
        let organization = rcgen::DnType::OrganizationName;
        params
            .distinguished_name
            .push(organization, "nodosum issuer");
    });
    let ca = lab.authority.certificate_pem();
    let identity = Identity::from_pem(certificate.as_bytes(), key.as_bytes(), ca.as_bytes());
    let identity = identity.unwrap();
    assert!(nodosum::unversioned::trust::is_issuer(
        identity.certificate_der()
    ));

    let member = in_contact(lab.builder("n1"));
    let _guest = in_contact(Node::builder(identity).seed(member.quic_addr().to_string()));
    assert!(listed(&member, NAME).is_some());
    assert_eq!(member.status().certificate.issuers, []);
}

#[test]
fn unfinished_messages_count_towards_the_limit_of_memory() {
    let lab = Lab::new("unfinished");
    // Guests may hold 4 MiB.
    let config = Config {
        budgets: Budgets::new(Some(8 << 20)),
        ..Config::default()
    };
    let member = in_contact(lab.builder("n1").transport(config));
    let _upload = member.register("upload").unwrap();
    let mut guest = Hostile::join(&lab, &["call:upload"], &member);

    for _ in 0..20 {
        let mut bytes = unit(&[0; 400 << 10]);
        bytes.pop();
        guest.open(StreamKind::Messages, "upload", bytes);
    }
    assert_eq!(
        guest.raw.end(),
        End::Code(CloseCode::HOLDS_TOO_MUCH.to_wire())
    );
    assert_eq!(member.status().refused.guest_floods, 1);
}

#[test]
fn the_streams_of_a_flood_fail_and_leave_their_room_to_the_next_guest() {
    const STREAM_BYTES: usize = 400 << 10;
    let lab = Lab::new("freed");
    // Guests may hold 4 MiB.
    let budgets = Budgets::new(Some(8 << 20));
    let config = Config {
        budgets: budgets.clone(),
        ..Config::default()
    };
    let member = in_contact(lab.builder("n1").transport(config));
    let upload = member.register("upload").unwrap();
    let send = |streams| {
        let mut guest = Hostile::join(&lab, &["call:upload"], &member);
        for _ in 0..streams {
            let stream = guest.open_bidirectional(StreamKind::ByteStream, "upload");
            guest.raw.push(stream, vec![0; STREAM_BYTES]);
        }
        guest
    };

    let end = send(20).raw.end();
    assert_eq!(end, End::Code(CloseCode::HOLDS_TOO_MUCH.to_wire()));
    let cut_off = upload.streams().recv_timeout(TIMEOUT).unwrap();
    eventually("the flood is forgotten", || listed(&member, NAME).is_none());

    let mut next = send(8);
    next.raw.until("most has arrived", |_| {
        budgets.unread.used() > 6 * STREAM_BYTES
    });
    next.tell(Control::Use(true));
    assert_eq!(member.status().refused.guest_floods, 1);
    assert!(std::io::Read::read(&mut &cut_off, &mut [0]).is_err());
}

#[test]
fn streams_without_any_byte_count_towards_the_limit_of_memory() {
    let lab = Lab::new("empty");
    let config = Config {
        budgets: Budgets::new(Some(8 << 20)),
        ..Config::default()
    };
    let member = in_contact(lab.builder("n1").transport(config));
    let mut guest = Hostile::join(&lab, &[], &member);

    for stream in (1..=6_000).map(|number| CONTROL + 4 * number) {
        guest.raw.quic.stream_priority(stream, 0, false).unwrap();
        let read = quiche::Shutdown::Read;
        guest.raw.quic.stream_shutdown(stream, read, 0).unwrap();
    }
    assert_eq!(
        guest.raw.end(),
        End::Code(CloseCode::HOLDS_TOO_MUCH.to_wire())
    );
}

/// Returns the beginning of a stream of [`NAME`] through `n1`, with a warrant of `signer`.
fn header(signer: &Identity, host: &str, app: &str) -> Vec<u8> {
    let route = Route {
        caller: id(NAME),
        relay: id("n1"),
        host: id(host),
        app: app.to_owned(),
    };
    let header = Header {
        warrant: signer.sign_warrant(&route).unwrap(),
        guest: route.host,
        app: route.app,
    };
    header.encode()
}

#[test]
fn a_host_refuses_a_stream_for_whose_caller_it_has_only_the_word_of_a_member() {
    let lab = Lab::new("warrant");
    let member = in_contact(lab.builder("n1"));
    let host = in_contact(guest_builder(&lab, "host-1", &["serve:*"], &member));
    let ssh = host.register("ssh").unwrap();
    let client = member.client("ssh").unwrap();
    client.wait_for_members(1, TIMEOUT).unwrap();
    let mut guest = Hostile::join(&lab, &["reach:*", "call:ssh"], &member);

    // The member passes a warrant on unread, so the host gets what a hostile member could make.
    let stream = guest.open_bidirectional(StreamKind::ByteStream, RELAY);
    let of_member = header(&lab.identity("n1"), "host-1", "ssh");
    guest.raw.push(stream, of_member);
    guest.await_frame("the refusal", |frame| {
        matches!(frame, Control::Done(done) if done.stream == stream && done.refused().is_some())
    });
    assert!(ssh.streams().is_empty());

    assert_eq!(guest.ask_relay("host-1", "ssh"), Verdict::Opened);
    let stream = ssh.streams().recv_timeout(TIMEOUT).unwrap();
    assert_eq!(stream.peer(), &id(NAME));
}

#[test]
fn it_gets_a_relayed_stream_only_with_all_three_grants_and_under_its_own_name() {
    let lab = Lab::new("relay");
    let member = in_contact(lab.builder("n1"));
    let hosts = [
        ("host-1", "serve:*"),
        ("host-2", "serve:logs"),
        ("vault", "serve:*"),
    ]
    .map(|(name, grant)| in_contact(guest_builder(&lab, name, &[grant], &member)));
    let apps = [(0, "ssh"), (0, "logs"), (1, "logs"), (2, "ssh")]
        .map(|(host, app)| hosts[host].register(app).unwrap());
    let of_member = member.register("ssh").unwrap();
    member
        .client("ssh")
        .unwrap()
        .wait_for_members(3, TIMEOUT)
        .unwrap();
    let grants = ["reach:host-*", "reach:n1", "call:ssh", "call:nodosum.*"];
    let mut guest = Hostile::join(&lab, &grants, &member);

    assert_eq!(guest.ask_relay("vault", "ssh"), Verdict::NoReach);
    assert_eq!(guest.ask_relay("nobody", "ssh"), Verdict::NoReach);
    assert_eq!(guest.ask_relay("host-1", "logs"), Verdict::NoCall);
    assert_eq!(guest.ask_relay("host-2", "ssh"), Verdict::NoServe);
    assert_eq!(guest.ask_relay("n1", "ssh"), Verdict::NotConnected);
    assert_eq!(refusals(&member), 3);

    // The host must not read the second header, which names another caller.
    let forged = header(&guest.identity, "ops-laptop", "ssh");
    for app in [RELAY, "ssh"] {
        let stream = guest.open_bidirectional(StreamKind::ByteStream, RELAY);
        let header = header(&guest.identity, "host-1", app);
        guest.raw.push(stream, [header, forged.clone()].concat());
        guest.raw.until("the member has decided", |raw| {
            raw.received.contains_key(&stream)
        });
    }
    guest.await_frame(
        "the host refuses the relay's own name",
        |frame| matches!(frame, Control::Done(done) if done.refused().is_some()),
    );
    let stream = apps[0].streams().recv_timeout(TIMEOUT).unwrap();
    assert_eq!(
        (stream.peer(), stream.relay()),
        (&id(NAME), Some(member.id()))
    );
    assert!(
        apps.iter()
            .chain([&of_member])
            .all(|app| app.streams().is_empty())
    );

    guest.expect_reply(RELAY, b"", b"host-2");
    assert!(!guest.has_received("vault"));
}

#[test]
fn without_any_reach_it_gets_nothing_of_the_relay() {
    let lab = Lab::new("no-reach");
    let member = in_contact(lab.builder("n1"));
    let host = in_contact(guest_builder(&lab, "host-1", &["serve:*"], &member));
    let ssh = host.register("ssh").unwrap();
    let mut guest = Hostile::join(&lab, &["call:*", "serve:*"], &member);

    let stream = guest.open_bidirectional(StreamKind::ByteStream, RELAY);
    let header = header(&guest.identity, "host-1", "ssh");
    guest.raw.push(stream, header);
    guest.await_frame("the refusal", |frame| {
        matches!(frame, Control::Done(done) if done.stream == stream && done.refused().is_some())
    });
    guest.expect_reply(RELAY, b"", NOT_GRANTED);

    assert_eq!(refusals(&member), 2);
    assert!(ssh.streams().is_empty() && !guest.has_received("host-1"));
}
