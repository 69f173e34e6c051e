//! Reads the head of an HTTP request: its first line and its headers. Refuses bad requests before
//! the node does any work for them.
//!
//! The server answers only GET and HEAD. It also refuses a request unless the host is an IP
//! address, `localhost`, or a name from the configuration. Otherwise, an attacker could point the
//! name of a web site to this server, and read the server's answers through a visitor's browser
//! (DNS rebinding).

use std::net::SocketAddr;

/// The maximum size of a request's head. The limit is generous, because a browser sends the cookies
/// of all servers on `localhost` to each of these servers. Even with the maximum number of clients,
/// the buffers for heads need only 4 MiB.
pub const MAX_HEAD_BYTES: usize = 32 * 1_024;

/// The maximum number of headers. Browsers send about twenty.
const MAX_HEADERS: usize = 64;

/// The head of a request that the server can answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Head {
    /// True if the method is HEAD. The answer then has no body.
    pub is_head: bool,
    /// The part of the request target before `?`.
    pub path: String,
    /// The part of the request target after `?`, not yet decoded.
    pub query: String,
    /// The values of the `Accept` headers, joined by commas. Empty if the request has no such
    /// header.
    pub accept: String,
    /// True if the server keeps the connection open for another request.
    pub keep_alive: bool,
}

impl Head {
    /// Returns the value of `name` in the query, such as `1` in `?verbose=1`. In `?verbose`, the
    /// value is empty. As in a form, `+` stands for a space.
    pub fn value(&self, name: &str) -> Option<String> {
        // Decoding comes last, because an escaped `&`, `=` or `+` is a part of the text.
        self.query
            .split('&')
            .map(|part| part.split_once('=').unwrap_or((part, "")))
            .find(|(key, _)| decoded(key) == name)
            .map(|(_, value)| decoded(&value.replace('+', " ")))
    }
}

/// The status and the text with which the server refuses a request. After a refusal, the server
/// closes the connection.
pub type Refusal = (&'static str, &'static str);

/// The refusal of a request that is not valid HTTP/1, for example because it has two `Host`
/// headers.
const MALFORMED: Refusal = ("400 Bad Request", "not an HTTP/1 request with one Host\n");
const HOST: Refusal = ("403 Forbidden", "this Host is not served here\n");
const METHOD: Refusal = ("405 Method Not Allowed", "GET and HEAD only\n");
const TOO_LONG: Refusal = (
    "431 Request Header Fields Too Large",
    "the head of a request has at most 32 KiB\n",
);

/// Returns true if the server accepts this host: an IP address, `localhost`, or one of `names`.
/// `host` can end with a port.
fn is_served(host: &str, names: &[String]) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.is_empty() || port.parse::<u16>().is_ok() => name,
        Some(_) | None => host,
    };
    if format!("{name}:0").parse::<SocketAddr>().is_ok() {
        return true;
    }

    let name = name.trim_end_matches('.');
    name.eq_ignore_ascii_case("localhost")
        || names
            .iter()
            .any(|served| served.trim_end_matches('.').eq_ignore_ascii_case(name))
}

/// Reads the head of a request from the bytes that a client has sent until now. Returns the head
/// and its length in bytes, or `None` if the head is not complete yet.
pub fn parse(bytes: &[u8], hosts: &[String]) -> Result<Option<(Head, usize)>, Refusal> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut request = httparse::Request::new(&mut headers);
    let length = match request.parse(bytes) {
        Ok(httparse::Status::Complete(length)) if length <= MAX_HEAD_BYTES => length,
        Ok(httparse::Status::Partial) if bytes.len() <= MAX_HEAD_BYTES => return Ok(None),
        Ok(_) | Err(httparse::Error::TooManyHeaders) => return Err(TOO_LONG),
        Err(_) => return Err(MALFORMED),
    };
    Ok(Some((read_request(&request, hosts)?, length)))
}

fn read_request(request: &httparse::Request<'_, '_>, hosts: &[String]) -> Result<Head, Refusal> {
    let (Some(method), Some(target), Some(version)) =
        (request.method, request.path, request.version)
    else {
        return Err(MALFORMED);
    };
    let values = |name: &'static str| {
        request
            .headers
            .iter()
            .filter(move |header| header.name.eq_ignore_ascii_case(name))
            .map(|header| str::from_utf8(header.value).unwrap_or("\u{fffd}").trim())
    };

    // RFC 9112, 3.2: a request must have exactly one `Host` header. An HTTP/1.0 request may omit
    // it, as some health checks do. That does not weaken the protection against DNS rebinding,
    // because browsers always send the header.
    let mut named = values("host");
    let host = match (named.next(), named.next()) {
        (host, None) if host.is_some() || version == 0 => host,
        _ => return Err(MALFORMED),
    };

    // RFC 9112, 3.2.2: the request target can be a complete URI. The host in that URI then replaces
    // the `Host` header.
    let absolute = target
        .split_once("://")
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("http"));
    let (host, target) = absolute.map_or((host, target), |(_, rest)| {
        let (host, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        (Some(host), target)
    });
    if host.is_some_and(|host| !is_served(host, hosts)) {
        return Err(HOST);
    }

    let is_head = match method {
        "GET" => false,
        "HEAD" => true,
        _ => return Err(METHOD),
    };
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let path = match path {
        "" if absolute.is_some() => "/",
        path if path.starts_with('/') => path,
        _ => return Err(MALFORMED),
    };

    let wants_close = values("connection")
        .flat_map(|value| value.split(','))
        .any(|word| word.trim().eq_ignore_ascii_case("close"));
    // The server does not read bodies, so it cannot find the next request after a body. Therefore
    // it closes the connection after a request with a body.
    let has_body = values("transfer-encoding").next().is_some()
        || values("content-length").any(|length| length != "0");
    let accept: Vec<&str> = values("accept").collect();

    Ok(Head {
        is_head,
        path: decoded(path),
        query: query.to_owned(),
        accept: accept.join(","),
        keep_alive: version == 1 && !wants_close && !has_body,
    })
}

