//! An answer or a refusal, as it travels to the asking node.

use crate::names::BootId;

/// The maximum size in bytes of an answer to a query. If your data is larger, answer only with the
/// place where the asking node can fetch it.
pub const MAX_ANSWER_BYTES: usize = 16 * 1_024;

/// The maximum size in bytes of an encoded answer without its payload.
pub(super) const MAX_ENVELOPE_BYTES: usize = 512;

/// The reason for [`RefusalKind::Stopping`].
pub(super) const STOPPING: &str = "stopping";

/// The reason from a node that has no handler for a query.
pub(super) const NO_HANDLER: &str = "no handler";

/// The reason from a handler that has chosen not to answer.
pub(super) const DECLINED: &str = "no answer";

/// The maximum length in characters of the reason for a refusal. The node cuts off the rest.
pub(super) const MAX_REASON: usize = 256;

/// What a refusal means. Its reason is only for people, because a handler can give any text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
pub enum RefusalKind {
    /// The handler has failed, or could not run.
    Failure = 1,
    /// The node has no handler.
    NoHandler = 2,
    /// The node takes no new work.
    Stopping = 3,
    /// The handler has chosen not to answer.
    Declined = 4,
}

impl RefusalKind {
    /// Returns the kind of a refusal from a node of 0.3.0, which sends only the reason.
    pub fn of_untyped(reason: &str) -> Self {
        match reason {
            NO_HANDLER => Self::NoHandler,
            STOPPING => Self::Stopping,
            DECLINED | "the command was not run, because nodosum is stopping" => Self::Declined,
            _ => Self::Failure,
        }
    }

    /// Returns true if the node takes no part in the query, although it takes other work.
    pub fn is_abstention(self) -> bool {
        matches!(self, Self::NoHandler | Self::Declined)
    }
}

/// The answer of a node, or why the node refuses to answer.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Outcome {
    Answer(Vec<u8>),
    Refusal(RefusalKind, String),
}

impl Outcome {
    pub(super) fn of_answer(answer: Vec<u8>) -> Self {
        let bytes = answer.len();
        if bytes > MAX_ANSWER_BYTES {
            return Self::failure(&format!(
                "the answer has {bytes} bytes, more than {MAX_ANSWER_BYTES}"
            ));
        }
        Self::Answer(answer)
    }

    pub(super) fn refusal(kind: RefusalKind, reason: &str) -> Self {
        Self::Refusal(kind, reason.chars().take(MAX_REASON).collect())
    }

    pub(super) fn failure(reason: &str) -> Self {
        Self::refusal(RefusalKind::Failure, reason)
    }
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct AnswerWire {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) boot: Vec<u8>,
    #[prost(uint64, tag = "2")]
    pub(super) number: u64,
    #[prost(oneof = "Body", tags = "3, 4")]
    body: Option<Body>,
    #[prost(enumeration = "RefusalKind", optional, tag = "5")]
    kind: Option<i32>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum Body {
    #[prost(bytes = "vec", tag = "3")]
    Answer(Vec<u8>),
    #[prost(string, tag = "4")]
    Refusal(String),
}

impl AnswerWire {
    pub(super) fn new(boot: BootId, number: u64, outcome: Outcome) -> Self {
        let (body, kind) = match outcome {
            Outcome::Answer(answer) => (Body::Answer(answer), None),
            Outcome::Refusal(kind, reason) => (Body::Refusal(reason), Some(kind.into())),
        };
        Self {
            boot: boot.0.to_vec(),
            number,
            body: Some(body),
            kind,
        }
    }

    /// Returns `None` if the message has neither an answer nor a refusal. A kind of a later version
    /// counts as a failure.
    pub(super) fn into_outcome(self) -> Option<Outcome> {
        let reason = match self.body? {
            Body::Answer(answer) => return Some(Outcome::Answer(answer)),
            Body::Refusal(reason) => reason,
        };
        let kind = match self.kind {
            Some(kind) => RefusalKind::try_from(kind).unwrap_or(RefusalKind::Failure),
            None => RefusalKind::of_untyped(&reason),
        };
        Some(Outcome::refusal(kind, &reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_refusal_without_a_kind_is_judged_by_its_text() {
        use RefusalKind::*;
        for (kind, reason, expected) in [
            (Some(Failure.into()), "stopping", Failure),
            (Some(Stopping.into()), "going down", Stopping),
            (Some(99), "no handler", Failure),
            (None, "stopping", Stopping),
            (None, "no handler", NoHandler),
            (None, "no answer", Declined),
            (
                None,
                "the command was not run, because nodosum is stopping",
                Declined,
            ),
            (None, "overloaded", Failure),
        ] {
            let wire = AnswerWire {
                body: Some(Body::Refusal(reason.to_owned())),
                kind,
                ..AnswerWire::default()
            };
            assert_eq!(
                wire.into_outcome(),
                Some(Outcome::refusal(expected, reason))
            );
        }
    }
}
