//! A program with nodosum and the system's libcurl, which uses the system's OpenSSL.
//! `./run package` builds it outside the checkout.

use std::{
    error::Error,
    ffi::{c_int, c_long},
};

use nodosum::{Identity, Node, Secret};

const CURL_GLOBAL_SSL: c_long = 1;

#[link(name = "libcurl.so.4", modifiers = "+verbatim")]
unsafe extern "C" {
    fn curl_global_init(flags: c_long) -> c_int;
}

fn main() -> Result<(), Box<dyn Error>> {
    // SAFETY: No other thread runs yet.
    assert_eq!(unsafe { curl_global_init(CURL_GLOBAL_SSL) }, 0);

    let secret = Secret::generate(&"shop".parse()?)?;
    Node::builder(Identity::from_secret(&secret, &"n1".parse()?)?).start()?;
    Ok(())
}
