//! A simple HTTP client that can also send invalid requests.

use std::{
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

const READ_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone)]
pub struct Answer {
    pub status: u16,
    /// The status line and the headers.
    pub head: String,
    pub body: String,
}

impl Answer {
    /// Returns the value of a header.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.head
            .lines()
            .filter_map(|line| line.split_once(':'))
            .find(|(key, _)| key.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.trim())
    }

    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {}", self.body))
    }
}

/// Opens a connection. Reading from it fails after 30 s without data.
pub fn connect(to: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(to).unwrap();
    stream.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
    stream
}

/// Sends a GET request.
pub fn get(to: SocketAddr, path: &str) -> Answer {
    get_with(to, path, "")
}

/// Sends a GET request with additional header lines. Each must end with a line break.
pub fn get_with(to: SocketAddr, path: &str, lines: &str) -> Answer {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {to}\r\nConnection: close\r\n{lines}\r\n");
    say(to, &request)
}

/// Sends these bytes and reads until the server closes the connection.
pub fn say(to: SocketAddr, bytes: &str) -> Answer {
    let mut stream = connect(to);
    // Writing fails if the server answers and closes the connection before it has read the whole
    // request.
    let _ = stream.write_all(bytes.as_bytes());

    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).unwrap();
    parse(&answer)
}

/// Reads one answer and leaves the connection open.
pub fn read_one(stream: &mut TcpStream) -> Answer {
    let mut bytes = Vec::new();
    let mut byte = [0];
    while !bytes.ends_with(b"\r\n\r\n") {
        stream.read_exact(&mut byte).unwrap();
        bytes.push(byte[0]);
    }
    let head = parse(&bytes);

    let length: usize = head.header("content-length").unwrap().parse().unwrap();
    let mut body = vec![0; length];
    stream.read_exact(&mut body).unwrap();
    Answer {
        body: String::from_utf8(body).unwrap(),
        ..head
    }
}

fn parse(bytes: &[u8]) -> Answer {
    let text = str::from_utf8(bytes).unwrap();
    let Some((head, body)) = text.split_once("\r\n\r\n") else {
        panic!("no head in {text:?}");
    };
    let Some(Ok(status)) = head.split(' ').nth(1).map(str::parse) else {
        panic!("no status in {head:?}");
    };

    Answer {
        status,
        head: head.to_owned(),
        body: body.to_owned(),
    }
}
