//! Tests the mesh of a node named `m`. Most peers are `a` (a lower id) or `z` (a higher id). The
//! order matters, because the node with the lower id chooses the connection.

use super::{
    choice::{MAX_DRAINING, MAX_LINKS},
    dialling::SOON,
    peers::{HINT_DIALS, PeerKind},
    *,
};
use crate::observe::rows::SeedInfo;
use crate::wire::record::NodeRole;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// The close reasons when this node (`FULL_HERE`) or the peer (`FULL_THERE`) has too many
/// connections.
const FULL_HERE: CloseReason = CloseReason::Local(CloseCode::Duplicate);
const FULL_THERE: CloseReason = CloseReason::Peer(CloseCode::Duplicate);

fn handshake(name: &str, life: u8, side: Side, addr: SocketAddr) -> Handshake {
    Handshake {
        node: id(name),
        boot: boot(life),
        role: NodeRole::Member,
        side,
        addr,
    }
}

struct Story {
    mesh: Mesh,
    missed: BTreeSet<NodeId>,
    now: Instant,
}

#[expect(
    clippy::disallowed_methods,
    reason = "a story needs some instant to start from"
)]
fn epoch() -> Instant {
    Instant::now()
}

fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn addr(port: u16) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], port))
}

fn boot(life: u8) -> BootId {
    BootId([life; 16])
}

fn home(name: &str) -> SocketAddr {
    addr(u16::from(name.as_bytes()[0]))
}

impl Story {
    fn new() -> Self {
        Self::with(Config::default())
    }

    fn with(config: Config) -> Self {
        let now = epoch();
        Self {
            mesh: Mesh::new(config, id("m"), home("m"), boot(0), 1, now),
            missed: BTreeSet::new(),
            now,
        }
    }

    fn member(&mut self, name: &str, life: u8) {
        self.mesh
            .member_up(self.now, &id(name), home(name), boot(life));
    }

    fn gone(&mut self, name: &str, has_left: bool) {
        self.mesh.member_gone(self.now, &id(name), has_left);
    }

    fn remember(&mut self, name: &str, addr: SocketAddr, gone_for: Duration) {
        self.mesh
            .member_remembered(self.now, &id(name), addr, gone_for);
    }

    fn up(&mut self, connection: ConnectionId, name: &str, life: u8, side: Side) {
        let at = if side == Side::Dialed {
            home(name)
        } else {
            addr(50_000)
        };
        self.mesh
            .handle_up(self.now, connection, &handshake(name, life, side, at));
    }

    fn accept(&mut self, name: &str, life: u8) -> ConnectionId {
        let connection = self.mesh.allocate();
        self.up(connection, name, life, Side::Accepted);
        connection
    }

    fn down(&mut self, connection: ConnectionId, reason: CloseReason) {
        self.mesh.handle_down(self.now, connection, &reason);
    }

    fn used(&mut self, connection: ConnectionId) {
        self.mesh.handle_used(self.now, connection);
    }

    /// Lets `duration` pass, and handles each timer when it is due.
    fn pass(&mut self, duration: Duration) {
        let end = self.now + duration;
        let mut turns = 0;
        while let Some(at) = self.mesh.poll_timeout(&self.missed).filter(|at| *at <= end) {
            turns += 1;
            assert!(turns < 10_000, "a busy loop");
            self.now = self.now.max(at);
            self.mesh.handle_timeout(self.now, &self.missed);
        }
        self.now = end;
    }

    fn actions(&mut self) -> Vec<Action> {
        std::iter::from_fn(|| self.mesh.poll_action()).collect()
    }

    fn events(&mut self) -> Vec<Event> {
        std::iter::from_fn(|| self.mesh.poll_event()).collect()
    }

    fn dials(&mut self) -> Vec<(ConnectionId, SocketAddr)> {
        self.actions()
            .into_iter()
            .filter_map(|action| match action {
                Action::Dial {
                    connection, addr, ..
                } => Some((connection, addr)),
                Action::Resolve { .. }
                | Action::Use { .. }
                | Action::Drain { .. }
                | Action::MakeRoom
                | Action::Close { .. } => None,
            })
            .collect()
    }

    /// Returns the only dial that starts within `duration`.
    fn dial_within(&mut self, duration: Duration) -> ConnectionId {
        self.pass(duration);
        let dials = self.dials();
        assert_eq!(dials.len(), 1, "{dials:?}");
        dials[0].0
    }

    /// Makes `name` a member and connects it to the node under test, `m`. The lower id dials.
    fn connect(&mut self, name: &str) -> ConnectionId {
        self.member(name, 1);
        let connection = if name > "m" {
            let connection = self.dial_within(100 * MS);
            self.up(connection, name, 1, Side::Dialed);
            connection
        } else {
            let connection = self.accept(name, 1);
            self.used(connection);
            connection
        };
        assert_eq!(
            self.events(),
            [Event::Connected {
                node: id(name),
                connection
            }]
        );
        self.actions();
        connection
    }

    fn connect_accepted(&mut self, name: &str) {
        self.member(name, 1);
        self.accept(name, 1);
        self.actions();
        self.events();
    }

    fn kind(&self, name: &str) -> PeerKind {
        self.mesh.peers[&id(name)].kind
    }

    fn next_dial(&self, name: &str) -> Option<Duration> {
        let view = self.mesh.peer(&id(name))?;
        view.next_dial
            .map(|at| at.saturating_duration_since(self.now))
    }
}

#[test]
fn the_lower_id_dials_within_a_tenth_of_a_second() {
    let mut story = Story::new();
    story.member("z", 1);
    let connection = story.dial_within(100 * MS);
    assert_eq!(
        story.mesh.peers[&id("z")].contact().dialling,
        Some(connection)
    );
}

#[test]
fn the_higher_id_dials_only_after_the_grace() {
    let mut story = Story::new();
    story.member("a", 1);
    story.pass(Duration::from_millis(2_999));
    assert_eq!(story.dials(), []);
    story.dial_within(1_001 * MS);
}

#[test]
fn the_higher_id_does_not_dial_once_the_lower_one_did() {
    let mut story = Story::new();
    story.member("a", 1);
    story.pass(SECOND);
    story.accept("a", 1);
    story.pass(60 * SECOND);
    assert_eq!(story.dials(), []);
}

#[test]
fn a_waiting_call_starts_the_first_dial_at_once_and_no_other() {
    for name in ["a", "z"] {
        let mut story = Story::new();
        let until = story.now + 60 * SECOND;
        story.member(name, 1);
        story.member("b", 1);

        story.mesh.handle_call(story.now, &id(name), until);
        let dials = story.dials();
        assert_eq!(dials.len(), 1, "{name}");
        assert_eq!(dials[0].1, home(name));
        story.mesh.handle_call(story.now, &id(name), until);
        assert_eq!(story.dials(), []);

        story.down(dials[0].0, CloseReason::Peer(CloseCode::Identity));
        let pause = story.next_dial(name);
        story.mesh.handle_call(story.now, &id(name), until);
        assert_eq!(story.dials(), []);
        assert_eq!(story.next_dial(name), pause);
    }
}

#[test]
fn this_node_itself_is_no_peer() {
    let mut story = Story::new();
    story.member("m", 0);
    story.mesh.handle_hint(story.now, &id("m"), addr(1));
    assert_eq!(story.mesh.known(), 0);
}

#[test]
fn retries_go_on_without_end_below_a_bound_that_doubles() {
    let mut story = Story::new();
    story.member("z", 1);
    let mut connection = story.dial_within(100 * MS);
    let mut longest = Duration::ZERO;
    for failures in 0..300 {
        story.down(connection, CloseReason::Refused);
        let delay = story.next_dial("z").unwrap();
        let bound = (100 * MS * 2_u32.pow(failures.min(10))).min(10 * SECOND);
        assert!(delay <= bound, "{delay:?} after {failures} failures");
        longest = longest.max(delay);
        connection = story.dial_within(delay);
    }
    assert!(longest > 9 * SECOND, "{longest:?}");
    let view = story.mesh.peer(&id("z")).unwrap();
    assert_eq!(view.dials, 301);
    assert_eq!(
        view.last_error.as_deref(),
        Some("port refused by the peer's host")
    );
}

#[test]
fn the_backoff_starts_anew_only_after_a_healthy_while() {
    let mut story = Story::new();
    story.member("z", 1);
    for round in 0..50 {
        let mut connection = story.dial_within(15 * SECOND);
        story.up(connection, "z", 1, Side::Dialed);
        story.pass(29 * SECOND);
        story.down(connection, CloseReason::Idle);
        if round == 49 {
            assert_eq!(story.mesh.peers[&id("z")].failures, 50);
            connection = story.dial_within(10 * SECOND);
            story.up(connection, "z", 1, Side::Dialed);
            story.pass(30 * SECOND);
            story.down(connection, CloseReason::Idle);
            assert_eq!(story.mesh.peer(&id("z")).unwrap().dials, 0);
            assert!(story.next_dial("z").unwrap() <= 100 * MS);
        }
    }
}

#[test]
fn dials_in_flight_are_bounded_and_the_rest_waits_without_a_busy_timer() {
    let mut story = Story::new();
    for port in 0..20 {
        story
            .mesh
            .member_up(story.now, &id(&format!("z{port}")), addr(port), boot(1));
    }
    story.pass(SECOND);
    let dials = story.dials();
    assert_eq!(dials.len(), 8);
    assert_eq!(story.mesh.poll_timeout(&story.missed), None);
    story.down(dials[0].0, CloseReason::Refused);
    assert_eq!(story.dials().len(), 1);
}

#[test]
fn members_that_keep_failing_leave_half_of_the_slots_to_the_others() {
    let mut story = Story::new();
    for port in 0..20 {
        story
            .mesh
            .member_up(story.now, &id(&format!("z{port}")), addr(port), boot(1));
    }
    for _ in 0..100 {
        story.pass(SECOND);
        for (connection, _) in story.dials() {
            story.down(connection, CloseReason::Refused);
        }
    }
    story.pass(20 * SECOND);
    assert_eq!(story.mesh.dialing(), 4);
    story.actions();
    story.mesh.member_up(story.now, &id("y"), addr(99), boot(1));
    story.pass(100 * MS);
    assert_eq!(story.dials().last().unwrap().1, addr(99));
}

#[test]
fn the_lower_id_says_use_and_is_connected_at_once() {
    let mut story = Story::new();
    story.member("z", 1);
    let connection = story.dial_within(100 * MS);
    story.up(connection, "z", 1, Side::Dialed);
    assert_eq!(story.actions(), [Action::Use { connection }]);
    assert_eq!(
        story.events(),
        [Event::Connected {
            node: id("z"),
            connection
        }]
    );
}

#[test]
fn the_higher_id_is_connected_when_the_lower_one_said_use() {
    let mut story = Story::new();
    let connection = story.accept("a", 1);
    assert_eq!((story.actions(), story.events()), (vec![], vec![]));
    story.used(connection);
    story.used(connection);
    assert_eq!(
        story.events(),
        [Event::Connected {
            node: id("a"),
            connection
        }]
    );
}

#[test]
fn a_use_from_the_higher_id_means_nothing() {
    let mut story = Story::new();
    story.connect("z");
    let other = story.accept("z", 1);
    story.events();
    story.used(other);
    assert_eq!(story.events(), []);
}

