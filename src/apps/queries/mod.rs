//! Queries: a node asks other nodes a question and collects their answers.
//!
//! [`asking`] collects the answers to this node's queries. [`answering`] runs the handlers, whose
//! questions wait in [`questions`]. [`wire`] has the form in which an answer travels. This file has
//! the state that both sides share.

mod answering;
mod asking;
mod questions;
mod wire;

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock, Weak, atomic::AtomicU64},
};

use parking_lot::Mutex;

use self::answering::Handlers;
use crate::{
    apps::{app::App, context::AppContext},
    names::BootId,
    wire::internal::InternalApp,
};

pub(crate) use answering::Question;
pub use answering::{Query, QueryHandler, QueryResponder};
pub use asking::{Answers, QueryReport};
pub(crate) use asking::{MAX_QUERIES, Slot};
pub use wire::{MAX_ANSWER_BYTES, RefusalKind};

/// Counts lost questions and answers.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// The number of incoming queries that this node has neither answered nor refused. Usually, the
    /// query had timed out.
    pub(crate) unanswered: AtomicU64,
    /// The number of answers whose delivery to the asking node has failed or timed out.
    pub(crate) answers_lost: AtomicU64,
}

/// The queries that this node has started, and the handlers that answer queries from all nodes.
pub(crate) struct Queries {
    context: Arc<AppContext>,
    boot: BootId,
    /// The open queries. A query ends when its [`Answers`] are dropped.
    asked: Mutex<BTreeMap<u64, Weak<Slot>>>,
    /// `None` after the node has stopped.
    handlers: Mutex<Option<Handlers>>,
    /// The internal application that sends and receives answers. The node creates it for the first
    /// query or the first answer.
    app: OnceLock<App>,
    pub(crate) counters: Counters,
}

impl Queries {
    pub(crate) fn new(context: Arc<AppContext>, boot: BootId) -> Self {
        Self {
            context,
            boot,
            asked: Mutex::default(),
            handlers: Mutex::new(Some(Handlers::default())),
            app: OnceLock::new(),
            counters: Counters::default(),
        }
    }

    /// Returns the internal application for answers, and creates it if necessary. The application
    /// must exist before the node sends a question, because it receives the answers.
    pub(crate) fn app(self: &Arc<Self>) -> &App {
        self.app.get_or_init(|| {
            let app = App::register_internal(&self.context, InternalApp::Queries);
            let queries = Arc::downgrade(self);
            app.set_inline_requests(move |request| {
                let queries = queries.upgrade().ok_or("node is shut down")?;
                queries.take_answer(request)
            });
            app
        })
    }

    /// Ends all queries, because the node has stopped.
    pub(crate) fn close(&self) {
        let handlers = self.handlers.lock().take();
        for questions in handlers.unwrap_or_default().by_name.values() {
            questions.close();
        }

        let asked = std::mem::take(&mut *self.asked.lock());
        for slot in asked.values().filter_map(Weak::upgrade) {
            slot.close();
        }
    }
}
