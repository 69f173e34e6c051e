//! The fuzz target for orders, and for the frames and the file that carry them.

use std::{sync::LazyLock, time::Duration};

use nodosum::{
    ca::CertificateAuthority,
    unversioned::{
        credentials::{Exchange, Orders, Verdicts},
        trust::Issuer,
        wire::{
            orders::{Action, Audience, Offer, Order, decode_file, encode_file},
            record::Signed,
        },
    },
};

use super::names::cluster;

static CA: LazyLock<Issuer> = LazyLock::new(|| {
    let ca = CertificateAuthority::new(&cluster(), Duration::from_secs(86_400));
    ca.unwrap().to_issuer().unwrap()
});

pub(super) fn read(data: &[u8]) {
    let file = [&encode_file([]), data].concat();
    let saved = decode_file(&file);
    assert_eq!(decode_file(&encode_file(&saved)), saved);
    Verdicts::from_notes(&String::from_utf8_lossy(data));

    let mut orders = Orders::new(cluster(), &CA.cas(), Audience::Members).with_saved(saved);
    assert!(orders.is_empty(), "no input has the CA's signature");

    // Without a real signer and signature, no input would get past the first checks.
    if let Ok(order) = Order::decode(data) {
        assert_eq!(Order::decode(&order.encode()).as_ref(), Ok(&order));
        take(&mut orders, order.action);
    }

    let mut exchange = Exchange::new(&orders, Audience::Members, 1);
    exchange.poll(&orders);
    exchange.handle_want(&orders, data);
    let offer = Offer {
        ids: data.to_vec(),
        is_last: true,
    };
    exchange.handle_offer(&orders, &offer);
}

fn take(orders: &mut Orders, action: Action) {
    let genuine = CA.sign_order(action).unwrap();
    let unsigned = Signed {
        signature: Vec::new(),
        ..genuine.clone()
    };
    assert!(orders.insert(unsigned).is_err());

    if orders.insert(genuine.clone()).is_ok() {
        assert_eq!(orders.insert(genuine), Ok(false));
        orders.denials_digest();
        orders.succession();
    }
}
