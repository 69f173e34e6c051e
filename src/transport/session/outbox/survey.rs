//! Tells a stopping node what it has sent that is not finished yet.

use std::sync::Arc;

use super::{
    Outbox,
    content::{ByteWrites, Content},
    send_stream::SendStream,
};
use crate::{
    delivery::work::{OutputPosition, SentWork},
    wire::framing::StreamKind,
};

impl Outbox {
    /// Returns how many bytes QUIC has taken of a stream on which more wait, and otherwise 0.
    pub(crate) fn sent_of_unsettled(&self, id: u64) -> u64 {
        let stream = self.get(id).filter(|it| !it.is_settled());
        stream.map_or(0, |it| it.offset)
    }

    pub(crate) fn has_queued_replies(&self) -> bool {
        let mut streams = self.streams.iter();
        streams.any(|it| it.carries_replies() && !it.is_settled())
    }

    /// Returns the streams with messages or bytes that wait for the peer, of the applications for
    /// which `counts` is true.
    pub(crate) fn pending_output(&self, counts: impl Fn(&str) -> bool) -> Vec<OutputPosition> {
        let mut positions = Vec::new();
        for stream in &self.streams {
            let is_output = matches!(stream.kind, StreamKind::Messages | StreamKind::ByteStream);
            if is_output && !stream.is_settled() && counts(&stream.app) {
                let confirmed_messages = match &stream.content {
                    Content::Messages(messages) => messages.acknowledged,
                    _ => 0,
                };
                positions.push(OutputPosition {
                    stream: stream.id,
                    sent_bytes: stream.offset,
                    confirmed_messages,
                });
            }
        }

        for (id, byte_stream) in self.byte_streams.awaiting_done() {
            let is_sent = self.get(id).is_none_or(SendStream::is_settled);
            if is_sent && byte_stream.is_held && counts(&byte_stream.app) {
                positions.push(OutputPosition {
                    stream: id,
                    sent_bytes: byte_stream.written_bytes,
                    confirmed_messages: 0,
                });
            }
        }
        positions
    }

    /// Returns true if a thread has written to this byte stream since the stop began, or waits to
    /// do so.
    fn is_still_written(&self, id: u64, bytes: &ByteWrites) -> bool {
        // A thread that still waits holds a second `Arc` of its slot.
        let has_writer = bytes.writers.iter().any(|it| Arc::strong_count(it) > 1);
        let byte_stream = self.byte_streams.get(id);
        has_writer || byte_stream.is_some_and(|it| it.written_at_stop != Some(it.written_bytes))
    }

    /// Adds what the applications for which `counts` is true have sent, and still wait for.
    /// `is_older` tells the requests from before the stop.
    pub(crate) fn survey_sent(
        &self,
        counts: impl Fn(&str) -> bool,
        is_older: impl Fn(u64) -> bool,
        work: &mut SentWork,
    ) {
        use StreamKind::{LargeRequest, Messages, Requests};

        for stream in &self.streams {
            let is_call = matches!(stream.kind, Messages | Requests | LargeRequest);
            if is_call && !stream.is_settled() && counts(&stream.app) {
                work.messages += stream.unacknowledged();
                work.queued_bytes += stream.queued_bytes;
            }
            if let Content::Bytes(bytes) = &stream.content
                && !stream.is_settled()
                && stream.offset < bytes.flushed_end
            {
                work.has_flushed_bytes = true;
                if !self.is_still_written(stream.id, bytes) {
                    work.resting_bytes += bytes.flushed_end - stream.offset;
                }
            }
        }

        for (app, requests) in self.requests.by_app() {
            if let Some(oldest) = requests.front()
                && counts(app)
            {
                work.requests += requests.len();
                if is_older(oldest.id) {
                    work.has_older_request = true;
                }
            }
        }
        if self.byte_streams.is_ending() {
            work.has_streams = true;
        }
    }
}
