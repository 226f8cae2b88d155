//! Attributes that kernels may use without asking. They ask for those of each directory on a path, and of what
//! they find there, right after they were told them: so for a moment they are lent them. Whoever makes them old
//! recalls them first.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use curve_types::Ino;

use crate::mount_of;

/// Kernels round this up to their unit of time, to 20 ms at most.
const LENT_FOR: Duration = Duration::from_nanos(1);
/// What was lent or asked for earlier is no longer used, and the kernel may have let go of the inode.
const FRESH_FOR: Duration = Duration::from_secs(1);
/// So many inodes are not worth looking for those that are no longer fresh.
const HELD_MIN: usize = 10_000;
/// Files whose bytes kernels keep from one opening to the next. Beyond, all are read anew.
const PAGED_MAX: usize = 100_000;

/// Has the kernel of one mount forget the attributes of an inode. False once the mount is gone.
pub type Forget = dyn Fn(Ino) -> bool + Send + Sync;

/// Those of all mounts that share an attachment, by the mounts' numbers.
#[derive(Default)]
pub struct Loans(Mutex<State>);

#[derive(Default)]
struct State {
    kernels: BTreeMap<u16, Arc<Forget>>,
    /// Inodes that a kernel has.
    held: HashMap<(u16, Ino), Held>,
    /// How many there are when those that are no longer fresh are forgotten next.
    swept_at: usize,
    /// When files had changed last as a kernel dropped their bytes: what it has now is no older.
    pages: HashMap<(u16, Ino), i64>,
    /// The same by open handles: kernels drop them after they were answered, and may still be at it.
    dropping: HashMap<u64, i64>,
}

struct Held {
    since: Instant,
    is_lent: bool,
}

impl Held {
    fn is_fresh(&self) -> bool {
        self.since.elapsed() < FRESH_FOR
    }
}

impl State {
    fn recall(&mut self, inos: &[Ino]) {
        let Self { kernels, held, .. } = self;
        kernels.retain(|mount, forget| {
            inos.iter().all(|ino| match held.get_mut(&(*mount, *ino)) {
                Some(found) if found.is_lent && found.is_fresh() => {
                    found.is_lent = false;
                    forget(*ino)
                }
                _ => true,
            })
        });
    }
}

impl Loans {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn add_kernel(&self, mount: u16, forget: Arc<Forget>) {
        self.state().kernels.insert(mount, forget);
    }

    /// A kernel names the inode by its number, so that it can be told to forget its attributes. One that is still
    /// to be told of the inode could not.
    pub fn hold(&self, mount: u16, ino: Ino) {
        let mut state = self.state();
        if state.held.len() >= state.swept_at.max(HELD_MIN) {
            state.held.retain(|_, held| held.is_fresh());
            state.swept_at = 2 * state.held.len();
        }
        let held = state.held.entry((mount, ino));
        held.or_insert(Held { since: Instant::now(), is_lent: false }).since = Instant::now();
    }

    /// For how long a kernel may use the attributes that it is about to be told.
    pub fn lend(&self, mount: u16, ino: Ino) -> Duration {
        let mut state = self.state();
        let has_kernel = state.kernels.contains_key(&mount);
        match state.held.get_mut(&(mount, ino)).filter(|held| has_kernel && held.is_fresh()) {
            Some(held) => {
                *held = Held { since: Instant::now(), is_lent: true };
                LENT_FOR
            }
            None => Duration::ZERO,
        }
    }

    /// Returns once no kernel uses attributes of these inodes any more.
    pub fn recall(&self, inos: &[Ino]) {
        self.state().recall(inos);
    }

    /// Also if they were not lent.
    pub fn recall_from(&self, mount: u16, ino: Ino) {
        if let Some(forget) = self.state().kernels.get(&mount) {
            forget(ino);
        }
    }

    /// Whether the bytes that a kernel has of a file that it opens are still its own. Else the kernel drops them.
    pub fn open(&self, handle: u64, ino: Ino, changed_ns: i64) -> bool {
        let mut state = self.state();
        let is_kept = state.pages.get(&(mount_of(handle), ino)) == Some(&changed_ns);
        if !is_kept {
            state.dropping.insert(handle, changed_ns);
        }
        is_kept
    }

    /// `is_spoilt` if the kernel may have bytes that never got into the file.
    pub fn close(&self, handle: u64, ino: Ino, is_spoilt: bool) {
        let State { pages, dropping, .. } = &mut *self.state();
        if is_spoilt || pages.len() >= PAGED_MAX {
            pages.clear();
        }
        if let Some(changed_ns) = dropping.remove(&handle).filter(|_| !is_spoilt) {
            pages.insert((mount_of(handle), ino), changed_ns);
        }
    }

    pub fn recall_all(&self) {
        let mut state = self.state();
        let lent = state.held.iter().filter(|(_, held)| held.is_lent && held.is_fresh());
        let lent: Vec<Ino> = lent.map(|((_, ino), _)| *ino).collect();
        state.recall(&lent);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: Ino = Ino(5);
    const OTHER: Ino = Ino(6);

    #[test]
    fn bytes_are_kept_only_once_older_ones_are_known_to_be_gone() {
        let loans = Loans::default();
        assert!(!loans.open(1, FILE, 10) && !loans.open(2, FILE, 10));
        loans.close(1, FILE, false);
        assert!(loans.open(3, FILE, 10) && !loans.open(4, FILE, 11));
        loans.close(2, FILE, true);
        assert!(!loans.open(5, FILE, 10));
    }

    /// Were all looked through for each, this would take minutes.
    #[test]
    fn many_inodes_are_held_as_fast_as_few() {
        let loans = Loans::default();
        loans.add_kernel(0, Arc::new(|_| true));
        (0..300_000).for_each(|ino| loans.hold(0, Ino(ino)));
        assert_eq!(loans.lend(0, Ino(299_999)), LENT_FOR);
    }

    #[test]
    fn kernels_forget_what_they_were_lent_before_it_changes() {
        let (loans, forgotten) = (Loans::default(), Arc::new(Mutex::new(Vec::new())));
        let take = || std::mem::take(&mut *forgotten.lock().expect("no panic"));
        for mount in 0..2 {
            let forgotten = forgotten.clone();
            let forget = move |ino| {
                forgotten.lock().expect("no panic").push((mount, ino));
                mount == 0
            };
            loans.add_kernel(mount, Arc::new(forget));
        }
        assert_eq!(loans.lend(0, FILE), Duration::ZERO, "it may not have the inode yet");
        (0..3).for_each(|mount| loans.hold(mount, FILE));
        assert_eq!(
            [0, 1, 2].map(|mount| loans.lend(mount, FILE)),
            [LENT_FOR, LENT_FOR, Duration::ZERO]
        );
        loans.recall(&[OTHER]);
        assert_eq!(take(), []);
        loans.recall(&[OTHER, FILE]);
        assert_eq!(take(), [(0, FILE), (1, FILE)]);
        loans.recall_all();
        assert_eq!(take(), [], "they have forgotten it");
        assert_eq!(loans.lend(0, FILE), LENT_FOR);
        assert_eq!(loans.lend(1, FILE), Duration::ZERO, "the mount is gone");
        loans.recall_all();
        assert_eq!(take(), [(0, FILE)]);
    }
}
