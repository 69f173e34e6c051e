//! A node that `./run ports` builds for another system, and joins to the program `nodosum` on
//! Linux.
//!
//! Its arguments are its certificate directory, its state directory, and the address of the node
//! `linux`, which is the only voter. It uses each part of `src/sys` that differs between systems.

#![expect(clippy::print_stdout, reason = "it reports to a person")]

use std::{env, error::Error, path::Path, time::Duration};

use nodosum::{Builder, Identity, Node, NodeId, Ready, StartError};

/// Generous, because an emulator is slow.
const TIMEOUT: Duration = Duration::from_secs(60);

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

fn main() -> Outcome {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [tls_dir, state_dir, seed] = &arguments[..] else {
        return Err("usage: visitor TLS-DIR STATE-DIR SEED".into());
    };

    let node = builder(tls_dir, state_dir)?.seed(seed).start()?;
    node.wait_ready(Ready::Peers(1), TIMEOUT)?;
    println!("{} {} has joined", env::consts::ARCH, env::consts::OS);
    exchange_requests(&node)?;
    hold_a_lease(&node)?;

    let second = builder(tls_dir, state_dir)?.start();
    assert!(matches!(second, Err(StartError::StateDir { .. })));
    println!("its state directory is locked");

    let report = node.shutdown(TIMEOUT);
    assert!(report.threads_stuck.is_empty(), "{report:?}");
    assert!(Path::new(state_dir).join("roster").exists());
    println!("it has saved its roster and left");
    Ok(())
}

fn builder(tls_dir: &str, state_dir: &str) -> Outcome<Builder> {
    Ok(Node::builder(Identity::from_dir(tls_dir)?)
        .state_dir(state_dir)
        .voters(["linux"]))
}

fn exchange_requests(node: &Node) -> Outcome {
    let echo = node.register("echo")?;
    let linux: NodeId = "linux".parse()?;
    for length in [1, 1 << 20] {
        let payload: Vec<u8> = (0..=u8::MAX).cycle().take(length).collect();
        let reply = echo.request(&linux, payload.clone(), TIMEOUT)?;
        assert!(reply == payload, "a reply of {length} bytes differs");
    }
    println!("its requests are answered");
    Ok(())
}

fn hold_a_lease(node: &Node) -> Outcome {
    let lease = node.lease("visit", TIMEOUT)?;
    assert!(lease.is_held());
    println!("it holds a lease");
    Ok(())
}
