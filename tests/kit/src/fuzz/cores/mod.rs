//! The fuzz target for `Cluster`, the part of a node that decides about members and connections.

mod arbitrary;

use std::{
    slice,
    time::{Duration, Instant},
};

use nodosum::{
    BootId, CloseCode, CloseReason, MemberStatus, NodeId, Side,
    unversioned::{
        ConnectionId,
        cluster::{Action, Cluster, Event},
        membership::{self, FailureSign, Message},
        mesh,
        wire::{
            control::{Control, Count, Handshake, Known},
            record::NodeRole,
        },
    },
};

use super::{
    input::Input,
    names::{NODES, addr, node},
};

const SEED: &str = "seed:1";

/// No connection has this id, so the node must ignore it.
const UNKNOWN_CONNECTION: ConnectionId = ConnectionId(0);

/// The stream on which a peer asks for a sync.
const SYNC_STREAM: u64 = 4;

/// The byte of the input that makes a signature fail.
const SIGNING_FAILS: u8 = 77;

const CLOSE_REASONS: [CloseReason; 6] = [
    CloseReason::Idle,
    CloseReason::Refused,
    CloseReason::Reset,
    CloseReason::Peer(CloseCode::Shutdown),
    CloseReason::Peer(CloseCode::SelfDial),
    CloseReason::Local(CloseCode::Denied),
];

const DOUBTS: [FailureSign; 4] = [
    FailureSign::Refused,
    FailureSign::Lost,
    FailureSign::Stalled,
    FailureSign::Unanswered,
];

/// Gives arbitrary events in any order to a `Cluster`.
pub(super) fn play(data: &[u8]) {
    let mut input = Input::new(data);
    let mut harness = Harness::new();
    while !input.is_empty() {
        harness.step(&mut input);
        harness.settle(&mut input);
    }

    let swim = &harness.core.swim;
    assert_eq!(
        swim.member(&harness.me).unwrap().status,
        MemberStatus::Alive
    );
    assert!(swim.members().count() <= NODES.len());
}

/// Takes the place of the reactor.
struct Harness {
    me: NodeId,
    now: Instant,
    core: Cluster,
    /// A connection that comes up moves from here to `up`. One that has closed is in neither list,
    /// because a real connection causes no events after that.
    dialing: Vec<ConnectionId>,
    up: Vec<ConnectionId>,
}

impl Harness {
    fn new() -> Self {
        let me = node(2);
        let now = Instant::now();
        let record = arbitrary::usual_record(me.clone(), 1, BootId([1; 16]));
        let mut core = Cluster::new(
            membership::Config::local(),
            mesh::Config::default(),
            arbitrary::verified(record),
            7,
            now,
        );
        core.start(now, vec![SEED.to_owned()]);

        Self {
            me,
            now,
            core,
            dialing: Vec::new(),
            up: Vec::new(),
        }
    }

    /// Gives the core one event.
    fn step(&mut self, input: &mut Input<'_>) {
        let now = self.now;
        let connection = if self.up.is_empty() {
            UNKNOWN_CONNECTION
        } else {
            input.choose(&self.up)
        };

        match input.byte() % 19 {
            0..=2 => self.advance_time(input),
            3 | 4 => self.receive_gossip(input),
            5 | 6 => self.connect(input),
            7 => self.close(input, connection),
            8 => self.core.mesh.handle_used(now, connection),
            9 => self.core.handle_answered(now, connection, now),
            10 => {
                let doubt = input.choose(&DOUBTS);
                self.core.handle_doubted(now, connection, doubt);
            }
            11 => self.receive_frame(input, connection),
            12 | 13 => self.receive_sync(input, connection),
            14 => {
                let leave = arbitrary::forced_leave(input);
                self.core.swim.handle_forced_leave(now, leave);
            }
            15 => {
                let event = arbitrary::user_event(input);
                self.core.handle_user_event(now, event);
            }
            16 => {
                let _ = self.core.swim.force_leave(&arbitrary::node(input));
            }
            17 => {
                let found = vec![addr(input.byte().into())];
                self.core.mesh.handle_resolved(now, SEED, Ok(found));
            }
            _ => self.deny_certificate(input),
        }
    }

    fn advance_time(&mut self, input: &mut Input<'_>) {
        self.now += Duration::from_millis(20) * u32::from(input.byte());
        self.core.handle_timeout(self.now);
    }

    fn receive_gossip(&mut self, input: &mut Input<'_>) {
        let from = arbitrary::node(input);
        let message = arbitrary::message(input);
        let records = arbitrary::list(input, 3, arbitrary::record);
        self.core
            .swim
            .handle_message(self.now, &from, message, records);
    }

