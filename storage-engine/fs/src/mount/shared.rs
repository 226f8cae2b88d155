//! Builds the components of a mount and runs their periodic tasks.

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use curve_api::file::{ORPHAN_REPORT_PERIOD, mutation, query};
use curve_api::proto;
use curve_client::clock::now;
use curve_types::Ino;
use curve_types::planted::{self, Bug};
use tokio::time::sleep;

use super::atime::AccessTimes;
use super::file_io::FileIo;
use super::locks::Locks;
use super::namespace::Namespace;
use super::open_files::OpenFiles;
use super::resume::InitialState;
use super::snapshots::SnapshotNodes;
use super::uncommitted::Uncommitted;
use super::wal_index::WalIndexes;
use super::writeback::Writeback;
use crate::attachment::Attachment;
use crate::data_path::DataPath;
use crate::error::FsError;
use crate::metadata::{KEEPALIVE_PERIOD, MetadataSession, delegation, lifecycle};
use crate::request::Request;
use crate::tasks::Tasks;

/// Together these bound the time that a write stays buffered to 15 seconds.
const DIRTY_AGE_MAX: Duration = Duration::from_secs(12);
const WRITEBACK_PERIOD: Duration = Duration::from_secs(3);
/// Inodes per query.
const INOS_MAX: usize = 1024;

/// The components that all handles to a mounted file system share. The periodic tasks stop when
/// this is dropped.
pub struct Shared {
    pub attachment: Attachment,
    pub session: Arc<MetadataSession>,
    pub uncommitted: Arc<Uncommitted>,
    pub open_files: Arc<OpenFiles>,
    pub io: Arc<FileIo>,
    pub atime: Arc<AccessTimes>,
    pub namespace: Namespace,
    pub locks: Locks,
    pub wal_indexes: WalIndexes,
    pub snapshot_nodes: SnapshotNodes,
}

impl Shared {
    pub fn start(
        attachment: Attachment,
        info: &proto::FileSystem,
        state: InitialState,
    ) -> Arc<Self> {
        let resumed_in: BTreeSet<u16> =
            state.open.files.keys().map(|ino| ino.partition()).collect();
        let has_writes = state.dirty_bytes > 0;
        let shared = Arc::new_cyclic(|this| Self::new(this, attachment, info, state, &resumed_in));
        if has_writes {
            shared.io.commit_recovered();
        }
        // Partitions with open files need keepalives, even if no request goes to them.
        for partition in resumed_in {
            shared.session.partition(partition);
        }
        lifecycle::spawn_placement_refresh(&shared.session);
        shared.session.tasks.spawn_periodic(write_back_periodically(Arc::downgrade(&shared)));
        shared
    }

    fn new(
        this: &Weak<Self>,
        attachment: Attachment,
        info: &proto::FileSystem,
        state: InitialState,
        resumed_in: &BTreeSet<u16>,
    ) -> Self {
        let InitialState { spool, open, prior_replies, dirty_bytes, lost_names, mount_losses } =
            state;
        let tasks = Tasks::new(this.clone(), &info.name);
        let periodic = Periodic { shared: this.clone(), tasks: tasks.clone() };
        let on_first_use = move |partition| periodic.start_partition(partition);
        let session = lifecycle::open(&attachment, info, prior_replies, tasks, on_first_use);
        session.memory.add_dirty(dirty_bytes);

        let uncommitted = Arc::new(Uncommitted::new(spool, lost_names, mount_losses));
        let (kernel_cache, memory) = (session.kernel_cache.clone(), session.memory.clone());
        let open_files = Arc::new(OpenFiles::new(open, uncommitted.clone(), kernel_cache, memory));
        let data = DataPath::new(session.clone(), attachment.blocks.clone());
        let writeback = Writeback::new(session.clone(), open_files.clone(), uncommitted.clone());
        let io = Arc::new(FileIo::new(
            session.clone(),
            data,
            open_files.clone(),
            uncommitted.clone(),
            writeback.clone(),
        ));
        let atime = Arc::new(AccessTimes::default());
        let namespace = Namespace::new(
            session.clone(),
            open_files.clone(),
            io.clone(),
            atime.clone(),
            writeback,
        );
        let locks = Locks::new(session.clone(), open_files.clone(), io.clone(), resumed_in);
        let wal_indexes = WalIndexes::new(!resumed_in.is_empty());
        Self {
            snapshot_nodes: SnapshotNodes::new(attachment.files.session().epoch),
            attachment,
            session,
            uncommitted,
            open_files,
            io,
            atime,
            namespace,
            locks,
            wal_indexes,
        }
    }

