//! A client of the admin socket, as docs/ADMIN.md describes it.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    os::unix::net::UnixStream,
    path::Path,
};

use serde_json::{Value, json};

use crate::wait::TIMEOUT;

pub struct Socket(BufReader<UnixStream>);

impl Socket {
    pub(super) fn open(path: &Path, mut request: Value, payload: &[u8]) -> Self {
        request["version"] = json!(1);
        request["timeout_seconds"] = json!(TIMEOUT.as_secs());
        if !payload.is_empty() {
            request["payload_bytes"] = json!(payload.len());
        }

        let mut stream =
            UnixStream::connect(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let bytes = [request.to_string().as_bytes(), b"\n", payload].concat();
        stream.write_all(&bytes).unwrap();
        Self(BufReader::new(stream))
    }

    /// Sends a further line on this connection.
    pub fn send(&mut self, line: &Value) {
        self.0
            .get_mut()
            .write_all(format!("{line}\n").as_bytes())
            .unwrap();
    }

    /// Reads the next reply, and returns its kind and its other keys. Skips its payload, and panics
    /// if it is an error.
    pub(super) fn reply(&mut self) -> (Value, Value) {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        let mut reply: Value = serde_json::from_str(&line).unwrap();
        assert_ne!(reply["reply"], "error", "{line}");

        let length = reply["payload_bytes"].as_u64().unwrap_or(0);
        self.0.read_exact(&mut vec![0; length as usize]).unwrap();

        let kind = reply.as_object_mut().unwrap().remove("reply").unwrap();
        (kind, reply)
    }

    /// Reads replies up to the next one of this kind.
    pub fn await_reply(&mut self, kind: &str) {
        while self.reply().0 != kind {}
    }
}
