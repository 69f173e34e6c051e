//! Transcripts of the core. The simulation in `tests/kit/src/worlds/credentials` plays it as a
//! whole.

#![expect(clippy::disallowed_methods, reason = "a new CA is valid from now on")]

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant, SystemTime},
};

use super::*;
use crate::{
    ca::CertificateAuthority,
    grants::Grants,
    names::{BootId, CaId, ConnectionId, Fingerprint},
    observe::certificates::{IssuerRefusal, TrustReport},
    trust::{Applicant, GuestTerms, Secret, Setback, TokenScope},
    wire::enrollment::Request,
};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(86_400);

const NO_ISSUER: Setback = Setback::Refused(IssuerRefusal::NoIssuer);

fn authority() -> CertificateAuthority {
    CertificateAuthority::new(&"shop".parse().unwrap(), 1_000 * DAY).unwrap()
}

fn member(ca: &CertificateAuthority) -> Credentials {
    let identity = ca.identity(&"n1".parse().unwrap(), 100 * DAY).unwrap();
    Credentials::new(identity, None, SystemTime::now()).unwrap()
}

#[test]
fn a_renewal_is_due_between_a_half_and_three_fifths_and_only_beside_issuers() {
    let own = member(&authority());
    let now = Instant::now();
    let day = |number: u32| own.identity().not_before() + DAY * number;

    for (share, first_day) in [(0, 51), (255, 60)] {
        let mut renewal = Renewal::new(now, share);
        assert_eq!(renewal.poll(now, day(99), &own, true), None);
        assert_eq!(renewal.poll_timeout(), Some(now + MINUTE));

        renewal.handle_issuer(now);
        assert_eq!(
            renewal.poll(now + MINUTE, day(first_day - 1), &own, true),
            None
        );
        assert_eq!(
            renewal.poll(now + 2 * MINUTE, day(first_day), &own, false),
            None
        );
        assert_eq!(
            renewal.poll(now + 3 * MINUTE, day(first_day), &own, true),
            Some(Action::Ask)
        );
        assert_eq!(
            renewal.poll(now + 4 * MINUTE, day(first_day), &own, true),
            None
        );
    }
}

#[test]
fn a_start_waits_only_for_a_renewal_that_is_due_and_possible() {
    let own = member(&authority());
    let day = |number: u32| own.identity().not_before() + DAY * number;

    for has_met_issuers in [None, Some(true)] {
        let waits = [49, 51, 76].map(|it| wait_at_start(&own, has_met_issuers, day(it)));
        assert_eq!(waits, [None, Some(SECOND), Some(5 * SECOND)]);
    }
    assert_eq!(wait_at_start(&own, Some(false), day(99)), None);
}

#[test]
fn a_start_leaves_most_of_the_last_seconds_for_joining() {
    let own = member(&authority());
    let wait_with = |seconds: u32| {
        let wall = own.identity().not_after() - SECOND * seconds;
        wait_at_start(&own, None, wall)
    };

    assert_eq!(wait_with(4), Some(SECOND));
    assert_eq!(wait_with(20), Some(5 * SECOND));
}

#[test]
fn failures_warn_once_an_hour_and_each_look_tries_again() {
    let own = member(&authority());
    let start = Instant::now();
    let wall = own.identity().not_before() + 70 * DAY;
    let mut renewal = Renewal::new(start, 0);
    renewal.handle_issuer(start);

    let mut warned = Vec::new();
    for minute in 0..130 {
        let now = start + MINUTE * minute;
        assert_eq!(renewal.poll(now, wall, &own, true), Some(Action::Ask));
        if renewal.handle_failed(now, NO_ISSUER).is_some() {
            warned.push(minute);
        }
    }
    assert_eq!(warned, [0, 60, 120]);
}

