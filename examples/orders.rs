//! The program of `docs/PROGRAMS.md`, which also shows how to run and deploy it. Without an
//! argument, it takes orders until SIGTERM. With one, it places that order and exits.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "it prints its results"
)]

use std::{
    env,
    error::Error,
    io::{self, Write},
    process::ExitCode,
    time::Duration,
};

use nodosum::{App, Builder, Identity, Node};
use signal_hook::{
    consts::{SIGINT, SIGTERM},
    iterator::Signals,
};

const TIMEOUT: Duration = Duration::from_secs(20);

fn main() -> ExitCode {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    if let Err(error) = run() {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run() -> Result<(), Box<dyn Error>> {
    let secret = setting("NODOSUM_SECRET")?.parse()?;
    let identity = Identity::from_secret(&secret, &setting("NODE")?.parse()?)?;
    let builder = Node::builder(identity)
        .bind(setting("BIND")?.parse()?)
        .seeds(setting("SEEDS")?.split(','));

    match env::args().nth(1) {
        Some(order) => call(builder, &order),
        None => serve(builder),
    }
}

fn setting(name: &str) -> Result<String, String> {
    env::var(name).map_err(|error| format!("{name}: {error}"))
}

fn answer_orders(builder: &Builder) -> Result<App, Box<dyn Error>> {
    let orders = builder.register("orders")?;
    orders.on_request(4, |request| {
        take_order(&request.payload).map_err(|error| error.to_string())
    })?;
    Ok(orders)
}

fn take_order(payload: &[u8]) -> Result<Vec<u8>, Box<dyn Error>> {
    let item = str::from_utf8(payload)?;
    // Standard output stands for your database. Commit before you reply.
    writeln!(io::stdout(), "order: {item}")?;
    Ok(format!("{item} is ordered").into_bytes())
}

fn call(builder: Builder, order: &str) -> Result<(), Box<dyn Error>> {
    let node = builder.guest().start()?;
    let outcome = place_one_order(&node, order.as_bytes());
    node.shutdown(TIMEOUT);
    println!("{}", String::from_utf8(outcome?)?);
    Ok(())
}

fn place_one_order(node: &Node, order: &[u8]) -> Result<Vec<u8>, Box<dyn Error>> {
    let orders = node.client("orders")?;
    let replicas = orders.wait_for_members(1, TIMEOUT)?;
    let (_, receipt) = orders.request_any(&orders.by_load(&replicas), order, TIMEOUT)?;
    Ok(receipt)
}

fn serve(mut builder: Builder) -> Result<(), Box<dyn Error>> {
    let mut signals = Signals::new([SIGTERM, SIGINT])?;
    if let Ok(dir) = env::var("STATE_DIRECTORY") {
        builder = builder.state_dir(dir);
    }
    if let Ok(address) = env::var("HTTP_ADDR") {
        builder = builder.http(address.parse()?);
    }
    // The variable keeps the application alive until after the shutdown.
    let _orders = answer_orders(&builder)?;
    let node = builder.start()?;
    println!("{} at {}", node.id(), node.quic_addr());

    signals.forever().next();

    let report = node.shutdown(TIMEOUT);
    if !report.unfinished.is_empty() || !report.threads_stuck.is_empty() {
        return Err(format!("the stop has given up work: {report:?}").into());
    }
    Ok(())
}
