//! Requests and replies in a program with Tokio. Run it with `./run tokio`.
//!
//! Two nodes share one runtime with a single thread. So if a call of nodosum blocked that thread,
//! no request would be answered, and the program would fail.

use std::{
    error::Error,
    time::{Duration, Instant},
};

use nodosum::{
    App, Identity, Node, Secret,
    errors::{RegisterError, RequestError},
};
use tokio::{runtime, task::JoinSet, time::sleep};

const TIMEOUT: Duration = Duration::from_secs(20);
const REQUESTS: usize = 100;
const MAX_TRIES: usize = 3;
const DATABASE_CONNECTIONS: usize = 16;

/// Together, the requests do not fit into the inbox of the server.
const PAYLOAD_BYTES: usize = 32 << 10;

fn main() -> Result<(), Box<dyn Error>> {
    // Starting and waiting block, so they happen outside the runtime.
    let secret = Secret::generate(&"shop".parse()?)?;
    let server = Node::builder(Identity::from_secret(&secret, &"n1".parse()?)?).start()?;
    let client = Node::builder(Identity::from_secret(&secret, &"n2".parse()?)?)
        .seed(server.quic_addr().to_string())
        .start()?;

    let runtime = runtime::Builder::new_current_thread()
        .enable_time()
        .build()?;
    let serving = server.register("orders")?;
    serve(&serving, runtime.handle().clone())?;

    // A caller that registered the application would be asked by other callers.
    let asking = client.client("orders")?;
    let shops = asking.wait_for_members(1, TIMEOUT)?;
    assert_eq!(shops, [server.id().clone()]);
    runtime.block_on(ask_many(&asking))?;
    println!("{REQUESTS} requests were answered");

    client.shutdown(TIMEOUT);
    // The runtime keeps running during the stop, because its tasks may still owe replies.
    let report = runtime.block_on(runtime.spawn_blocking(move || server.shutdown(TIMEOUT)))?;
    assert!(report.unfinished.is_empty(), "{report:?}");
    Ok(())
}

async fn ask_many(orders: &App) -> Result<(), Box<dyn Error>> {
    let mut tasks = JoinSet::new();
    for _ in 0..REQUESTS {
        let orders = orders.clone();
        tasks.spawn(async move { ask(&orders, &vec![0; PAYLOAD_BYTES]).await });
    }

    while let Some(reply) = tasks.join_next().await {
        assert_eq!(reply??, PAYLOAD_BYTES.to_string().as_bytes());
    }
    Ok(())
}

async fn ask(orders: &App, order: &[u8]) -> Result<Vec<u8>, RequestError> {
    let deadline = Instant::now() + TIMEOUT;
    let mut outcome = Err(RequestError::NoCandidate);
    for shop in orders.by_load(&orders.members()).iter().take(MAX_TRIES) {
        outcome = match orders.try_request(shop, order, deadline - Instant::now()) {
            Ok(reply) => reply.withdraw_on_drop().await,
            Err(error) => Err(error),
        };
        if outcome.as_ref().err().is_none_or(|it| it.may_have_run()) {
            break;
        }
    }
    outcome
}

fn serve(orders: &App, runtime: runtime::Handle) -> Result<(), RegisterError> {
    orders.limit_concurrency(DATABASE_CONNECTIONS);
    orders.on_request_later(1, move |request, responder| {
        runtime.spawn(async move {
            let reply = handle(&request.payload).await;
            // `reply` waits if the send queues are full.
            tokio::task::spawn_blocking(move || responder.reply(Ok(reply)));
        });
    })
}

/// Stands for async work, such as a query of a database.
async fn handle(order: &[u8]) -> Vec<u8> {
    sleep(Duration::from_millis(50)).await;
    order.len().to_string().into_bytes()
}
