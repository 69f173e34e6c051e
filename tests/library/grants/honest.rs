//! What is granted works, and everything else fails with the name of the missing grant.

use std::{
    collections::BTreeMap,
    io::{self, Read as _, Write as _},
};

use kit::nodes::{Lab, await_event, id};
use nodosum::{
    CommandError, DatagramError, EventError, EventKind, Incomplete, LeaseError, NotGranted,
    QueryFilter, RegisterError, RequestError, SendErrorKind, StateError,
    testing::{TIMEOUT, eventually},
    unversioned::transport::{Budgets, Config},
};

use super::{guest_builder, in_contact};

/// Checks that a call has failed for lack of this grant.
macro_rules! assert_lacks {
    ($result:expr, $error:ident, $grant:expr) => {
        match $result {
            Err($error::NotGranted(NotGranted { grant, .. })) => assert_eq!(grant, $grant),
            other => panic!("{} is not missing: {:?}", $grant, other.err()),
        }
    };
}

#[test]
fn a_guest_calls_only_what_is_granted() {
    let lab = Lab::new("calls");
    let member = in_contact(lab.builder("n1"));
    let servers = ["orders", "payroll"].map(|name| member.register(name).unwrap());
    for server in &servers {
        server.on_request(1, |_| Ok(b"done".to_vec())).unwrap();
    }
    member.on_query("orders", |_| Some(Vec::new())).unwrap();
    let guest = in_contact(guest_builder(&lab, "edge", &["call:orders"], &member));
    let n1 = member.id();
    assert!(guest.status().is_guest);

    let orders = guest.client("orders").unwrap();
    assert_eq!(orders.request(n1, "", TIMEOUT).unwrap(), b"done");
    orders.send_confirmed(n1, "", TIMEOUT).unwrap();
    let answers = guest.query("orders", "", QueryFilter::all(), TIMEOUT);
    assert_eq!(answers.unwrap().count(), 1);
    assert_eq!(member.status().refused.not_granted, 0);

    let payroll = guest.client("payroll").unwrap();
    let grant = "call:payroll";
    assert_lacks!(payroll.request(n1, "", TIMEOUT), RequestError, grant);
    let sent = payroll.send(n1, "", TIMEOUT).map_err(|error| error.kind);
    assert_lacks!(sent, SendErrorKind, grant);
    assert_lacks!(payroll.send_datagram(n1, b""), DatagramError, grant);
    let asked = guest.query("payroll", "", QueryFilter::all(), TIMEOUT);
    assert_lacks!(asked, EventError, grant);

    let mut stream = payroll.open_stream(n1, TIMEOUT).unwrap();
    let error = stream.read(&mut [0]).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::PermissionDenied);
    assert!(error.to_string().contains(grant), "{error}");
    assert_eq!(member.status().refused.not_granted, 2);
}

#[test]
fn a_guest_serves_only_what_is_granted_and_a_member_that_names_it_learns_why() {
    let lab = Lab::new("serves");
    let member = in_contact(lab.builder("n1"));
    let guest = in_contact(guest_builder(&lab, "edge", &["serve:agent"], &member));
    let edge = guest.id();
    let agent = guest.register("agent").unwrap();
    agent.on_request(1, |_| Ok(b"here".to_vec())).unwrap();
    assert_lacks!(guest.register("orders"), RegisterError, "serve:orders");
    let handler = guest.on_query("orders", |_| None);
    assert_lacks!(handler, RegisterError, "serve:orders");

    let caller = member.client("agent").unwrap();
    caller.wait_for_members(1, TIMEOUT).unwrap();
    assert_eq!(caller.request(edge, "", TIMEOUT).unwrap(), b"here");

    let orders = member.client("orders").unwrap();
    let grant = "serve:orders";
    assert_lacks!(orders.request(edge, "", TIMEOUT), RequestError, grant);
    assert_lacks!(orders.open_stream(edge, TIMEOUT), SendErrorKind, grant);
    assert_lacks!(orders.send_datagram(edge, b""), DatagramError, grant);
    let mut named = orders.send_many(std::slice::from_ref(edge), b"", TIMEOUT);
    assert_lacks!(Err::<(), _>(named.failed.remove(0).1), SendErrorKind, grant);
    let all = orders.broadcast(b"", TIMEOUT);
    assert!(all.ok.is_empty() && all.failed.is_empty(), "{all:?}");

    let report = |filter| {
        let mut answers = member.query("orders", "", filter, TIMEOUT).unwrap();
        assert_eq!(answers.next(), None);
        answers.report()
    };
    let named = report(QueryFilter::all().node(id("edge")));
    assert!(named.refused[0].1.contains(grant), "{named:?}");
    let all = report(QueryFilter::all());
    assert!(all.missing.is_empty() && all.refused.len() == 1, "{all:?}");
}

