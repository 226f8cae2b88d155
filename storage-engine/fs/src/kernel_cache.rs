//! Tracks the kernel's attribute and page caches, so that they can be invalidated.
//!
//! During a path walk the kernel asks again for the attributes of each component right after
//! receiving them, so it is allowed to cache them very briefly. They are invalidated before any
//! change becomes visible.
//!
//! Directory entries are not cached, because they cannot be invalidated safely:
//! `FUSE_NOTIFY_INVAL_ENTRY` takes the directory's lock and can deadlock two mounts. Nor can a mount
//! wait out a short timeout, because the kernel starts it only when the caller runs again.

mod own_writes;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use curve_types::Ino;
use parking_lot::{Mutex, MutexGuard};

use self::own_writes::OwnWrites;
use crate::request::mount_of;

/// The kernel rounds this up to its timer granularity, to 20 ms at most.
const ATTRIBUTE_TTL: Duration = Duration::from_nanos(1);
/// After this long, the kernel may have evicted an inode. It can still use granted attributes,
/// because their timeout starts only when the caller runs.
const RECENT_FOR: Duration = Duration::from_secs(1);
/// With fewer references than this, old ones are not swept.
const SWEEP_MIN: usize = 10_000;
/// Files whose pages may stay cached from one open to the next. Beyond this, all are read again.
const PAGE_CACHED_FILES_MAX: usize = 100_000;

/// Invalidates an inode's attributes in the kernel, for one mount. Returns false once it is gone.
pub type Invalidate = dyn Fn(Ino) -> bool + Send + Sync;

/// Covers all mounts that share an attachment, keyed by mount number.
#[derive(Default)]
pub struct KernelCache {
    pub own_writes: OwnWrites,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    kernels: BTreeMap<u16, Arc<Invalidate>>,
    /// Inodes that the kernel has referred to.
    referenced: HashMap<(u16, Ino), Reference>,
    /// The size of `referenced` at which old entries are swept next.
    sweep_at: usize,
    /// Each file's ctime when the kernel last dropped its pages. The cached pages are no older.
    pages: HashMap<(u16, Ino), i64>,
    /// The same by handle, until it is used: the kernel drops the pages after the reply to
    /// `open`, and may not have finished.
    dropping: HashMap<u64, i64>,
}

struct Reference {
    since: Instant,
    is_granted: bool,
}

impl Reference {
    fn is_recent(&self) -> bool {
        self.since.elapsed() < RECENT_FOR
    }
}

impl State {
    fn invalidate(&mut self, inos: &[Ino]) {
        let Self { kernels, referenced, .. } = self;
        kernels.retain(|mount, callback| {
            inos.iter().all(|ino| match referenced.get_mut(&(*mount, *ino)) {
                Some(found) if found.is_granted => {
                    found.is_granted = false;
                    callback(*ino)
                }
                _ => true,
            })
        });
    }

    /// Forgets old references, and invalidates what was granted for them.
    fn sweep(&mut self) {
        let Self { kernels, referenced, .. } = self;
        for ((mount, ino), old) in referenced.extract_if(|_, reference| !reference.is_recent()) {
            if let Some(callback) = kernels.get(&mount).filter(|_| old.is_granted) {
                callback(ino);
            }
        }
        self.sweep_at = 2 * self.referenced.len();
    }
}

impl KernelCache {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub fn add_kernel(&self, mount: u16, callback: Arc<Invalidate>) {
        self.state().kernels.insert(mount, callback);
    }

    /// Records that the kernel has referred to an inode by number. Only then can it receive an
    /// invalidation; one that overtakes the first reply about the inode would be lost.
    pub fn note_reference(&self, mount: u16, ino: Ino) {
        let mut state = self.state();
        if state.referenced.len() >= state.sweep_at.max(SWEEP_MIN) {
            state.sweep();
        }
        let reference = state.referenced.entry((mount, ino));
        reference.or_insert(Reference { since: Instant::now(), is_granted: false }).since =
            Instant::now();
    }

    /// How long the kernel may cache the attributes that it is about to receive.
    pub fn grant(&self, mount: u16, ino: Ino) -> Duration {
        let mut state = self.state();
        let has_kernel = state.kernels.contains_key(&mount);
        match state
            .referenced
            .get_mut(&(mount, ino))
            .filter(|reference| has_kernel && reference.is_recent())
        {
            Some(reference) => {
                *reference = Reference { since: Instant::now(), is_granted: true };
                ATTRIBUTE_TTL
            }
            None => Duration::ZERO,
        }
    }

    /// On return, no mount's kernel cache has granted attributes of these inodes.
    pub fn invalidate(&self, inos: &[Ino]) {
        self.state().invalidate(inos);
    }

    /// Invalidates an inode in one mount, even if its attributes were not granted here.
    pub fn invalidate_in(&self, mount: u16, ino: Ino) {
        if let Some(callback) = self.state().kernels.get(&mount) {
            callback(ino);
        }
    }

