//! The fuzz targets. Each is a function that gets arbitrary bytes and panics if nodosum handles
//! them wrongly.
//!
//! `./run fuzz` searches for inputs that cause a panic. It saves each input that reaches new code,
//! and changes the saved inputs to create further ones. Every `cargo test` also runs saved inputs,
//! with `tests/simulation/fuzz.rs`.
//!
//! The inputs in `tests/fuzz/corpus` reach their code only as long as each byte keeps its meaning.
//! So a target must keep the order in which it reads its input, and the numbers of its choices.

mod api;
mod connection;
mod cores;
mod credentials;
mod gossip;
mod grants;
mod http;
mod input;
mod names;
mod orders;
mod roster;
mod state;

/// The name and the function of a fuzz target.
pub type Target = (&'static str, fn(&[u8]));

pub const TARGETS: [Target; 14] = [
    ("gossip_sealed", gossip::sealed),
    ("gossip", gossip::plaintext),
    ("frames", connection::frames),
    ("stream", connection::stream),
    ("retry_token", connection::retry_token),
    ("credentials", credentials::secret_or_token),
    ("certificate_request", credentials::certificate_request),
    ("orders", orders::read),
    ("grants", grants::parse),
    ("roster", roster::decode),
    ("http_head", http::parse_head),
    ("state", state::play),
    ("cores", cores::play),
    ("api", api::play),
];
