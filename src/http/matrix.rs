//! Draws the matrix: a table with the round-trip time between each pair of nodes.

use std::time::Duration;

use maud::{Html, html};

use super::{
    page::{Page, section},
    text::duration,
    watch::Matrix,
};
use crate::names::NodeId;

const TITLE: &str = "Round-trip times in the cluster";

/// With this number of nodes or more, the page draws the matrix with smaller cells.
const MANY_NODES: usize = 13;

/// The maximum length of a node name in a column heading. If any name is longer, all headings are
/// numbers instead. Each row then shows both the name and the number of its node.
const MAX_HEADING: usize = 12;

impl Page<'_> {
    pub(super) fn matrix(&self) -> Html {
        if self.status.grants.is_some() {
            let why = html! {
                p class="none" {
                    "With a guest certificate, this node may not ask the members. The page of a "
                    "member has these times, and the table of connections has this guest's own."
                }
            };
            return section("matrix", TITLE, "", &why);
        }

        let matrix = &self.memory.matrix;
        let median = median(matrix);
        let is_large = matrix.nodes.len() >= MANY_NODES;
        let is_numbered = matrix
            .nodes
            .iter()
            .any(|node| node.as_str().len() > MAX_HEADING);
        let numbered = || matrix.nodes.iter().zip(1..);

        let content = html! {
            @if matrix.nodes.len() < 2 {
                p class="none" { "This needs two members." }
            } @else {
                div.scroll.matrix.many[is_large] {
                    table {
                        thead {
                            tr {
                                td {}
                                @for (to, number) in numbered() {
                                    th scope="col" title=(to) {
                                        span { @if is_numbered { (number) } @else { (to) } }
                                    }
                                }
                            }
                        }
                        tbody {
                            @for (from, number) in numbered() {
                                tr data-row {
                                    th scope="row" {
                                        (from) @if is_numbered { " " small { (number) } }
                                    }
                                    @for to in &matrix.nodes { (cell(matrix, median, from, to)) }
                                }
                            }
                        }
                    }
                }
                p class="key" {
                    span class="q0" { "near" } " "
                    span class="q2" { "far" } " "
                    span class="q4" { "farthest" } " against the median · "
                    span class=(no_link(matrix)) { "–" } " says it has no connection · "
                    span class="silent" { "?" } " the row's node did not answer · "
                    span class="q1 oneway" { "1.0" } " only one end has it"
                }
            }
        };

        let mut remark = "ms; rows from, columns to".to_owned();
        if !self.peers.guests.is_empty() {
            remark.push_str("; without guests");
        }
        if matrix.left_out > 0 {
            remark.push_str(&format!("; {} more nodes are left out", matrix.left_out));
        }
        section("matrix", TITLE, &remark, &content)
    }
}

/// Returns the median of all round-trip times.
fn median(matrix: &Matrix) -> Duration {
    let mut all: Vec<Duration> = matrix
        .rows
        .values()
        .flat_map(|row| row.values().copied())
        .collect();
    all.sort_unstable();
    all.get(all.len() / 2).copied().unwrap_or_default()
}

/// Grades `rtt` against the median, from 0 (fast) to 4 (slowest). Adds 2 ms to both times first, so
/// that a tiny delay from a busy CPU does not cause a bad grade.
fn step(median: Duration, rtt: Duration) -> u8 {
    let slack = Duration::from_millis(2);
    let ratio = (rtt + slack).as_secs_f64() / (median + slack).as_secs_f64();
    match ratio {
        ratio if ratio < 0.75 => 0,
        ratio if ratio < 1.5 => 1,
        ratio if ratio < 2.5 => 2,
        ratio if ratio < 5.0 => 3,
        _ => 4,
    }
}

/// Returns the CSS class for a pair of nodes without a connection. In a large cluster, most pairs
/// need no connection, so they get the neutral class of the diagonal (`self`) instead of a warning
/// colour.
fn no_link(matrix: &Matrix) -> &'static str {
    if matrix.is_sparse { "self" } else { "nolink" }
}

fn cell(matrix: &Matrix, median: Duration, from: &NodeId, to: &NodeId) -> Html {
    if from == to {
        return html! { td class="self" { "·" } };
    }

    // `None` if the node `to` has not answered.
    let back = matrix.rows.get(to).map(|row| row.contains_key(from));
    let pair = format!("{from} to {to}: ");
    match matrix.rows.get(from).map(|row| row.get(to)) {
        None => html! {
            td class="silent" title={ (pair) (from) " did not answer" } { "?" }
        },
        Some(None) => html! {
            td.(no_link(matrix)).oneway[back == Some(true)] title={ (pair) "no connection" } { "–" }
        },
        Some(Some(rtt)) => {
            let millis = rtt.as_secs_f64() * 1e3;
            let digits = if millis < 9.95 { 1 } else { 0 };
            html! {
                td.{ "q" (step(median, *rtt)) }.oneway[back == Some(false)] title={ (pair) (duration(*rtt)) } {
                    (format!("{millis:.digits$}"))
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_matrix_tells_no_connection_no_answer_and_one_sided_apart() {
        let id = |name: &str| NodeId::new(name).unwrap();
        let ms = Duration::from_millis;
        let matrix = Matrix {
            nodes: vec![id("a"), id("b"), id("c")],
            rows: [(id("a"), [(id("b"), ms(1))].into()), (id("b"), [].into())].into(),
            ..Matrix::default()
        };
        let median = median(&matrix);
        let shown = |from: &str, to: &str| cell(&matrix, median, &id(from), &id(to)).into_string();
        assert!(shown("a", "b").contains("oneway") && shown("a", "b").contains(">1.0<"));
        assert!(shown("b", "a").contains("nolink oneway"));
        assert!(shown("a", "c").contains("\"nolink\""));
        assert!(shown("c", "a").contains(">?<"));
        assert!(shown("a", "a").contains(">·<"));
    }
}