#[test]
fn when_dials_cross_the_lower_id_moves_to_the_one_it_dialled() {
    let mut story = Story::new();
    story.member("z", 1);
    let dialled = story.dial_within(100 * MS);
    let accepted = story.accept("z", 1);
    story.actions();
    story.up(dialled, "z", 1, Side::Dialed);
    assert_eq!(
        story.actions(),
        [
            Action::Use {
                connection: dialled
            },
            Action::Drain {
                connection: accepted
            }
        ]
    );
    let node = id("z");
    assert_eq!(
        story.events(),
        [
            Event::Connected {
                node: node.clone(),
                connection: accepted
            },
            Event::Replaced {
                node,
                connection: dialled
            }
        ]
    );
}

#[test]
fn when_dials_cross_the_lower_id_drains_the_accepted_one_without_using_it() {
    let mut story = Story::new();
    let dialled = story.connect("z");
    let accepted = story.accept("z", 1);
    assert_eq!(
        story.actions(),
        [Action::Drain {
            connection: accepted
        }]
    );
    assert_eq!(story.events(), []);
    assert_eq!(story.mesh.current(&id("z")), Some(dialled));
}

#[test]
fn a_replaced_connection_has_all_the_time_it_needs_and_its_end_changes_nothing() {
    let mut story = Story::new();
    story.connect("z");
    let loser = story.accept("z", 1);
    story.actions();
    story.pass(24 * 60 * 60 * SECOND);
    assert_eq!(story.actions(), []);
    story.down(loser, CloseReason::Local(CloseCode::Duplicate));
    assert_eq!((story.actions(), story.events()), (vec![], vec![]));
    assert_eq!((story.mesh.up, story.mesh.connections.len()), (1, 1));
}

#[test]
fn the_higher_id_follows_a_use_on_another_connection_and_drains_the_first() {
    let mut story = Story::new();
    let first = story.connect("a");
    let second = story.accept("a", 1);
    assert_eq!(story.actions(), []);
    story.used(second);
    assert_eq!(story.actions(), [Action::Drain { connection: first }]);
    assert_eq!(
        story.events(),
        [Event::Replaced {
            node: id("a"),
            connection: second
        }]
    );
}

#[test]
fn a_peer_that_replaces_its_connection_again_and_again_holds_a_few_of_them() {
    let mut story = Story::new();
    let first = story.connect("a");
    for _ in 0..MAX_DRAINING {
        let next = story.accept("a", 1);
        story.used(next);
    }
    let closes = |action: &Action| matches!(action, Action::Close { .. });
    assert!(!story.actions().iter().any(closes));
    let next = story.accept("a", 1);
    story.used(next);
    let closed = Action::Close {
        connection: first,
        code: CloseCode::Duplicate,
    };
    let actions = story.actions();
    assert_eq!(actions.iter().filter(|it| closes(it)).count(), 1);
    assert!(actions.contains(&closed));
}

#[test]
fn a_worn_connection_is_replaced_by_a_dial_and_stays_until_one_succeeds() {
    let mut story = Story::new();
    let worn = story.connect("z");
    story.pass(60 * SECOND);
    for _ in 0..10 {
        story.mesh.replace(story.now, worn);
        let dial = story.dial_within(10 * SECOND);
        story.down(dial, CloseReason::Refused);
    }
    assert_eq!(story.mesh.current(&id("z")), Some(worn));
    let connection = story.dial_within(10 * SECOND);
    story.up(connection, "z", 1, Side::Dialed);
    let swap = [
        Action::Use { connection },
        Action::Drain { connection: worn },
    ];
    assert_eq!(story.actions(), swap);
    let node = id("z");
    assert_eq!(story.events(), [Event::Replaced { node, connection }]);
    story.mesh.replace(story.now, worn);
    story.pass(60 * SECOND);
    assert_eq!(story.dials(), []);
}

#[test]
fn a_slow_connection_gets_one_dial_and_stays_if_that_fails() {
    let mut story = Story::new();
    let slow = story.connect("z");
    story.pass(4 * SECOND);
    story.mesh.try_replace(slow);
    story.mesh.try_replace(slow);
    let [(dial, _)] = story.dials()[..] else {
        panic!("not dialled once");
    };

    story.down(dial, CloseReason::Refused);
    story.pass(600 * SECOND);
    assert_eq!(story.dials(), []);
    assert_eq!(story.mesh.current(&id("z")), Some(slow));
    assert_eq!(story.events(), []);
}

#[test]
fn a_dial_that_is_handed_over_ends_with_its_successor() {
    let mut story = Story::new();
    story.member("z", 1);
    let first = story.dial_within(100 * MS);
    let second = story.mesh.allocate();
    story.mesh.hand_over_dial(first, second);

    story.up(first, "z", 1, Side::Dialed);
    story.down(first, CloseReason::Refused);
    assert_eq!(story.events(), []);
    assert_eq!((story.mesh.dialing(), story.next_dial("z")), (1, None));

    story.down(second, CloseReason::Refused);
    assert_eq!(story.mesh.dialing(), 0);
    assert!(story.next_dial("z").is_some());
    assert!(story.mesh.connections.is_empty());
}

#[test]
fn a_worn_connection_is_replaced_although_there_is_no_room_for_another_peer() {
    let mut story = Story::with(Config {
        max_connections: 1,
        ..Config::default()
    });
    let worn = story.connect("z");
    story.pass(60 * SECOND);
    story.mesh.replace(story.now, worn);
    let [(first, _)] = story.dials()[..] else {
        panic!("not dialled");
    };
    story.down(first, CloseReason::Refused);
    story.mesh.replace(story.now, worn);
    let connection = story.dial_within(SOON);
    story.up(connection, "z", 1, Side::Dialed);
    assert_eq!(story.mesh.current(&id("z")), Some(connection));
}

#[test]
fn the_higher_id_replaces_a_worn_connection_as_well_and_asks_once_while_it_waits_for_use() {
    let mut story = Story::new();
    let worn = story.connect("a");
    story.pass(60 * SECOND);
    story.mesh.replace(story.now, worn);
    let first = story.dial_within(SOON);
    story.up(first, "a", 1, Side::Dialed);
    story.mesh.replace(story.now, worn);
    story.pass(SECOND);
    assert_eq!(story.dials(), []);
    story.down(first, CloseReason::Idle);
    story.mesh.replace(story.now, worn);
    let second = story.dial_within(SOON);
    story.up(second, "a", 1, Side::Dialed);
    story.used(second);
    assert_eq!(story.actions(), [Action::Drain { connection: worn }]);
}

#[test]
fn a_use_that_was_overtaken_by_one_on_the_lower_ids_dial_means_nothing() {
    let mut story = Story::new();
    story.member("a", 1);
    let dialled = story.dial_within(5 * SECOND);
    story.up(dialled, "a", 1, Side::Dialed);
    let accepted = story.accept("a", 1);
    story.used(accepted);
    assert_eq!(
        story.actions(),
        [Action::Drain {
            connection: dialled
        }]
    );
    story.used(dialled);
    assert_eq!(story.mesh.current(&id("a")), Some(accepted));
}

#[test]
fn a_use_that_was_overtaken_by_one_on_the_lower_ids_dial_means_nothing_if_it_comes_up_late_either()
{
    let mut story = Story::new();
    story.member("a", 1);
    let dialled = story.dial_within(5 * SECOND);
    let accepted = story.accept("a", 1);
    story.used(accepted);
    story.actions();
    story.up(dialled, "a", 1, Side::Dialed);
    story.used(dialled);
    let connection = dialled;
    assert_eq!(story.actions(), [Action::Drain { connection }]);
    assert_eq!(story.mesh.current(&id("a")), Some(accepted));
    // Repeats the scenario, but now the accepted connection ends before `a` sends USE on the
    // dialled one. So this node switches to the dialled connection.
    let mut story = Story::new();
    story.member("a", 1);
    let dialled = story.dial_within(5 * SECOND);
    let accepted = story.accept("a", 1);
    story.used(accepted);
    story.up(dialled, "a", 1, Side::Dialed);
    story.down(accepted, CloseReason::Idle);
    story.used(dialled);
    assert_eq!(story.mesh.current(&id("a")), Some(dialled));
}

#[test]
fn the_lower_id_gives_up_a_connection_that_the_peer_drains_and_dials_again() {
    let mut story = Story::new();
    let connection = story.connect("z");

    story.mesh.handle_drained(story.now, connection);

    assert_eq!(story.actions(), [Action::Drain { connection }]);
    let node = id("z");
    let reason = CloseReason::Peer(CloseCode::Duplicate);
    assert_eq!(story.events(), [Event::Disconnected { node, reason }]);
    story.dial_within(SECOND);
}

#[test]
fn a_drained_that_overtakes_the_use_of_the_successor_disconnects_nobody() {
    let mut story = Story::new();
    let first = story.connect("a");

    story.mesh.handle_drained(story.now, first);

    assert_eq!((story.actions(), story.events()), (vec![], vec![]));
    assert_eq!(story.mesh.current(&id("a")), Some(first));
}

#[test]
fn the_loser_of_two_dials_is_drained_without_an_event() {
    let mut story = Story::new();
    story.member("a", 1);
    let loser = story.dial_within(5 * SECOND);
    let winner = story.accept("a", 1);
    story.used(winner);
    story.up(loser, "a", 1, Side::Dialed);
    story.events();

    story.mesh.handle_drained(story.now, loser);

    assert_eq!(story.actions(), [Action::Drain { connection: loser }]);
    assert_eq!(story.events(), []);
    assert_eq!(story.mesh.links(&id("a")), [winner]);
}

#[test]
fn a_peer_that_has_evicted_this_node_stays_on_demand_until_another_connection_is_in_use() {
    let mut story = Story::new();
    let evicted = story.connect("a");
    let next = story.accept("a", 1);

    story.mesh.evict_link(story.now, evicted, FULL_THERE);
    let another = story.accept("a", 1);
    story.mesh.handle_drained(story.now, another);
    assert!(!story.mesh.peer(&id("a")).unwrap().is_kept);

    story.used(next);
    assert!(story.mesh.peer(&id("a")).unwrap().is_kept);
}

#[test]
fn a_loser_that_comes_up_after_the_eviction_of_the_winner_holds_up_no_dial() {
    let mut story = Story::with(Config {
        max_connections: 3,
        ..Config::default()
    });
    let names = ["a", "b", "c", "d", "e", "f"];
    for name in names {
        story.member(name, 1);
    }
    let is_on_demand = |name: &&str| !story.mesh.peer(&id(name)).unwrap().is_kept;
    let name = names.into_iter().find(is_on_demand).unwrap();
    let loser = story.accept(name, 1);

    story.mesh.handle_drained(story.now, loser);
    story.mesh.ask(story.now, &id(name), story.now + SECOND);

    assert!(story.dials().iter().any(|(_, to)| *to == home(name)));
}

#[test]
fn a_loser_whose_winner_is_still_on_its_way_causes_no_further_dial() {
    let mut story = Story::new();
    story.member("a", 1);
    let loser = story.dial_within(5 * SECOND);
    story.up(loser, "a", 1, Side::Dialed);

    story.mesh.handle_drained(story.now, loser);
    story.pass(SECOND / 2);

    assert_eq!((story.actions(), story.events()), (vec![], vec![]));
}

