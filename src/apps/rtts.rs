//! Collects the round-trip times between all nodes. Each node measures only the times to its own
//! peers. So a node that needs all times must ask the other nodes.
//!
//! On every node, the internal application [`InternalApp::Rtts`] answers these requests.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use prost::Message as _;

use crate::{
    apps::{app::App, context::AppContext},
    names::NodeId,
    snapshot::Snapshot,
    wire::internal::InternalApp,
};

/// The maximum number of peers in one answer. This is more than the web page needs: it shows at
/// most 64 nodes.
const MAX_ROWS: usize = 256;

/// The round-trip times from one node to its peers.
pub(crate) type Row = BTreeMap<NodeId, Duration>;

#[derive(Clone, PartialEq, prost::Message)]
struct AnswerWire {
    /// The round-trip times in microseconds.
    #[prost(btree_map = "string, uint64", tag = "1")]
    peers: BTreeMap<String, u64>,
}

/// Answers requests for round-trip times, and sends such requests to other nodes.
pub(crate) struct Rtts(App);

impl Rtts {
    /// Registers a handler that answers other nodes' requests for this node's round-trip times. The
    /// handler stays registered until the returned value is dropped.
    pub(crate) fn serve(context: &Arc<AppContext>) -> Self {
        let app = App::register_internal(context, InternalApp::Rtts);
        // The handler holds `snapshot`, which in turn holds the handler. The cycle does not leak,
        // because the node drops the handler when it stops.
        let snapshot = Arc::clone(&context.snapshot);
        app.set_inline_requests(move |_| Ok(encode(&own_row(&snapshot))));
        Self(app)
    }

    /// Returns the round-trip times that this node and its `peers` have measured. Asks all peers at
    /// once. Peers that do not answer within `timeout` are missing from the result.
    pub(crate) fn ask(&self, peers: &[NodeId], timeout: Duration) -> BTreeMap<NodeId, Row> {
        let context = self.0.context();
        let snapshot = &context.snapshot;

        let mut rows = BTreeMap::from([(context.node.clone(), own_row(snapshot))]);
        // The members would refuse a guest certificate, and warn of the attempt.
        if context.grants.get().is_some() {
            return rows;
        }

        // A request to a peer that has lost its connection would take the whole timeout.
        let reachable: Vec<NodeId> = peers
            .iter()
            .filter(|peer| snapshot.peer(peer).is_some() || snapshot.is_on_demand(peer))
            .cloned()
            .collect();
        for (peer, reply) in self.0.request_many(&reachable, [], timeout) {
            if let Ok(bytes) = reply
                && let Some(row) = decode(&bytes)
            {
                rows.insert(peer, row);
            }
        }
        rows
    }
}

/// Leaves out the guests, which would take the places of members.
fn own_row(snapshot: &Snapshot) -> Row {
    snapshot
        .peers()
        .into_iter()
        .filter(|(node, _)| !snapshot.is_guest(node))
        .take(MAX_ROWS)
        .filter_map(|(node, connection)| Some((node, connection.info().rtt?)))
        .collect()
}

fn encode(row: &Row) -> Vec<u8> {
    let mut peers = BTreeMap::new();
    for (node, rtt) in row {
        let micros = u64::try_from(rtt.as_micros()).unwrap_or(u64::MAX);
        peers.insert(node.to_string(), micros);
    }
    AnswerWire { peers }.encode_to_vec()
}

/// Decodes the answer of a peer. Skips nodes with an invalid name.
fn decode(bytes: &[u8]) -> Option<Row> {
    let answer = AnswerWire::decode(bytes).ok()?;
    let mut row = Row::new();
    for (node, micros) in answer.peers.into_iter().take(MAX_ROWS) {
        if let Ok(node) = NodeId::new(&node) {
            row.insert(node, Duration::from_micros(micros));
        }
    }
    Some(row)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_survives_the_wire_and_nonsense_is_left_out() {
        let row: Row = [("a", 3), ("b", 70_000)]
            .map(|(node, micros)| (NodeId::new(node).unwrap(), Duration::from_micros(micros)))
            .into();
        assert_eq!(decode(&encode(&row)), Some(row.clone()));
        let earlier = b"\x0a\x05\x0a\x01a\x10\x03\x0a\x07\x0a\x01b\x10\xf0\xa2\x04";
        assert_eq!(encode(&row), earlier);
        assert_eq!(decode(b"\xff\xff\xff"), None);
        let names = ["<b>", "", "a"].map(str::to_owned).into_iter();
        let names = names.chain((0..1_000).map(|i| format!("n{i}")));
        let peers = names.map(|name| (name, 3)).collect();
        let many = decode(&AnswerWire { peers }.encode_to_vec()).unwrap();
        assert_eq!(many.len(), MAX_ROWS - 2);
        assert_eq!(many.get("a"), Some(&Duration::from_micros(3)));
    }
}
