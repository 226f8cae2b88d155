//! Decides what the kernel may cache: only what this cache has, and not beyond the lease.

use std::time::Duration;

use curve_api::proto::FileAttributes;
use curve_client::clock::now;
use curve_types::Ino;

use super::Cache;

/// The lease must have this much time left, because the kernel starts a timeout when it receives the
/// reply, which may be late. A lease that is renewed every 300 ms always has 280 left.
const MARGIN: Duration = Duration::from_millis(200);

impl Cache {
    /// How long the kernel may cache the attributes that it is about to receive for a mount.
    pub fn grant_to_kernel(&self, mount: u16, attributes: &FileAttributes) -> Duration {
        let (ino, accessed_ns) = (Ino(attributes.ino), attributes.accessed_ns);
        let mut state = self.state();
        if state.expires_at.is_none_or(|expires_at| expires_at <= now() + MARGIN) {
            return Duration::ZERO;
        }
        match state.valid(ino).and_then(|cached| cached.attributes) {
            // Attributes that differ from the cache are stale, or include buffered writes.
            Some(cached) if FileAttributes { accessed_ns, ..cached } == *attributes => {
                self.kernel_cache.grant(mount, ino)
            }
            _ => Duration::ZERO,
        }
    }
}
