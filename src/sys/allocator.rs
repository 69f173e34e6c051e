//! Makes the allocator of the program give large blocks back to the system.

/// glibc raises its threshold for `mmap` to the largest block that was freed. Each thread's arena
/// then keeps such a block, so a node would hold a large request for each peer for ever. This
/// function fixes the threshold, unless the user tunes glibc.
///
/// This affects the whole process, so only the program calls it, before it starts a thread.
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
