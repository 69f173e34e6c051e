//! A chat between several terminals. It shows how a program waits for events and messages at the
//! same time.
//!
//! Run the first three commands once, in the checkout. Then run each of the last two in its own
//! terminal:
//!
//! ```sh
//! cargo run -- tls ca create --cluster chat --out target/chat/ca
//! cargo run -- tls cert create --ca target/chat/ca --node n1 --out target/chat/n1
//! cargo run -- tls cert create --ca target/chat/ca --node n2 --out target/chat/n2
//!
//! cargo run --example chat -- target/chat/n1 127.0.0.1:7946
//! cargo run --example chat -- target/chat/n2 127.0.0.1:7956 127.0.0.1:7946
//! ```
//!
//! The first argument is the directory with ca.pem, node.pem and node.key. The second is the
//! address of this node. All others are the addresses of nodes that are already running.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "it talks to a person"
)]

use std::{error::Error, io, time::Duration};

use nodosum::{
    EventKind, Identity, Node,
    crossbeam_channel::{Receiver, bounded, select},
};

fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let (Some(tls_dir), Some(bind)) = (args.next(), args.next()) else {
        return Err("usage: chat TLS-DIR IP:PORT [SEED]...".into());
    };

    let builder = Node::builder(Identity::from_dir(tls_dir)?)
        .bind(bind.parse()?)
        .seeds(args);
    // Subscribes before the node starts. Otherwise, the program could miss the first connections.
    let events = builder.events();
    let node = builder.start()?;
    let chat = node.register("chat")?;

    let lines = stdin_lines()?;
    println!(
        "{} at {}; type, or end with Ctrl-D",
        node.id(),
        node.quic_addr()
    );

    loop {
        select! {
            recv(lines) -> line => {
                // The channel closes at the end of the input.
                let Ok(line) = line else { break };
                for (peer, error) in chat.broadcast(line.as_bytes(), Duration::from_secs(1)).failed {
                    eprintln!("not sent to {peer}: {error}");
                }
            }
            recv(chat.messages()) -> message => {
                let message = message?;
                println!("{}: {}", message.from, String::from_utf8_lossy(&message.payload));
            }
            recv(events.receiver()) -> event => match event?.kind {
                EventKind::Connected { node } => println!("* {node} is here"),
                EventKind::Disconnected { node, reason, .. } => println!("* {node} is gone: {reason}"),
                _ => {}
            },
        }
    }

    node.shutdown(Duration::from_secs(5));
    Ok(())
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