#[test]
fn the_higher_id_gives_up_a_drained_connection_whose_successor_never_comes() {
    let mut story = Story::new();
    let connection = story.connect("a");

    story.mesh.handle_drained(story.now, connection);
    story.mesh.handle_abandoned(story.now, connection);

    assert_eq!(story.actions(), [Action::Drain { connection }]);
    assert_eq!(story.mesh.current(&id("a")), None);
    story.dial_within(5 * SECOND);
}

#[test]
fn a_settled_connection_never_wins_against_a_peer_that_had_to_dial_again() {
    let mut story = Story::new();
    let ghost = story.connect("z");
    story.pass(3 * SECOND);
    let fresh = story.accept("z", 1);
    assert_eq!(
        story.actions(),
        [
            Action::Use { connection: fresh },
            Action::Drain { connection: ghost }
        ]
    );
    assert_eq!(
        story.events(),
        [Event::Replaced {
            node: id("z"),
            connection: fresh
        }]
    );
}

#[test]
fn another_life_wins_at_once_and_the_one_before_is_refused_while_it_is_there() {
    let mut story = Story::new();
    let ghost = story.connect("z");
    let fresh = story.accept("z", 2);
    let code = CloseCode::Superseded;
    assert_eq!(
        story.actions(),
        [
            Action::Close {
                connection: ghost,
                code
            },
            Action::Use { connection: fresh }
        ]
    );
    assert_eq!(
        story.events(),
        [Event::Replaced {
            node: id("z"),
            connection: fresh
        }]
    );
    story.down(ghost, CloseReason::Local(code));
    let again = story.accept("z", 1);
    assert_eq!(
        story.actions(),
        [Action::Close {
            connection: again,
            code
        }]
    );
    assert_eq!(story.events(), [Event::SupersededBoot { node: id("z") }]);
    assert_eq!(story.mesh.current(&id("z")), Some(fresh));
}

#[test]
fn a_past_life_is_refused_also_while_nothing_is_connected() {
    let mut story = Story::new();
    story.connect("z");
    let fresh = story.accept("z", 2);
    story.events();
    // The new process of `z` (boot id 2) ends. Perhaps somebody had started it by mistake.
    story.down(fresh, CloseReason::Idle);
    let back = story.accept("z", 1);
    assert_eq!(story.mesh.current(&id("z")), Some(back));
    story.events();
    story.accept("z", 2);
    assert_eq!(story.events(), [Event::SupersededBoot { node: id("z") }]);
    assert_eq!(story.mesh.current(&id("z")), Some(back));
}

#[test]
fn a_handshake_that_began_before_the_present_life_was_met_does_not_end_it() {
    for side in [Side::Accepted, Side::Dialed] {
        let mut story = Story::new();
        story.member("z", 1);
        let late = match side {
            Side::Accepted => story.mesh.allocate(),
            Side::Dialed => story.dial_within(SECOND),
        };
        // The connection `late` belongs to the old process of `z` (boot id 1). Its handshake
        // finishes after the new process (boot id 2) has connected.
        let fresh = story.accept("z", 2);
        story.actions();
        story.events();
        story.up(late, "z", 1, side);
        let code = CloseCode::Duplicate;
        let connection = late;
        assert_eq!(story.actions(), [Action::Close { connection, code }]);
        assert_eq!(story.events(), [], "{side:?}");
        assert_eq!(story.mesh.current(&id("z")), Some(fresh));
        // The old process (boot id 1) connects again. This handshake began after process 2
        // connected, so it proves that process 1 is running now.
        let again = story.accept("z", 1);
        assert_eq!(story.mesh.current(&id("z")), Some(again), "{side:?}");
    }
}

#[test]
fn a_handshake_that_began_during_the_dial_which_met_the_present_life_does_not_end_it() {
    let mut story = Story::new();
    story.member("z", 2);
    let dial = story.dial_within(SECOND);
    let late = [story.mesh.allocate(), story.mesh.allocate()];
    story.up(dial, "z", 2, Side::Dialed);
    story.up(late[0], "z", 1, Side::Accepted);
    assert_eq!(story.mesh.current(&id("z")), Some(dial));
    // `late[1]` also comes from the old process of `z` (boot id 1). This node refuses it, even
    // after the connection to the new process (boot id 2) has ended.
    story.down(dial, CloseReason::Idle);
    story.up(late[1], "z", 1, Side::Accepted);
    assert_eq!(story.mesh.current(&id("z")), None);
    let next = story.accept("z", 3);
    assert_eq!(story.mesh.current(&id("z")), Some(next));
}

#[test]
fn the_higher_id_stays_connected_for_its_users_while_a_new_life_waits_for_use() {
    let mut story = Story::new();
    story.connect("a");
    let fresh = story.accept("a", 2);
    assert_eq!(story.events(), []);
    story.used(fresh);
    assert_eq!(
        story.events(),
        [Event::Replaced {
            node: id("a"),
            connection: fresh
        }]
    );
}

#[test]
fn a_swap_that_fails_ends_in_one_disconnect() {
    let mut story = Story::new();
    let first = story.connect("a");
    let second = story.accept("a", 1);
    story.down(first, CloseReason::Reset);
    assert_eq!(story.events(), []);
    story.down(second, CloseReason::Idle);
    let (node, reason) = (id("a"), CloseReason::Idle);
    assert_eq!(story.events(), [Event::Disconnected { node, reason }]);
}

#[test]
fn a_second_process_with_this_nodes_identity_is_told_wherever_it_shows() {
    let mut story = Story::new();
    story.accept("m", 9);
    assert_eq!(story.events(), [Event::SupersededBoot { node: id("m") }]);
    let connection = story.connect("z");
    story.down(connection, CloseReason::Peer(CloseCode::Superseded));
    assert_eq!(story.events()[0], Event::SupersededBoot { node: id("m") });
}

#[test]
fn links_that_wait_for_use_are_bounded() {
    let mut story = Story::new();
    for _ in 0..MAX_LINKS {
        story.accept("a", 1);
    }
    let refused = story.accept("a", 1);
    let code = CloseCode::Overloaded;
    assert_eq!(
        story.actions(),
        [Action::Close {
            connection: refused,
            code
        }]
    );
}

#[test]
fn the_reason_of_the_end_decides_when_to_dial_again() {
    let tls = CloseReason::Tls {
        alert: 45,
        by_peer: true,
    };
    for (reason, least, most) in [
        (CloseReason::Idle, Duration::ZERO, 100 * MS),
        (CloseReason::Reset, Duration::ZERO, 200 * MS),
        (CloseReason::Refused, Duration::ZERO, 100 * MS),
        (
            CloseReason::Transport {
                code: 1,
                by_peer: true,
            },
            Duration::ZERO,
            100 * MS,
        ),
        (
            CloseReason::Io("no thread".to_owned()),
            Duration::ZERO,
            100 * MS,
        ),
        (
            CloseReason::Peer(CloseCode::Duplicate),
            Duration::ZERO,
            100 * MS,
        ),
        (
            CloseReason::Peer(CloseCode::Overloaded),
            Duration::ZERO,
            100 * MS,
        ),
        (
            CloseReason::Peer(CloseCode::Internal),
            Duration::ZERO,
            100 * MS,
        ),
        (
            CloseReason::Peer(CloseCode::Unknown(77)),
            Duration::ZERO,
            100 * MS,
        ),
        (
            CloseReason::Peer(CloseCode::AddressChanged),
            Duration::ZERO,
            200 * MS,
        ),
        (
            CloseReason::Peer(CloseCode::Shutdown),
            Duration::ZERO,
            100 * MS,
        ),
        (
            CloseReason::Peer(CloseCode::Identity),
            10 * SECOND,
            13 * SECOND,
        ),
        (
            CloseReason::Local(CloseCode::Protocol),
            10 * SECOND,
            13 * SECOND,
        ),
        (
            CloseReason::WrongIdentity("n9".to_owned()),
            10 * SECOND,
            13 * SECOND,
        ),
        (tls, 10 * SECOND, 13 * SECOND),
    ] {
        let mut story = Story::new();
        let connection = story.connect("z");
        story.down(connection, reason.clone());
        let delay = story.next_dial("z").unwrap();
        assert!((least..=most).contains(&delay), "{delay:?} after {reason}");
    }
}

#[test]
fn a_peer_that_lost_its_memory_is_dialled_without_a_grace() {
    let mut story = Story::new();
    let connection = story.connect("a");
    story.down(connection, CloseReason::Reset);
    story.dial_within(200 * MS);
}

#[test]
fn a_peer_is_dialled_soon_after_its_certificate_was_denied_and_slowly_once_the_next_one_is() {
    for denied in [
        CloseReason::Local(CloseCode::Denied),
        CloseReason::Peer(CloseCode::Denied),
    ] {
        let mut story = Story::new();
        let connection = story.connect("z");
        story.down(connection, denied.clone());
        // The denied certificate may have been renewed in the meantime, so the first redial comes
        // soon.
        let connection = story.dial_within(SECOND);
        story.down(connection, denied);
        assert!(story.next_dial("z").unwrap() >= 10 * SECOND);
    }
}

#[test]
fn nobody_who_is_gone_is_dialled_at_the_address_of_this_node() {
    let mut story = Story::new();
    let own = home("m");
    story.mesh.member_up(story.now, &id("w"), own, boot(1));
    story.gone("w", false);
    story.remember("y", own, SECOND);
    story.mesh.handle_hint(story.now, &id("z"), own);
    assert_eq!(story.mesh.peer(&id("z")), None, "it would be of no use");
    story.pass(300 * SECOND);
    assert_eq!(story.dials(), []);
    // `y` moves to an address that is not this node's address, so this node dials it.
    story.member("y", 1);
    story.dial_within(SECOND);
}

#[test]
fn a_dial_to_an_outdated_hint_ends_when_the_member_is_known_elsewhere() {
    let mut story = Story::new();
    story.mesh.handle_hint(story.now, &id("z"), addr(1));
    story.dial_within(SECOND);
    story.mesh.handle_hint(story.now, &id("z"), home("z"));
    story.member("z", 1);

    story.pass(SECOND);
    let dials = story.dials();
    assert!(dials.iter().any(|dial| dial.1 == home("z")), "{dials:?}");
}

#[test]
fn a_new_address_is_dialled_while_the_connection_to_the_old_one_lasts() {
    let mut story = Story::new();
    let old = story.connect("z");
    story.pass(SECOND);
    story.mesh.member_up(story.now, &id("z"), addr(9), boot(1));
    story.pass(200 * MS);
    let dials = story.dials();
    assert_eq!(dials[0].1, addr(9));
    let peer = handshake("z", 1, Side::Dialed, addr(9));
    story.mesh.handle_up(story.now, dials[0].0, &peer);
    assert_eq!(
        story.actions(),
        [
            Action::Use {
                connection: dials[0].0
            },
            Action::Drain { connection: old }
        ]
    );
    assert_eq!(story.next_dial("z"), None);
}

#[test]
fn a_dial_to_an_address_that_changed_is_abandoned() {
    let mut story = Story::new();
    story.member("z", 1);
    let stale = story.dial_within(100 * MS);
    story.mesh.member_up(story.now, &id("z"), addr(9), boot(1));
    story.pass(200 * MS);
    let actions = story.actions();
    let code = CloseCode::AddressChanged;
    assert_eq!(
        actions[0],
        Action::Close {
            connection: stale,
            code
        }
    );
    assert!(matches!(actions[1], Action::Dial { addr: at, .. } if at == addr(9)));
    story.up(stale, "z", 1, Side::Dialed);
    assert_eq!(story.events(), [], "an abandoned dial came up");
    story.down(stale, CloseReason::Local(code));
    assert_eq!(story.mesh.dialing(), 1);
}

