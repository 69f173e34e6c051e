//! What the holder of a guest certificate may do.
//!
//! A *guest certificate* has the extended key usage `clientAuth` without `serverAuth`. Each of its
//! alternative names `URI:nodosum:RIGHT:PATTERN` is a *grant*. A member refuses whatever no grant
//! allows; the module `guest_filter` has those checks.

use std::{borrow::Cow, collections::BTreeSet, fmt, sync::Arc};

use data_encoding::HEXUPPER;

/// How each grant begins in a certificate.
const SCHEME: &str = "nodosum:";

/// The room for grants in a new certificate, which has at most 2,048 bytes.
const MAX_BYTES: usize = 768;

/// What DER needs for an alternative name besides its text.
const NAME_OVERHEAD_BYTES: usize = 3;

/// The longest text that an error or a line of the log quotes from a certificate or a peer.
pub(crate) const MAX_QUOTED_CHARS: usize = 160;

/// The name for which only the pattern `*` is enough: all shared state, or the list of all leases.
pub(crate) const EVERYTHING: &str = "*";

/// The kind of a grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the manual describes each grant")]
pub enum Right {
    Call,
    Serve,
    Reach,
    Lease,
    Watch,
    State,
    Hear,
    Emit,
    Tag,
}

impl Right {
    const ALL: [Self; 9] = [
        Self::Call,
        Self::Serve,
        Self::Reach,
        Self::Lease,
        Self::Watch,
        Self::State,
        Self::Hear,
        Self::Emit,
        Self::Tag,
    ];

    fn as_str(self) -> &'static str {
        match self {
            Self::Call => "call",
            Self::Serve => "serve",
            Self::Reach => "reach",
            Self::Lease => "lease",
            Self::Watch => "watch",
            Self::State => "state",
            Self::Hear => "hear",
            Self::Emit => "emit",
            Self::Tag => "tag",
        }
    }

    /// Returns the right that it takes to create an event. A query travels as one.
    pub(crate) fn to_create(is_query: bool) -> Self {
        if is_query { Self::Call } else { Self::Emit }
    }

    /// Returns a name as a grant has it. Only leases and tags can have any character, and [`tag`]
    /// has escaped those of a tag.
    fn spell(self, name: &str) -> Cow<'_, str> {
        if matches!(self, Self::Lease | Self::Watch) && name != EVERYTHING {
            return escape(name);
        }
        Cow::Borrowed(name)
    }

    /// Returns false for a pattern that no name could ever match.
    fn can_match(self, pattern: &str) -> bool {
        match self {
            Self::Call | Self::Serve | Self::Hear | Self::Emit => {
                !pattern.contains(['/', '=', ':', '+', '@', '%'])
            }
            Self::Reach => pattern
                .bytes()
                .all(|it| it.is_ascii_lowercase() || it.is_ascii_digit() || b"-*".contains(&it)),
            Self::Lease | Self::Watch => true,
            // A node signs its map as a whole.
            Self::State => pattern == EVERYTHING,
            Self::Tag => pattern.contains(['=', '*']),
        }
    }
}

/// What the holder of a guest certificate may do. The default allows nothing.
///
/// | grant | allows |
/// |---|---|
/// | `call:APP` | sending messages, requests, streams, datagrams and queries |
/// | `serve:APP` | registering the application or a handler of the query, and getting those |
/// | `reach:NODE` | opening streams to that guest through a member, and listing it |
/// | `lease:NAME`, `watch:NAME` | taking and watching a lease; only watching it. `watch:*` also lists |
/// | `hear:EVENT`, `emit:EVENT` | getting an event; sending it |
/// | `tag:KEY=VALUE` | having that tag |
/// | `state:*` | reading all shared state |
///
/// A final `*` matches any rest. In a lease or a tag, a byte that is no letter, digit or one of
/// `._-/=:+@` is written as in a URI, such as `%20` for a space. [`NotGranted`] spells it so.
///
/// ```
/// let grants = nodosum::Grants::new(["lease:ci/*", "call:deploy"])?;
/// assert_eq!(grants.to_string(), "call:deploy,lease:ci/*");
/// assert!(nodosum::Grants::new(["cal:deploy"]).is_err());
/// # Ok::<(), nodosum::InvalidGrant>(())
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Grants(Arc<BTreeSet<String>>);