#[test]
fn a_request_during_an_attempt_gets_an_attempt_of_its_own_but_not_at_once() {
    let own = member(&authority());
    let now = Instant::now();
    let wall = SystemTime::now();
    let mut renewal = Renewal::new(now, 0);

    renewal.handle_request(now);
    assert_eq!(renewal.poll(now, wall, &own, true), Some(Action::Ask));
    renewal.handle_request(now);
    renewal.handle_renewed(now, wall, own.identity());
    assert!(renewal.status(&own).is_renewal_requested);

    assert_eq!(renewal.poll(now + SECOND, wall, &own, true), None);
    let later = renewal.poll_timeout().unwrap();
    assert_eq!(renewal.poll(later, wall, &own, true), Some(Action::Ask));
    renewal.handle_failed(later, NO_ISSUER);

    assert_eq!(renewal.poll(later + SECOND, wall, &own, true), None);
    let status = renewal.status(&own);
    assert!(!status.is_renewal_requested && status.renewal_error.is_none());
    assert_eq!(status.request_error.unwrap(), "no issuer answers");
}

#[test]
fn an_expired_node_asks_although_it_knows_no_issuer_and_is_quiet_if_there_is_none() {
    let own = member(&authority());
    let now = Instant::now();
    let wall = own.identity().not_after() + SECOND;
    let mut renewal = Renewal::new(now, 0);

    assert_eq!(renewal.poll(now, wall, &own, true), Some(Action::Ask));
    assert_eq!(renewal.handle_failed(now, NO_ISSUER), None);
    assert_eq!(renewal.status(&own).renewal_failures, 0);
    let later = renewal.poll_timeout().unwrap();
    assert_eq!(renewal.poll(later, wall, &own, true), Some(Action::Ask));
}

#[test]
fn a_failed_save_is_reported_and_repeated_with_the_newest_content_until_it_succeeds() {
    let now = Instant::now();
    let mut saves = Saves::default();
    saves.request(now, File::Intermediates, 1);
    assert_eq!(saves.poll(now), Some((File::Intermediates, 1)));
    assert!(saves.handle_failed(now, File::Intermediates, 1, "full".to_owned()));
    assert_eq!(saves.trouble(now, File::Intermediates).unwrap(), "full");
    assert_eq!(saves.poll(now), None);

    let later = saves.poll_timeout().unwrap();
    assert_eq!(saves.poll(later), Some((File::Intermediates, 1)));
    saves.request(later, File::Intermediates, 2);
    assert!(!saves.handle_failed(later, File::Intermediates, 1, "full".to_owned()));
    assert_eq!(saves.poll(later), Some((File::Intermediates, 2)));

    assert!(saves.handle_written(later, File::Intermediates));
    assert_eq!(saves.trouble(later + MINUTE, File::Intermediates), None);
    assert_eq!(saves.poll_timeout(), None);
}

#[test]
fn a_write_that_hangs_is_reported_with_those_behind_it_but_a_slow_one_is_not() {
    let now = Instant::now();
    let mut saves = Saves::default();
    saves.request(now, File::Roster, ());
    assert!(saves.poll(now).is_some());
    saves.request(now, File::Certificate, ());

    for file in [File::Roster, File::Certificate] {
        assert_eq!(saves.trouble(now + 5 * SECOND, file), None);
        assert!(saves.trouble(now + MINUTE, file).is_some());
    }
}

#[test]
fn a_roster_does_not_get_ahead_of_the_cas_that_a_full_disk_has_refused() {
    let now = Instant::now();
    let mut saves = Saves::default();
    saves.request(now, File::Intermediates, ());
    saves.poll(now);
    saves.handle_failed(now, File::Intermediates, (), "full".to_owned());

    saves.request(now, File::Roster, ());
    assert_eq!(saves.poll(now), Some((File::Intermediates, ())));
}