#[test]
fn the_side_that_was_dialled_leaves_an_address_change_to_the_dialler() {
    let mut story = Story::new();
    story.connect("a");
    story.mesh.member_up(story.now, &id("a"), addr(9), boot(1));
    story.pass(60 * SECOND);
    assert_eq!(story.dials(), []);
}

#[test]
fn another_life_in_a_record_is_verified_by_one_dial() {
    let mut story = Story::new();
    story.connect("z");
    story.pass(60 * SECOND);
    story.member("z", 2);
    let connection = story.dial_within(100 * MS);
    // The handshake shows that `z` still has boot id 1. So the gossip about boot id 2 was wrong.
    story.up(connection, "z", 1, Side::Dialed);
    story.pass(60 * SECOND);
    assert_eq!(story.dials(), []);
}

#[test]
fn a_record_of_a_life_that_was_superseded_starts_nothing() {
    let mut story = Story::new();
    story.connect("z");
    story.accept("z", 2);
    story.member("z", 1);
    story.pass(60 * SECOND);
    assert_eq!(story.dials(), []);
}

#[test]
fn a_new_life_starts_with_a_clean_backoff() {
    let mut story = Story::new();
    story.member("z", 1);
    for _ in 0..20 {
        let connection = story.dial_within(10 * SECOND);
        story.down(connection, CloseReason::Refused);
    }
    story.member("z", 2);
    assert!(story.next_dial("z").unwrap() <= 100 * MS);
}

#[test]
fn who_is_gone_is_dialled_soon_then_in_pauses_that_grow_with_the_absence_and_most_if_it_left() {
    for (has_left, most) in [(false, 30 * SECOND), (true, 3_600 * SECOND)] {
        // This node is `m`. It usually lets a peer with a lower id, such as `a`, dial first. But it
        // must not wait for a peer that is gone, because that peer may have forgotten `m`.
        for name in ["a", "z"] {
            let mut story = Story::new();
            story.member(name, 1);
            story.gone(name, has_left);
            let since = story.now;
            let mut dials = 0;
            while story.now < since + 24 * 3_600 * SECOND {
                let pause = (story.now - since).clamp(SECOND, most);
                let next = story.next_dial(name).unwrap();
                assert!(pause / 2 <= next && next <= pause, "{next:?}");
                let connection = story.dial_within(next);
                story.down(connection, CloseReason::Refused);
                dials += 1;
            }
            assert!(!has_left || dials < 60, "{dials} dials in a day");
        }
    }
}

#[test]
fn a_forgotten_member_is_not_dialled() {
    let mut story = Story::new();
    story.member("z", 1);
    let connection = story.dial_within(100 * MS);
    story.mesh.member_forgotten(story.now, &id("z"));
    assert!(story.mesh.peer(&id("z")).is_some(), "its dial is in flight");
    story.down(connection, CloseReason::Refused);
    assert_eq!(story.mesh.peer(&id("z")), None);
}

#[test]
fn a_dead_peer_that_answers_is_asked_now_and_then_and_a_silent_one_is_dialled() {
    let mut story = Story::new();
    let held = story.connect("z");
    let ask = |story: &mut Story| story.mesh.handle_answered(story.now, &id("z"));
    assert!(!ask(&mut story), "it is alive");
    story.gone("z", false);
    assert_eq!((ask(&mut story), ask(&mut story)), (true, false));
    story.pass(SECOND);
    assert_eq!((ask(&mut story), ask(&mut story)), (true, false));
    story.pass(300 * SECOND);
    assert_eq!(story.dials(), []);
    story.down(held, CloseReason::Idle);
    story.dial_within(60 * SECOND);
}

#[test]
fn a_death_that_is_refuted_at_once_is_not_verified() {
    let mut story = Story::new();
    story.connect("z");
    story.gone("z", false);
    story.member("z", 1);
    story.pass(300 * SECOND);
    assert_eq!(story.dials(), []);
}

#[test]
fn a_forgotten_peer_stays_known_for_as_long_as_it_is_connected() {
    let mut story = Story::new();
    let connection = story.connect("z");
    story.mesh.member_forgotten(story.now, &id("z"));
    assert_eq!(story.mesh.current(&id("z")), Some(connection));
    story.down(connection, CloseReason::Idle);
    assert_eq!(story.mesh.peer(&id("z")), None);
    assert_eq!(story.events().len(), 1);
}

#[test]
fn whom_a_connection_has_outlasted_is_asked_there_while_it_is_remembered() {
    let mut story = Story::new();
    story.connect("z");
    story.gone("z", false);
    story.mesh.member_forgotten(story.now, &id("z"));
    assert!(!story.mesh.handle_answered(story.now, &id("z")));
    story.remember("z", home("z"), SECOND);
    assert!(story.mesh.handle_answered(story.now, &id("z")));
    story.pass(300 * SECOND);
    assert_eq!((story.next_dial("z"), story.dials()), (None, vec![]));
}

#[test]
fn somebody_gone_is_not_dialled_where_another_peer_is_until_that_one_is_away() {
    let mut story = Story::new();
    story.member("a", 1);
    story.gone("a", false);
    let (node, at) = (id("z"), home("a"));
    story.mesh.member_up(story.now, &node, at, boot(1));
    let there = story.dial_within(100 * MS);
    let peer = handshake(node.as_str(), 1, Side::Dialed, at);
    story.mesh.handle_up(story.now, there, &peer);
    let refused = || CloseReason::WrongIdentity("it is z".into());
    let dial = story.dial_within(40 * SECOND);
    story.down(dial, refused());
    story.pass(600 * SECOND);
    assert_eq!(story.dials(), []);
    // `z` moves away from the address of `a`. So the mesh dials `a` at that address again.
    story.member("z", 1);
    let moved = story.dials();
    story.pass(38 * SECOND);
    let dials = [moved, story.dials()].concat();
    assert!(dials.iter().any(|dial| dial.1 == home("a")), "{dials:?}");
}

#[test]
fn a_hint_is_dialled_a_few_times_and_then_dropped() {
    let mut story = Story::new();
    story.mesh.handle_hint(story.now, &id("z"), home("z"));
    for _ in 0..HINT_DIALS {
        let connection = story.dial_within(SECOND);
        story.down(connection, CloseReason::Refused);
    }
    assert_eq!(story.mesh.peer(&id("z")), None);
}

#[test]
fn who_was_there_last_is_dialled_first_after_a_restart() {
    let mut story = Story::new();
    story.remember("y", home("y"), 3_600 * SECOND);
    story.remember("z", home("z"), Duration::ZERO);
    let connection = story.dial_within(SECOND);
    assert_eq!(story.mesh.dial_target(connection), Some(&id("z")));
    story.up(connection, "z", 1, Side::Dialed);
    assert_eq!(story.next_dial("z"), None, "it is connected");
    assert_eq!(story.kind("z"), PeerKind::Gone);
    story.dial_within(30 * SECOND);
}

#[test]
fn who_is_remembered_becomes_a_member_or_is_no_longer_remembered() {
    let mut story = Story::new();
    for name in ["v", "x", "y", "z"] {
        story.remember(name, home(name), Duration::ZERO);
    }
    story.mesh.member_forgotten(story.now, &id("x"));
    story.member("y", 1);
    story.gone("z", false);
    story.gone("v", true);
    let kinds = ["v", "y", "z"].map(|name| story.kind(name));
    assert_eq!(kinds, [PeerKind::Gone, PeerKind::Alive, PeerKind::Gone]);
    assert_eq!(story.mesh.peer(&id("x")), None);
    let connection = story.dial_within(100 * MS);
    story.up(connection, "y", 1, Side::Dialed);
    story.remember("y", home("y"), SECOND);
    assert_eq!(story.kind("y"), PeerKind::Alive);
    story.mesh.member_forgotten(story.now, &id("y"));
    story.remember("y", home("y"), SECOND);
    story.down(connection, CloseReason::Idle);
    assert!(story.next_dial("y").unwrap() <= 2 * SECOND);
}

#[test]
fn who_is_remembered_at_an_old_address_is_dialled_at_the_new_one_once_it_is_known() {
    let mut story = Story::new();
    story.remember("z", addr(1), Duration::ZERO);
    let old = story.dial_within(SECOND);
    story.member("z", 1);
    assert_eq!(
        story.actions(),
        [Action::Close {
            connection: old,
            code: CloseCode::AddressChanged
        }]
    );
    story.pass(SOON);
    assert_eq!(story.dials()[0].1, home("z"));
}

#[test]
fn thousands_who_are_gone_hold_up_neither_the_living_nor_those_hard_to_reach() {
    let mut story = Story::new();
    for port in 0..3_000 {
        let name = format!("gone{port}");
        story.remember(&name, addr(port + 200), Duration::ZERO);
    }
    story.pass(SECOND);
    assert_eq!(story.dials().len(), 2, "a quarter of the slots");
    story.connect("a");
    story.member("y", 1);
    let mut tries = Vec::new();
    for _ in 0..5 {
        tries.push(story.dial_within(11 * SECOND));
        story.down(tries[tries.len() - 1], CloseReason::Refused);
    }
    story.member("z", 1);
    story.dial_within(100 * MS);
}

#[test]
fn a_dial_to_where_a_hint_had_a_member_ends_when_its_record_comes() {
    let mut story = Story::new();
    story.mesh.handle_hint(story.now, &id("z"), addr(1));
    let old = story.dial_within(SECOND);
    story.member("z", 1);
    let code = CloseCode::AddressChanged;
    let close = Action::Close {
        connection: old,
        code,
    };
    let mut actions = story.actions();
    assert_eq!(actions.remove(0), close);
    story.pass(SOON);
    actions.extend(story.actions());
    let is_home =
        |action: &Action| matches!(action, Action::Dial { addr, .. } if *addr == home("z"));
    assert!(actions.iter().any(is_home), "{actions:?}");
    assert_eq!(story.mesh.dial_target(old), None);
}

#[test]
fn a_hint_never_moves_a_member() {
    let mut story = Story::new();
    story.member("z", 1);
    story.mesh.handle_hint(story.now, &id("z"), addr(9));
    assert_eq!(story.mesh.peers[&id("z")].addr, Some(home("z")));
}

#[test]
fn tables_that_are_full_refuse() {
    let config = Config {
        max_hints: 1,
        max_peers: 2,
        ..Config::default()
    };
    let mut story = Story::with(config);
    for name in ["h1", "h2", "h3"] {
        story.mesh.handle_hint(story.now, &id(name), addr(1));
    }
    for name in ["h1", "n1", "n2", "n1"] {
        story.mesh.member_up(story.now, &id(name), addr(2), boot(1));
    }
    assert_eq!(story.mesh.known(), 3, "a member is never refused");
    assert_eq!(story.kind("h1"), PeerKind::Alive);
}

