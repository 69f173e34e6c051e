//! What a guest signs so that a member can relay its stream: a *warrant*.
//!
//! The host has no handshake with the caller. Without a warrant, any member could open a stream in
//! the name of any guest. With it, only a member can that this guest has asked for this very host
//! and application. A warrant has no date of its own, because that member has the guest's streams
//! in its hands anyway, and a host with a wrong clock must stay within reach.

use std::time::SystemTime;

use prost::Message as _;
use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};

use super::{
    DenyList, Identity, SignError,
    chain::{MAX_PRESENTED, verify_chain},
    leaf::{CLIENT_AUTH, Leaf, allows, denies_chain, parse_x509},
};
use crate::{
    grants::Right,
    wire::relay::{Route, Warrant},
};

const CONTEXT: &[u8] = b"nodosum relay v1\0";

impl Identity {
    /// Returns this node's warrant for `route`.
    ///
    /// # Errors
    ///
    /// Returns [`SignError::Crypto`] if BoringSSL fails.
    #[doc(hidden)]
    pub fn sign_warrant(&self, route: &Route) -> Result<Vec<u8>, SignError> {
        let warrant = Warrant {
            chain: self.presented_der(),
            signature: self.sign_with(CONTEXT, &route.encode())?,
        };
        Ok(warrant.encode_to_vec())
    }

    /// Checks a warrant as a member checks its guest: the chain, the deny-list and the grants.
    pub(crate) fn check_warrant(
        &self,
        route: &Route,
        warrant: &[u8],
        denied: &DenyList,
        now: SystemTime,
    ) -> Result<(), String> {
        let Warrant { chain, signature } = Warrant::decode(warrant).unwrap_or_default();
        let Some((own, above)) = chain.split_first() else {
            return Err("it has no certificate".to_owned());
        };
        let (leaf, certificate) = Leaf::parse(own).map_err(|why| format!("certificate {why}"))?;
        if leaf.node != route.caller || leaf.cluster != *self.cluster() {
            return Err(format!("its certificate is for {}", leaf.node));
        }

        let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, leaf.public_key);
        key.verify(&[CONTEXT, &route.encode()].concat(), &signature)
            .map_err(|_| "the caller has not signed this stream")?;

        let above = above.iter().take(MAX_PRESENTED).map(|it| parse_x509(it));
        let above: Vec<_> = above.collect::<Result<_, _>>()?;
        verify_chain(self.authority(), &certificate, &above, Some(now))
            .map_err(|why| format!("its certificate is not trusted: {why}"))?;
        if !allows(&certificate, CLIENT_AUTH) {
            return Err("its certificate is not for clients".to_owned());
        }
        if denies_chain(&chain, denied) {
            return Err("its certificate is denied".to_owned());
        }

        let Some(grants) = leaf.grants else {
            return Ok(());
        };
        grants
            .check(Right::Reach, route.host.as_str())
            .and_then(|()| grants.check(Right::Call, &route.app))
            .map_err(|error| error.to_string())
    }
}

#[cfg(test)]
#[cfg(feature = "ca")]
mod tests {
    use std::{sync::Arc, time::Duration};

    use super::*;
    use crate::{
        ca::{CertificateAuthority, Issued},
        grants::Grants,
        trust::testing::{Authority, cluster, node, now},
    };

    fn route(caller: &str, relay: &str, host: &str, app: &str) -> Route {
        Route {
            caller: node(caller),
            relay: node(relay),
            host: node(host),
            app: app.to_owned(),
        }
    }

    fn usual_route() -> Route {
        route("laptop", "n1", "edge-7", "ssh")
    }

    #[test]
    fn a_warrant_holds_only_for_its_caller_relay_host_and_application() {
        let authority = Authority::new();
        let host = authority.identity("edge-7");
        let check = |route: &Route, warrant: &[u8]| {
            host.check_warrant(route, warrant, &DenyList::default(), now())
        };
        let laptop = authority.identity_below_intermediate("laptop");
        let warrant = laptop.sign_warrant(&usual_route()).unwrap();
        assert_eq!(check(&usual_route(), &warrant), Ok(()));

        for other in [
            route("desktop", "n1", "edge-7", "ssh"),
            route("laptop", "n2", "edge-7", "ssh"),
            route("laptop", "n1", "edge-8", "ssh"),
            route("laptop", "n1", "edge-7", "db"),
        ] {
            assert!(check(&other, &warrant).is_err(), "{other:?}");
        }
        for signer in [
            authority.identity("n1"),
            Authority::new().identity("laptop"),
        ] {
            let forged = signer.sign_warrant(&usual_route()).unwrap();
            assert!(check(&usual_route(), &forged).is_err());
        }
        for length in 0..warrant.len() {
            assert!(check(&usual_route(), &warrant[..length]).is_err());
        }
    }

    #[test]
    fn a_warrant_needs_a_certificate_that_is_valid_not_denied_and_has_the_grants() {
        let hour = Duration::from_secs(3_600);
        let authority = CertificateAuthority::new(&cluster(), 10 * hour).unwrap();
        let host = authority.identity(&node("edge-7"), hour).unwrap();
        let laptop = |grants: [&str; 2]| {
            let grants = Grants::new(grants).unwrap();
            let issued = authority.issue_guest(&node("laptop"), &grants, hour);
            let Issued {
                certificate_pem,
                key_pem,
                ..
            } = &issued.unwrap();
            let trusted = authority.certificate_pem();
            Identity::from_pem(
                certificate_pem.as_bytes(),
                key_pem.as_bytes(),
                trusted.as_bytes(),
            )
            .unwrap()
        };
        let holds = |laptop: &Identity, denied: &DenyList, after: Duration| {
            let warrant = laptop.sign_warrant(&usual_route()).unwrap();
            let now = laptop.not_after() - hour / 2 + after;
            host.check_warrant(&usual_route(), &warrant, denied, now)
                .is_ok()
        };

        let nobody = DenyList::default();
        let good = laptop(["reach:edge-*", "call:ssh"]);
        assert!(holds(&good, &nobody, Duration::ZERO));
        assert!(!holds(&good, &nobody, hour));
        let denied = Arc::new([good.certificate_fingerprint()].into());
        assert!(!holds(&good, &denied, Duration::ZERO));
        for grants in [["reach:vault", "call:ssh"], ["reach:edge-*", "call:db"]] {
            assert!(!holds(&laptop(grants), &nobody, Duration::ZERO));
        }
    }
}
