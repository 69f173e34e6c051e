//! Makes one run: it forms a [cluster](super::cluster), gives the connections their threads, lets
//! the [callers](super::caller) warm up, and computes the figures of the [window](super::window).

use std::{collections::BTreeMap, time::Duration};

use super::{
    caller::{Callers, REQUEST_TIMEOUT, Tally},
    cluster::{Cluster, Route, nodes_for},
    figures::{IN_FLIGHT, RATE_SHARE, SERVED_CALLERS},
    host::text,
    limits::{ATTEMPT_TIMEOUT, retry},
};
use crate::{args::BenchShape as Shape, print::plural, serve::run::raise_descriptor_limit};

#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    pub(crate) shape: Shape,
    pub(crate) peers: usize,
    /// The number of threads in each measured node that share its connections. 0 means that each
    /// connection has its own.
    pub(crate) workers: usize,
    /// The number of threads in each measured node that run the handler. 0 means that it runs
    /// inline.
    pub(crate) handler_threads: usize,
    pub(crate) measured: Duration,
    /// The number of requests that all threads together should send per second. `None`: each thread
    /// sends its next request as soon as the reply arrives.
    pub(crate) rate: Option<f64>,
    pub(crate) payload_bytes: usize,
}

impl Load {
    /// Says what the figures include.
    pub(super) fn description(&self) -> String {
        let counted = match self.shape {
            Shape::Mesh => "both ends of all connections, with their callers",
            Shape::Star => "the one node that answers all peers",
        };
        let handlers = match self.handler_threads {
            0 => "inline".to_owned(),
            threads => format!("on {}", plural(threads, "thread")),
        };
        format!("CPU time, memory and threads are those of {counted}. Handlers run {handlers}.")
    }

    fn nodes(&self) -> usize {
        match self.shape {
            Shape::Mesh => nodes_for(self.peers),
            Shape::Star => self.peers + 1,
        }
    }

    /// Returns how many threads of the measured process must serve one connection each.
    fn dedicated_threads(&self) -> usize {
        if self.workers > 0 {
            return 0;
        }
        match self.shape {
            Shape::Mesh => 2 * self.peers,
            Shape::Star => self.peers,
        }
    }
}

/// The figures of one run, by their names.
pub(crate) type Results = BTreeMap<String, f64>;

/// Makes one run in a new `cluster`. `announce` is called with the name of each phase when it
/// begins.
pub(super) fn measure(
    cluster: &mut Cluster,
    load: Load,
    announce: impl Fn(&str),
) -> Result<Results, String> {
    raise_descriptor_limit();
    announce(&format!("forming a cluster of {} nodes", load.nodes()));
    let unconnected = cluster.form(load)?;
    let idle = cluster.usage()?;

    let routes = cluster.routes(load.peers);
    retry(REQUEST_TIMEOUT, || give_threads(cluster, &routes, load))?;
    let callers = Callers::spawn(routes, load)?;

    // Context switches cannot be read under load, so they include the warm-up.
    let switches_before = cluster.threads()?.context_switches;
    announce("warming up");
    let window = callers.release();
    window.warm_up(load.measured);

    announce("measuring");
    let begin = cluster.usage()?;
    let length = window.open_for(load.measured);
    let end = cluster.usage()?;
    let switches = cluster.threads()?.context_switches - switches_before;
    let tally = callers.join()?;

    let handled = end.handled_requests - begin.handled_requests;
    if handled == 0.0 || tally.replies.in_window == 0 {
        let remedy = match load.rate {
            Some(_) => "a longer --for or a higher --rate",
            None => "a longer --for",
        };
        return Err(format!(
            "no request was answered during the measurement; try {remedy}"
        ));
    }

    // A mesh can have more connections than it uses, so opening and using them are counted apart.
    let opening =
        (idle.anonymous_bytes - unconnected.anonymous_bytes) / cluster.connections() as f64;
    let using = (end.anonymous_bytes - idle.anonymous_bytes) / load.peers as f64;

    let mut figures = figures_of_callers(&tally, length, load);
    figures.extend([
        (
            "cpu_per_request",
            (end.cpu_seconds - begin.cpu_seconds) / handled,
        ),
        (
            "context_switches_per_request",
            switches / tally.replies.total as f64,
        ),
        ("rss", end.rss_bytes),
        ("rss_per_connection", opening + using),
        // Counts the threads at the beginning, because some may have exited later.
        ("threads", begin.threads),
    ]);
    Ok(figures
        .into_iter()
        .map(|(key, value)| (key.to_owned(), value))
        .collect())
}

/// Sends a first request on each route, and fails unless the connections then have their threads.
///
/// A connection gets its thread when a worker finds it in use. A blocking call would read its reply
/// without the worker, so these requests have a callback.
fn give_threads(cluster: &mut Cluster, routes: &[Route], load: Load) -> Result<(), String> {
    for Route { from, to } in routes {
        let (sender, replies) = crossbeam_channel::bounded(1);
        from.request_then(to, "first", REQUEST_TIMEOUT, move |reply| {
            drop(sender.send(reply))
        })
        .map_err(text)?;
        retry(REQUEST_TIMEOUT, || replies.recv_timeout(ATTEMPT_TIMEOUT))
            .map_err(|_| format!("{to} has not answered a first request"))?
            .map_err(text)?;
    }

    let found = cluster.threads()?.dedicated;
    let needed = load.dedicated_threads();
    if found < needed {
        return Err(format!(
            "the connections got only {found} of their {needed} threads"
        ));
    }
    Ok(())
}

fn figures_of_callers(tally: &Tally, length: Duration, load: Load) -> Vec<(&'static str, f64)> {
    let answered = tally.replies.in_window as f64;
    let mut figures = vec![("throughput", answered / length.as_secs_f64())];
    for (key, part) in [("p50", 0.5), ("p99", 0.99), ("p999", 0.999)] {
        figures.push((key, tally.latency(part)));
    }

    if let Some(rate) = load.rate {
        // The last request that is due may still be in flight.
        let due = (rate * length.as_secs_f64() - 1.0).max(1.0);
        figures.push((RATE_SHARE, answered / due));
    } else {
        figures.push((IN_FLIGHT, tally.replies.in_flight(length)));
        figures.push((SERVED_CALLERS, tally.replies.served_callers as f64));
    }
    figures
}