#[test]
fn a_second_connection_to_a_peer_takes_no_room_from_others() {
    let mut story = Story::with(Config {
        max_connections: 2,
        ..Config::default()
    });
    story.connect("a");
    story.accept("a", 1);
    let other = story.accept("b", 1);
    assert_eq!(story.mesh.links(&id("b")), [other]);
    let refused = story.accept("c", 1);
    assert_eq!(story.mesh.links(&id("c")), []);
    assert_ne!(refused, other);
}

#[test]
fn a_full_node_dials_nobody_and_refuses_all_but_a_new_connection_to_a_peer() {
    let mut story = Story::with(Config {
        max_connections: 1,
        ..Config::default()
    });
    let connection = story.connect("z");
    story.member("y", 1);
    story.pass(60 * SECOND);
    assert_eq!(story.dials(), []);
    let refused = story.accept("x", 1);
    let code = CloseCode::Overloaded;
    assert_eq!(
        story.actions(),
        [Action::Close {
            connection: refused,
            code
        }]
    );
    let again = story.accept("z", 2);
    assert_eq!(story.mesh.current(&id("z")), Some(again));
    story.down(connection, CloseReason::Reset);
    story.down(again, CloseReason::Reset);
    story.events();
    story.pass(SECOND);
    assert!(!story.dials().is_empty(), "there is room again");
}

#[test]
fn an_end_that_is_reported_twice_or_of_nothing_known_changes_nothing() {
    let mut story = Story::new();
    let connection = story.connect("z");
    story.down(ConnectionId(99), CloseReason::Idle);
    story.down(connection, CloseReason::Idle);
    let events = story.events();
    story.down(connection, CloseReason::Idle);
    assert_eq!((events.len(), story.events()), (1, vec![]));
}

// ---- seeds

fn resolve(seed: &str) -> Action {
    Action::Resolve {
        seed: seed.to_owned(),
    }
}

fn over(round: u64, reached: usize, failed: &[&str]) -> Event {
    let failed = failed.iter().map(|&text| text.to_owned()).collect();
    Event::JoinRoundOver {
        round,
        reached,
        failed,
    }
}

impl Story {
    fn join(&mut self, seeds: &[&str]) -> u64 {
        self.mesh.join(
            self.now,
            seeds.iter().map(|&seed| seed.to_owned()).collect(),
        )
    }

    fn resolved(&mut self, seed: &str, addrs: &[SocketAddr]) {
        self.mesh
            .handle_resolved(self.now, seed, Ok(addrs.to_vec()));
    }
}

#[test]
fn a_join_without_seeds_is_over_at_once() {
    let mut story = Story::new();
    story.join(&[]);
    assert_eq!(story.events(), [over(1, 0, &[])]);
}

#[test]
fn a_seed_that_swallows_packets_delays_neither_the_others_nor_the_start() {
    let mut story = Story::new();
    story.join(&["hole:1", "good:1"]);
    assert_eq!(story.actions(), [resolve("good:1"), resolve("hole:1")]);
    story.resolved("hole:1", &[addr(1)]);
    story.resolved("good:1", &[home("a")]);
    let dials = story.dials();
    assert_eq!(dials.len(), 2);
    story.up(dials[1].0, "a", 1, Side::Dialed);
    let reached = Event::SeedReached {
        seed: "good:1".into(),
        node: id("a"),
    };
    assert_eq!(story.events(), [reached, over(1, 1, &[])]);
    story.down(dials[0].0, CloseReason::HandshakeTimeout(5 * SECOND));
    assert_eq!(story.events().len(), 1, "no second end of the round");
}

#[test]
fn a_seed_that_gives_way_is_dialled_again_only_after_it_has_told_the_members() {
    let mut story = Story::new();
    story.join(&["a:1"]);
    story.resolved("a:1", &[home("a")]);
    let connection = story.dials()[0].0;
    story.up(connection, "a", 1, Side::Dialed);
    story.mesh.evict_link(story.now, connection, FULL_THERE);
    story.actions();
    story.pass(SECOND);
    assert_eq!(story.actions(), []);
    story.down(connection, CloseReason::Peer(CloseCode::Duplicate));
    story.pass(SECOND);
    assert_eq!(story.actions(), [resolve("a:1")]);
}

#[test]
fn a_round_ends_when_each_seed_has_failed_once() {
    let mut story = Story::new();
    story.join(&["a:1", "b:1"]);
    story
        .mesh
        .handle_resolved(story.now, "a:1", Err("no such host".to_owned()));
    assert_eq!(story.events().len(), 1);
    story.resolved("b:1", &[addr(1)]);
    let dial = story.dials()[0].0;
    story.down(dial, CloseReason::Refused);
    let failed = ["a:1: no such host", "b:1: port refused by the peer's host"];
    assert_eq!(story.events()[1], over(1, 0, &failed));
}

#[test]
fn a_seed_that_is_dropped_ends_its_join_and_nothing_that_still_comes_revives_it() {
    let mut story = Story::new();
    story.join(&["a:1", "b:1", "c:1"]);
    story.actions();
    story.resolved("b:1", &[addr(1), addr(2)]);
    let dial = story.dials()[0].0;
    let names = ["a:1", "b:1", "c:1", "never:1"].map(str::to_owned);
    story.mesh.forget_seeds(&names);
    let failed = ["a:1", "b:1", "c:1"].map(|seed| format!("{seed}: is no longer a seed"));
    let failed = failed.each_ref().map(String::as_str);
    assert_eq!(story.events(), [over(1, 0, &failed)]);
    assert_eq!(story.mesh.seeds().count(), 0);
    // The mesh has forgotten these seeds. So it ignores the late lookup result for `a:1`, and the
    // failure of the dial for `b:1`.
    story.resolved("a:1", &[addr(3)]);
    story.down(dial, CloseReason::Refused);
    assert_eq!(story.dials(), []);
    story.join(&["a:1"]);
    assert_eq!(story.actions(), [resolve("a:1")]);
}

#[test]
fn every_address_of_a_seed_is_tried_in_turn_and_the_name_resolved_again_on_every_try() {
    let mut story = Story::new();
    story.join(&["s:1"]);
    story.actions();
    story.resolved("s:1", &[addr(1), addr(2), addr(1)]);
    for port in [1, 2] {
        let dials = story.dials();
        assert_eq!(dials[0].1, addr(port));
        story.down(dials[0].0, CloseReason::Refused);
    }
    story.pass(200 * MS);
    assert_eq!(story.actions(), [resolve("s:1")]);
    assert_eq!(story.mesh.seeds().next().unwrap().failures, 1);
}

#[test]
fn dead_addresses_of_a_seed_are_dialled_side_by_side() {
    let mut story = Story::new();
    let addrs: Vec<SocketAddr> = (1..=6).map(addr).collect();
    story.mesh.join(story.now, vec!["pods:1".to_owned()]);
    story
        .mesh
        .handle_resolved(story.now, "pods:1", Ok(addrs.clone()));
    story.pass(seeds::NEXT_ADDRESS_DELAY * 5);
    let dials = story.dials();
    assert_eq!(Vec::from_iter(dials.iter().map(|dial| dial.1)), addrs);

    for (dial, _) in dials {
        assert!(story.mesh.open_seed_addrs().count() > 0);
        story.down(dial, CloseReason::HandshakeTimeout(5 * SECOND));
    }
    assert_eq!(story.mesh.open_seed_addrs().count(), 0);
    story.pass(100 * MS);
    assert_eq!(story.actions(), [resolve("pods:1")]);
}

#[test]
fn the_other_addresses_of_a_seed_are_dialled_later_but_never_those_of_connected_peers() {
    let mut story = Story::new();
    let all = [addr(1), home("m"), home("y"), home("z"), addr(2)];
    story.join(&["s:1"]);
    story.resolved("s:1", &all);
    let dial = story.dials()[0].0;
    story.up(dial, "x", 1, Side::Dialed);
    assert_eq!(story.dials(), [], "gossip brings the others");
    story.connect_accepted("y");
    let only_dial = |story: &mut Story, expected: SocketAddr| {
        let dials = story.dials();
        assert_eq!((dials.len(), dials[0].1), (1, expected));
        dials[0].0
    };

    story.pass(seeds::NEXT_ADDRESS_DELAY);
    let dial = only_dial(&mut story, home("z"));
    story.up(dial, "z", 1, Side::Dialed);
    story.member("z", 1);
    story.pass(seeds::NEXT_ADDRESS_DELAY);
    let dial = only_dial(&mut story, addr(2));
    story.down(dial, CloseReason::Refused);
    story.actions();

    while story.mesh.actions.is_empty() {
        story.pass(SECOND);
    }
    story.resolved("s:1", &all);
    let dial = only_dial(&mut story, addr(1));
    story.down(dial, CloseReason::Peer(CloseCode::SelfDial));
    let dial = only_dial(&mut story, addr(2));
    story.events();
    story.join(&["s:1"]);
    story.down(dial, CloseReason::Refused);
    assert_eq!(story.events(), [over(2, 1, &[])], "other addresses answer");
    assert_eq!(story.mesh.seeds().next().unwrap().last_error, None);
}

#[test]
fn a_seed_that_leads_to_another_node_each_time_is_dialled_again_and_disturbs_no_connection() {
    let mut story = Story::new();
    let ask = |story: &mut Story| {
        while story.mesh.actions.is_empty() {
            story.pass(SECOND);
        }
        assert_eq!(story.actions(), [resolve("all:1")]);
        story.resolved("all:1", &[addr(1)]);
        story.dials()[0].0
    };
    story.join(&["all:1"]);
    let itself = ask(&mut story);
    story.down(itself, CloseReason::Local(CloseCode::SelfDial));
    let first = ask(&mut story);
    story.up(first, "x", 1, Side::Dialed);
    story.member("x", 1);
    story.actions();
    story.events();
    for _ in 0..10 {
        let connection = ask(&mut story);
        story.up(connection, "x", 1, Side::Dialed);
        let code = CloseCode::Duplicate;
        assert_eq!(story.actions(), [Action::Close { connection, code }]);
        let (seed, node) = ("all:1".to_owned(), id("x"));
        assert_eq!(story.events(), [Event::SeedReached { seed, node }]);
        story.down(connection, CloseReason::Local(code));
        assert_eq!(story.mesh.current(&id("x")), Some(first));
    }
    let other = ask(&mut story);
    story.up(other, "z", 1, Side::Dialed);
    assert_eq!(story.mesh.current(&id("z")), Some(other));
}

#[test]
fn a_name_that_is_not_resolved_in_time_fails_and_its_late_addresses_are_dialled() {
    let mut story = Story::new();
    story.join(&["s:1"]);
    story.pass(5 * SECOND);
    assert_eq!(
        story.events()[1],
        over(1, 0, &["s:1: not resolved within 5s"])
    );
    story.actions();
    story
        .mesh
        .handle_resolved(story.now, "s:1", Err("no such host".to_owned()));
    assert_eq!(story.events(), [], "it has failed already");
    story.resolved("s:1", &[addr(1)]);
    let dials = story.dials();
    assert_eq!(dials.len(), 1);
    story.resolved("s:1", &[addr(2)]);
    assert_eq!(story.dials(), [], "one address at a time");
}

#[test]
fn a_name_that_appears_late_begins_its_backoff_anew() {
    let mut story = Story::new();
    let failures = |story: &Story| story.mesh.seeds().next().unwrap().failures;
    story.join(&["s:1"]);
    story.pass(60 * SECOND);
    assert!(failures(&story) >= 8);

    for refusals in 1..=3 {
        story.resolved("s:1", &[addr(1)]);
        let dial = story.dials()[0].0;
        story.down(dial, CloseReason::Refused);
        assert_eq!(failures(&story), refusals);
    }
}

