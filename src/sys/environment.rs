//! Takes secrets out of the environment of this process.

#![expect(
    unsafe_code,
    reason = "std leaves a removed variable in memory, where /proc shows it"
)]

use std::ffi::{CStr, c_char};

use super::threads;

// SAFETY: This is the declaration of POSIX.
unsafe extern "C" {
    static mut environ: *mut *mut c_char;
}

/// Overwrites the values of the variables whose names begin with one of `prefixes`, without making
/// a copy. Returns false, and changes nothing, if the process may have another thread.
pub fn blank_variables(prefixes: &[&str]) -> bool {
    if threads::in_process() != Some(1) {
        return false;
    }

    // SAFETY: No other thread uses the environment. It is null, or a list of C strings that ends
    // with a null pointer. The kernel and `setenv` put these strings into writable memory, and only
    // bytes before their end change.
    unsafe {
        let mut entry = environ;
        while !entry.is_null() && !(*entry).is_null() {
            let text = CStr::from_ptr(*entry).to_bytes();
            if prefixes
                .iter()
                .any(|prefix| text.starts_with(prefix.as_bytes()))
                && let Some(equals) = text.iter().position(|byte| *byte == b'=')
            {
                let length = text.len() - equals - 1;
                (*entry).add(equals + 1).write_bytes(b' ', length);
            }
            entry = entry.add(1);
        }
    }
    true
}
