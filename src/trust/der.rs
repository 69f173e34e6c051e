//! Reads and writes as much DER, the binary form of certificates, as `leaf` needs.

pub(super) const SEQUENCE: u8 = 0x30;
pub(super) const OBJECT_IDENTIFIER: u8 = 0x06;
pub(super) const BOOLEAN: u8 = 0x01;
pub(super) const BIT_STRING: u8 = 0x03;
pub(super) const OCTET_STRING: u8 = 0x04;
pub(super) const INTEGER: u8 = 0x02;

/// A strict reader. It accepts only tags of one byte, and only lengths in their shortest form. The
/// methods return `None` for any other encoding.
pub(super) struct Der<'a>(&'a [u8]);

impl<'a> Der<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    /// Reads one element, and returns its tag and its content.
    pub(super) fn next(&mut self) -> Option<(u8, &'a [u8])> {
        let (&tag, rest) = self.0.split_first()?;
        if tag & 0x1f == 0x1f {
            return None;
        }

        let (length, rest) = match *rest {
            [length @ 0..=0x7f, ref rest @ ..] | [0x81, length @ 0x80..=0xff, ref rest @ ..] => {
                (u16::from(length), rest)
            }
            // Two bytes for the length are enough for the largest certificate that a node accepts.
            [0x82, high @ 1..=0xff, low, ref rest @ ..] => (u16::from_be_bytes([high, low]), rest),
            _ => return None,
        };

        let (content, rest) = rest.split_at_checked(usize::from(length))?;
        self.0 = rest;
        Some((tag, content))
    }

    /// Reads one element, and returns its content if it has the tag `wanted`.
    pub(super) fn expect(&mut self, wanted: u8) -> Option<&'a [u8]> {
        match self.next()? {
            (tag, content) if tag == wanted => Some(content),
            _ => None,
        }
    }

    /// Like [`expect`](Self::expect), but the element must be the last one.
    pub(super) fn expect_last(mut self, wanted: u8) -> Option<&'a [u8]> {
        let content = self.expect(wanted)?;
        if !self.is_empty() {
            return None;
        }
        Some(content)
    }

    /// Returns the tag of the next element, without reading it.
    pub(super) fn peek(&self) -> Option<u8> {
        self.0.first().copied()
    }

    /// Returns the bytes that are not read yet.
    pub(super) fn rest(&self) -> &'a [u8] {
        self.0
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Encodes a DER element, which consists of a tag, a length and the content.
pub(super) fn element(tag: u8, content: &[&[u8]]) -> Option<Vec<u8>> {
    let content = content.concat();
    let [high, low] = u16::try_from(content.len()).ok()?.to_be_bytes();
    let mut element = match (high, low) {
        (0, 0..=0x7f) => vec![tag, low],
        (0, _) => vec![tag, 0x81, low],
        _ => vec![tag, 0x82, high, low],
    };
    element.extend(content);
    Some(element)
}
