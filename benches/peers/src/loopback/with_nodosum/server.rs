//! The nodes of the server process.

use std::{io::Read as _, net::SocketAddr, thread};

use nodosum::App;

use super::{HANDLER_THREADS, Launcher, handshakes};
use crate::{
    Result,
    loopback::{CHUNK_BYTES, Candidate, Job, Side, measure::count_received, workloads::Work},
};

pub(crate) fn start_server(job: &Job) -> Result<Vec<SocketAddr>> {
    let work = job.work();
    let launcher = Launcher::new(&job.dir, work)?;
    let mut addrs = Vec::new();
    for number in 0..node_count(work) {
        // In the idle workload, the nodes form their cluster later.
        let seed = match work {
            Work::FanOut { .. } => addrs.first().copied(),
            _ => None,
        };
        let server = launcher.start(Side::Server, number, seed)?;

        if job.candidate == Candidate::NodosumThreads {
            server
                .app
                .on_request(HANDLER_THREADS, |request| Ok(request.payload.clone()))?;
        } else {
            server.echo_inline()?;
        }
        match work {
            Work::Bulk => count_stream_bytes(server.app.clone()),
            Work::Messages => count_messages(&server.app),
            _ => {}
        }

        addrs.push(server.node.quic_addr());
        // The node runs until the process exits.
        std::mem::forget(server);
    }
    Ok(addrs)
}

fn node_count(work: Work) -> usize {
    match work {
        // The client has as many nodes, and each of them connects to each of these.
        Work::FanOut { connections, .. } | Work::Idle { connections } => {
            (connections as f64).sqrt().ceil() as usize
        }
        Work::Handshakes { .. } => handshakes::SERVERS,
        _ => 1,
    }
}

fn count_stream_bytes(app: App) {
    thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        for mut stream in app.streams() {
            // Ignores errors: the client notices them, because not all of its bytes are confirmed.
            while let Ok(bytes @ 1..) = stream.read(&mut buffer) {
                count_received(bytes as u64);
            }
        }
    });
}

fn count_messages(app: &App) {
    let messages = app.messages().clone();
    thread::spawn(move || {
        for _message in messages {
            count_received(1);
        }
    });
}