#[test]
fn leases_events_and_tags_need_their_grants() {
    let lab = Lab::new("rights");
    let member = in_contact(lab.builder("n1").voters(["n1"]));
    let grants = [
        "lease:ci/*",
        "watch:leader",
        "hear:config",
        "emit:done",
        "tag:site=*",
    ];
    let builder = || guest_builder(&lab, "edge", &grants, &member).voters(["n1"]);
    let error = builder().tag("role", "web").start().unwrap_err();
    assert!(error.to_string().contains("tag:role=web"), "{error}");
    let guest = in_contact(builder());

    let lease = guest.lease("ci/a", 2 * TIMEOUT).unwrap();
    guest.lease_state("leader", TIMEOUT).unwrap();
    assert_lacks!(guest.lease("leader", TIMEOUT), LeaseError, "lease:leader");
    assert_lacks!(guest.watch_lease("other"), LeaseError, "watch:other");
    assert_lacks!(guest.list_leases(TIMEOUT), LeaseError, "watch:*");
    drop(lease);

    let tags = |key: &str| BTreeMap::from([(key.to_owned(), "a".to_owned())]);
    assert_lacks!(guest.set_tags(tags("role")), CommandError, "tag:role=a");
    guest.set_tags(tags("site")).unwrap();
    eventually("the member lists the tag", || {
        member.members().iter().any(|it| it.tags == tags("site"))
    });

    let [at_member, at_guest] = [member.events(), guest.events()];
    let is_event = |kind: &EventKind| matches!(kind, EventKind::UserEvent { .. });
    member.emit_event("salaries", "").unwrap();
    member.emit_event("config", "").unwrap();
    let heard = await_event(&at_guest, "an event", is_event).pop().unwrap();
    assert!(matches!(&heard.kind, EventKind::UserEvent { name, .. } if name == "config"));
    assert_lacks!(guest.emit_event("deploy", ""), EventError, "emit:deploy");
    guest.emit_event("done", "").unwrap();
    await_event(
        &at_member,
        "the event of the guest",
        |kind| matches!(kind, EventKind::UserEvent { name, .. } if name == "done"),
    );
    assert_eq!(member.status().refused.not_granted, 0);
}

#[test]
fn without_its_grant_the_state_never_looks_complete_and_no_write_waits() {
    let lab = Lab::new("state");
    let member = in_contact(lab.builder("n1"));
    member.state().set("db", "10.0.0.5").unwrap();
    let blind = in_contact(guest_builder(&lab, "blind", &[], &member));
    let reader = in_contact(guest_builder(&lab, "reader", &["state:*"], &member));

    assert_lacks!(blind.state().wait_synced(TIMEOUT), StateError, "state:*");
    assert!(blind.state().scan("").is_empty());
    let watch = blind.state().watch("");
    let _ = watch.try_recv();
    assert_eq!(watch.incomplete(), Some(Incomplete::NotGranted));

    reader.state().wait_synced(TIMEOUT).unwrap();
    for value in 0..20 {
        member.state().set("db", value.to_string()).unwrap();
        member.state().wait_replicated(TIMEOUT).unwrap();
        let read = reader.state().get(member.id(), "db").unwrap();
        assert_eq!(read, value.to_string());
    }
    assert_eq!(member.state().incomplete(), None);
    assert_eq!(member.status().refused.not_granted, 0);
}

#[test]
fn a_guest_sends_many_times_the_limit_of_memory_and_keeps_its_connection() {
    const MIB: usize = 1 << 20;
    let lab = Lab::new("bulk");
    // Guests may hold 32 MiB.
    let config = Config {
        budgets: Budgets::new(Some(64 * MIB)),
        ..Config::default()
    };
    let member = in_contact(lab.builder("n1").transport(config));
    let server = member.register("upload").unwrap();
    server.on_request(1, |_| Ok(Vec::new())).unwrap();
    let guest = in_contact(guest_builder(&lab, "edge", &["call:upload"], &member));
    let upload = guest.client("upload").unwrap();

    let paused: Vec<_> = (0..8)
        .map(|_| {
            let mut stream = upload.open_stream(member.id(), TIMEOUT).unwrap();
            stream.write_all(&[0; 256 << 10]).unwrap();
            (stream, server.streams().recv_timeout(TIMEOUT).unwrap())
        })
        .collect();
    for bytes in [200 << 10, 8 * MIB] {
        for _ in 0..48 * MIB / bytes {
            upload
                .request(member.id(), vec![0; bytes], TIMEOUT)
                .unwrap();
        }
    }

    for _ in 0..300 {
        let mut stream = upload.open_stream(member.id(), TIMEOUT).unwrap();
        stream.write_all(&[0; 128 << 10]).unwrap();
        drop(server.streams().recv_timeout(TIMEOUT).unwrap());
    }

    let mut writer = upload.open_stream(member.id(), TIMEOUT).unwrap();
    let mut reader = server.streams().recv_timeout(TIMEOUT).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| writer.write_all(&vec![0; 48 * MIB]).unwrap());
        reader.read_exact(&mut vec![0; 48 * MIB]).unwrap();
    });
    drop(paused);
    assert_eq!(member.status().refused.guest_floods, 0);
}

#[test]
fn any_tag_can_be_granted_exactly_as_its_refusal_spells_it() {
    let lab = Lab::new("spelling");
    let member = in_contact(lab.builder("n1"));
    let grants = ["tag:build=1.2+7@eu", "tag:site=S%C3%A3o%20Paulo"];
    let guest = in_contact(guest_builder(&lab, "edge", &grants, &member));
    let set = |key: &str, value: &str| {
        guest.edit_tags([(key.to_owned(), value.to_owned())].into(), [].into())
    };

    set("build", "1.2+7@eu").unwrap();
    set("site", "São Paulo").unwrap();
    eventually("the member lists both tags", || {
        let listed = member.member(guest.id());
        listed.is_some_and(|it| it.tags.len() == 2)
    });
    assert_lacks!(set("build", "1.2+8"), CommandError, "tag:build=1.2+8");
    assert_lacks!(set("site", "a,%*"), CommandError, "tag:site=a%2C%25%2A");
}
