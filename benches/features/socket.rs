//! A client of the admin socket, as docs/ADMIN.md describes it.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    os::unix::net::UnixStream,
    path::Path,
};

use kit::wait::TIMEOUT;
use serde_json::{Value, json};

pub(crate) struct Socket(BufReader<UnixStream>);

impl Socket {
    pub(crate) fn open(path: &Path, mut request: Value, payload: &[u8]) -> Self {
        request["version"] = json!(1);
        request["timeout_seconds"] = json!(TIMEOUT.as_secs());
        if !payload.is_empty() {
            request["payload_bytes"] = json!(payload.len());
        }

        let mut stream = UnixStream::connect(path).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let bytes = [request.to_string().as_bytes(), b"\n", payload].concat();
        stream.write_all(&bytes).unwrap();
        Self(BufReader::new(stream))
    }

    /// Sends a further line on this connection.
    pub(crate) fn send(&mut self, line: &Value) {
        self.0
            .get_mut()
            .write_all(format!("{line}\n").as_bytes())
            .unwrap();
    }

    /// Reads replies up to the next one of this kind.
    pub(crate) fn await_reply(&mut self, kind: &str) {
        loop {
            let mut line = String::new();
            self.0.read_line(&mut line).unwrap();
            let reply: Value = serde_json::from_str(&line).unwrap();
            assert_ne!(reply["reply"], "error", "{line}");

            let length = reply["payload_bytes"].as_u64().unwrap_or(0);
            self.0.read_exact(&mut vec![0; length as usize]).unwrap();
            if reply["reply"] == kind {
                return;
            }
        }
    }
}
