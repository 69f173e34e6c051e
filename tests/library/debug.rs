//! Tests what `{:?}` prints, which `unwrap` and logs pass on.

use kit::{
    nodes::{Lab, await_event, id},
    wait::TIMEOUT,
};
use nodosum::{EventKind, QueryFilter};

#[test]
fn debug_output_names_what_a_value_is_about_but_has_no_payload_and_no_lock() {
    let builder = Lab::new("debug").builder("n1");
    let mut texts = vec![(format!("{builder:?}"), "n1")];
    let node = builder.start().unwrap();
    let app = node.register("records").unwrap();
    let payload = vec![b'x'; 300];

    let error = app.send(&id("n2"), payload.clone(), TIMEOUT / 1_000);
    texts.push((format!("{error:?}"), "NotConnected"));

    app.send(node.id(), payload.clone(), TIMEOUT).unwrap();
    let message = app.messages().recv_timeout(TIMEOUT);
    texts.push((format!("{message:?}"), "300 bytes"));

    app.on_request(1, |request| Ok(format!("{request:?}").into_bytes()))
        .unwrap();
    let request = app.request(node.id(), &payload, TIMEOUT).unwrap();
    texts.push((String::from_utf8(request).unwrap(), "300 bytes"));

    let events = node.events();
    node.emit_event("deploy", payload.clone()).unwrap();
    let event = await_event(&events, "event", |it| {
        matches!(it, EventKind::UserEvent { .. })
    });
    texts.push((format!("{event:?}"), "deploy"));

    node.on_query("load", |query| Some(format!("{query:?}").into_bytes()))
        .unwrap();
    let answers = node
        .query("load", payload.clone(), QueryFilter::default(), TIMEOUT)
        .unwrap();
    texts.push((format!("{answers:?}"), "Answers"));
    let (_, query) = answers.recv_timeout(TIMEOUT).unwrap();
    texts.push((String::from_utf8(query).unwrap(), "load"));

    let state = node.state();
    state.set("large", payload).unwrap();
    state.set("small", "value").unwrap();
    texts.push((format!("{:?}", state.scan("")), "b\"value\""));
    state
        .update(|update| texts.push((format!("{update:?}"), "StateUpdate")))
        .unwrap();

    texts.retain(|(text, wanted)| {
        let unwanted = ["120, 120", "xxx", "Mutex", "RwLock", "Condvar"];
        !text.contains(wanted) || unwanted.iter().any(|it| text.contains(it))
    });
    assert!(texts.is_empty(), "{texts:#?}");
}
