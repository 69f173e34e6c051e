//! The results of the doctor's checks, and their output.

use std::{fmt::Write as _, time::Duration};

use nodosum::unversioned::{json::SCHEMA, trust::redact};
use serde::Serialize;

use crate::{
    admin::process::Concern,
    print::{Failure, Paint, clean, duration, join, plural},
};

pub(super) const CERTIFICATE: &str = "certificate";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Level {
    Ok,
    Warn,
    Fail,
}

/// The result of one check.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    pub(super) level: Level,
    /// The name of the thing that the doctor has checked, such as `certificate`.
    pub(super) subject: String,
    #[serde(rename = "told")]
    pub(super) message: String,
    /// Explains how to fix the problem. `None` if there is no problem.
    #[serde(rename = "mend")]
    hint: Option<String>,
}

/// Returns a finding. With the level `Ok`, `hint` is ignored.
pub(super) fn finding(
    level: Level,
    subject: &str,
    message: impl Into<String>,
    hint: impl Into<String>,
) -> Finding {
    Finding {
        level,
        subject: subject.to_owned(),
        // Somebody may have typed a secret in the place of a file name.
        message: redact(&message.into()),
        hint: match level {
            Level::Ok => None,
            Level::Warn | Level::Fail => Some(redact(&hint.into())),
        },
    }
}

pub(super) fn ok(subject: &str, message: impl Into<String>) -> Finding {
    finding(Level::Ok, subject, message, "")
}

pub(super) fn warn(subject: &str, message: impl Into<String>, hint: impl Into<String>) -> Finding {
    finding(Level::Warn, subject, message, hint)
}

pub(super) fn fail(subject: &str, message: impl Into<String>, hint: impl Into<String>) -> Finding {
    finding(Level::Fail, subject, message, hint)
}

/// Returns the finding for a check that has ended with an error.
pub(super) fn failed(subject: &str, failure: &Failure) -> Finding {
    // For a configuration file with several mistakes, the message has one line for each mistake.
    let message = join(failure.message.lines(), "; ").replace("; error: ", "; ");
    let hint = failure
        .hint
        .as_deref()
        .unwrap_or("see docs/TROUBLESHOOTING.md");
    fail(subject, message, hint)
}

pub(super) fn concern(concern: Concern) -> Finding {
    let level = if concern.is_mistake {
        Level::Fail
    } else {
        Level::Warn
    };
    finding(level, &concern.subject, concern.message, concern.hint)
}

/// Returns the finding about the expiry of the certificate of `name`.
pub(super) fn expiry(
    name: &str,
    remaining: Duration,
    is_renewal_due: bool,
    advice: String,
) -> Finding {
    if remaining.is_zero() {
        return fail(CERTIFICATE, format!("{name}, has expired"), advice);
    }
    let level = if is_renewal_due {
        Level::Warn
    } else {
        Level::Ok
    };
    let message = format!("{name}, expires in {}", duration(remaining));
    finding(level, CERTIFICATE, message, advice)
}

/// Returns the finding about a certificate that comes from a shared secret.
pub(super) fn from_secret(name: &str) -> Finding {
    let message = format!("{name}, from the shared secret, whose holders can be any node");
    ok(CERTIFICATE, message)
}

/// All findings, and how many there are of each level.
#[derive(Serialize)]
pub(super) struct Report {
    schema: u32,
    ok: usize,
    warn: usize,
    fail: usize,
    findings: Vec<Finding>,
}

impl Report {
    pub(super) fn new(findings: Vec<Finding>) -> Self {
        let count = |level| findings.iter().filter(|found| found.level == level).count();
        Self {
            schema: SCHEMA,
            ok: count(Level::Ok),
            warn: count(Level::Warn),
            fail: count(Level::Fail),
            findings,
        }
    }

    pub(super) fn has_failures(&self) -> bool {
        self.fail > 0
    }

    pub(super) fn page(&self, paint: Paint) -> String {
        let width = self
            .findings
            .iter()
            .map(|found| found.subject.chars().count())
            .max()
            .unwrap_or(0);

        let mut out = String::new();
        for found in &self.findings {
            let (word, pad) = match found.level {
                Level::Ok => ("ok", "  "),
                Level::Warn => ("warn", ""),
                Level::Fail => ("fail", ""),
            };
            let mark = paint.state(word);
            let subject = clean(&found.subject);
            let message = clean(&found.message);
            let _ = writeln!(out, "[{mark}]{pad} {subject:<width$}  {message}");
            if let Some(hint) = &found.hint {
                let _ = writeln!(out, "       {:<width$}  hint: {}", "", clean(hint));
            }
        }

        let warnings = plural(self.warn, "warning");
        let failures = plural(self.fail, "failure");
        out + &format!("\n{} ok, {warnings}, {failures}\n", self.ok)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_marks_each_finding_and_says_how_to_fix_it() {
        let findings = [ok("a", "fine"), fail("long name", "bad\u{1b}", "do this")];
        assert_eq!(
            Report::new(findings.into()).page(Paint::default()),
            "[ok]   a          fine\n\
             [fail] long name  bad\\u{1b}\n       \
                               hint: do this\n\n\
             1 ok, 0 warnings, 1 failure\n"
                .replace("       hint", "                  hint")
        );
    }
}
