//! Decides what the kernel may cache: only what this cache has, and not beyond the lease.

use std::time::Duration;

use curve_client::clock::now;
use curve_types::Ino;
use curve_wire::proto::FileAttributes;

use super::{Cache, CachedInode, State};
use crate::exclusive::{Cached, ENTRY_TTL, GRANT_TERM};

/// The lease must outlast a timeout by this much, because the kernel starts the timeout when it
/// receives the reply, which may be late. A lease that is renewed every 300 ms always has 280 left.
const MARGIN: Duration = GRANT_TERM.saturating_sub(ENTRY_TTL);

impl State {
    /// An inode's entry, if the lease covers a timeout of the kernel that begins now.
    fn valid_for(&mut self, ino: Ino, ttl: Duration) -> Option<&CachedInode> {
        self.expires_at.filter(|expires_at| now() + ttl + MARGIN < *expires_at)?;
        self.valid(ino)
    }
}

impl CachedInode {
    /// Attributes that differ from the cache are stale, or include buffered writes.
    fn has_attributes(&self, attributes: &FileAttributes) -> bool {
        let accessed_ns = attributes.accessed_ns;
        self.attributes
            .is_some_and(|cached| FileAttributes { accessed_ns, ..cached } == *attributes)
    }
}

impl Cache {
    /// How long the kernel may cache the attributes that it is about to receive for a mount.
    pub fn grant_to_kernel(&self, mount: u16, attributes: &FileAttributes) -> Duration {
        let ino = Ino(attributes.ino);
        let mut state = self.state();
        match state.valid_for(ino, Duration::ZERO) {
            Some(cached) if cached.has_attributes(attributes) => {
                self.kernel_cache.grant(mount, ino)
            }
            _ => Duration::ZERO,
        }
    }

    /// The same for the attributes that an exclusive mount receives with a directory entry.
    pub fn grant_with_entry(&self, mount: u16, attributes: &FileAttributes) -> Duration {
        let ino = Ino(attributes.ino);
        let mut state = self.state();
        match state.valid_for(ino, ENTRY_TTL) {
            Some(cached)
                if cached.has_attributes(attributes)
                    && !cached.is_untracked
                    && !attributes.has_xattrs =>
            {
                self.kernel_cache.grant_with_entry(mount, ino)
            }
            _ => Duration::ZERO,
        }
    }

    /// How long the kernel of an exclusive mount may cache that a name refers to `ino`.
    pub fn grant_name(&self, mount: u16, directory: Ino, name: &[u8], ino: Ino) -> Duration {
        let mut state = self.state();
        let is_cached = state
            .valid_for(directory, ENTRY_TTL)
            .is_some_and(|cached| cached.named(name) == Some(Some(ino)) && !cached.is_untracked);
        match is_cached && self.kernel_cache.exclusive.grant(mount, directory, Cached::Names) {
            true => ENTRY_TTL,
            false => Duration::ZERO,
        }
    }
}
