//! Avoids a memory reclaim deadlock. Under memory pressure the kernel writes dirty pages to the
//! block devices that the agent serves, so the agent must not wait for reclaim itself.
#![expect(unsafe_code, reason = "neither call has a safe wrapper for what is needed here")]

use std::io;

/// prctl(2): this process's allocations never wait for IO that it would have to serve itself.
const PR_SET_IO_FLUSHER: libc::c_int = 57;

/// Whether the node can swap. `/proc/swaps` has a heading, and a line for each swap area.
fn has_swap() -> bool {
    std::fs::read_to_string("/proc/swaps").map_or(true, |areas| areas.lines().count() > 1)
}

/// Locks the process's pages in memory and marks it as an IO flusher. Call this before starting any
/// thread, so that all threads inherit both settings.
///
/// Returns the steps that failed. Without them the agent still works, except on a node that runs
/// out of memory, so the caller decides how to react.
pub fn protect_from_reclaim() -> Vec<(&'static str, io::Error)> {
    let mut failures = Vec::new();
    // The allocator cannot return locked pages, and without swap only the code can be reclaimed.
    let heap = if has_swap() { libc::MCL_FUTURE } else { 0 };
    // SAFETY: takes flags only. Pages are locked when touched, not all at once.
    let locked = unsafe { libc::mlockall(libc::MCL_CURRENT | libc::MCL_ONFAULT | heap) };
    if locked != 0 {
        failures.push(("lock the agent in memory (mlockall)", io::Error::last_os_error()));
    }
    // SAFETY: takes numbers only and changes how the kernel allocates for this process.
    let marked = unsafe { libc::prctl(PR_SET_IO_FLUSHER, 1, 0, 0, 0) };
    if marked != 0 {
        failures.push(("set PR_SET_IO_FLUSHER", io::Error::last_os_error()));
    }
    failures
}
