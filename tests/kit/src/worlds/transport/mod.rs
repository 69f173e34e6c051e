//! Plays whole nodes, with their threads, QUIC and TLS, on a simulated [`kernel`].
//!
//! One node, the *hub*, has up to a dozen peers. A seed draws their [settings and paths](setup),
//! some [`programs`] between the hub and a peer, and some [`faults`]. Programs use only the public
//! interface, and check its promises as they go. When all have ended, the nodes must be
//! [as good as new](aftermath). Last, new nodes must reach the [`capacity`] of a path, complete
//! requests with [`dependencies`] at any size, and keep the promises of their [`stops`].
//!
//! [`HealthyWorld`] plays the same nodes on the same kernel, without a hub and without faults.
//!
//! Each run has a [`process`] of its own, because the library and its dependencies have static
//! variables.

mod aftermath;
mod capacity;
mod dependencies;
mod faults;
mod healthy;
pub mod kernel;
pub mod nodes;
mod process;
mod programs;
mod scene;
mod setup;
pub mod stops;

use std::thread;

use nodosum::unversioned::Rng;

pub use self::healthy::HealthyWorld;
use self::{faults::Fault, scene::Scene, setup::Setup};
use crate::sim::{Coverage, Group, Outcome, Seeded, World};

/// A script numbers the programs first, and then the faults. So the shrinker removes both.
const MAX_PROGRAMS: usize = 4;
const MAX_FAULTS: usize = 3;

pub struct TransportWorld {
    arguments: Vec<String>,
}

impl TransportWorld {
    /// `arguments` must lead this program to this call again. In a process that was started so, the
    /// call plays one script, and exits.
    pub fn new(arguments: &[&str]) -> Self {
        process::serve_if_child(play);
        Self {
            arguments: arguments.iter().map(ToString::to_string).collect(),
        }
    }
}

impl World for TransportWorld {
    type Script = Seeded;

    const NAME: &'static str = "transport";
    const COVERAGE: Coverage = Coverage {
        min_seeds: 300,
        required: &[
            (
                Group::Transitions,
                &["duplicate", "evicted", "idle", "shutdown"],
            ),
            (
                Group::Faults,
                &[
                    "queue overflowed",
                    "packet too large",
                    "send queues shrink",
                    "windows shrink",
                ],
            ),
            (
                Group::Applied,
                &[
                    "lost messages are reported",
                    "lost streams are reported",
                    "did not run",
                    "a large message gets its turn",
                    "a stream outlives an outage",
                    "unread bytes are bounded",
                    "a reader that keeps up earns a window",
                    "packets leave in batches",
                    "as good as new",
                    "a stop handles what it confirms",
                    "a stop delivers its replies",
                    "a transfer fills its path",
                    "paused readers leave another its window",
                    "large messages keep to the budget",
                    "replicas forward their writes",
                    "workers pass a barrier",
                    "a quiet caller passes batches",
                    "idle handlers take a fan-in",
                ],
            ),
        ],
    };

    fn generate(&self, seed: u64) -> Seeded {
        Seeded::new(seed, MAX_PROGRAMS + MAX_FAULTS)
    }

    fn run(&self, script: &Seeded, verbose: bool) -> Outcome {
        process::play_in_child(&self.arguments, script, verbose)
    }
}

fn play(script: &Seeded) {
    let mut rng = Rng::new(script.seed);
    let setup = Setup::draw(&mut rng);
    let faults = (MAX_PROGRAMS..MAX_PROGRAMS + MAX_FAULTS)
        .filter_map(|number| Fault::draw(&mut script.fault_rng(number)?, &setup))
        .collect();
    let scene = &Scene::start(setup, faults);

    thread::scope(|scope| {
        let mut actors = Vec::new();
        for number in 0..MAX_PROGRAMS {
            if let Some(rng) = script.fault_rng(number) {
                actors.push(scope.spawn(move || programs::play(scene, number, rng)));
            }
        }
        for fault in &scene.faults {
            actors.push(scope.spawn(|| fault.play(scene)));
        }
        scene.watch_until(|| actors.iter().all(|it| it.is_finished()));
    });

    aftermath::check(scene);
    capacity::check(scene.setup.path_to(1), &mut rng);
    dependencies::check(scene.setup.path_to(1), &mut rng);
    stops::check(scene.setup.path_to(1), &mut rng);
}
