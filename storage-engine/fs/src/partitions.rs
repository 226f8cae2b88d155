//! What a mount has for each partition that it uses, and where it puts new directories.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use curve_types::{Ino, SessionId};
use curve_wire::file::PARTITIONS_MAX;
use curve_wire::proto;

use crate::ahead::Ahead;
use crate::cache::{self, Cache};
use crate::content::Reserved;
use crate::together::Together;
use crate::{FileSystem, FsError, Shared, collect};

/// How often the MDS are asked for partitions. More often than locks are lost: who takes one has to know all in
/// which its owner may write.
const FOLLOW_PERIOD: Duration = Duration::from_secs(20);

/// Each has its own lease and its own queues, so that one that does not answer holds up no other.
pub struct Partition {
    pub cache: Arc<Cache>,
    pub ahead: Ahead,
    pub together: Together,
    pub reserved: tokio::sync::Mutex<Option<Reserved>>,
    /// Whether the mount ever asked for a lock there.
    pub has_locked: AtomicBool,
}

pub struct Partitions {
    used: Vec<OnceLock<Box<Partition>>>,
    placement: Mutex<Placement>,
    /// No lease is renewed any more.
    is_over: AtomicBool,
}

/// What the MDS said last.
struct Placement {
    found: proto::FileSystem,
    /// Of the partitions that take new directories.
    turn: usize,
}

/// How many partitions a file system has.
pub fn count(found: &proto::FileSystem) -> u16 {
    found.partitions.clamp(1, PARTITIONS_MAX.into()) as u16
}

impl Partitions {
    pub fn new(found: &proto::FileSystem, session: SessionId) -> Self {
        // Many sessions make one directory each, and their numbers may rise by any step.
        let turn = (session.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48) as usize;
        Self {
            used: (0..PARTITIONS_MAX).map(|_| OnceLock::new()).collect(),
            placement: Mutex::new(Placement { found: found.clone(), turn }),
            is_over: AtomicBool::new(false),
        }
    }

    fn placement(&self) -> MutexGuard<'_, Placement> {
        self.placement.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn count(&self) -> u16 {
        count(&self.placement().found)
    }

    /// For a directory that does not stay with its parent.
    pub fn next(&self) -> Option<u32> {
        let mut placement = self.placement();
        placement.turn += 1;
        let open = &placement.found.open_partitions;
        Some(open[placement.turn.checked_rem(open.len())?])
    }

    /// For what can wait: blocks that are written again are there twice for some minutes.
    pub fn has_room_to_spare(&self) -> bool {
        let found = &self.placement().found;
        found.used <= found.capacity / 4 * 3
    }

    /// By this mount, so far.
    pub fn used(&self) -> impl Iterator<Item = u16> {
        (0..PARTITIONS_MAX).filter(|number| self.used[usize::from(*number)].get().is_some())
    }

    pub fn is_over(&self) -> bool {
        self.is_over.load(Ordering::SeqCst)
    }

    pub fn end(&self) {
        self.is_over.store(true, Ordering::SeqCst);
    }
}

/// Learns of partitions that are added, or cannot be reached, for as long as the file system is mounted.
pub async fn follow(shared: Weak<Shared>) {
    loop {
        tokio::time::sleep(FOLLOW_PERIOD).await;
        let Some(shared) = shared.upgrade() else { return };
        if let Err(error) = FileSystem::of(shared).count_partitions().await {
            tracing::debug!(%error, "directories are placed as before");
        }
    }
}

impl FileSystem {
    pub(crate) fn partition(&self, number: u16) -> &Partition {
        // Only a damaged record names one beyond, and no change of that is sent.
        let (shared, number) = (&self.shared, number % PARTITIONS_MAX);
        shared.partitions.used[usize::from(number)].get_or_init(|| {
            let incarnation = shared.files.session().epoch.incarnation();
            let (loans, memory) = (shared.loans.clone(), shared.memory.clone());
            let cache = Arc::new(Cache::new(number, incarnation, loans, memory));
            tokio::spawn(cache::keep_lease(Arc::downgrade(shared), cache.clone()));
            collect::look_after(shared, number);
            Box::new(Partition {
                cache,
                ahead: Ahead::new(incarnation),
                together: Together::default(),
                reserved: tokio::sync::Mutex::default(),
                // Nobody knows whether an earlier process had locks.
                has_locked: AtomicBool::new(shared.resumed_in.contains(&number)),
            })
        })
    }

    /// Which may know an inode.
    pub(crate) fn cache(&self, ino: Ino) -> &Arc<Cache> {
        &self.partition(ino.partition()).cache
    }

    /// What was done ahead in the partition of an inode.
    pub(crate) fn ahead(&self, ino: Ino) -> &Ahead {
        &self.partition(ino.partition()).ahead
    }

    /// As the MDS know them now.
    pub(crate) async fn count_partitions(&self) -> Result<u16, FsError> {
        let found = self.shared.mds.get_file_system(self.shared.id).await?;
        let count = count(&found);
        self.shared.partitions.placement().found = found;
        Ok(count)
    }

    /// Those that it has for all its mounts, as the MDS said last.
    pub fn mount_options(&self) -> Vec<String> {
        let placement = self.shared.partitions.placement();
        placement.found.mount_defaults.clone().unwrap_or_default().options
    }
}