#[test]
fn a_seed_that_is_this_node_fails_but_is_no_failure_of_the_join() {
    let mut story = Story::new();
    story.join(&["me:1"]);
    story.resolved("me:1", &[addr(1)]);
    let dial = story.dials()[0].0;
    story.down(dial, CloseReason::Peer(CloseCode::SelfDial));
    let failed = Event::SeedFailed {
        seed: "me:1".into(),
        reason: "is this node itself".into(),
    };
    assert_eq!(story.events(), [failed, over(1, 0, &[])]);
    // This node tries the seed again, because its name or address may later lead to another node.
    story.pass(200 * MS);
    assert_eq!(story.actions(), [resolve("me:1")]);
    story.resolved("me:1", &[addr(1)]);
    assert_eq!(story.dials().len(), 1);
}

#[test]
fn a_seed_that_leads_here_and_to_others_fails_for_the_reason_of_the_others() {
    let mut story = Story::new();
    story.join(&["all:1"]);
    story.resolved("all:1", &[addr(2), addr(1)]);
    let other = story.dials()[0].0;
    story.down(other, CloseReason::Refused);
    let here = story.dials()[0].0;
    story.down(here, CloseReason::Peer(CloseCode::SelfDial));
    let failed = "all:1: port refused by the peer's host";
    assert_eq!(story.events().last(), Some(&over(1, 0, &[failed])));
}

#[test]
fn a_node_whose_seeds_all_fail_says_now_and_then_that_it_is_alone() {
    let mut story = Story::new();
    story.join(&["here:1", "s:1", "t:1"]);
    let mut told = Vec::new();
    let mut live = |story: &mut Story, duration| {
        let end = story.now + duration;
        while story.now < end {
            for action in story.actions() {
                match action {
                    Action::Resolve { seed } if seed == "here:1" => {
                        story.resolved(&seed, &[addr(1)]);
                    }
                    Action::Resolve { seed } => story.resolved(&seed, &[addr(2)]),
                    Action::Dial {
                        connection, addr, ..
                    } => story.down(
                        connection,
                        if addr.port() == 1 {
                            CloseReason::Peer(CloseCode::SelfDial)
                        } else {
                            CloseReason::Refused
                        },
                    ),
                    Action::Use { .. }
                    | Action::Drain { .. }
                    | Action::Close { .. }
                    | Action::MakeRoom => {}
                }
            }
            for event in story.events() {
                if let Event::Alone { failed } = event {
                    told.push(failed);
                }
            }
            story.pass(10 * MS);
        }
        std::mem::take(&mut told)
    };
    let why = ["s:1", "t:1"].map(|seed| format!("{seed}: port refused by the peer's host"));
    assert!(live(&mut story, 14 * SECOND).is_empty());
    assert_eq!(live(&mut story, 20 * SECOND), [why.to_vec()]);
    assert!(live(&mut story, 570 * SECOND).is_empty());
    assert_eq!(live(&mut story, 60 * SECOND), [why.to_vec()]);
    let connection = story.accept("z", 1);
    assert!(live(&mut story, 60 * SECOND).is_empty());
    story.down(connection, CloseReason::Idle);
    assert!(live(&mut story, 14 * SECOND).is_empty());
    assert_eq!(live(&mut story, 20 * SECOND), [why.to_vec()]);
}

#[test]
fn a_node_that_was_connected_for_some_seconds_says_soon_that_it_is_alone_again() {
    let mut story = Story::new();
    story.join(&["s:1"]);
    let (mut open, mut told) = (None, Vec::new());
    for (seconds, is_there) in [(20, false), (25, true), (14, false), (20, false)] {
        if !is_there && let Some(connection) = open.take() {
            story.down(connection, CloseReason::Idle);
        }
        let (before, end) = (told.len(), story.now + seconds * SECOND);
        while story.now < end {
            for action in story.actions() {
                match action {
                    Action::Resolve { seed } => story.resolved(&seed, &[home("z")]),
                    Action::Dial { connection, .. } if is_there && open.is_none() => {
                        story.up(connection, "z", 1, Side::Dialed);
                        open = Some(connection);
                    }
                    Action::Dial { connection, .. } => story.down(connection, CloseReason::Refused),
                    Action::Use { .. }
                    | Action::Drain { .. }
                    | Action::Close { .. }
                    | Action::MakeRoom => {}
                }
            }
            let events = story.events().into_iter();
            told.extend(events.filter(|event| matches!(event, Event::Alone { .. })));
            story.pass(10 * MS);
        }
        let expected = usize::from(!is_there && seconds == 20);
        assert_eq!(told.len() - before, expected, "{told:?}");
    }
}

#[test]
fn a_node_whose_only_seed_is_itself_says_that_it_is_alone() {
    let mut story = Story::new();
    let itself = CloseReason::Peer(CloseCode::SelfDial);
    story.join(&["here:1"]);
    let mut told = Vec::new();
    let end = story.now + 30 * SECOND;
    while story.now < end {
        for action in story.actions() {
            match action {
                Action::Resolve { seed } => story.resolved(&seed, &[addr(1)]),
                Action::Dial { connection, .. } => story.down(connection, itself.clone()),
                Action::Use { .. }
                | Action::Drain { .. }
                | Action::Close { .. }
                | Action::MakeRoom => {}
            }
        }
        let events = story.events().into_iter();
        told.extend(events.filter(|event| matches!(event, Event::Alone { .. })));
        story.pass(10 * MS);
    }
    let failed = vec!["here:1: is this node itself".to_owned()];
    assert_eq!(told, [Event::Alone { failed }]);
    // `here:1` points to this node itself. `others` omits such a seed once there is a second seed.
    story.join(&["s:1"]);
    let others: Vec<_> = story.mesh.others().map(|seed| seed.seed).collect();
    assert_eq!(others, ["s:1"]);
}

#[test]
fn a_node_whose_seed_accepts_and_closes_again_and_again_says_that_it_is_alone() {
    let mut story = Story::new();
    let superseded = CloseReason::Peer(CloseCode::Superseded);
    story.join(&["s:1"]);
    let mut told = Vec::new();
    let end = story.now + 60 * SECOND;
    while story.now < end {
        for action in story.actions() {
            match action {
                Action::Resolve { seed } => story.resolved(&seed, &[home("z")]),
                Action::Dial { connection, .. } => {
                    story.up(connection, "z", 1, Side::Dialed);
                    story.down(connection, superseded.clone());
                }
                Action::Use { .. }
                | Action::Drain { .. }
                | Action::Close { .. }
                | Action::MakeRoom => {}
            }
        }
        let events = story.events().into_iter();
        told.extend(events.filter(|event| matches!(event, Event::Alone { .. })));
        story.pass(10 * MS);
    }
    let failed = vec!["s:1: closed by the peer: superseded".to_owned()];
    assert_eq!(told, [Event::Alone { failed }]);
}

#[test]
fn a_seed_of_a_connected_peer_is_reached_without_a_dial() {
    let mut story = Story::new();
    story.connect("z");
    story.join(&["z:1"]);
    story.actions();
    story.resolved("z:1", &[home("z")]);
    assert_eq!(story.dials(), []);
    let reached = Event::SeedReached {
        seed: "z:1".into(),
        node: id("z"),
    };
    assert_eq!(story.events(), [reached, over(1, 1, &[])]);
}

#[test]
fn a_seed_that_refused_a_dial_is_no_trouble_once_its_node_is_connected() {
    let mut story = Story::new();
    let seed = home("z").to_string();
    story.join(&[&seed]);
    story.resolved(&seed, &[home("z")]);
    let (dial, _) = story.dials()[0];
    story.down(dial, CloseReason::Refused);
    let info = |story: &Story| story.mesh.seeds().next().unwrap();
    assert_eq!(
        info(&story).trouble(),
        Some("port refused by the peer's host")
    );
    story.member("z", 1);
    story.accept("z", 1);
    let SeedInfo { node, failures, .. } = info(&story);
    assert_eq!((node, failures), (Some(id("z")), 0));
    assert_eq!(info(&story).trouble(), None);
}

#[test]
fn all_nodes_together_try_a_seed_every_few_seconds_and_a_node_that_lost_the_others_at_once() {
    for peers in [1, 10, 100] {
        let mut story = Story::new();
        let names: Vec<String> = (0..peers).map(|peer| format!("a{peer}")).collect();
        let links = names.iter().map(|name| story.accept(name, 1));
        let links: Vec<ConnectionId> = links.collect();
        story.join(&["s:1"]);
        let mut tries = 0;
        let end = story.now + SEED_INTERVAL * (peers + 1) * 200;
        while story.now < end {
            let resolves = story.actions().contains(&resolve("s:1"));
            if resolves {
                tries += 1;
                let error = Err("no such host".to_owned());
                story.mesh.handle_resolved(story.now, "s:1", error);
            }
            story.now = story.mesh.poll_timeout(&story.missed).unwrap();
            story.mesh.handle_timeout(story.now, &story.missed);
        }
        assert!((170..230).contains(&tries), "{tries} with {peers} peers");
        story.actions();
        story
            .mesh
            .handle_resolved(story.now, "s:1", Ok(vec![addr(1)]));
        let dial = story.dials()[0].0;
        story.up(dial, "z", 1, Side::Dialed);
        story.pass(30 * SECOND);
        story.resolved("s:1", &[]);
        for link in links.into_iter().chain([dial]) {
            story.down(link, CloseReason::Idle);
        }
        story.actions();
        story.pass(10 * SECOND);
        assert!(story.actions().contains(&resolve("s:1")));
    }
}

#[test]
fn a_seed_that_accepts_and_closes_at_once_is_dialled_with_a_growing_backoff() {
    let mut story = Story::new();
    story.join(&["s:1"]);
    let mut dials = 0;
    let end = story.now + 600 * SECOND;
    while story.now < end {
        for action in story.actions() {
            match action {
                Action::Resolve { seed } => story.resolved(&seed, &[home("z")]),
                Action::Dial { connection, .. } => {
                    dials += 1;
                    story.up(connection, "z", 1, Side::Dialed);
                    story.down(connection, CloseReason::Peer(CloseCode::Shutdown));
                }
                Action::Use { .. }
                | Action::Drain { .. }
                | Action::Close { .. }
                | Action::MakeRoom => {}
            }
        }
        story.events();
        if story.mesh.actions.is_empty() {
            let due = story.mesh.poll_timeout(&story.missed).unwrap() - story.now;
            assert!(due <= 10 * SECOND, "{due:?}");
            story.pass(due);
        }
    }
    assert!((60..240).contains(&dials), "{dials} dials in ten minutes");
    let connection = loop {
        match story.actions().pop() {
            Some(Action::Resolve { seed }) => story.resolved(&seed, &[home("z")]),
            Some(Action::Dial { connection, .. }) => break connection,
            _ => story.pass(SECOND),
        }
    };
    story.up(connection, "z", 1, Side::Dialed);
    story.pass(40 * SECOND);
    assert_eq!(story.mesh.seeds().next().unwrap().failures, 0);
    // A lookup of the seed may still be running. The test makes it fail, so that a new lookup can
    // start below.
    let nothing = Err("no answer".to_owned());
    story.mesh.handle_resolved(story.now, "s:1", nothing);
    story.actions();
    story.down(connection, CloseReason::Idle);
    story.pass(100 * MS);
    assert!(story.actions().contains(&resolve("s:1")));
}

