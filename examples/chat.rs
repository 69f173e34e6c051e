//! A chat between several terminals. Lines travel as messages, and who is there is shared state. It
//! shows how a program waits for both at the same time. Type `/me at lunch` to change what the
//! others see of you.
//!
//! Create a secret once, with `cargo run -- secret create --cluster demo > target/secret`.
//! Then run each of these commands in its own terminal:
//!
//! ```sh
//! NODOSUM_SECRET=$(cat target/secret) cargo run --example chat -- n1 127.0.0.1:7946
//! NODOSUM_SECRET=$(cat target/secret) cargo run --example chat -- n2 127.0.0.1:7956 127.0.0.1:7946
//! ```
//!
//! The first argument is the name of this node, and the second its address. All others are the
//! addresses of nodes that are already running.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "it talks to a person"
)]

use std::{env, error::Error, io, time::Duration};

use nodosum::{
    Identity, Message, Node, Ready, Secret, State, StateChange, StateError,
    crossbeam_channel::{Receiver, bounded, select},
};

// The slash keeps a watch of this prefix from matching other keys.
pub(crate) const PRESENCE: &str = "presence/";

/// Tells every member, also those that join later. The entry vanishes with this process.
pub(crate) fn set_presence(state: &State, text: &str) -> Result<(), StateError> {
    state.set(PRESENCE, text)
}

pub(crate) fn describe(change: &StateChange) -> String {
    match change {
        StateChange::Set(entry) => format!("* {} is {}", entry.node, entry.text().unwrap_or("?")),
        StateChange::Removed { node, .. } => format!("* {node} is gone"),
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut args = env::args().skip(1);
    let (Some(name), Some(bind)) = (args.next(), args.next()) else {
        return Err("usage: chat NAME IP:PORT [SEED]...".into());
    };
    let secret: Secret = env::var("NODOSUM_SECRET")
        .map_err(|_| "set NODOSUM_SECRET")?
        .parse()?;

    let builder = Node::builder(Identity::from_secret(&secret, &name.parse()?)?)
        .bind(bind.parse()?)
        .seeds(args);
    let chat = builder.register("chat")?;
    let node = builder.start()?;
    set_presence(&node.state(), "here")?;
    let presence = node.state().watch(PRESENCE);

    let lines = stdin_lines()?;
    println!("{} at {}", node.id(), node.quic_addr());
    // A broadcast goes only to the members that this node knows.
    let timeout = Duration::from_secs(30);
    let ready = node
        .wait_ready(Ready::Joined, timeout)
        .and_then(|()| node.wait_ready(Ready::FullMesh, timeout));
    if let Err(error) = ready {
        eprintln!("some may miss your lines: {error}");
    }
    println!("type, or end with Ctrl-D");

    loop {
        select! {
            recv(lines) -> line => {
                // The channel closes at the end of the input.
                let Ok(line) = line else { break };
                if let Some(text) = line.strip_prefix("/me ") {
                    set_presence(&node.state(), text)?;
                    continue;
                }
                for (peer, error) in chat.broadcast(line.as_bytes(), Duration::from_secs(1)).failed {
                    eprintln!("not sent to {peer}: {error}");
                }
            }
            recv(chat.messages()) -> message => show(&message?),
            recv(presence.receiver()) -> ready => {
                ready?;
                for change in presence.try_recv().unwrap_or_default() {
                    println!("{}", describe(&change));
                }
            }
        }
    }

    // A stop would wait for the messages that nobody reads.
    chat.close();
    for message in chat.messages().try_iter() {
        show(&message);
    }
    node.shutdown(Duration::from_secs(5));
    Ok(())
}

fn show(message: &Message) {
    println!(
        "{}: {}",
        message.from,
        String::from_utf8_lossy(&message.payload)
    );
}

/// Returns a channel with the lines of the standard input.
fn stdin_lines() -> io::Result<Receiver<String>> {
    let (sender, lines) = bounded(16);
    std::thread::Builder::new()
        .name("stdin".into())
        .spawn(move || {
            for line in io::stdin().lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        })?;
    Ok(lines)
}
