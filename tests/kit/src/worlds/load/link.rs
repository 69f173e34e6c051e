//! Flows that all want more of a link than it has.

use nodosum::unversioned::{
    Rng,
    schedule::{Claim, Flow, Shares},
};

use crate::{sim::Outcome, worlds::random::Draw as _};

const MAX_PIECE_BYTES: usize = 65_536;

struct Sender {
    claims: Vec<Claim>,
    piece_bytes: usize,
    /// How many pieces each stream has sent.
    pieces: Vec<usize>,
}

/// Each flow gets the same bytes, whatever its streams and pieces are, and whenever it has begun.
/// Urgent bytes go first.
pub(super) fn full_link(rng: &mut Rng, outcome: &mut Outcome) {
    let mut shares = Shares::default();
    let mut senders = Vec::new();
    for flow in 0..4 {
        let streams = rng.pick(&[1, 2, 8]);
        let claims = (0..streams).map(|i| Claim {
            flow: Flow::Shared(flow),
            stream: 100 * flow + i,
        });
        senders.push(Sender {
            claims: claims.collect(),
            piece_bytes: rng.pick(&[4_000, 20_000, MAX_PIECE_BYTES]),
            pieces: Vec::new(),
        });

        for sender in &mut senders {
            sender.pieces = vec![0; sender.claims.len()];
        }
        for _ in 0..300 {
            send_piece(&mut shares, &mut senders, outcome);
        }
        check_shares(&senders, outcome);
    }
}

fn send_piece(shares: &mut Shares, senders: &mut [Sender], outcome: &mut Outcome) {
    let urgent = Claim {
        flow: Flow::Urgent,
        stream: 1_000,
    };
    let mut claims: Vec<Claim> = senders.iter().flat_map(|it| &it.claims).copied().collect();
    claims.push(urgent);
    shares.sort(&mut claims);
    if claims.pop() != Some(urgent) {
        outcome.violate("urgent bytes have waited".into());
    }

    let next = claims.pop().unwrap();
    for sender in senders {
        if let Some(stream) = sender.claims.iter().position(|it| *it == next) {
            sender.pieces[stream] += 1;
            shares.charge(next, sender.piece_bytes);
        }
    }
}

fn check_shares(senders: &[Sender], outcome: &mut Outcome) {
    let mut bytes = Vec::new();
    for sender in senders {
        bytes.push(sender.piece_bytes * sender.pieces.iter().sum::<usize>());
        if spread(&sender.pieces) > 1 {
            outcome.violate(format!(
                "the streams of a flow have sent {:?} pieces",
                sender.pieces
            ));
        }
    }

    if spread(&bytes) > 2 * MAX_PIECE_BYTES {
        outcome.violate(format!("the flows have sent {bytes:?} bytes"));
    }
}

fn spread(values: &[usize]) -> usize {
    values.iter().max().unwrap() - values.iter().min().unwrap()
}
