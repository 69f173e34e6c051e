//! Which certificates make a guest, and that no issuer widens their grants.

use std::time::Duration;

use kit::{certificates::issue, nodes::Lab};
use nodosum::{Grants, Identity, JoinToken, TokenScope, unversioned::trust};
use rcgen::{
    DnType,
    ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth},
    SanType,
};

use super::{guest_builder, in_contact};

fn load(lab: &Lab, usages: &[ExtendedKeyUsagePurpose], uri: &str) -> Result<Identity, String> {
    let (certificate, key) = issue(&lab.authority, "edge", |params| {
        params.extended_key_usages = usages.to_vec();
        // An issuer names the token in this way.
        let subject = &mut params.distinguished_name;
        subject.push(DnType::OrganizationalUnitName, "0a".repeat(32));
        let uri = SanType::URI(uri.try_into().unwrap());
        params.subject_alt_names.push(uri);
    });
    let ca = lab.authority.certificate_pem();
    Identity::from_pem(certificate.as_bytes(), key.as_bytes(), ca.as_bytes())
        .map_err(|error| error.to_string())
}

#[test]
fn only_a_certificate_for_clients_alone_may_have_grants() {
    let lab = Lab::new("usages");
    let grants = |usages, uri| load(&lab, usages, uri).map(|it| it.grants().map(Grants::to_string));

    assert_eq!(
        grants(&[ClientAuth], "nodosum:call:a"),
        Ok(Some("call:a".into()))
    );
    assert_eq!(
        grants(&[ClientAuth], "spiffe://a"),
        Ok(Some("nothing".into()))
    );
    assert_eq!(grants(&[ClientAuth, ServerAuth], "spiffe://a"), Ok(None));
    for usages in [&[ClientAuth, ServerAuth][..], &[]] {
        let error = grants(usages, "nodosum:call:a").unwrap_err();
        assert!(error.contains("clientAuth alone"), "{error}");
    }
    let error = grants(&[ClientAuth], "nodosum:call").unwrap_err();
    assert!(error.contains("malformed grant"), "{error}");
}

#[test]
fn a_renewal_keeps_the_grants_even_those_of_a_later_version() {
    let lab = Lab::new("renewal");
    for uri in ["nodosum:lease:ci/*", "nodosum:later:*", "spiffe://a"] {
        let identity = load(&lab, &[ClientAuth], uri).unwrap();
        let request = identity.renewal_request().unwrap().to_bytes();
        let renewed = &lab.authority.answer(&request).unwrap().chain[0];
        let grants = trust::grants_of(renewed).unwrap();
        assert_eq!(grants.as_ref(), Some(identity.grants().unwrap()));
    }
}

#[test]
fn an_issuer_renews_what_was_made_by_hand_only_for_a_member() {
    let lab = Lab::new("hand-made");
    let renew = |identity: Identity| {
        let request = identity.renewal_request().unwrap().to_bytes();
        let reply = lab.authority.answer(&request);
        reply.map(drop).map_err(|refusal| refusal.as_str())
    };

    let guest = lab.load(&lab.issue_guest("ci", &["call:deploy"]));
    assert_eq!(renew(guest), Err("hand_made_guest"));
    assert_eq!(renew(lab.identity("n1")), Ok(()));
}

#[test]
fn a_token_keeps_its_grants_in_its_text_and_has_no_name_that_old_issuers_take() {
    let lab = Lab::new("tokens");
    let scope = TokenScope::Prefix("edge".parse().unwrap());
    for grants in [Grants::default(), Grants::new(["call:a"]).unwrap()] {
        let hour = Duration::from_secs(3_600);
        let token = lab.authority.guest_token(&scope, &grants, hour).unwrap();
        let token: JoinToken = token.expose().parse().unwrap();
        assert_eq!(token.grants(), Some(&grants));
        assert_eq!(
            format!("{token:?}"),
            "JoinToken(edge.guest-prefix.tokens.nodosum)"
        );
    }
}

#[test]
fn a_running_guest_takes_no_certificate_with_other_grants() {
    let lab = Lab::new("reload");
    let member = in_contact(lab.builder("n1"));
    let guest = in_contact(guest_builder(&lab, "edge", &["call:a"], &member));
    let with = |grant| lab.load(&lab.issue_guest("edge", &[grant]));

    guest.renew_identity(with("call:a")).unwrap();
    for other in [with("call:*"), lab.identity("edge")] {
        let error = guest.renew_identity(other).unwrap_err();
        assert!(error.to_string().contains("restart"), "{error}");
    }
}
