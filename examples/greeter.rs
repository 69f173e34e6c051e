//! The program of `docs/TUTORIAL.md`. Each node answers greetings, and sends the lines that you
//! type to the first node that can answer.

#![expect(
    clippy::print_stderr,
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "it talks to a person, and starts its own thread"
)]

use std::{env, error::Error, io, process::ExitCode, thread, time::Duration};

use nodosum::{EventKind, Events, Identity, Node, Secret};

const TIMEOUT: Duration = Duration::from_secs(6);

fn main() -> ExitCode {
    env_logger::init();
    // If `main` returned the error, Rust would print it with `Debug`, without its message.
    if let Err(error) = run() {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = env::args().skip(1).collect();
    if args == ["secret"] {
        let cluster = "tutorial".parse()?;
        println!("{}", Secret::generate(&cluster)?.expose());
        return Ok(());
    }
    let [name, address, seeds @ ..] = &args[..] else {
        return Err("usage: greeter secret | greeter NAME IP:PORT [SEED]...".into());
    };

    // Say who this node is, where it listens, and where it finds the others.
    let secret = env::var("NODOSUM_SECRET").map_err(|_| "set NODOSUM_SECRET")?;
    let identity = Identity::from_secret(&secret.parse()?, &name.parse()?)?;
    let address = address.parse().map_err(|_| "the address must be IP:PORT")?;
    let builder = Node::builder(identity).bind(address).seeds(seeds);

    // Answer the requests to the application "greeter", on one thread.
    let greeter = builder.register("greeter")?;
    greeter.on_request(1, |request| {
        let person = String::from_utf8_lossy(&request.payload);
        Ok(format!("hello {person} on {}", request.from).into_bytes())
    })?;

    // Subscribe before the start, so that no event is missed.
    let events = builder.events();
    let node = builder.start()?;
    println!("{} at {}", node.id(), node.quic_addr());
    thread::spawn(move || print_members(events));

    // Send each typed line to the greeters in turn, until one answers.
    for line in io::stdin().lines() {
        let line = line?;
        if line == "quit" {
            break;
        }
        // The candidates share the timeout, so many would leave each too little time.
        let mut candidates = greeter.members();
        candidates.truncate(3);
        match greeter.request_any_idempotent(&candidates, line, TIMEOUT) {
            Ok((from, reply)) => println!("{from} answers: {}", String::from_utf8(reply)?),
            Err(error) => println!("no answer: {error}"),
        }
    }

    node.shutdown(TIMEOUT);
    Ok(())
}

fn print_members(events: Events) {
    for event in events {
        match event.kind {
            EventKind::MemberUp { node } => println!("{node} is up"),
            EventKind::MemberDead { node, .. } => println!("{node} is dead"),
            EventKind::MemberLeft { node, .. } => println!("{node} has left"),
            _ => {}
        }
    }
}
