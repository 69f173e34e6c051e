//! Draws hierarchies of CAs with extended, expired and future copies in any order, and compares the
//! verdict on a node's certificate with a model and with `openssl verify`.

use std::{collections::BTreeMap, ops::Range, process::Command};

use nodosum::unversioned::{Rng, credentials::Credentials};

use super::{company::Ca, *};

const SEEDS: u64 = 200;

/// Dates are days since 1970. All certificates of CAs lie within [`DAYS`], and the node starts on
/// [`TODAY`].
const DAYS: Range<u64> = 20_000..20_030;
const TODAY: u64 = 20_010;

fn time(day: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + DAY * u32::try_from(day).unwrap()
}

/// One certificate of a CA.
struct CaCopy {
    /// 0 for the root. The CA of each level is signed by that of the level before.
    level: usize,
    days: Range<u64>,
    is_trusted: bool,
    pem: String,
}

struct Hierarchy {
    /// The level of the CA that has signed the node's certificate.
    lowest: usize,
    copies: Vec<CaCopy>,
    certificate: String,
    key: KeyPair,
}

impl Hierarchy {
    fn draw(rng: &mut Rng) -> Self {
        let lowest = rng.index(3);
        let cas: Vec<Ca> = (0..=lowest)
            .map(|level| Ca::new(&format!("level {level}")))
            .collect();
        let trusted_level = rng.index(lowest + 1);

        let mut copies = Vec::new();
        for (level, ca) in cas.iter().enumerate() {
            for number in 0..=rng.index(3) {
                let from = DAYS.start + rng.below(14);
                let until = from + 1 + rng.below(16);
                copies.push(CaCopy {
                    level,
                    days: from..until,
                    is_trusted: (level == trusted_level && number == 0) || rng.index(3) == 0,
                    pem: ca.certificate(&cas[level.saturating_sub(1)], time(from), time(until)),
                });
            }
        }
        rng.shuffle(&mut copies);

        let key = kit::certificates::p256_key();
        let certificate = cas[lowest].node_certificate("n1", &key);
        Self {
            lowest,
            copies,
            certificate,
            key,
        }
    }

    fn pem(&self, is_trusted: bool) -> String {
        self.copies
            .iter()
            .filter(|it| it.is_trusted == is_trusted)
            .map(|it| it.pem.as_str())
            .collect()
    }

    fn at(&self, level: usize) -> impl Iterator<Item = &CaCopy> {
        self.copies.iter().filter(move |it| it.level == level)
    }

    /// The model: whether a chain that is valid on `day` begins with `copy`.
    fn has_chain(&self, copy: &CaCopy, day: u64) -> bool {
        if !copy.days.contains(&day) {
            return false;
        }
        let Some(above) = copy.level.checked_sub(1) else {
            return copy.is_trusted;
        };

        let parents: Vec<&CaCopy> = self
            .at(above)
            .filter(|it| it.is_trusted || !copy.is_trusted)
            .collect();
        parents.is_empty() || parents.iter().any(|parent| self.has_chain(parent, day))
    }

    fn is_valid(&self, day: u64) -> bool {
        self.at(self.lowest).any(|copy| self.has_chain(copy, day))
    }

    fn identity(&self) -> Identity {
        let chain = self.pem(false) + &self.certificate;
        let key = self.key.serialize_pem();
        Identity::from_pem(chain.as_bytes(), key.as_bytes(), self.pem(true).as_bytes()).unwrap()
    }

    /// Returns whether OpenSSL accepts the certificate today, given the copies that `keep` selects.
    fn passes_openssl(&self, site: &Site, keep: impl Fn(&CaCopy) -> bool) -> bool {
        let mut trusted = String::new();
        let mut chain = self.certificate.clone();
        for copy in self.copies.iter().filter(|copy| keep(copy)) {
            let file = if copy.is_trusted {
                &mut trusted
            } else {
                &mut chain
            };
            file.push_str(&copy.pem);
        }
        write(site, "trusted.pem", trusted);
        write(site, "chain.pem", chain);

        let noon = TODAY * 86_400 + 43_200;
        let line = format!(
            "verify -partial_chain -attime {noon} -trusted trusted.pem -untrusted chain.pem chain.pem"
        );
        let output = Command::new("openssl")
            .args(words(&line))
            .current_dir(site.path(""))
            .output();
        output.unwrap().status.success()
    }
}

#[test]
fn the_reported_expiry_is_the_first_day_without_a_chain() {
    let mut started = 0;
    for seed in 0..SEEDS {
        let hierarchy = Hierarchy::draw(&mut Rng::new(seed));
        let identity = hierarchy.identity();
        for day in DAYS {
            let verdict = identity.check(time(day));
            assert_eq!(
                verdict.is_ok(),
                hierarchy.is_valid(day),
                "seed {seed}, day {day}: {verdict:?}"
            );
        }
        if !hierarchy.is_valid(TODAY) {
            continue;
        }

        started += 1;
        let first_failure = (TODAY..=DAYS.end).find(|day| identity.check(time(*day)).is_err());
        let reported = Credentials::new(identity, None, time(TODAY))
            .unwrap()
            .ca_expiry();
        assert_eq!(
            reported.map(|it| it.expires_at),
            first_failure.map(time),
            "seed {seed}"
        );
    }
    assert!(
        (SEEDS / 5..SEEDS * 4 / 5).contains(&started),
        "{started} could start"
    );
}

/// docs/SECURITY.md gives the two reasons, under 'Chains of certificates'.
#[test]
fn openssl_disagrees_only_for_the_reasons_in_the_manual() {
    if Command::new("openssl").arg("version").output().is_err() {
        return kit::skip("openssl is not installed");
    }
    let site = Site::new(crate::PROGRAM, "hierarchies");

    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for seed in 0..SEEDS {
        let hierarchy = Hierarchy::draw(&mut Rng::new(seed));
        let is_current = |copy: &CaCopy| copy.days.contains(&TODAY);
        let verdict = hierarchy.identity().check(time(TODAY));

        let outcome = match (verdict, hierarchy.passes_openssl(&site, |_| true)) {
            (Ok(()), true) | (Err(_), false) => "the same",
            (Ok(()), false) => {
                assert!(hierarchy.passes_openssl(&site, is_current), "seed {seed}");
                "OpenSSL has tried only a copy that is not valid"
            }
            (Err(error), true) => {
                let has_outdated_parent = (1..=hierarchy.lowest).any(|level| {
                    hierarchy
                        .at(level)
                        .any(|it| it.is_trusted && is_current(it))
                        && hierarchy
                            .at(level - 1)
                            .any(|it| it.is_trusted && !is_current(it))
                });
                assert!(has_outdated_parent, "seed {seed}: {error}");
                "OpenSSL has stopped at the first trusted CA"
            }
        };
        *counts.entry(outcome).or_default() += 1;
    }
    eprintln!("{counts:?}");
}