    /// Completes the latest dial, or accepts a connection.
    fn connect(&mut self, input: &mut Input<'_>) {
        let peer = arbitrary::node(input);
        let boot = arbitrary::boot(input);
        let (side, connection) = if self.dialing.is_empty() || input.one_in(4) {
            (Side::Accepted, self.core.mesh.allocate())
        } else {
            (Side::Dialed, self.dialing.pop().unwrap())
        };

        self.up.push(connection);
        let handshake = Handshake {
            node: peer,
            boot,
            role: NodeRole::Member,
            side,
            addr: addr(9),
        };
        self.core.handle_up(self.now, connection, &handshake, true);
    }

    /// Fails the latest dial, or closes `connection`.
    fn close(&mut self, input: &mut Input<'_>, connection: ConnectionId) {
        let reason = input.choose(&CLOSE_REASONS);
        let closed = if input.one_in(2) {
            self.dialing.pop()
        } else {
            let index = self.up.iter().position(|up| *up == connection);
            index.map(|index| self.up.swap_remove(index))
        };

        if let Some(closed) = closed {
            self.core.handle_down(self.now, closed, &reason);
        }
    }

    fn receive_frame(&mut self, input: &mut Input<'_>, connection: ConnectionId) {
        let seq = u32::from(input.byte());
        let frame = match input.byte() % 7 {
            0 => Control::LeaveAck(arbitrary::counter(input)),
            1 => Control::Probe(seq),
            2 => Control::ProbeAck(seq),
            3 => Control::GivesWay(true),
            4 => Control::Unseated(arbitrary::node(input).to_string()),
            5 => Control::Seated(arbitrary::node(input).to_string()),
            _ => {
                let record = arbitrary::record(input);
                self.core.handle_record(self.now, connection, record);
                return;
            }
        };
        self.core.handle_frame(self.now, connection, frame);
    }

    /// Receives the request or the response of a sync.
    fn receive_sync(&mut self, input: &mut Input<'_>, connection: ConnectionId) {
        let entries = arbitrary::list(input, 5, arbitrary::sync_entry);
        let is_request = input.one_in(2);
        let known = Known {
            marks: (0..input.byte() % 3).map(u64::from).collect(),
            is_asked_back: input.one_in(2),
            seniority: input.one_in(2).then(|| arbitrary::counter(input)),
            is_joining: input.one_in(2),
        };

        if !is_request && let Some(first) = entries.first() {
            self.core
                .handle_omitted(slice::from_ref(&first.record.record.node));
        }
        self.core.handle_entries(self.now, connection, entries);

        if is_request {
            self.core
                .handle_sync_request(self.now, connection, SYNC_STREAM, known);
        } else {
            let count = Count {
                seniority: known.seniority,
                members: arbitrary::list(input, 5, arbitrary::node),
                has_majority: input.one_in(2),
            };
            self.core.handle_count(self.now, connection, &count);
            self.core.handle_sync_response(self.now, connection);
        }
        self.core.standing(self.now);
    }

    /// Denies the certificate that belongs to one boot id.
    fn deny_certificate(&mut self, input: &mut Input<'_>) {
        let denied = arbitrary::boot(input).0[0];
        self.core
            .expel(self.now, 8, |certificate| certificate[0] == denied);
    }

    /// Checks and executes all that the core has put out.
    fn settle(&mut self, input: &mut Input<'_>) {
        self.core.pass_on(self.now);

        while let Some(transmit) = self.core.swim.poll_transmit() {
            assert!(transmit.payload.len() <= self.core.swim.config().max_payload_bytes);
            Message::decode(&self.me, &transmit.payload).unwrap();
        }

        while let Some(action) = self.core.poll_action() {
            self.execute(input, action);
            self.core.pass_on(self.now);
        }

        while let Some(event) = self.core.poll_event() {
            if let Event::Member(membership::Event::Dead { node, .. }) = event {
                assert_ne!(node, self.me, "this node is dead to itself");
            }
        }
    }

    fn execute(&mut self, input: &mut Input<'_>, action: Action) {
        match action {
            Action::Sign(record) => {
                if input.byte() == SIGNING_FAILS {
                    self.core.swim.handle_sign_failed(self.now);
                } else {
                    self.core
                        .handle_signed(self.now, arbitrary::verified(record));
                }
            }
            Action::SignForcedLeave(mut leave) => {
                leave.signature = arbitrary::SIGNATURE.to_vec();
                self.core.swim.handle_forced_leave(self.now, leave);
            }
            Action::Mesh(mesh::Action::Dial { connection, .. }) => self.dialing.push(connection),
            Action::Mesh(_)
            | Action::Tell { .. }
            | Action::SendSync { .. }
            | Action::Ping { .. }
            | Action::SaveRoster => {}
        }
    }
}
