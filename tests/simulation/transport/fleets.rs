//! Tests that many guests wait for a member whose reader pauses, and keep to its memory.

use std::{
    io::{self, Read as _, Write as _},
    thread,
    time::Duration,
};

use kit::worlds::transport::{
    kernel::{self, network},
    nodes::{self, LONG},
};
use nodosum::{
    App, Grants, Identity, Node, NodeId, Ready, Stream,
    unversioned::transport::{Budgets, Config},
};

use super::SECOND;

/// The member's budget for receiving. Guest certificates may hold twice as much.
const BUDGET_BYTES: usize = 2 << 20;

const PAUSE: Duration = Duration::from_secs(20);

/// A member with the application `files`, and guests with a certificate that may call it.
struct Fleet {
    files: App,
    clients: Vec<App>,
    budgets: Budgets,
    member: Node,
    _guests: Vec<Node>,
}

impl Fleet {
    fn start(guests: network::Host, budget_bytes: usize) -> Self {
        let ca = nodes::new_ca();
        let budgets = Budgets::new(Some(4 * budget_bytes));
        let config = Config {
            budgets: budgets.clone(),
            ..Config::default()
        };
        let builder = nodes::builder(&ca, 0, 0, config);
        let files = builder.register("files").unwrap();
        let member = builder.start().unwrap();

        let grants = Grants::new(["call:files"]).unwrap();
        let start_guest = |host| {
            let name = format!("edge{host}").parse().unwrap();
            let issued = ca.issue_guest(&name, &grants, 100 * LONG).unwrap();
            let identity = Identity::from_pem(
                issued.certificate_pem.as_bytes(),
                issued.key_pem.as_bytes(),
                ca.certificate_pem().as_bytes(),
            );
            let builder = nodes::builder_of(identity.unwrap(), host, 0, Config::default());
            let guest = builder.start().unwrap();
            guest.wait_ready(Ready::InContact, LONG).unwrap();
            guest
        };
        let guests: Vec<Node> = (1..=guests).map(start_guest).collect();
        let clients = guests.iter().map(|it| it.client("files").unwrap());

        Self {
            files,
            clients: clients.collect(),
            budgets,
            member,
            _guests: guests,
        }
    }

    /// Lets all guests `send` at once, and begins to `receive` after a pause.
    fn send_during_pause(&self, send: impl Fn(&App, &NodeId) + Sync, receive: impl FnOnce(&App)) {
        thread::scope(|scope| {
            for client in &self.clients {
                scope.spawn(|| send(client, self.member.id()));
            }
            thread::sleep(PAUSE);
            self.assert_within_budget();
            receive(&self.files);
        });
        assert_eq!(self.member.closed_connections(), []);
    }

    fn assert_within_budget(&self) {
        assert_eq!(self.member.status().refused.guest_floods, 0);
        let unread = &self.budgets.unread;
        assert!(unread.used() < 2 * unread.limit(), "{unread:?}");
    }
}

fn upload(client: &App, to: &NodeId, bytes: usize) -> Stream {
    let mut stream = client.open_stream(to, LONG).unwrap();
    stream.set_write_timeout(Some(LONG));
    stream.write_all(&vec![7; bytes]).unwrap();
    stream
}

fn store_next(files: &App) -> io::Result<usize> {
    let mut stream = files.streams().recv_timeout(LONG).unwrap();
    stream.read_to_end(&mut Vec::new())
}

#[test]
fn large_uploads_of_many_guests_wait_for_a_paused_reader() {
    kit::alone(|| {
        kernel::run(1, || {
            Fleet::start(16, BUDGET_BYTES).send_during_pause(
                |client, to| drop([(); 2].map(|()| upload(client, to, 600_000))),
                |files| {
                    for _ in 0..32 {
                        drop(files.streams().recv_timeout(LONG).unwrap());
                    }
                },
            );
        });
    });
}

#[test]
fn many_small_files_of_guests_wait_for_a_paused_reader_and_all_arrive() {
    kit::alone(|| {
        kernel::run(1, || {
            Fleet::start(8, BUDGET_BYTES).send_during_pause(
                |client, to| (0..400).for_each(|_| drop(upload(client, to, 2_000))),
                |files| {
                    for _ in 0..8 * 400 {
                        assert_eq!(store_next(files).unwrap(), 2_000);
                    }
                },
            );
        });
    });
}