#[test]
fn a_node_without_peers_tries_its_seeds_without_end() {
    let mut story = Story::new();
    story.join(&["s:1"]);
    for _ in 0..100 {
        assert_eq!(story.actions(), [resolve("s:1")]);
        story
            .mesh
            .handle_resolved(story.now, "s:1", Err("no such host".to_owned()));
        let due = story.mesh.poll_timeout(&story.missed).unwrap() - story.now;
        assert!(due <= 2 * SECOND);
        story.pass(due);
    }
}

#[test]
fn an_answer_from_before_a_join_counts_only_while_the_node_has_a_connection() {
    for is_cut_off in [false, true] {
        let mut story = Story::new();
        let connection = story.connect("z");
        story.join(&["s:1"]);
        story.resolved("s:1", &[home("z"), home("y")]);
        let (dial, _) = story.dials()[0];
        if is_cut_off {
            story.down(connection, CloseReason::Idle);
        }
        story.events();

        story.join(&["s:1"]);
        story.down(dial, CloseReason::Idle);

        let reached = story.events().into_iter().find_map(|event| match event {
            Event::JoinRoundOver { reached, .. } => Some(reached),
            _ => None,
        });
        assert_eq!(reached, Some(usize::from(!is_cut_off)));
    }
}

#[test]
fn a_join_waits_for_an_earlier_dial_only_if_that_peer_is_not_connected() {
    for is_connected in [false, true] {
        let mut story = Story::new();
        story.join(&["z:1"]);
        story.resolved("z:1", &[home("z")]);
        let (dial, _) = story.dials()[0];
        story.connect_accepted("y");
        if is_connected {
            story.connect_accepted("z");
        } else {
            story.member("z", 1);
        }

        let round = story.join(&["z:1"]);
        assert_eq!(story.events().contains(&over(round, 1, &[])), is_connected);

        story.down(dial, CloseReason::Refused);
        let failure = over(round, 0, &["z:1: port refused by the peer's host"]);
        assert_eq!(story.events().contains(&failure), !is_connected);
    }
}

#[test]
fn joins_that_overlap_end_once_each() {
    let mut story = Story::new();
    let (first, second) = (story.join(&["a:1"]), story.join(&["a:1", "b:1"]));
    story
        .mesh
        .handle_resolved(story.now, "a:1", Err("no".to_owned()));
    story
        .mesh
        .handle_resolved(story.now, "b:1", Err("no".to_owned()));
    let rounds: Vec<Event> = story
        .events()
        .into_iter()
        .filter(|event| matches!(event, Event::JoinRoundOver { .. }))
        .collect();
    assert_eq!(
        rounds,
        [
            over(first, 0, &["a:1: no"]),
            over(second, 0, &["a:1: no", "b:1: no"])
        ]
    );
}

#[test]
fn when_the_table_of_seeds_is_full_a_failing_one_gives_way_else_the_new_one_is_refused() {
    let mut story = Story::with(Config {
        max_seeds: 1,
        ..Config::default()
    });
    story.join(&["a:1"]);
    story.join(&["b:1"]);
    assert_eq!(story.events()[1], over(2, 0, &["b:1: more than 1 seeds"]));
    story
        .mesh
        .handle_resolved(story.now, "a:1", Err("no".to_owned()));
    story.join(&["b:1"]);
    assert_eq!(
        story.mesh.seeds().map(|seed| seed.seed).collect::<Vec<_>>(),
        ["b:1"]
    );
}

#[test]
fn a_seed_never_gives_way_to_another_one_of_the_same_join() {
    let mut story = Story::with(Config {
        max_seeds: 1,
        ..Config::default()
    });
    story.join(&["a:1"]);
    story
        .mesh
        .handle_resolved(story.now, "a:1", Err("no".to_owned()));
    story.events();
    story.actions();
    story.join(&["a:1", "b:1"]);
    assert_eq!(story.actions(), [resolve("a:1")]);
    story
        .mesh
        .handle_resolved(story.now, "a:1", Err("no".to_owned()));
    assert_eq!(
        story.events().last(),
        Some(&over(2, 0, &["b:1: more than 1 seeds", "a:1: no"]))
    );
}

#[test]
fn a_node_that_leaves_dials_nobody_lets_nobody_in_and_keeps_no_join_waiting() {
    let mut story = Story::new();
    let kept = story.connect("z");
    story.member("y", 1);
    let dial = story.dial_within(100 * MS);
    story.member("a", 1);
    story.join(&["s:1"]);
    story.actions();
    story.mesh.stop();
    let code = CloseCode::Shutdown;
    assert_eq!(
        story.actions(),
        [Action::Close {
            connection: dial,
            code
        }]
    );
    assert_eq!(
        story.events(),
        [over(
            1,
            0,
            &["s:1: this node has left or is leaving; it can be started again"]
        )]
    );
    let late = story.accept("x", 1);
    assert_eq!(
        story.actions(),
        [Action::Close {
            connection: late,
            code
        }]
    );
    story.join(&["s:1"]);
    assert_eq!(
        story.events(),
        [over(
            2,
            0,
            &["s:1: this node has left or is leaving; it can be started again"]
        )]
    );
    story.resolved("s:1", &[addr(1)]);
    story.down(dial, CloseReason::Local(code));
    story.down(kept, CloseReason::Idle);
    story.pass(300 * SECOND);
    assert_eq!(story.actions(), []);
    assert_eq!(story.mesh.poll_timeout(&story.missed), None);
    assert_eq!(story.events().len(), 1);
}

#[test]
fn who_left_counts_as_connected_only_when_it_is_a_member_again() {
    let mut story = Story::new();
    story.member("z", 1);
    story.gone("z", true);
    let connection = story.dial_within(SECOND);
    story.up(connection, "z", 1, Side::Dialed);
    story.down(connection, CloseReason::Peer(CloseCode::Shutdown));
    let unannounced = |connection| Event::Unannounced {
        node: id("z"),
        connection,
    };
    assert_eq!(story.events(), [unannounced(connection)]);
    let connection = story.dial_within(2 * SECOND);
    story.up(connection, "z", 2, Side::Dialed);
    assert_eq!(story.events(), [unannounced(connection)]);
    story.member("z", 2);
    let node = id("z");
    assert_eq!(story.events(), [Event::Connected { node, connection }]);
}

/// Returns a mesh that allows only 6 connections, and the names of 25 other members, all alive.
fn crowded() -> (Story, Vec<String>) {
    let mut story = Story::with(Config {
        max_connections: 6,
        ..Config::default()
    });
    let names = ('a'..='z').filter(|name| *name != 'm');
    let names: Vec<String> = names.map(String::from).collect();
    names.iter().for_each(|name| story.member(name, 1));
    (story, names)
}

impl Story {
    /// Lets 60 s pass, and makes every dial succeed. Returns the names of the dialled peers.
    fn connect_all(&mut self) -> Vec<String> {
        self.pass(60 * SECOND);
        let dials = self.dials().into_iter();
        let dials = dials.map(|(connection, addr)| {
            let name = char::from(u8::try_from(addr.port()).unwrap()).to_string();
            self.up(connection, &name, 1, Side::Dialed);
            name
        });
        dials.collect()
    }

    fn is_up(&self, name: &str) -> bool {
        !self.mesh.links(&id(name)).is_empty()
    }
}

#[test]
fn in_a_large_cluster_a_node_with_few_connections_pings_more_often() {
    let (mut story, _) = crowded();
    let near = u32::try_from(story.connect_all().len()).unwrap();
    let interval = story.mesh.ping_interval(100 * MS, 5 * SECOND);
    assert_eq!(interval, near * 400 * MS);
}

#[test]
fn in_a_large_cluster_a_node_dials_neighbours_and_those_that_are_asked_for() {
    let (mut story, names) = crowded();
    let near = story.connect_all();
    assert!((2..=4).contains(&near.len()), "{near:?}");
    assert_eq!(story.connect_all(), [""; 0]);
    let view = |story: &Story, name: &str| story.mesh.peer(&id(name)).unwrap();
    let far: Vec<_> = names.iter().filter(|name| !near.contains(name)).collect();
    assert!(far.iter().all(|name| !view(&story, name).is_kept));

    let until = story.now + 5 * SECOND;
    story.mesh.ask(story.now, &id(far[0]), until);
    let [(asked, _)] = story.dials()[..] else {
        panic!("an application must not wait");
    };
    story.down(asked, CloseReason::Refused);
    story.pass(4 * SECOND);
    assert!(!story.dials().is_empty(), "it is dialled again");
    story.pass(60 * SECOND);
    story.actions();
    story.pass(60 * SECOND);
    assert_eq!(story.dials(), [], "nobody waits any more");

    // When a neighbour dies, a far member becomes near, and this node connects to it.
    story.gone(&near[0], false);
    story.down(story.mesh.links(&id(&near[0]))[0], CloseReason::Idle);
    let new = story.connect_all();
    assert!(new.iter().any(|name| far.contains(&name)), "{new:?}");
}

#[test]
fn dials_of_silent_members_do_not_delay_the_next_one_that_is_asked_for() {
    let (mut story, names) = crowded();
    let near = story.connect_all();
    for far in names.iter().filter(|name| !near.contains(name)) {
        story.mesh.ask(story.now, &id(far), story.now + 5 * SECOND);
        assert_eq!(story.dials().len(), 1, "{far}");
    }
}

#[test]
fn the_pauses_between_dials_grow_again_when_the_application_has_stopped_waiting() {
    let (mut story, _) = crowded();
    let near = story.connect_all();
    story.down(story.mesh.links(&id(&near[0]))[0], CloseReason::Idle);
    story.mesh.ask(story.now, &id(&near[0]), story.now + SECOND);
    let mut dials = 0;
    for _ in 0..600 {
        story.pass(SECOND / 10);
        for (dial, _) in story.dials() {
            dials += 1;
            story.down(dial, CloseReason::Refused);
        }
    }
    assert!((6..40).contains(&dials), "{dials} dials in a minute");
}

#[test]
fn connections_that_nobody_needs_make_room() {
    let (mut story, names) = crowded();
    let near = story.connect_all();
    let mut far = names.iter().filter(|name| !near.contains(name));
    let room = 6 - near.len();
    let first: Vec<_> = far.by_ref().take(room).collect();
    for name in &first {
        let connection = story.accept(name, 1);
        story.used(connection);
    }
    assert!(!story.actions().contains(&Action::MakeRoom));
    let last = far.next().unwrap();
    story.accept(last, 1);
    assert!(story.actions().contains(&Action::MakeRoom));
    let spare: Vec<_> = story.mesh.spare().collect();
    assert_eq!(spare.len(), room + 1);
    story.events();

    story.mesh.evict_link(story.now, spare[0], FULL_HERE);
    assert_eq!(
        story.actions(),
        [Action::Drain {
            connection: spare[0]
        }]
    );
    let (node, reason) = (id(first[0]), FULL_HERE);
    assert_eq!(story.events(), [Event::Disconnected { node, reason }]);
    assert!(!story.is_up(first[0]) && story.is_up(last));

    // A near peer has too many connections and ends its connection to this node. This node does not
    // redial at once, unless it is asked to connect.
    let kept = story.mesh.links(&id(&near[0]))[0];
    story.mesh.evict_link(story.now, kept, FULL_THERE);
    assert_eq!(story.connect_all(), [""; 0]);
    story.mesh.ask(story.now, &id(&near[0]), story.now + SECOND);
    assert_eq!(story.dials().len(), 1);
}

