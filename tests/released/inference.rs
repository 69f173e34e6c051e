//! Calls whose types the compiler infers. A more general parameter, or a further implementation of
//! a trait, would make them ambiguous, although each signature still fits.

use crate::*;

/// This rules out `node.id() == "n1"`. The other order, `"n1" == node.id()`, compiles.
fn names(node: &Node, name: NodeId) -> Result<bool, InvalidName> {
    Ok(name == "n1".parse()? || node.id() == &"n1".parse()?)
}

/// This rules out `broadcast("x", …)`.
fn payloads(app: &App, owned: Vec<u8>, shared: Arc<Vec<u8>>, timeout: Duration) {
    app.broadcast(owned.as_ref(), timeout);
    app.broadcast(&shared, timeout);
    app.send_many(&[], owned.as_ref(), timeout);
}

/// This rules out `set_tags([("a", "b")])`.
fn tags(node: &Node) -> Result<(), CommandError> {
    node.set_tags(BTreeMap::new())?;
    node.set_tags([("a".into(), "b".into())].into())
}

fn addresses(builder: Builder, seeds: Vec<String>) -> Result<Builder, Box<dyn Error>> {
    let builder = builder.bind("127.0.0.1:7946".parse()?);
    let builder = builder.seeds(&seeds).seeds("a:1,b:1".split(','));
    Ok(seeds.into_iter().fold(builder, Builder::seed))
}
