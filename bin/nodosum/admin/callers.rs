//! The [`App`]s through which the node asks any replica for its clients. Each knows which replicas
//! are slow or busy, so it must outlive a request.

use std::collections::BTreeMap;

use nodosum::App;
use parking_lot::Mutex;

/// The most applications whose load the node remembers. Beyond that, it forgets one, whose replicas
/// then look alike for a few requests.
const MAX_CALLERS: usize = 64;

#[derive(Default)]
pub(super) struct Callers(Mutex<BTreeMap<String, App>>);

impl Callers {
    /// Returns the caller that has the name of `new`. If there is none, `new` becomes that caller.
    pub(super) fn get_or_insert(&self, new: &App) -> App {
        let mut apps = self.0.lock();
        if let Some(app) = apps.get(new.name()) {
            return app.clone();
        }

        let forgotten = if apps.len() >= MAX_CALLERS {
            apps.pop_first()
        } else {
            None
        };
        apps.insert(new.name().to_owned(), new.clone());
        // Dropping an `App` logs.
        drop(apps);
        drop(forgotten);
        new.clone()
    }
}
