//! The version of Linux.

/// The file that has the release of the running kernel, such as `6.1.0-18-amd64`.
pub const KERNEL_RELEASE_FILE: &str = "/proc/sys/kernel/osrelease";

/// The major and minor version in a release, or zeroes if it has none.
pub fn kernel_version(release: &str) -> (u32, u32) {
    let mut numbers = release.split(['.', '-']).map(|part| part.trim().parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}