    /// Whether the cached pages of a file that is being opened are still valid. If not, the kernel
    /// drops them.
    pub fn open(&self, handle: u64, ino: Ino, changed_ns: i64) -> bool {
        let mut state = self.state();
        let is_kept = state.pages.get(&(mount_of(handle), ino)) == Some(&changed_ns);
        if !is_kept {
            state.dropping.insert(handle, changed_ns);
        }
        is_kept
    }

    /// Whether a mount's cached pages of a file are known to be no older than this ctime.
    pub fn has_current_pages(&self, mount: u16, ino: Ino, changed_ns: i64) -> bool {
        self.state().pages.get(&(mount, ino)) == Some(&changed_ns)
    }

    /// Records that the kernel has dropped an open file's pages after the file had this ctime.
    pub fn note_dropped_pages(&self, mount: u16, ino: Ino, changed_ns: i64) {
        self.state().pages.insert((mount, ino), changed_ns);
    }

    /// Records a request through a handle, which shows that its `open` has finished.
    pub fn note_use(&self, handle: u64, ino: Ino) {
        self.close(handle, ino, false);
    }

    /// With `has_lost_writes`, the page cache may hold data that never reached the file.
    pub fn close(&self, handle: u64, ino: Ino, has_lost_writes: bool) {
        let State { pages, dropping, .. } = &mut *self.state();
        if has_lost_writes || pages.len() >= PAGE_CACHED_FILES_MAX {
            pages.clear();
        }
        if let Some(changed_ns) = dropping.remove(&handle).filter(|_| !has_lost_writes) {
            pages.insert((mount_of(handle), ino), changed_ns);
        }
    }

    /// Makes the next `open` of any file drop its pages.
    pub fn forget_pages(&self) {
        self.state().pages.clear();
    }

    pub fn invalidate_all(&self) {
        let mut state = self.state();
        let granted = state.referenced.iter().filter(|(_, reference)| reference.is_granted);
        let granted: Vec<Ino> = granted.map(|((_, ino), _)| *ino).collect();
        state.invalidate(&granted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: Ino = Ino(5);
    const OTHER: Ino = Ino(6);

    #[test]
    fn pages_are_kept_only_once_stale_ones_are_known_to_be_dropped() {
        let cache = KernelCache::default();
        assert!(!cache.open(1, FILE, 10) && !cache.open(2, FILE, 10));
        cache.close(1, FILE, false);
        assert!(cache.open(3, FILE, 10) && !cache.open(4, FILE, 11));
        cache.close(2, FILE, true);
        assert!(!cache.open(5, FILE, 10));
    }

    /// A sweep on every insertion would make this take minutes.
    #[test]
    fn tracking_a_reference_takes_amortized_constant_time() {
        let cache = KernelCache::default();
        cache.add_kernel(0, Arc::new(|_| true));
        (0..300_000).for_each(|ino| cache.note_reference(0, Ino(ino)));
        assert_eq!(cache.grant(0, Ino(299_999)), ATTRIBUTE_TTL);
    }

    #[test]
    fn old_grants_are_invalidated_by_a_change_or_a_sweep() {
        let (cache, invalidated) = (KernelCache::default(), Arc::new(Mutex::new(Vec::new())));
        let seen = invalidated.clone();
        let callback = move |ino| {
            seen.lock().push(ino);
            true
        };
        cache.add_kernel(0, Arc::new(callback));
        for ino in [FILE, OTHER] {
            cache.note_reference(0, ino);
            assert_eq!(cache.grant(0, ino), ATTRIBUTE_TTL);
        }
        cache.state().referenced.values_mut().for_each(|it| it.since -= RECENT_FOR);
        cache.invalidate(&[FILE]);
        assert_eq!(*invalidated.lock(), [FILE]);
        cache.state().sweep();
        assert_eq!(*invalidated.lock(), [FILE, OTHER]);
    }

    #[test]
    fn granted_attributes_are_invalidated_in_every_mount() {
        let (cache, invalidated) = (KernelCache::default(), Arc::new(Mutex::new(Vec::new())));
        let take = || std::mem::take(&mut *invalidated.lock());
        for mount in 0..2 {
            let invalidated = invalidated.clone();
            let callback = move |ino| {
                invalidated.lock().push((mount, ino));
                mount == 0
            };
            cache.add_kernel(mount, Arc::new(callback));
        }
        assert_eq!(cache.grant(0, FILE), Duration::ZERO, "it may not have the inode yet");
        (0..3).for_each(|mount| cache.note_reference(mount, FILE));
        assert_eq!(
            [0, 1, 2].map(|mount| cache.grant(mount, FILE)),
            [ATTRIBUTE_TTL, ATTRIBUTE_TTL, Duration::ZERO]
        );
        cache.invalidate(&[OTHER]);
        assert_eq!(take(), []);
        cache.invalidate(&[OTHER, FILE]);
        assert_eq!(take(), [(0, FILE), (1, FILE)]);
        cache.invalidate_all();
        assert_eq!(take(), [], "they are already invalidated");
        assert_eq!(cache.grant(0, FILE), ATTRIBUTE_TTL);
        assert_eq!(cache.grant(1, FILE), Duration::ZERO, "the mount is gone");
        cache.invalidate_all();
        assert_eq!(take(), [(0, FILE)]);
    }
}
