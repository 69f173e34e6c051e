//! An answer or a refusal, as it travels to the asking node.

/// The maximum size in bytes of an answer to a query. If your data is larger, answer only with the
/// place where the asking node can fetch it.
pub const MAX_ANSWER_BYTES: usize = 16 * 1_024;

/// The maximum size in bytes of an encoded answer without its payload.
pub(super) const MAX_ENVELOPE_BYTES: usize = 512;

/// How a member that takes no new work says so on the wire, and in a
/// [`QueryReport`](super::QueryReport).
pub(super) const STOPPING: &str = "stopping";

/// How a node says that it has no handler for a query.
pub(super) const NO_HANDLER: &str = "no handler";

/// The maximum length in characters of the reason for a refusal. The node cuts off the rest.
pub(super) const MAX_REASON: usize = 256;

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct AnswerWire {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) boot: Vec<u8>,
    #[prost(uint64, tag = "2")]
    pub(super) number: u64,
    #[prost(oneof = "Outcome", tags = "3, 4")]
    pub(super) outcome: Option<Outcome>,
}

/// The answer of a node, or the reason why the node refuses to answer.
#[derive(Clone, PartialEq, prost::Oneof)]
pub(super) enum Outcome {
    #[prost(bytes = "vec", tag = "3")]
    Answer(Vec<u8>),
    #[prost(string, tag = "4")]
    Refusal(String),
}

impl Outcome {
    pub(super) fn of_answer(answer: Vec<u8>) -> Self {
        let bytes = answer.len();
        if bytes > MAX_ANSWER_BYTES {
            let why = format!("the answer has {bytes} bytes, more than {MAX_ANSWER_BYTES}");
            return Self::Refusal(why);
        }
        Self::Answer(answer)
    }
}