/// Returns a mesh with one peer too many, whose other on-demand peers have two connections each.
/// Also returns the used and the unused connection of one of them.
fn crowded_by_duplicates() -> (Story, ConnectionId, ConnectionId) {
    let (mut story, names) = crowded();
    let near = story.connect_all();
    // Picks far peers with a lower id than this node (`m`). If such a peer has two connections to
    // this node, the peer decides which one stays.
    let far = names.iter().filter(|name| !near.contains(name));
    let far: Vec<_> = far.filter(|name| name.as_str() < "m").collect();
    let room = 6 - near.len();
    let mut twice = far[..room].iter().map(|name| {
        let (old, new) = (story.accept(name, 1), story.accept(name, 1));
        story.used(old);
        (old, new)
    });
    let (connection, new) = twice.next().unwrap();
    twice.for_each(drop);
    story.accept(far[room], 1);
    assert!(story.is_up(far[room]), "it may already have sent requests");
    story.actions();
    (story, connection, new)
}

#[test]
fn a_full_node_accepts_a_peer_although_the_others_can_make_room_only_later() {
    let (mut story, connection, new) = crowded_by_duplicates();
    story.used(new);
    assert_eq!(
        story.actions(),
        [Action::Drain { connection }, Action::MakeRoom]
    );
}

#[test]
fn a_full_node_makes_room_when_a_peer_closes_its_second_connection() {
    let (mut story, used, unused) = crowded_by_duplicates();
    story.down(unused, CloseReason::Peer(CloseCode::Duplicate));
    assert_eq!(story.actions(), [Action::MakeRoom]);
    assert!(story.mesh.spare().any(|spare| spare == used));
}

#[test]
fn a_cluster_that_shrinks_is_fully_connected_again() {
    let (mut story, names) = crowded();
    let near = story.connect_all();
    let far: Vec<_> = names.iter().filter(|name| !near.contains(name)).collect();
    let left = 5 - near.len();
    for name in &far[left..] {
        story.gone(name, true);
    }
    let new: BTreeSet<_> = story.connect_all().into_iter().collect();
    assert!(
        far[..left].iter().all(|name| new.contains(*name)),
        "{new:?}"
    );
}

// ---- many members that are gone

/// Returns a mesh whose slots for members that are gone are taken by these dials, while 58 more are
/// overdue.
fn with_many_gone() -> (Story, Vec<ConnectionId>) {
    let mut story = Story::new();
    for number in 0..60 {
        story.remember(&format!("job{number}"), addr(1_000 + number), 600 * SECOND);
    }
    story.pass(DEAD_RETRY);
    let dials = story.dials().into_iter().map(|(dial, _)| dial).collect();
    (story, dials)
}

#[test]
fn a_missed_member_is_dialled_while_others_that_are_gone_wait_for_a_slot() {
    let (mut story, busy) = with_many_gone();
    assert_eq!(busy.len(), 2);
    story.remember("z", home("z"), 600 * SECOND);
    story.missed.insert(id("z"));

    let dial = story.dial_within(DEAD_RETRY);
    assert_eq!(story.mesh.dial_target(dial), Some(&id("z")));
}

#[test]
fn dozens_of_stale_hints_and_of_missed_members_share_the_slots() {
    let mut story = Story::new();
    for number in 0..40 {
        let hint = id(&format!("stale{number}"));
        story
            .mesh
            .handle_hint(story.now, &hint, addr(1_000 + number));

        let missed = format!("missed{number}");
        story.remember(&missed, addr(2_000 + number), 600 * SECOND);
        story.missed.insert(id(&missed));
    }
    story.pass(DEAD_RETRY);

    let mut running = story.dials();
    for _ in 0..5 {
        for (dial, _) in running {
            story.down(dial, CloseReason::Idle);
            story.pass(SECOND);
        }
        running = story.dials();
        let hints = running.iter().filter(|(_, to)| to.port() < 2_000).count();
        assert_eq!((hints, running.len()), (2, 4));
    }
}

#[test]
fn the_member_that_went_last_is_dialled_first_and_none_waits_for_ever() {
    let (mut story, busy) = with_many_gone();
    story.remember("z", home("z"), Duration::ZERO);
    for number in 0..20 {
        story.remember(&format!("new{number}"), addr(2_000 + number), 60 * SECOND);
    }

    let mut running = busy;
    let mut dialled = Vec::new();
    for _ in 0..200 {
        story.pass(5 * SECOND);
        for dial in running.drain(..) {
            story.down(dial, CloseReason::Idle);
        }
        story.pass(Duration::ZERO);
        for (dial, addr) in story.dials() {
            running.push(dial);
            dialled.push(addr);
        }
    }

    assert_eq!(dialled[0], home("z"));
    let distinct: BTreeSet<_> = dialled.into_iter().collect();
    assert_eq!(distinct.len(), 81);
}

impl Story {
    fn remember_as_left(&mut self, name: &str, addr: SocketAddr) {
        self.remember(name, addr, Duration::ZERO);
        self.gone(name, true);
    }

    /// Lets each dial time out after 5 s, for this many seconds. Returns the seconds in which each
    /// address was dialled.
    fn meet_silence(&mut self, seconds: u32) -> BTreeMap<SocketAddr, Vec<u32>> {
        let mut dialled: BTreeMap<SocketAddr, Vec<u32>> = BTreeMap::new();
        let mut running = Vec::new();
        for second in 0..seconds {
            for (dial, _) in running.extract_if(.., |(_, since)| *since + 5 <= second) {
                self.down(dial, CloseReason::HandshakeTimeout(5 * SECOND));
            }
            self.pass(SECOND);
            for (dial, addr) in self.dials() {
                running.push((dial, second));
                dialled.entry(addr).or_default().push(second);
            }
        }
        dialled
    }
}

#[test]
fn members_that_have_left_do_not_delay_the_dials_of_dead_ones() {
    let mut story = Story::new();
    for number in 0..60 {
        story.remember_as_left(&format!("job{number}"), addr(1_000 + number));
    }
    for name in ["y", "z"] {
        story.remember(name, home(name), Duration::ZERO);
    }

    let dialled = story.meet_silence(600);
    for name in ["y", "z"] {
        let seconds = &dialled[&home(name)];
        assert!(seconds.len() >= 600 / 35, "{seconds:?}");
        let longest = seconds.windows(2).map(|pair| pair[1] - pair[0]).max();
        assert!(longest <= Some(5 + 30), "{seconds:?}");
    }
}

#[test]
fn dead_members_do_not_keep_one_that_has_left_from_its_dials() {
    let mut story = Story::new();
    for number in 0..60 {
        story.remember(&format!("job{number}"), addr(1_000 + number), SECOND);
    }
    story.remember_as_left("z", home("z"));

    let dialled = story.meet_silence(60);
    assert!(dialled[&home("z")].len() >= 3, "{dialled:?}");
}

impl Story {
    /// Lets each lookup fail for `duration`.
    fn fail_lookups_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            for action in self.actions() {
                if let Action::Resolve { seed } = action {
                    let unknown = Err("no such name".to_owned());
                    self.mesh.handle_resolved(self.now, &seed, unknown);
                }
            }
            self.pass(SECOND);
        }
    }

    fn seed_names(&self) -> Vec<String> {
        self.mesh.seeds().map(|seed| seed.seed).collect()
    }
}

#[test]
fn a_failing_seed_from_a_command_is_forgotten_unless_a_setting_names_it_or_the_node_is_alone() {
    let remember_for = 60 * SECOND;
    let mut story = Story::with(Config {
        remember_for,
        ..Config::default()
    });
    let names = ["both:1".to_owned(), "typo:1".to_owned()];
    story.mesh.join(story.now, names[..1].to_vec());
    story.mesh.join_by_command(story.now, names.to_vec());

    story.fail_lookups_for(2 * remember_for);
    assert_eq!(story.seed_names(), names);

    story.connect_accepted("a");
    story.fail_lookups_for(remember_for);
    assert_eq!(story.seed_names(), names[..1]);
}

const NO_ROOM: CloseReason = CloseReason::Peer(CloseCode::TOO_MANY_GUESTS);

impl Story {
    /// Accepts a connection whose handshake has shown a guest. Returns the code of its refusal.
    fn accept_guest(&mut self, name: &str, life: u8) -> Option<CloseCode> {
        let new = self.mesh.allocate();
        let guest = Handshake {
            role: NodeRole::Guest,
            ..handshake(name, life, Side::Accepted, addr(50_000))
        };
        self.mesh.handle_up(self.now, new, &guest);
        self.actions().into_iter().find_map(|action| match action {
            Action::Close { connection, code } if connection == new => Some(code),
            _ => None,
        })
    }

    /// Refuses all dials of this guest for some minutes, and returns their number.
    fn refuse_dials(&mut self, minutes: u32) -> usize {
        let mut dials = 0;
        for _ in 0..minutes * 600 {
            self.pass(100 * MS);
            while let Some(action) = self.mesh.poll_action() {
                match action {
                    Action::Resolve { seed } => {
                        let found = Ok(vec![home("a")]);
                        self.mesh.handle_resolved(self.now, &seed, found);
                    }
                    Action::Dial { connection, .. } => {
                        dials += 1;
                        self.down(connection, NO_ROOM);
                    }
                    _ => {}
                }
            }
        }
        dials
    }
}

#[test]
fn a_guest_takes_the_name_of_a_member_only_when_that_is_gone() {
    let mut story = Story::new();
    story.member("z", 1);
    let link = story.accept("z", 1);

    assert_eq!(story.accept_guest("z", 2), Some(CloseCode::NAME_OF_MEMBER));
    assert_eq!(story.mesh.links(&id("z")), [link]);

    story.gone("z", false);
    assert_eq!(story.accept_guest("z", 2), None);
}

#[test]
fn a_guest_neither_needs_nor_takes_the_connection_of_a_member() {
    let mut story = Story::with(Config {
        max_connections: 1,
        max_guests: 2,
        ..Config::default()
    });
    story.member("z", 1);
    story.accept("z", 1);

    assert_eq!(story.accept_guest("g", 1), None);
    assert_eq!(story.accept_guest("h", 1), None);
    assert_eq!(story.accept_guest("i", 1), Some(CloseCode::TOO_MANY_GUESTS));
    assert_eq!(story.accept_guest("h", 2), None);
    assert_eq!(story.mesh.member_links(), 1);
}

#[test]
fn a_refused_guest_dials_about_once_a_minute_and_never_gives_up() {
    for is_seed in [true, false] {
        let mut story = Story::new();
        story.mesh = story.mesh.into_guest(story.now);
        if is_seed {
            story.mesh.join(story.now, vec!["seed:1".to_owned()]);
        } else {
            story.member("a", 1);
        }

        let early = story.refuse_dials(2);
        assert!((6..=11).contains(&early), "{early}");
        let late = story.refuse_dials(10);
        assert!((9..=21).contains(&late), "{late}");
    }
}