#[test]
fn no_reply_of_an_issuer_with_a_wrong_clock_ends_a_join() {
    let ca = authority();
    let issuer = Credentials::new(
        member(&ca).identity().clone(),
        ca.to_issuer().ok(),
        SystemTime::now(),
    )
    .unwrap();
    let scope = TokenScope::Prefix("web".parse().unwrap());
    let applicant = Applicant::join(&ca.join_token(&scope, DAY).unwrap(), None, None).unwrap();
    let now = SystemTime::now();

    let ask_at = |wall| {
        let mut counter = Counter::default();
        let request = applicant.request();
        let issued = counter.answer(Instant::now(), wall, &issuer, &BTreeSet::new(), request);
        applicant.accept(issued.map(|it| it.grant), now)
    };
    for wrong in [now - 20 * MINUTE, now + 20 * MINUTE, now + 2 * DAY] {
        assert_eq!(ask_at(wrong).unwrap_err().final_refusal(), None);
        assert!(ask_in_turn([wrong, now], ask_at).is_ok());
    }
}

#[test]
fn a_refusal_is_final_only_if_it_is_about_the_request_or_comes_from_all() {
    use IssuerRefusal::{Busy, Denied, Expired, NoIssuer, Untrusted};

    for (replies, outcome) in [
        (&[][..], Err(NoIssuer)),
        (&[Err(Expired), Ok(())], Ok(())),
        (&[Err(Denied), Ok(())], Err(Denied)),
        (&[Err(Untrusted), Err(Expired)], Err(Expired)),
        (&[Err(Expired), Err(NoIssuer)], Err(NoIssuer)),
        (&[Err(Busy), Err(Expired)], Err(Busy)),
    ] {
        let combined = ask_in_turn(replies, |reply| reply.map_err(Setback::Refused));
        assert_eq!(combined, outcome.map_err(Setback::Refused), "{replies:?}");
    }
}

#[test]
fn a_running_node_keeps_its_name_and_gets_no_other_identity() {
    let ca = authority();
    let secret = Secret::generate(ca.cluster()).unwrap();
    let mut inputs = Inputs {
        host: "first".parse().ok(),
        secrets: vec![secret],
        ..Inputs::default()
    };
    let identity_of = |inputs: &Inputs| match decide(inputs, SystemTime::now()).unwrap().plan {
        Plan::Start(own, Step::Ready) => own.identity().clone(),
        other => panic!("{other:?}"),
    };

    inputs.running = Some(identity_of(&inputs));
    inputs.host = "renamed".parse().ok();
    assert_eq!(identity_of(&inputs).node().as_str(), "first");

    inputs.stored = Some(member(&ca).identity().clone());
    let conflict = decide(&inputs, SystemTime::now()).unwrap_err();
    assert!(matches!(conflict, Conflict::Identity(_)), "{conflict}");

    inputs.stored = None;
    inputs.token = Some(Err("it is missing".to_owned()));
    let conflict = decide(&inputs, SystemTime::now()).unwrap_err();
    assert!(matches!(conflict, Conflict::NeedsRestart), "{conflict}");
}

#[test]
fn a_renewal_beats_its_origin_whatever_their_dates() {
    let ca = authority();
    let own = member(&ca);
    let issuer = Credentials::new(
        own.identity().clone(),
        ca.to_issuer().ok(),
        SystemTime::now(),
    )
    .unwrap();
    let now = SystemTime::now();
    let behind = now - 2 * MINUTE;
    let renewed = issuer.sign_own(&BTreeSet::new(), behind).unwrap();
    assert!(renewed.not_before() < own.identity().not_before());

    let inputs = Inputs {
        stored: Some(own.identity().clone()),
        renewed: Some(renewed.certificates()),
        ..Inputs::default()
    };
    let Plan::Start(chosen, _) = decide(&inputs, now).unwrap().plan else {
        panic!("it has an identity");
    };
    assert_eq!(
        chosen.identity().certificate_fingerprint(),
        renewed.certificate_fingerprint()
    );
}

