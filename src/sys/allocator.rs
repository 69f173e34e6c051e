//! Makes the allocator give memory back to the system.

/// Gives the pages of freed blocks back. glibc would keep them for the threads of one arena, so the
/// same amount could pile up in each.
pub(crate) fn return_free_pages() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    #[expect(unsafe_code, reason = "this function of glibc has no safe wrapper")]
    // SAFETY: `malloc_trim` takes an integer and the allocator's own locks, and touches only free
    // blocks.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// glibc raises its threshold for `mmap` to the largest block that was freed. Each thread's arena
/// then keeps such a block, so a node would hold a large request for each peer for ever. This
/// function fixes the threshold, unless the user tunes glibc.
///
/// This affects the whole process, so only the program calls it, before it starts a thread.
#[cfg(feature = "node")]
pub fn return_large_blocks() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    #[expect(unsafe_code, reason = "this function of glibc has no safe wrapper")]
    {
        use std::env;

        let tunables = env::var("GLIBC_TUNABLES").unwrap_or_default();
        let thresholds = ["MALLOC_MMAP_THRESHOLD_", "MALLOC_TRIM_THRESHOLD_"];
        if tunables.contains("glibc.malloc.")
            || thresholds.iter().any(|it| env::var_os(it).is_some())
        {
            return;
        }

        // glibc itself keeps the threshold for trimming at twice the other, but not once one of
        // them is set.
        let mebibyte = 1 << 20;
        for (option, bytes) in [
            (libc::M_MMAP_THRESHOLD, mebibyte),
            (libc::M_TRIM_THRESHOLD, 2 * mebibyte),
        ] {
            // SAFETY: `mallopt` takes two integers, and rejects those that it does not know.
            unsafe { libc::mallopt(option, bytes) };
        }
    }
}
