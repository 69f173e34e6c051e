//! Runs the workloads without nodosum, directly on the QUIC library that nodosum uses. The
//! difference between the two candidates is the cost of nodosum itself.
//!
//! Each connection has a socket and a thread at both ends. Only this thread uses the connection,
//! and there is no queue.

mod client;
mod link;
mod server;
mod wire;

use std::{
    path::Path,
    sync::{Mutex, MutexGuard},
};

use boring::ssl::{SslContextBuilder, SslFiletype, SslMethod, SslOptions, SslVerifyMode};

pub(super) use self::{
    client::{run_client, start_requests},
    server::start_server,
};
use super::{
    Job,
    workloads::{CONNECTION_WINDOW_BYTES, DATAGRAM_BYTES, STREAM_WINDOW_BYTES, TIMEOUT, Work},
};
use crate::{
    Result,
    certificates::{CA_FILE, CERTIFICATE_FILE, KEY_FILE},
    sockets::MAX_BATCH_BYTES,
    tls::ALPN,
};

/// What all connections of a process share.
struct Settings {
    work: Work,
    config: Mutex<quiche::Config>,
}

impl Settings {
    fn new(job: &Job) -> Result<Self> {
        let mut config =
            quiche::Config::with_boring_ssl_ctx_builder(quiche::PROTOCOL_VERSION, tls(&job.dir)?)?;
        config.set_application_protos(&[ALPN])?;
        config.set_max_idle_timeout(TIMEOUT.as_millis() as u64);
        config.set_max_recv_udp_payload_size(MAX_BATCH_BYTES);
        config.set_max_send_udp_payload_size(DATAGRAM_BYTES);

        config.set_initial_max_data(CONNECTION_WINDOW_BYTES.into());
        config.set_max_connection_window(CONNECTION_WINDOW_BYTES.into());
        config.set_initial_max_stream_data_bidi_local(STREAM_WINDOW_BYTES.into());
        config.set_initial_max_stream_data_bidi_remote(STREAM_WINDOW_BYTES.into());
        config.set_max_stream_window(STREAM_WINDOW_BYTES.into());
        config.set_initial_max_streams_bidi(1);

        config.set_disable_active_migration(true);
        config.set_initial_congestion_window_packets(32);
        config.enable_pacing(false);
        config.grease(false);
        Ok(Self {
            work: job.work(),
            config: Mutex::new(config),
        })
    }

    fn config(&self) -> MutexGuard<'_, quiche::Config> {
        self.config.lock().expect("quiche does not panic")
    }
}

fn tls(dir: &Path) -> Result<SslContextBuilder> {
    let mut tls = SslContextBuilder::new(SslMethod::tls())?;
    tls.set_options(SslOptions::NO_TICKET);
    tls.set_curves_list("X25519")?;
    tls.set_verify(SslVerifyMode::PEER | SslVerifyMode::FAIL_IF_NO_PEER_CERT);
    tls.set_ca_file(dir.join(CA_FILE))?;
    tls.set_certificate_chain_file(dir.join(CERTIFICATE_FILE))?;
    tls.set_private_key_file(dir.join(KEY_FILE), SslFiletype::PEM)?;
    Ok(tls)
}