/// The reason why some texts are no [`Grants`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidGrant {
    /// This text has no known right, or an invalid pattern.
    #[error(
        "{0:?} is no grant; write call:APP, serve:APP, reach:NODE, lease:NAME, watch:NAME, \
         hear:EVENT, emit:EVENT, tag:KEY=VALUE or state:*, with '*' only at the end, and other \
         bytes than letters, digits and ._-/=:+@ as in a URI, such as %20"
    )]
    Malformed(String),
    /// The grants would not fit into a certificate.
    #[error("the grants take more than {MAX_BYTES} bytes; end a common prefix with '*'")]
    TooMany,
}

/// The certificate of a guest lacks one of the [`Grants`]. The guest is this node, or the peer to
/// which it sends.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}the guest's certificate does not grant {grant}", background(.grant))]
#[non_exhaustive]
pub struct NotGranted {
    /// The missing grant, such as `call:orders`.
    pub grant: String,
}

/// Returns what the reader must know to understand why a grant is needed.
fn background(grant: &str) -> &'static str {
    match split(grant) {
        Some((right, _)) if right == Right::Reach.as_str() => {
            "no member has that name, guests do not see each other, and "
        }
        Some(_) | None => "",
    }
}

impl NotGranted {
    pub(crate) fn new(right: Right, name: &str) -> Self {
        let grant = format!("{}:{}", right.as_str(), right.spell(name));
        Self { grant }
    }
}

impl Grants {
    /// Parses grants for a new certificate or token.
    ///
    /// # Errors
    ///
    /// [`InvalidGrant`], also for a right that this version does not know.
    pub fn new(grants: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self, InvalidGrant> {
        let mut all = BTreeSet::new();
        for grant in grants {
            let grant = grant.as_ref();
            let is_known = split(grant).is_some_and(|(name, pattern)| {
                Right::ALL
                    .iter()
                    .any(|right| right.as_str() == name && right.can_match(pattern))
            });
            if !is_known {
                return Err(InvalidGrant::Malformed(grant.to_owned()));
            }
            all.insert(grant.to_owned());
        }

        let grants = Self(Arc::new(all));
        let bytes: usize = grants.uris().map(|it| it.len() + NAME_OVERHEAD_BYTES).sum();
        if bytes > MAX_BYTES {
            return Err(InvalidGrant::TooMany);
        }
        Ok(grants)
    }

    /// Reads the grants among the URIs of a certificate. A right of a later version allows nothing
    /// here, but renewals keep it. The error is the first malformed grant.
    pub(crate) fn from_uris(uris: &[&[u8]]) -> Result<Self, String> {
        let mut all = BTreeSet::new();
        for uri in uris {
            let Some((scheme, grant)) = uri.split_at_checked(SCHEME.len()) else {
                continue;
            };
            if !scheme.eq_ignore_ascii_case(SCHEME.as_bytes()) {
                continue;
            }

            let grant = String::from_utf8_lossy(grant);
            if split(&grant).is_none() {
                return Err(grant.chars().take(MAX_QUOTED_CHARS).collect());
            }
            all.insert(grant.into_owned());
        }
        Ok(Self(Arc::new(all)))
    }

    /// Returns the grants in alphabetical order.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn uris(&self) -> impl Iterator<Item = String> {
        self.iter().map(|grant| format!("{SCHEME}{grant}"))
    }

    fn patterns(&self, right: Right) -> impl Iterator<Item = &str> {
        self.iter()
            .filter_map(move |grant| grant.strip_prefix(right.as_str())?.strip_prefix(':'))
    }

    pub(crate) fn has_any(&self, right: Right) -> bool {
        self.patterns(right).next().is_some()
    }

    pub(crate) fn allows(&self, right: Right, name: &str) -> bool {
        // A release is confirmed by a watch.
        if right == Right::Watch && self.allows(Right::Lease, name) {
            return true;
        }
        let name = right.spell(name);
        self.patterns(right)
            .any(|pattern| match pattern.strip_suffix('*') {
                Some(prefix) => name.starts_with(prefix),
                None => name == pattern,
            })
    }

    pub(crate) fn check(&self, right: Right, name: &str) -> Result<(), NotGranted> {
        if self.allows(right, name) {
            return Ok(());
        }
        Err(NotGranted::new(right, name))
    }
}

