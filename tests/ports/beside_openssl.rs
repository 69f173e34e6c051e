//! A program with nodosum, openssl and native-tls, which `./run package` builds outside the
//! checkout. It hashes, and makes a TLS connection while two nodes are connected.

use std::{
    error::Error,
    io::{Read as _, Write as _},
    net::{TcpListener, TcpStream},
    thread,
    time::Duration,
};

use native_tls::{Certificate, TlsAcceptor, TlsConnector};
use nodosum::{Identity, Node, Ready, Secret};
use openssl::{
    asn1::Asn1Time,
    ec::{EcGroup, EcKey},
    hash::MessageDigest,
    nid::Nid,
    pkey::{PKey, Private},
    x509::{X509, X509Name, extension::SubjectAlternativeName},
};

const TIMEOUT: Duration = Duration::from_secs(30);

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

fn main() -> Outcome {
    let secret = Secret::generate(&"shop".parse()?)?;
    let first = Node::builder(Identity::from_secret(&secret, &"n1".parse()?)?).start()?;
    let second = Node::builder(Identity::from_secret(&secret, &"n2".parse()?)?)
        .seed(first.quic_addr().to_string())
        .start()?;
    second.wait_ready(Ready::Peers(1), TIMEOUT)?;

    assert_eq!(openssl::sha::sha256(b"abc")[..4], [0xba, 0x78, 0x16, 0xbf]);
    assert_eq!(over_tls()?, "hello");
    println!("the hash is right, and TLS works");
    Ok(())
}

/// Returns what a server on loopback says to a client that has verified its certificate.
fn over_tls() -> Outcome<String> {
    let curve = EcGroup::from_curve_name(Nid::X9_62_PRIME256V1)?;
    let key = PKey::from_ec_key(EcKey::generate(&curve)?)?;
    let certificate = self_signed(&key)?.to_pem()?;

    let identity =
        native_tls::Identity::from_pkcs8(&certificate, &key.private_key_to_pem_pkcs8()?)?;
    let acceptor = TlsAcceptor::new(identity)?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let socket = TcpStream::connect(listener.local_addr()?)?;
    thread::spawn(move || {
        let (socket, _) = listener.accept().expect("a client");
        let mut stream = acceptor.accept(socket).expect("a handshake");
        stream.write_all(b"hello").expect("an open stream");
        stream.shutdown().expect("an orderly end");
    });

    socket.set_read_timeout(Some(TIMEOUT))?;
    let connector = TlsConnector::builder()
        .add_root_certificate(Certificate::from_pem(&certificate)?)
        .build()?;
    let mut said = String::new();
    connector
        .connect("localhost", socket)?
        .read_to_string(&mut said)?;
    Ok(said)
}

fn self_signed(key: &PKey<Private>) -> Outcome<X509> {
    let mut name = X509Name::builder()?;
    name.append_entry_by_nid(Nid::COMMONNAME, "localhost")?;
    let name = name.build();

    let mut certificate = X509::builder()?;
    certificate.set_version(2)?;
    certificate.set_subject_name(&name)?;
    certificate.set_issuer_name(&name)?;
    certificate.set_pubkey(key)?;
    certificate.set_not_before(&*Asn1Time::days_from_now(0)?)?;
    certificate.set_not_after(&*Asn1Time::days_from_now(1)?)?;
    let context = certificate.x509v3_context(None, None);
    let names = SubjectAlternativeName::new()
        .dns("localhost")
        .build(&context)?;
    certificate.append_extension(names)?;
    certificate.sign(key, MessageDigest::sha256())?;
    Ok(certificate.build())
}
