//! Guest certificates: what an honest holder meets, and what a member refuses a hostile one.

mod expiry;
mod honest;
mod hostile;
mod issuing;
mod relay;

use kit::nodes::Lab;
use nodosum::{Builder, Node, Profile, Ready, testing::TIMEOUT};

/// Prepares a node with a guest certificate, which does not call itself a guest.
fn guest_builder(lab: &Lab, name: &str, grants: &[&str], seed: &Node) -> Builder {
    Node::builder(lab.load(&lab.issue_guest(name, grants)))
        .profile(Profile::Local)
        .seed(seed.quic_addr().to_string())
}

fn in_contact(builder: Builder) -> Node {
    let node = builder.start().unwrap();
    node.wait_ready(Ready::InContact, TIMEOUT).unwrap();
    node
}
