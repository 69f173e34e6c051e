//! The kinds of traffic. The manual shows some of this code.

use std::{
    error::Error,
    io::{self, Write as _},
    time::Duration,
};

use nodosum::{App, Event, Events, Node, NodeId, QueryFilter, Stream, StreamError};

use crate::wait::{TIMEOUT, for_a_while};

/// Paces the calls that do not wait for the work of a replica.
const PAUSE: Duration = Duration::from_millis(30);

/// A name, and a call that returns how many replicas will note its payload.
pub type Kind = (
    &'static str,
    fn(&mut Caller, &[u8]) -> Result<usize, Box<dyn Error>>,
);

/// The calls that go to the next replica when one refuses.
pub const CONFIRMED: &[Kind] = &[
    ("order", |it, order| ask_any(&it.app, order).map(|()| 1)),
    ("refund", |it, order| ask_any(&it.app, order).map(|()| 1)),
    ("record", |it, record| {
        send_to_any(&it.app, record).map(|()| 1)
    }),
    ("file", |it, file| upload_to_any(&it.app, file).map(|()| 1)),
];

/// The calls that rely on what their node knows of a stop.
pub const TRUSTING: &[Kind] = &[
    ("note", |it, note| it.send(note)),
    ("news", |it, news| it.broadcast(news)),
    ("poll", |it, _| it.query()),
    ("route", Caller::route),
];

/// One thread of the client.
pub struct Caller {
    node: Node,
    app: App,
    events: Events,
    /// The first owner, as of the last member event.
    owner: Option<NodeId>,
}

impl Caller {
    pub(super) fn new(node: &Node, app: &App) -> Self {
        Self {
            node: node.clone(),
            app: app.clone(),
            events: node.events(),
            owner: first_owner(node),
        }
    }

    fn send(&self, note: &[u8]) -> Result<usize, Box<dyn Error>> {
        for_a_while(PAUSE);
        for replica in self.app.members() {
            if self.app.send(&replica, note, TIMEOUT).is_ok() {
                return Ok(1);
            }
        }
        Err("no replica has taken the note".into())
    }

    fn broadcast(&self, news: &[u8]) -> Result<usize, Box<dyn Error>> {
        for_a_while(PAUSE);
        let delivery = self.app.broadcast(news, TIMEOUT);
        if let Some((_, error)) = delivery.failed.iter().find(|(node, _)| is_replica(node)) {
            return Err(error.clone().into());
        }
        Ok(delivery.ok.iter().filter(|node| is_replica(node)).count())
    }

    fn query(&self) -> Result<usize, Box<dyn Error>> {
        for_a_while(PAUSE * 3);
        let filter = QueryFilter::all().tag("role", "replica");
        if self.node.query("poll", "", filter, TIMEOUT)?.count() == 0 {
            return Err("no replica has answered".into());
        }
        Ok(0)
    }

    /// Changes its owner only at a member event.
    fn route(&mut self, order: &[u8]) -> Result<usize, Box<dyn Error>> {
        loop {
            while let Ok(event) = self.events.receiver().try_recv() {
                self.follow(&event);
            }

            let owner = self.owner.as_ref().ok_or("there is no owner")?;
            match self.app.request(owner, order, TIMEOUT) {
                Ok(_) => return Ok(1),
                Err(error) if error.may_have_run() => return Err(error.into()),
                Err(_) => self.follow(&self.events.receiver().recv_timeout(TIMEOUT)?),
            }
        }
    }

    fn follow(&mut self, event: &Event) {
        if event.kind.name().starts_with("member") {
            self.owner = first_owner(&self.node);
        }
    }
}

fn first_owner(node: &Node) -> Option<NodeId> {
    node.owners("", usize::MAX, |it| is_replica(&it.node))
        .into_iter()
        .min()
}

fn is_replica(node: &NodeId) -> bool {
    node.as_str().starts_with('r')
}

fn send_to_any(records: &App, record: &[u8]) -> Result<(), Box<dyn Error>> {
    for replica in records.members() {
        match records.send_confirmed(&replica, record, TIMEOUT) {
            Ok(()) => return Ok(()),
            Err(error) if error.kind.may_have_arrived() => return Err(error.into()),
            Err(_) => {}
        }
    }
    Err("no replica has taken the record".into())
}

fn upload_to_any(files: &App, file: &[u8]) -> Result<(), Box<dyn Error>> {
    for replica in files.members() {
        let Ok(stream) = files.open_stream(&replica, TIMEOUT) else {
            continue;
        };
        let Err(error) = transfer(stream, file) else {
            return Ok(());
        };
        match StreamError::of(&error) {
            Some(StreamError::NoApplication { .. }) => {}
            _ => return Err(error.into()),
        }
    }
    Err("no replica has taken the file".into())
}

fn transfer(mut stream: Stream, file: &[u8]) -> io::Result<()> {
    stream.set_write_timeout(Some(TIMEOUT));
    stream.set_read_timeout(Some(TIMEOUT));
    // Without the reset, the replica would take a part of the file for all of it.
    stream.write_all(file).inspect_err(|_| stream.reset(0))?;
    stream.finish_confirmed(TIMEOUT)?;
    // A handler of `on_stream` that fails resets the stream.
    io::copy(&mut stream, &mut io::sink())?;
    Ok(())
}

fn ask_any(orders: &App, order: &[u8]) -> Result<(), Box<dyn Error>> {
    orders.request_any(&orders.members(), order, TIMEOUT)?;
    Ok(())
}
