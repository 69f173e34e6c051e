//! Tells a person what will go wrong later, while the node runs well: it asks regularly what a
//! start would do now.

use std::time::Duration;

use nodosum::{Node, Problem, Status, unversioned::credentials::Warning};

use crate::{
    admin::process::Concern,
    args::Run,
    print::Deadline,
    serve::{concerns, credentials, decision, settings},
};

/// How often the node looks without a change of its files, because the answer also depends on the
/// time.
const REVIEW_INTERVAL: Duration = Duration::from_secs(60);

/// How often the log repeats what still holds.
const REPEAT_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

pub(crate) struct Review {
    concerns: Vec<Concern>,
    pub(crate) problems: Vec<Problem>,
    due_at: Deadline,
    repeat_at: Deadline,
    had_issuers: bool,
}

impl Review {
    pub(crate) fn new() -> Self {
        Self {
            concerns: Vec::new(),
            problems: Vec::new(),
            due_at: Deadline::after(Duration::ZERO),
            repeat_at: Deadline::after(REPEAT_INTERVAL),
            had_issuers: false,
        }
    }

    /// Makes the next [`tick`](Self::tick) look, because a file or a setting has changed.
    pub(crate) fn hasten(&mut self) {
        self.due_at = Deadline::after(Duration::ZERO);
    }

    pub(crate) fn tick(&mut self, node: &Node, status: &Status, run: &Run) {
        let has_issuers = !status.certificate.issuers.is_empty();
        if !self.due_at.is_over() && has_issuers == self.had_issuers {
            return;
        }
        self.had_issuers = has_issuers;
        self.due_at = Deadline::after(REVIEW_INTERVAL);

        // The reload reports a conflict.
        let decision = credentials::read(run, Some(node)).and_then(|it| decision::decide(run, &it));
        let Ok(mut decision) = decision else {
            return;
        };

        if self.repeat_at.is_over() {
            self.repeat_at = Deadline::after(REPEAT_INTERVAL);
            self.concerns.clear();
        }
        settings::publish_concerns(concerns::of_decision(run, &decision));

        // The library logs the expiry of a CA.
        decision
            .warnings
            .retain(|warning| !matches!(warning, Warning::CaExpires(_)));
        let concerns = concerns::of_decision(run, &decision);
        for concern in &concerns {
            if !self.concerns.contains(concern) {
                log::warn!(target: "node", mend = concern.hint.as_str(); "{}", concern.message);
            }
        }
        self.concerns = concerns;
        self.problems = concerns::problems(run, decision);
    }
}
