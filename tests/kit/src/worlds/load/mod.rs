//! Offers the cores of `nodosum::unversioned::schedule` more work than they can do: a service, a
//! link, and a set of replicas.
//!
//! The service also meets batches, slow readers and a shutdown. The link is full, and some replicas
//! are sick.
//!
//! Trouble must end with its cause. So a service, a send queue and a set of replicas each get the
//! same requests twice, with and without a trigger. A stated time after the trigger, both runs must
//! look the same.

mod link;
mod recovery;
mod replicas;
mod send_queue;
mod service;
mod workloads;

use nodosum::unversioned::Rng;

use crate::sim::{Coverage, Group, Outcome, Seeded, World};

/// Plays one situation, and notes in the outcome what must not have happened.
type Situation = fn(&mut Rng, &mut Outcome);

/// The faults of this world. Each begins with cores of its own.
const SITUATIONS: [(&str, Situation); 20] = [
    ("steady overload", workloads::steady_overload),
    ("batch that fits", workloads::batch_that_fits),
    ("quick and slow", workloads::quick_and_slow),
    ("quick caller", workloads::quick_caller),
    ("slow handlers", workloads::slow_handlers),
    ("bad neighbours", workloads::bad_neighbours),
    ("large requests", workloads::large_requests),
    ("shutdown", workloads::shutdown),
    ("full link", link::full_link),
    ("slow replica", replicas::slow_replica),
    ("sick replica", replicas::sick_replica),
    ("hidden overload", workloads::hidden_overload),
    ("unrelated errors", workloads::unrelated_errors),
    ("service recovers", recovery::service_recovers),
    ("slow link", send_queue::slow_link),
    ("link recovers", send_queue::link_recovers),
    ("quick errors", replicas::quick_errors),
    ("invalid requests", replicas::invalid_requests),
    ("new replica", replicas::new_replica),
    ("distant replicas", replicas::distant_replicas),
];

pub struct LoadWorld;

impl World for LoadWorld {
    type Script = Seeded;

    const NAME: &'static str = "load";
    const COVERAGE: Coverage = Coverage {
        min_seeds: 20,
        required: &[(
            Group::Counts,
            &[
                "in time",
                "late",
                "failed",
                "expired",
                "overloaded",
                "stopping",
                "withdrawn",
                "no room",
                "quick ones checked",
                "trigger cost requests",
                "outage cost requests",
            ],
        )],
    };

    fn generate(&self, seed: u64) -> Seeded {
        Seeded::new(seed, SITUATIONS.len())
    }

    fn run(&self, script: &Seeded, verbose: bool) -> Outcome {
        let mut outcome = Outcome::default();
        for (number, (name, play)) in SITUATIONS.into_iter().enumerate() {
            let Some(mut rng) = script.fault_rng(number) else {
                continue;
            };

            outcome.tally.act(name);
            play(&mut rng, &mut outcome);
            if verbose {
                let counts = outcome.tally.group(Group::Counts);
                crate::sim::log(outcome.node_time, &format!("after {name}: {counts:?}"));
            }
            if let Some(why) = &mut outcome.violation {
                why.insert_str(0, &format!("{name}: "));
                break;
            }
        }
        outcome
    }
}
