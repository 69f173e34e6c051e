//! Creates the parts of the page about guests: who they are, what they may do, and what they were
//! refused.

use maud::{Html, html};

use super::{
    page::{Page, pill, rate, section},
    peers::Guest,
    tables::{
        Heading::{Number, Text},
        MAX_ALIKE, addresses, tags,
    },
    text::{count, duration, maybe, natural, plural},
};
use crate::grants::{Grants, Right};

impl Page<'_> {
    /// Returns the section with the guests, unless this node lists none.
    pub(super) fn guests(&self) -> Option<Html> {
        if self.peers.guests.is_empty() {
            return None;
        }

        let mut guests: Vec<&Guest> = self.peers.guests.values().collect();
        guests.sort_by_cached_key(|guest| natural(guest.info.node.as_str()));

        // The table may be too short to show them.
        let unlimited = guests.iter().filter(|it| it.info.grants.is_none()).count();
        let mut remark = plural(guests.len(), "guest");
        if unlimited > 0 {
            remark += &format!(", {unlimited} as trusted as a member (unlimited)");
        }

        let columns = [
            Text("Guest"),
            Text("Version"),
            Number("RTT"),
            Number("Out"),
            Number("In"),
            Number("Up"),
            Text("Grants"),
            Text("Tags"),
        ];
        let rows = guests.into_iter().map(|guest| self.guest(guest));
        let table = self.table_of_at_most(MAX_ALIKE, &columns, rows, "");
        Some(section("guests", "Guests", &remark, &table))
    }

    fn guest(&self, Guest { info, connection }: &Guest) -> Html {
        let connection = connection.as_ref();
        let (rates, up) = if info.is_self {
            (self.total_rates(), Some(self.status.uptime))
        } else {
            let rates = self.memory.rates(&info.node);
            (rates, connection.and_then(|it| it.up))
        };

        html! {
            th scope="row" {
                (info.node)
                @if info.is_self { " " small { "this node" } }
                @if let Some(row) = connection { (addresses(info.quic_addr, row)) }
            }
            td data-l="Version" { (info.version) }
            td class="n" data-l="RTT" { (maybe(connection.and_then(|it| it.rtt))) }
            td class="n" data-l="Out" { (rate(rates.sent)) }
            td class="n" data-l="In" { (rate(rates.received)) }
            td class="n" data-l="Up" { (maybe(up)) }
            td class="wrap" data-l="Grants" { (grants(info.grants.as_ref())) }
            td class="wrap" data-l="Tags" { (tags(info)) }
        }
    }

    /// Returns the section with the grants that guests have lacked, unless none has.
    pub(super) fn refusals(&self) -> Option<Html> {
        if self.missing_grants.is_empty() {
            return None;
        }

        let rows = self.missing_grants.iter().rev().map(|missing| {
            html! {
                th scope="row" { (missing.guest) }
                td class="wrap" data-l="Needs" { (missing.needs) }
                td class="n" data-l="Attempts" { (count(missing.attempts)) }
                td class="n" data-l="Last" { (duration(self.ago(missing.last_at))) " ago" }
            }
        });

        let columns = [
            Text("Guest"),
            Text("Needs"),
            Number("Attempts"),
            Number("Last"),
        ];
        let table = self.table_of_at_most(MAX_ALIKE, &columns, rows, "");
        let attempts = plural(self.status.refused.not_granted, "attempt");
        let remark = format!("this node has refused {attempts} of guests; the latest first");
        Some(section("refusals", "Missing grants", &remark, &table))
    }

    /// Returns what stands in place of a table, if this node is a guest that lacks the grant for
    /// it.
    pub(super) fn not_granted(&self, right: Right, name: &str) -> Option<Html> {
        let why = self.status.grants.as_ref()?.check(right, name).err()?;
        Some(html! { p class="none" { "This node cannot show that, because " (why) "." } })
    }
}

/// The spaces separate the grants in a browser without styles.
fn grants(grants: Option<&Grants>) -> Html {
    html! {
        @match grants {
            None => (pill("", "◆", "unlimited")),
            Some(grants) if grants.is_empty() => "none",
            Some(grants) => @for grant in grants.iter() { span class="tag" { (grant) } " " },
        }
    }
}