    /// Tells a partition which of its orphans are open here, so that it does not delete them.
    /// `was_active` is what the last report said.
    async fn keep_open_orphans(
        &self,
        partition: u16,
        was_active: &AtomicBool,
    ) -> Result<(), FsError> {
        let (session, target) = (&self.session, Ino::new(partition, 0));
        let open = self.open_files.all().into_iter().map(|(ino, _)| ino);
        let open: Vec<u64> =
            open.filter(|ino| ino.partition() == partition).map(|ino| ino.0).collect();
        // A snapshot keeps its own versions of the files that are open in it.
        for chunk in open.chunks(INOS_MAX).filter(|_| self.attachment.snapshot.is_none()) {
            let orphans = session
                .query(Request::INTERNAL, target, query::OrphansAmong(chunk.to_vec()))
                .await?;
            let inos: Vec<u64> = orphans.into_iter().map(|file| file.ino).collect();
            if !inos.is_empty() && !planted::has(Bug::ForgetOpenOrphans) {
                session.mutate(Request::INTERNAL, target, mutation::KeepOrphans(inos)).await?;
            }
        }
        let is_active = !open.is_empty() || session.cache(target).is_used();
        if is_active || was_active.load(Ordering::Relaxed) {
            if is_active {
                let number = NonZeroU64::new(now().as_millis() as u64).unwrap_or(NonZeroU64::MIN);
                session.query(Request::INTERNAL, target, query::ReportOrphans(number)).await?;
            } else {
                session.query(Request::INTERNAL, target, query::ReportIdle).await?;
            }
            was_active.store(is_active, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// Spawns the periodic tasks of each partition that the mount uses.
struct Periodic {
    shared: Weak<Shared>,
    tasks: Tasks,
}

impl Periodic {
    /// Separate tasks, so that none delays another.
    fn start_partition(&self, partition: u16) {
        self.repeat("lock keepalive", partition, KEEPALIVE_PERIOD, move |shared| async move {
            shared.locks.keep_alive(partition).await
        });
        let was_active = Arc::new(AtomicBool::new(true));
        self.repeat("orphan keepalive", partition, ORPHAN_REPORT_PERIOD, move |shared| {
            let was_active = was_active.clone();
            async move { shared.keep_open_orphans(partition, &was_active).await }
        });
        self.repeat("delegation return", partition, WRITEBACK_PERIOD, move |shared| async move {
            delegation::return_unused(&shared.session, partition).await?;
            shared.atime.flush(&shared.session, partition).await;
            Ok(())
        });
    }

    /// Repeats `work` until the attachment ends. The first run is immediate, because a previous
    /// process may have been down for a long time.
    fn repeat<F>(
        &self,
        task: &'static str,
        partition: u16,
        period: Duration,
        work: impl Fn(Arc<Shared>) -> F + Send + 'static,
    ) where
        F: Future<Output = Result<(), FsError>> + Send,
    {
        let shared = self.shared.clone();
        self.tasks.spawn_periodic(async move {
            while let Some(shared) = shared.upgrade().filter(|shared| !shared.attachment.is_ended())
            {
                if let Err(error) = work(shared).await {
                    tracing::warn!(%error, task, partition, "mount task failed; will retry");
                }
                sleep(period).await;
            }
        });
    }
}

async fn write_back_periodically(shared: Weak<Shared>) {
    loop {
        sleep(WRITEBACK_PERIOD).await;
        let Some(shared) = shared.upgrade() else { return };
        shared.io.write_back_older_than(DIRTY_AGE_MAX).await;
    }
}