#[test]
fn aborted_streams_of_guests_wait_for_a_paused_reader_and_free_their_places() {
    kit::alone(|| {
        kernel::run(1, || {
            Fleet::start(2, BUDGET_BYTES / 4).send_during_pause(
                |client, to| {
                    for _ in 0..1_100 {
                        client.open_stream(to, LONG).unwrap().reset(1);
                    }
                },
                |files| {
                    assert!(files.streams().len() < 1_000);
                    for _ in 0..2 * 1_100 {
                        store_next(files).unwrap_err();
                    }
                },
            );
        });
    });
}

#[test]
fn messages_of_many_guests_wait_for_a_paused_reader_and_all_arrive() {
    kit::alone(|| {
        kernel::run(1, || {
            for (count, bytes) in [(100, 6_000), (2, 400_000)] {
                Fleet::start(16, BUDGET_BYTES).send_during_pause(
                    |client, to| {
                        for _ in 0..count {
                            client.send(to, vec![7; bytes], LONG).unwrap();
                        }
                    },
                    |files| {
                        for _ in 0..16 * count {
                            let message = files.messages().recv_timeout(LONG).unwrap();
                            assert_eq!(message.payload.len(), bytes);
                        }
                    },
                );
            }
        });
    });
}

#[test]
fn large_requests_of_many_guests_wait_for_a_paused_handler_and_all_are_answered() {
    kit::alone(|| {
        kernel::run(1, || {
            let fleet = Fleet::start(24, BUDGET_BYTES);
            let resumes_at = kernel::now() + PAUSE;
            let handler = move |_: &_| {
                thread::sleep(resumes_at.saturating_sub(kernel::now()));
                Ok(Vec::new())
            };
            fleet.files.on_request(1, handler).unwrap();

            fleet.send_during_pause(
                |client, to| drop(client.request(to, vec![7; 400_000], LONG).unwrap()),
                |_| {},
            );
        });
    });
}

#[test]
fn a_guest_opens_hundreds_of_streams_that_are_read_although_others_have_used_up_the_budget() {
    kit::alone(|| {
        kernel::run(1, || {
            let fleet = Fleet::start(2, BUDGET_BYTES);
            let to = fleet.member.id();
            let _unread: Vec<Stream> = (0..1_000)
                .map(|_| upload(&fleet.clients[0], to, 3_000))
                .collect();
            thread::sleep(PAUSE);
            let _paused: Vec<Stream> = fleet.files.streams().try_iter().collect();

            let began_at = kernel::now();
            let mut open = Vec::new();
            while open.len() < 300 {
                let writer = upload(&fleet.clients[1], to, 10);
                let mut reader = fleet.files.streams().recv_timeout(LONG).unwrap();
                reader.read_exact(&mut [0; 10]).unwrap();
                open.push((writer, reader));
            }
            assert!(kernel::now() - began_at < SECOND);
        });
    });
}

#[test]
fn a_guest_is_served_although_another_has_used_up_the_budget() {
    kit::alone(|| {
        kernel::run(1, || {
            let fleet = Fleet::start(2, BUDGET_BYTES);
            let to = fleet.member.id();
            let _unread: Vec<Stream> = (0..1_000)
                .map(|_| upload(&fleet.clients[0], to, 3_000))
                .collect();
            thread::sleep(PAUSE);
            let _paused: Vec<Stream> = fleet.files.streams().try_iter().collect();
            thread::sleep(PAUSE);
            let _also_paused: Vec<Stream> = fleet.files.streams().try_iter().collect();

            // The reader gathers streams before it reads any.
            let client = &fleet.clients[1];
            let _writers: Vec<Stream> = (0..40).map(|_| upload(client, to, 10)).collect();
            thread::sleep(SECOND);
            let gathered: Vec<Stream> = fleet.files.streams().try_iter().collect();
            assert_eq!(gathered.len(), 40);
        });
    });
}

#[test]
fn the_files_of_a_guest_arrive_unread_while_the_budget_has_room() {
    kit::alone(|| {
        kernel::run(1, || {
            // A member's stream has a window of 512 KiB, and so must a guest's in the end.
            let sizes = [60_000, 300_000, 500_000];
            for guests in [1, 13, 32] {
                let fleet = Fleet::start(guests, 256 << 20);
                for bytes in sizes.repeat(4) {
                    drop(upload(&fleet.clients[0], fleet.member.id(), bytes));
                }
                thread::sleep(SECOND);

                network::change_both(0, 1, |link| link.is_down = true);
                for bytes in sizes.repeat(4) {
                    assert_eq!(store_next(&fleet.files).unwrap(), bytes);
                }
                network::change_both(0, 1, |link| link.is_down = false);
            }
        });
    });
}