#[test]
fn a_certificate_from_the_future_waits_for_an_issuer_like_an_expired_one() {
    let ca = authority();
    let issuer = Credentials::new(
        member(&ca).identity().clone(),
        ca.to_issuer().ok(),
        SystemTime::now(),
    )
    .unwrap();
    let now = SystemTime::now();
    let signed = issuer.sign_own(&BTreeSet::new(), now + 100 * DAY);
    let inputs = Inputs {
        stored: signed.ok(),
        ..Inputs::default()
    };

    for wall in [now, now + 200 * DAY] {
        let decision = decide(&inputs, wall).unwrap();
        assert!(matches!(decision.plan, Plan::Start(_, Step::AwaitRenewal)));
        assert!(matches!(decision.warnings[..], [Warning::NeedsRenewal(_)]));
    }
}

#[test]
fn round_two_waits_until_all_have_seen_the_new_certificates() {
    let [old, new] = [1, 2].map(|byte| CaId([byte; 8]));
    let report = |own: CaId, of_members: &[CaId]| {
        Ok(TrustReport {
            expiries: BTreeMap::new(),
            certificate: Fingerprint([0; 32]),
            chain: vec![own],
            trusted: vec![old, new],
            signs_with: None,
            of_members: of_members.to_vec(),
            problem: None,
            is_renewal_requested: false,
            request_error: None,
            orders: None,
        })
    };
    let lags = |first, second| {
        let names = ["n1", "n2"].map(|name| name.parse().unwrap());
        let reports: BTreeMap<_, _> = names.into_iter().zip([first, second]).collect();
        let target = Target {
            expiries: BTreeMap::new(),
            cas: vec![new],
            parents: Vec::new(),
        };
        let lags = laggards(&reports, Round::Switch, &target);
        lags.into_values().collect::<Vec<_>>()
    };

    assert_eq!(
        lags(report(new, &[old, new]), report(old, &[old, new])),
        [Lag::OldCertificate]
    );
    assert_eq!(
        lags(report(new, &[old, new]), report(new, &[new])),
        [Lag::OldView]
    );
    assert_eq!(lags(report(new, &[new]), report(new, &[new])), []);
}

#[test]
fn only_a_record_of_the_same_process_with_the_same_grants_postpones_an_expiry() {
    let start = SystemTime::now();
    let guest = "ci".parse().unwrap();
    let terms = |grant, days: u32| GuestTerms {
        grants: Grants::new([grant]).unwrap(),
        expires_at: start + DAY * days,
    };
    let mut expiries = Expiries::default();
    for (number, boot, grant) in [
        (1, 1, "call:a"),
        (2, 2, "call:a"),
        (3, 1, "call:*"),
        (4, 2, "call:a"),
    ] {
        let boot = BootId([boot; 16]);
        expiries.handle_up(&guest, ConnectionId(number), boot, terms(grant, 1));
    }

    expiries.handle_record(&guest, BootId([1; 16]), &terms("call:a", 2));
    expiries.handle_down(&guest, ConnectionId(4));
    assert_eq!(expiries.poll(start + DAY - SECOND), []);
    assert_eq!(expiries.poll(start + DAY), [2, 3].map(ConnectionId));

    assert_eq!(expiries.poll_timeout(), Some(start + 2 * DAY));
    assert_eq!(expiries.poll(start + 2 * DAY), [ConnectionId(1)]);
    assert_eq!(expiries.poll_timeout(), None);
}

#[test]
fn a_node_that_rejoins_takes_no_certificate_with_its_old_rights() {
    let ca = authority();
    let held = member(&ca).identity().clone();
    let scope = TokenScope::Node(held.node().clone());
    let token = ca.guest_token(&scope, &Grants::default(), DAY).unwrap();
    let applicant = Applicant::rejoin(&token, &held, None).unwrap();
    let accept = |request: &Request| {
        let reply = ca.answer(&request.to_bytes());
        applicant.accept(reply, SystemTime::now())
    };

    let replayed = accept(&held.renewal_request().unwrap());
    assert!(matches!(replayed, Err(Setback::Unusable(_))));
    assert!(accept(applicant.request()).unwrap().grants().is_some());
}
