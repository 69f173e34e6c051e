//! Version 0.1.8 has added no item. It has reworded one error, whose phrases scripts may look for.

use crate::*;

#[test]
fn the_text_of_overloaded_keeps_its_phrases() {
    let text = RequestError::Overloaded("n1".parse().unwrap()).to_string();

    assert!(text.starts_with("n1 is overloaded"), "{text}");
    assert!(text.ends_with("did not run the request"), "{text}");
}
