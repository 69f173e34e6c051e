//! This node's requests that wait for a reply on one connection.

use std::{collections::VecDeque, sync::Arc, time::Instant};

use crate::transport::common::awaited::Awaited;

/// The largest capacity that the list of an application keeps when it becomes empty.
const MAX_SPARE_REQUESTS: usize = 64;

/// Each application has a list of its own, so that the backlog of one takes neither places nor time
/// from the others.
#[derive(Default)]
pub(super) struct Awaiting {
    apps: Vec<AppRequests>,
    len: usize,
    /// No request expires before this time. Blocking requests are left out, because their callers
    /// handle the timeout themselves.
    next_expiry: Option<Instant>,
}

struct AppRequests {
    app: Arc<str>,
    /// Sorted by id.
    requests: VecDeque<Awaited>,
}

impl Awaiting {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn next_expiry(&self) -> Option<Instant> {
        self.next_expiry
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Awaited> {
        self.apps.iter().flat_map(|it| &it.requests)
    }

    /// Returns the requests of each application, the oldest first.
    pub(super) fn by_app(&self) -> impl Iterator<Item = (&str, &VecDeque<Awaited>)> {
        self.apps.iter().map(|it| (&*it.app, &it.requests))
    }

    pub(super) fn get(&self, id: u64) -> Option<&Awaited> {
        self.apps
            .iter()
            .find_map(|it| it.requests.get(it.place_of(id)?))
    }

    /// Returns true if fewer than `max` requests of `app` wait.
    pub(super) fn has_place(&self, app: &Arc<str>, max: usize) -> bool {
        self.len < max || self.find(app).map_or(0, |at| self.apps[at].requests.len()) < max
    }

    pub(super) fn insert(&mut self, app: &Arc<str>, awaited: Awaited) {
        debug_assert!(self.get(awaited.id).is_none(), "an id is used once");
        self.len += 1;
        if let Some(at) = awaited.expires_at()
            && self.next_expiry.is_none_or(|next| at < next)
        {
            self.next_expiry = Some(at);
        }

        let at = self.find(app).unwrap_or_else(|| self.add_app(app));
        let requests = &mut self.apps[at].requests;
        if requests.back().is_none_or(|last| last.id < awaited.id) {
            requests.push_back(awaited);
        } else {
            let place = requests.partition_point(|it| it.id < awaited.id);
            requests.insert(place, awaited);
        }
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<Awaited> {
        let awaited = self.apps.iter_mut().find_map(|it| it.remove(id))?;
        self.len -= 1;
        Some(awaited)
    }

    pub(super) fn take_all(&mut self) -> Vec<Awaited> {
        std::mem::take(self)
            .apps
            .into_iter()
            .flat_map(|it| it.requests)
            .collect()
    }

    /// Returns the ids of the requests that have expired. The caller must remove them.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<u64> {
        self.next_expiry = self
            .iter()
            .filter_map(|it| it.expires_at())
            .filter(|at| now < *at)
            .min();

        self.iter()
            .filter(|it| it.expires_at().is_some_and(|at| at <= now))
            .map(|it| it.id)
            .collect()
    }

    fn find(&self, app: &Arc<str>) -> Option<usize> {
        self.apps
            .iter()
            .position(|it| Arc::ptr_eq(&it.app, app) || it.app == *app)
    }

    /// Gives `app` a list that is empty, and returns its index.
    fn add_app(&mut self, app: &Arc<str>) -> usize {
        let app = Arc::clone(app);
        if let Some(at) = self.apps.iter().position(|it| it.requests.is_empty()) {
            self.apps[at].app = app;
            return at;
        }

        let requests = VecDeque::new();
        self.apps.push(AppRequests { app, requests });
        self.apps.len() - 1
    }
}

impl AppRequests {
    fn place_of(&self, id: u64) -> Option<usize> {
        self.requests.binary_search_by_key(&id, |it| it.id).ok()
    }

    fn remove(&mut self, id: u64) -> Option<Awaited> {
        // The peer normally answers the oldest request first.
        let awaited = if self.requests.front()?.id == id {
            self.requests.pop_front()
        } else {
            self.requests.remove(self.place_of(id)?)
        };

        if self.requests.is_empty() && self.requests.capacity() > MAX_SPARE_REQUESTS {
            self.requests.shrink_to(MAX_SPARE_REQUESTS);
        }
        awaited
    }
}
