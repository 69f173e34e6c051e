//! Finds the version of the running kernel.

use std::{ffi::CStr, fs, mem::MaybeUninit};

/// Returns a version such as `6.1.0-18-amd64`, or `None` if a sandbox hides it.
///
/// The file comes first, because a seccomp filter may kill the host program for calling `uname`. A
/// unit with `ProcSubset=pid` lacks the file.
pub(super) fn release() -> Option<String> {
    fs::read_to_string("/proc/sys/kernel/osrelease")
        .ok()
        .or_else(release_from_uname)
}

#[expect(unsafe_code, reason = "rustix assumes that no sandbox refuses `uname`")]
fn release_from_uname() -> Option<String> {
    let mut system = MaybeUninit::<libc::utsname>::zeroed();
    // SAFETY: The pointer is valid for writing one `utsname`.
    if unsafe { libc::uname(system.as_mut_ptr()) } != 0 {
        return None;
    }

    // SAFETY: All bytes are initialised, and the kernel ends each field with a null byte.
    let release = unsafe { CStr::from_ptr(system.assume_init_ref().release.as_ptr()) };
    Some(release.to_string_lossy().into_owned())
}
