//! Creates the parts of the page about streams: those of each application, and those that a member
//! relays for its guests.

use maud::{Html, html};

use super::{
    page::{Page, rate, section},
    tables::{
        Heading::{Number, Text},
        MAX_ALIKE,
    },
    text::{bytes, count, duration, plural},
};

impl Page<'_> {
    /// Returns the section with the streams of each application, unless none has had any.
    pub(super) fn streams(&self) -> Option<Html> {
        let apps = &self.status.streams;
        if apps.is_empty() {
            return None;
        }

        let rows = apps.iter().map(|(app, streams)| {
            let rates = self.memory.stream_rates(app);
            html! {
                th scope="row" { (app) }
                td class="n" data-l="Open" { (count(streams.open)) }
                td class="n" data-l="Out" { (rate(rates.sent)) }
                td class="n" data-l="In" { (rate(rates.received)) }
                td class="n" data-l="Opened" { (count(streams.opened)) }
                td class="n" data-l="Accepted" { (count(streams.accepted)) }
                td class="n" data-l="Sent" { (bytes(streams.sent_bytes)) }
                td class="n" data-l="Received" { (bytes(streams.received_bytes)) }
            }
        });

        let columns = [
            Text("Application"),
            Number("Open"),
            Number("Out"),
            Number("In"),
            Number("Opened"),
            Number("Accepted"),
            Number("Sent"),
            Number("Received"),
        ];
        let table = self.table(&columns, rows, "");
        let remark = "rates of the last seconds, and totals since the start";
        Some(section("streams", "Streams", remark, &table))
    }

    /// Returns the section with the streams that this member relays, unless there are none.
    pub(super) fn relayed(&self) -> Option<Html> {
        if self.relayed.is_empty() {
            return None;
        }

        let rows = self.relayed.iter().map(|stream| {
            html! {
                th scope="row" { (stream.caller) }
                td class="wrap" data-l="Host" { (stream.host) }
                td class="wrap" data-l="Application" { (stream.app) }
                td class="n" data-l="To the host" { (bytes(stream.bytes_to_host)) }
                td class="n" data-l="Back" { (bytes(stream.bytes_to_caller)) }
                td class="n" data-l="Open for" { (duration(self.ago(stream.opened_at))) }
            }
        });

        let columns = [
            Text("Caller"),
            Text("Host"),
            Text("Application"),
            Number("To the host"),
            Number("Back"),
            Number("Open for"),
        ];
        let table = self.table_of_at_most(MAX_ALIKE, &columns, rows, "");
        let streams = plural(self.relayed.len(), "stream");
        let remark = format!("{streams} between guests, the oldest first");
        Some(section("relayed", "Relayed streams", &remark, &table))
    }
}
