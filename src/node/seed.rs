//! The values that a program can give as a seed.

use std::net::SocketAddr;

/// A value that names a [seed](crate::Builder::seed): a [`SocketAddr`], or text such as
/// `"db1:7946"`.
///
/// The compiler infers `Form`. It only keeps the implementations for text and for addresses apart.
pub trait IntoSeed<Form> {
    /// Returns the seed as text.
    fn into_seed(self) -> String;
}

impl<T: Into<String>> IntoSeed<String> for T {
    fn into_seed(self) -> String {
        self.into().trim().to_owned()
    }
}

impl IntoSeed<Self> for SocketAddr {
    fn into_seed(self) -> String {
        self.to_string()
    }
}

impl IntoSeed<SocketAddr> for &SocketAddr {
    fn into_seed(self) -> String {
        self.to_string()
    }
}

/// Skips the empty items, which come from splitting a text that is empty or ends with a comma.
pub(super) fn of_list<Form>(
    items: impl IntoIterator<Item = impl IntoSeed<Form>>,
) -> impl Iterator<Item = String> {
    items
        .into_iter()
        .map(IntoSeed::into_seed)
        .filter(|seed| !seed.is_empty())
}
