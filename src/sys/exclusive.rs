//! Lets threads share a struct that contains a value which only one of them can use.

/// Gives its value only to the holder of a mutable reference. It stands in for
/// `std::sync::SyncView`, which is not stable yet.
pub(crate) struct Exclusive<T>(T);

impl<T> Exclusive<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(value)
    }

    pub(crate) fn get_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

#[expect(unsafe_code, reason = "a mutex would demand that the value is `Send`")]
// SAFETY: No function takes `&self`, so a thread with a shared reference cannot reach the value.
unsafe impl<T> Sync for Exclusive<T> {}
