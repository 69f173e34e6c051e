//! The server's side of each workload. Each connection and each stream has a task.

use std::io;

use quinn::{Endpoint, RecvStream, SendStream};

use crate::loopback::{frames::FrameBuffer, workloads::Work};

pub(super) async fn accept(endpoint: Endpoint, work: Work) {
    while let Some(incoming) = endpoint.accept().await {
        tokio::spawn(async move {
            // Ignores failed connections, because the client reports them.
            let Ok(connection) = incoming.await else {
                return;
            };
            while let Ok((output, input)) = connection.accept_bi().await {
                tokio::spawn(serve_stream(work, output, input));
            }
        });
    }
}

/// Serves one stream of a client.
async fn serve_stream(work: Work, output: SendStream, input: RecvStream) -> io::Result<()> {
    match work {
        Work::Bulk => count_bytes(output, input).await,
        _ => echo(output, input).await,
    }
}

/// Reads until the end, then sends back the number of bytes.
async fn count_bytes(mut output: SendStream, mut input: RecvStream) -> io::Result<()> {
    let mut total = 0_u64;
    while let Some(chunk) = input.read_chunk(usize::MAX, true).await? {
        total += chunk.bytes.len() as u64;
    }
    output.write_all(&total.to_be_bytes()).await?;
    Ok(output.finish()?)
}

async fn echo(mut output: SendStream, mut input: RecvStream) -> io::Result<()> {
    let mut requests = FrameBuffer::new();
    while let Some(bytes) = input.read(requests.room()).await? {
        output.write_all(requests.take_frames(bytes)).await?;
    }
    Ok(output.finish()?)
}
