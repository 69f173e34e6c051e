//! The fuzz target for requests to the HTTP server.

use nodosum::unversioned::head;

/// Parses the head of a request. Without its last byte, the head must count as incomplete.
pub(super) fn parse_head(data: &[u8]) {
    let hosts = ["node.example".to_owned()];
    let Ok(Some((request, length))) = head::parse(data, &hosts) else {
        return;
    };

    assert!(length <= data.len() && length <= head::MAX_HEAD_BYTES);
    assert!(request.path.starts_with('/'));
    // A `?` ends the path, unless it is escaped.
    let has_escaped_mark = data.windows(3).any(|it| it.eq_ignore_ascii_case(b"%3F"));
    assert!(has_escaped_mark || !request.path.contains('?'));
    let _ = request.value("a");

    let again = head::parse(&data[..length], &hosts);
    assert_eq!(again, Ok(Some((request, length))));
    assert_eq!(head::parse(&data[..length - 1], &hosts), Ok(None));
}
