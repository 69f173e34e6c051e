//! What a running node does: it answers as an issuer, reloads its settings, renews its certificate,
//! and stops.

use nodosum::{
    Identity, IssuerRefusal,
    unversioned::{
        credentials::{Action, Credentials, Plan, Step, Warning, ask_in_turn, decide},
        trust::{Applicant, Setback},
        wire::enrollment::Reply,
    },
};

use super::{Simulation, host::Stop};

impl Simulation {
    pub(super) fn answer(&mut self, issuer: usize, applicant: &Applicant) -> Reply {
        let wall = self.hosts[issuer].wall(self.time.now());
        let process = self.hosts[issuer].process.as_mut().unwrap();
        let request = applicant.request();
        let issued = process.counter.answer(
            self.time.instant(),
            wall,
            &process.own,
            &process.denied,
            request,
        )?;
        Ok(issued.grant)
    }

    pub(super) fn stop(&mut self, index: usize) {
        // A node reviews its settings every minute.
        self.reload(index);
        let host = &mut self.hosts[index];
        let wall = host.wall(self.time.now());
        if let Some(process) = host.process.take() {
            host.stop = Some(Stop {
                at: self.time.now(),
                was_warned: process.warns(wall) || wall != self.time.now(),
            });
        }
    }

    pub(super) fn reload(&mut self, index: usize) {
        let host = &mut self.hosts[index];
        let wall = host.wall(self.time.now());
        let inputs = host.inputs(&self.list, self.policy);
        let Some(process) = &mut host.process else {
            return;
        };

        process.reload_error = match decide(&inputs, wall) {
            Ok(decision) => {
                let Plan::Start(own, step) = decision.plan else {
                    unreachable!("a running node gets no first identity");
                };
                process.warnings = decision.warnings;

                // The decision has checked a certificate that is ready.
                let error = match step {
                    Step::Ready => None,
                    _ => own.identity().check(wall).err(),
                };
                if error.is_none() {
                    process.install(self.time.instant(), *own);
                }
                error.map(|error| error.to_string())
            }
            Err(conflict) => Some(conflict.to_string()),
        };

        for warning in process.warnings.clone() {
            match warning {
                Warning::Idle(_) => self.count("idle_issuers"),
                Warning::CaExpires(_) => self.count("ca_warnings"),
                Warning::NeedsRenewal(_)
                | Warning::Leftover(_)
                | Warning::UnusedToken(_)
                | Warning::FlawedCa(..)
                | Warning::OverrulingToken
                | Warning::UnreadableToken(_)
                | Warning::BareFingerprints(_) => {}
            }
        }
    }

    /// Lets a host look at its clock, and do what its core asks for.
    pub(super) fn poll(&mut self, index: usize) {
        let issuers = self.issuers();
        let host = &mut self.hosts[index];
        let wall = host.wall(self.time.now());
        let Some(process) = &mut host.process else {
            return;
        };
        if !issuers.is_empty() && !process.sees_issuers {
            process.sees_issuers = true;
            process.renewal.handle_issuer(self.time.instant());
            if let Some(roster) = &mut host.disk.roster {
                roster.has_issuers = true;
            }
        }

        self.time.skip_timers();
        let own = process.own.clone();
        let obtained = match process.renewal.poll(self.time.instant(), wall, &own, true) {
            None => return,
            Some(Action::SignOwn) => own.sign_own(&process.denied, wall),
            Some(Action::Ask) if issuers.is_empty() => {
                Err(Setback::Refused(IssuerRefusal::NoIssuer))
            }
            Some(Action::Ask) => {
                let applicant = Applicant::renew(own.identity()).unwrap();
                ask_in_turn(issuers, |issuer| {
                    applicant.accept(self.answer(issuer, &applicant), wall)
                })
            }
        };

        let renewed = obtained.and_then(|identity| own.with_renewed(&identity, wall));
        self.finish_renewal(index, renewed);
    }

    fn finish_renewal(&mut self, index: usize, renewed: Result<Credentials, Setback>) {
        let host = &mut self.hosts[index];
        let process = host.process.as_mut().unwrap();
        match renewed {
            Ok(renewed) => {
                let identity = renewed.identity().clone();
                host.earlier = Some(process.own.identity().clone());
                process.install(self.time.instant(), renewed);
                self.count("renewals");
                self.save(index, &identity);
            }
            Err(setback) => {
                process.renewal.handle_failed(self.time.instant(), setback);
            }
        }
    }

    fn save(&mut self, index: usize, renewed: &Identity) {
        let host = &mut self.hosts[index];
        let wall = host.wall(self.time.now());
        let saved = host.save_renewed(renewed);

        let process = host.process.as_mut().unwrap();
        process
            .renewal
            .handle_renewed(self.time.instant(), wall, renewed);
        if let Err(error) = saved {
            process.save_error = Some(error.to_string());
            self.count("unsaved");
        }
    }
}