/// Returns the right and the pattern of a grant, or `None` if it is malformed.
fn split(grant: &str) -> Option<(&str, &str)> {
    let (right, pattern) = grant.split_once(':')?;
    if right.is_empty() || pattern.is_empty() || !right.bytes().all(|it| it.is_ascii_lowercase()) {
        return None;
    }

    let prefix = pattern.strip_suffix('*').unwrap_or(pattern);
    let is_valid = prefix.bytes().all(|it| is_plain(it) || it == b'%')
        && prefix.split('%').skip(1).all(begins_with_escaped_byte);
    is_valid.then_some((right, pattern))
}

/// Returns whether a grant has this byte as it is. None of these means something in OpenSSL's
/// syntax for extensions, through which an issuer copies the grants, or in a shell's quotes.
fn is_plain(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"._-/=:+@".contains(&byte)
}

fn begins_with_escaped_byte(text: &str) -> bool {
    let digits = text.get(..2).map(str::as_bytes);
    digits.is_some_and(|digits| HEXUPPER.decode(digits).is_ok())
}

/// Percent-encodes all bytes that are not plain (RFC 3986 §2.1).
fn escape(name: &str) -> Cow<'_, str> {
    if name.bytes().all(is_plain) {
        return Cow::Borrowed(name);
    }

    let mut escaped = String::new();
    for byte in name.bytes() {
        if is_plain(byte) {
            escaped.push(char::from(byte));
        } else {
            escaped.push('%');
            HEXUPPER.encode_append(&[byte], &mut escaped);
        }
    }
    Cow::Owned(escaped)
}

/// Returns the name that a grant of [`Right::Tag`] must match.
pub(crate) fn tag(key: &str, value: &str) -> String {
    // With an `=` in its key, a tag could pass for another one.
    format!("{}={}", escape(key).replace('=', "%3D"), escape(value))
}

/// Shows the grants with commas between them, or `nothing`.
impl fmt::Display for Grants {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return f.write_str("nothing");
        }
        f.write_str(&Vec::from_iter(self.iter()).join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_allows_its_right_for_its_name_or_prefix() {
        let grants = Grants::new(["call:orders", "lease:ci/*", "tag:site=*"]).unwrap();
        for (right, name, is_allowed) in [
            (Right::Call, "orders", true),
            (Right::Call, "orders2", false),
            (Right::Serve, "orders", false),
            (Right::Lease, "ci/a", true),
            (Right::Lease, "ci", false),
            (Right::Watch, "ci/a", true),
            (Right::Watch, EVERYTHING, false),
            (Right::State, EVERYTHING, false),
            (Right::Tag, &tag("site", "oslo"), true),
            (Right::Tag, &tag("site=a", "b"), false),
        ] {
            assert_eq!(grants.allows(right, name), is_allowed, "{right:?} {name}");
        }
    }

    #[test]
    fn the_grant_that_a_refusal_names_allows_that_lease_and_no_other() {
        let names = ["a+b@c", "a b", "a%20b", "a,b", "a*", "ab", "é"];
        for name in names {
            let grants = Grants::new([NotGranted::new(Right::Lease, name).grant]).unwrap();
            for other in names {
                assert_eq!(grants.allows(Right::Lease, other), other == name);
                assert_eq!(grants.allows(Right::Watch, other), other == name);
            }
        }
    }

    #[test]
    fn a_mistyped_grant_is_an_error() {
        for grant in [
            "",
            "call",
            "call:",
            "cal:a",
            "Call:a",
            "call:*a",
            "call:a,b",
            "call:a b",
            "call:a/b",
            "state:a*",
            "tag:site",
            "call:é",
            "call:a+b",
            "reach:Edge-7",
            "reach:edge.example",
            "lease:50%",
            "lease:%c3",
        ] {
            let error = InvalidGrant::Malformed(grant.to_owned());
            assert_eq!(Grants::new([grant]), Err(error));
        }
        let many = (0..100).map(|number| format!("call:{number}"));
        assert_eq!(Grants::new(many), Err(InvalidGrant::TooMany));
    }

    #[test]
    fn a_certificate_keeps_unknown_rights_and_ignores_other_uris() {
        let uris: [&[u8]; 3] = [b"spiffe://a/b", b"nodosum:calling:*", b"NODOSUM:hear:a"];
        let grants = Grants::from_uris(&uris).unwrap();
        assert_eq!(grants.to_string(), "calling:*,hear:a");
        assert!(!grants.allows(Right::Call, "orders"));
        assert!(Grants::from_uris(&[b"nodosum:call:a,DNS:b"]).is_err());
    }
}