/// Decodes percent escapes: `%6C` becomes `l` (RFC 3986, 2.1). The escape of a control character
/// stays unchanged, because a path can get into the log.
fn decoded(text: &str) -> String {
    let mut pieces = text.split('%');
    let mut bytes = Vec::from(pieces.next().unwrap_or_default());
    for piece in pieces {
        if let Some((hex, rest)) = piece.split_at_checked(2)
            && let Ok(byte) = u8::from_str_radix(hex, 16)
            && !byte.is_ascii_control()
        {
            bytes.push(byte);
            bytes.extend(rest.bytes());
        } else {
            bytes.push(b'%');
            bytes.extend(piece.bytes());
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Rng;

    fn parsed(text: &str) -> Result<Option<(Head, usize)>, Refusal> {
        let hosts = ["node.example.".to_owned()];
        parse(text.as_bytes(), &hosts)
    }

    fn refused(text: &str) -> Option<Refusal> {
        match parsed(text) {
            Err(refusal) => Some(refusal),
            Ok(Some(_)) => None,
            Ok(None) => panic!("{text:?} is not whole"),
        }
    }

    #[test]
    fn a_request_is_read_with_its_path_query_and_wishes() {
        let text = "GET /debug/quic?format=json&x HTTP/1.1\r\nHost: localhost:1\r\n\
                    Accept: text/html\r\naccept: application/json\r\n\r\nrest";
        let Ok(Some((head, length))) = parsed(text) else {
            panic!("refused");
        };
        assert_eq!(length, text.len() - "rest".len());
        assert_eq!(head.path, "/debug/quic");
        assert_eq!(head.value("format").as_deref(), Some("json"));
        assert_eq!(
            (head.value("x"), head.value("form")),
            (Some(String::new()), None)
        );
        assert_eq!(head.accept, "text/html,application/json");
        assert!(head.keep_alive && !head.is_head);
    }

    #[test]
    fn escaped_characters_mean_the_same() {
        for (sent, path) in [
            ("/%6Civez", "/livez"),
            ("/debug%2fquic", "/debug/quic"),
            ("/a%", "/a%"),
            ("/a%0d%zz%é", "/a%0d%zz%é"),
        ] {
            assert_eq!(decoded(sent), path);
        }
    }

    #[test]
    fn a_value_is_decoded_once_and_after_the_query_is_split() {
        let text = "GET /?f%69nd=r%26d+c%2B%2B+%2541+k%C3%B6ln%ff&part HTTP/1.1\r\nHost: localhost\r\n\r\n";
        let (head, _) = parsed(text).unwrap().unwrap();
        assert_eq!(head.value("find").unwrap(), "r&d c++ %41 köln\u{fffd}");
        assert!(head.value("part").is_some());
    }

    #[test]
    fn a_connection_ends_when_the_client_says_so_is_old_or_sends_a_body() {
        for (version, line) in [
            ("1.0", "X: y"),
            ("1.1", "Connection: foo, Close"),
            ("1.1", "Content-Length: 5"),
            ("1.1", "Transfer-Encoding: chunked"),
        ] {
            let text = format!("HEAD / HTTP/{version}\r\nHost: [::1]\r\n{line}\r\n\r\n");
            let Ok(Some((head, _))) = parsed(&text) else {
                panic!("{text:?} was refused");
            };
            assert!(head.is_head && !head.keep_alive, "{text:?}");
        }
    }

    #[test]
    fn only_addresses_and_own_names_are_answered() {
        let good = [
            "localhost",
            "LOCALHOST:80",
            "127.0.0.1",
            "127.9.9.9:1",
            "[::1]:8080",
            "192.0.2.7:8080",
            "[fe80::1]",
            "node.example",
            "Node.Example.:9",
            "localhost:",
        ];
        for host in good {
            let text = format!("GET / HTTP/1.1\r\nHost: {host}\r\n\r\n");
            assert_eq!(refused(&text), None, "{host}");
        }
        let bad = [
            "evil.example",
            "192.0.2.8.evil.example",
            "localhost.evil.example",
            "node.example.evil",
            "[::1",
            "localhost:99999",
            "127.0.0.1.evil.example",
            "user@localhost",
            "localhost:80:80",
            "",
        ];
        for host in bad {
            let text = format!("GET / HTTP/1.1\r\nHost: {host}\r\n\r\n");
            assert_eq!(refused(&text), Some(HOST), "{host}");
            let text = format!("GET http://{host}/ HTTP/1.1\r\nHost: localhost\r\n\r\n");
            assert_eq!(refused(&text), Some(HOST), "{host}");
        }
        let none = "GET / HTTP/1.1\r\n\r\n";
        assert_eq!(refused(none), Some(MALFORMED));
        assert_eq!(refused("GET / HTTP/1.0\r\n\r\n"), None);
        let two = "GET / HTTP/1.1\r\nHost: localhost\r\nHost: localhost\r\n\r\n";
        assert_eq!(refused(two), Some(MALFORMED));
    }

    #[test]
    fn an_absolute_uri_says_host_path_and_query() {
        for (target, path, query) in [
            ("http://localhost:80/readyz?verbose", "/readyz", "verbose"),
            ("HTTP://[::1]?x", "/", "x"),
            ("http://node.example", "/", ""),
        ] {
            let text = format!("GET {target} HTTP/1.1\r\nHost: evil.example\r\n\r\n");
            let Ok(Some((head, _))) = parsed(&text) else {
                panic!("{text:?} was refused");
            };
            assert_eq!((head.path.as_str(), head.query.as_str()), (path, query));
        }
    }

    #[test]
    fn other_methods_targets_and_long_heads_are_refused() {
        for method in ["POST", "PUT", "DELETE", "OPTIONS", "CONNECT", "get"] {
            let text = format!("{method} / HTTP/1.1\r\nHost: localhost\r\n\r\n");
            assert_eq!(refused(&text), Some(METHOD), "{method}");
        }
        for target in ["https://localhost/", "*", "localhost:1", "?x"] {
            let text = format!("GET {target} HTTP/1.1\r\nHost: localhost\r\n\r\n");
            assert_eq!(refused(&text), Some(MALFORMED), "{target}");
        }
        assert_eq!(refused("GET / HTTP/2.0\r\n\r\n"), Some(MALFORMED));
        let long = format!("GET / HTTP/1.1\r\nX: {}", "a".repeat(MAX_HEAD_BYTES));
        assert_eq!(refused(&long), Some(TOO_LONG));
        let long = format!("{long}\r\nHost: localhost\r\n\r\n");
        assert_eq!(refused(&long), Some(TOO_LONG));
        let many = format!(
            "GET / HTTP/1.1\r\n{}\r\n",
            "a: b\r\n".repeat(MAX_HEADERS + 1)
        );
        assert_eq!(refused(&many), Some(TOO_LONG));
    }

    #[test]
    fn no_bytes_make_it_panic_and_how_they_are_cut_changes_nothing() {
        let seeds = [
            "GET /metrics HTTP/1.1\r\nHost: localhost\r\nAccept: */*\r\n\r\n",
            "HEAD /debug/quic?format=json HTTP/1.0\r\nHost: 127.0.0.1:80\r\nConnection: close\r\n\r\n",
            "POST / HTTP/1.1\r\nHost: [::1]:9\r\nContent-Length: 3\r\n\r\nabc",
        ];
        let mut rng = Rng::new(0x6865_6164);
        let mut outcomes = std::collections::BTreeSet::new();
        for round in 0..20_000_u64 {
            let seed = seeds[usize::try_from(round).unwrap() % seeds.len()];
            let mut bytes = seed.as_bytes().to_vec();
            for _ in 0..rng.below(6) {
                let at = rng.index(bytes.len() + 1);
                match rng.below(4) {
                    0 if at < bytes.len() => bytes[at] = rng.u64() as u8,
                    1 if at < bytes.len() => {
                        bytes.remove(at);
                    }
                    2 => bytes.insert(at, rng.u64() as u8),
                    _ => {
                        let piece = bytes[..at].to_vec();
                        bytes.extend(piece);
                    }
                }
            }
            let at_once = parse(&bytes, &[]);
            let bit_by_bit = (1..=bytes.len())
                .map(|end| parse(&bytes[..end], &[]))
                .find(|parsed| *parsed != Ok(None))
                .unwrap_or(Ok(None));
            assert_eq!(
                at_once,
                bit_by_bit,
                "{:?}",
                bytes.escape_ascii().to_string()
            );
            outcomes.insert(match at_once {
                Ok(None) => "partial".to_owned(),
                Ok(Some(_)) => "whole".to_owned(),
                Err((status, _)) => status[..3].to_owned(),
            });
        }
        let seen: Vec<_> = outcomes.iter().map(String::as_str).collect();
        assert_eq!(seen, ["400", "403", "405", "partial", "whole"]);
    }
}
