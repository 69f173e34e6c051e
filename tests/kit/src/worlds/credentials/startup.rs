//! How a node starts, and gets a certificate if it has no usable one.

use std::time::SystemTime;

use nodosum::{
    CaId, Identity, IssuerRefusal,
    unversioned::{
        credentials::{
            Counter, Credentials, Denials, Plan, Renewal, Roster, Step, Warning, ask_in_turn,
            decide,
        },
        trust::{Applicant, DenyList, Setback},
    },
};

use super::{
    Simulation,
    host::{Host, List, Process, Storage},
    pki,
};

/// How often a starting node asks. With two wrong issuers of three, all attempts miss the third
/// once in 10^14 starts.
const MAX_ATTEMPTS: usize = 80;

/// Why a node has not started.
#[derive(Debug)]
pub(super) enum Refusal {
    Conflict(String),
    /// It needs a certificate for a proof of this CA, and has got none.
    NoCertificate(CaId, Setback),
}

impl Simulation {
    /// Starts a host, and checks that it has a reason if it fails. Returns whether it runs.
    pub(super) fn start(&mut self, index: usize) -> Result<bool, String> {
        let had_identity = self.hosts[index].disk.stored.is_some();
        if !had_identity && self.hosts[index].disk.token.is_some() {
            self.hosts[index].disk.token = self.current_token();
        }

        match self.try_start(index) {
            Ok(()) => {
                self.hosts[index].stop = None;
                Ok(true)
            }
            Err(refusal) => {
                self.log(format_args!(
                    "{} does not start: {refusal:?}",
                    self.hosts[index].name
                ));
                self.count("refused_starts");
                self.check_refusal(index, had_identity, &refusal)?;
                Ok(false)
            }
        }
    }

    fn try_start(&mut self, index: usize) -> Result<(), Refusal> {
        let wall = self.hosts[index].wall(self.time.now());
        let mut in_memory = None;
        loop {
            let mut inputs = self.hosts[index].inputs(&self.list, self.policy);
            inputs.stored = inputs.stored.or(in_memory);
            let decision =
                decide(&inputs, wall).map_err(|why| Refusal::Conflict(why.to_string()))?;

            let first = match decision.plan {
                Plan::Start(own, step) => return self.launch(index, *own, step, decision.warnings),
                Plan::Found(identity) => identity,
                Plan::Rejoin(..) => unreachable!("all tokens and certificates here are of members"),
                Plan::Join(token) => {
                    let applicant = Applicant::join(&token, inputs.trusted.as_ref(), None).unwrap();
                    let identity = self.enroll(&applicant, token.cas()[0], wall)?;
                    self.count("joins");
                    identity
                }
            };
            if self.hosts[index].storage != Storage::Nothing {
                self.hosts[index].store(&first);
            }
            in_memory = Some(first);
        }
    }

    /// Renews the certificate if `step` says so, and runs the process.
    fn launch(
        &mut self,
        index: usize,
        mut own: Credentials,
        step: Step,
        warnings: Vec<Warning>,
    ) -> Result<(), Refusal> {
        let wall = self.hosts[index].wall(self.time.now());
        let renewed = match step {
            Step::Ready => None,
            Step::SignOwn => Some(own.sign_own(&self.list.entries, wall).unwrap()),
            Step::AwaitRenewal | Step::TryRenewal => {
                let Some(ca) = own.chain().first() else {
                    return Err(Refusal::Conflict("it does not trust itself".to_owned()));
                };
                let applicant = Applicant::renew(own.identity()).unwrap();
                let identity = self.enroll(&applicant, *ca, wall)?;
                self.count("renewals_at_start");
                Some(identity)
            }
        };

        let host = &mut self.hosts[index];
        let renewal = Renewal::new(self.time.instant(), self.rng.u64() as u8);
        let mut save_error = None;
        if let Some(identity) = renewed {
            save_error = host.save_renewed(&identity).err().map(|it| it.to_string());
            own = own.with_identity(identity, wall).unwrap();
        }

        if host.storage != Storage::Nothing {
            host.disk.roster = Some(Roster {
                node: own.identity().node().clone(),
                cluster: pki::cluster(),
                has_issuers: host.disk.roster.as_ref().is_some_and(|it| it.has_issuers),
            });
        }
        host.process = Some(Process {
            own,
            renewal,
            counter: Counter::default(),
            denials: Denials::from_notes(&host.disk.denied_keys),
            denied: DenyList::default(),
            warnings,
            reload_error: None,
            save_error,
            sees_issuers: false,
        });

        // A program that links the library may set its deny-list only after the start.
        host.apply(&List::default(), &[]);
        host.apply(&self.list, &[]);
        Ok(())
    }

    /// Asks members as a node does that is no member yet, or no longer. `ca` has signed its proof.
    fn enroll(
        &mut self,
        applicant: &Applicant,
        ca: CaId,
        wall: SystemTime,
    ) -> Result<Identity, Refusal> {
        let mut last = Setback::Refused(IssuerRefusal::NoIssuer);
        if !self.has_seed(&applicant.trusted().ids(), ca, wall) {
            return Err(Refusal::NoCertificate(ca, last));
        }

        // Only a choice among issuers makes another attempt differ.
        let attempts = if self.healthy_issuer(ca).is_some() {
            MAX_ATTEMPTS
        } else {
            1
        };
        for _ in 0..attempts {
            let reply = ask_in_turn(self.issuers(), |issuer| {
                self.answer(issuer, applicant).map_err(Setback::Refused)
            })
            .map_err(|setback| match setback {
                Setback::Refused(refusal) => refusal,
                other => unreachable!("{other}"),
            });

            last = match applicant.accept(reply, wall) {
                Ok(identity) => return Ok(identity),
                Err(setback) => setback,
            };
            if matches!(last, Setback::Unusable(_)) {
                self.count("unusable_replies");
            }
            if applicant.final_refusal(&last).is_some() {
                break;
            }
        }
        Err(Refusal::NoCertificate(ca, last))
    }

    /// Returns whether the handshake with some member succeeds, for a stranger who trusts
    /// `trusted`.
    fn has_seed(&self, trusted: &[CaId], ca: CaId, wall: SystemTime) -> bool {
        self.hosts.iter().filter_map(Host::own).any(|seed| {
            let identity = seed.identity();
            seed.trusted().contains(&ca)
                && trusted.contains(&seed.chain()[0])
                && (identity.not_before()..identity.not_after()).contains(&wall)
        })
    }
}
