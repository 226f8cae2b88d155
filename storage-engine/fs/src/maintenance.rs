//! Online maintenance of a file system: fsck, garbage collection, compaction and the jobs of its
//! data policy. All of it runs as an ordinary client, concurrently with mounts.

mod block_check;
mod compaction;
mod copies;
mod fsck;
mod gc;
mod gc_scan;
mod import;
mod jobs;
mod lifecycle;
mod problems;
mod rate_limit;
mod rules;
mod scheduler;
mod snapshot_check;
mod trash;
mod usage;
mod warmup;

use std::path::Path;

use curve_api::proto::{Lifecycle, LifecycleRule, LifecycleRun};
use curve_client::{MdsClient, VolumeBy};
use futures::future::try_join_all;
use futures::stream::BoxStream;

pub use self::fsck::{CheckError, Fault};
pub use self::gc_scan::Garbage;
use self::lifecycle::Progress;
pub use self::scheduler::run_background_work;
pub use self::trash::{Restored, Scope, Trashed};
pub use self::usage::TreeUsage;
pub use self::warmup::listed_paths;
use crate::error::FsError;
use crate::metadata::paths::Entry;
use crate::metadata::{MetadataClient, snapshots};

/// A file system that is attached for maintenance on demand.
pub struct Maintenance {
    client: MetadataClient,
}

impl Maintenance {
    /// Attaches under a unique name that starts with `client`, so it fences no other attachment.
    pub async fn attach_briefly(
        mds: &MdsClient,
        by: impl Into<VolumeBy>,
        client: &str,
    ) -> Result<Self, FsError> {
        Ok(Self { client: MetadataClient::attach_briefly(mds, by, client).await? })
    }

    /// Ends the attachment. Best effort: sessions that cannot be ended expire.
    pub async fn detach(&self) {
        self.client.detach().await;
    }

    /// Returns the inconsistencies between directory entries and inodes, and the number of inodes.
    /// A large file system needs a file in the system's temporary directory.
    pub async fn check(&self) -> Result<(Vec<Fault>, usize), CheckError> {
        fsck::check(self.client.session()).await
    }

    /// Returns one line for each snapshot that a partition has lost. That cannot be repaired.
    pub async fn check_snapshots(&self) -> Result<Vec<String>, FsError> {
        snapshot_check::check_partitions(self.client.session()).await
    }

    /// Returns one line for each file whose blocks are missing, and one for those of snapshots.
    /// That cannot be repaired.
    pub async fn check_blocks(&self) -> Result<Vec<String>, FsError> {
        let (session, blocks) = (self.client.session(), self.client.blocks());
        let mut lines = block_check::check(session, blocks).await?;
        lines.extend(snapshot_check::check_blocks(session, blocks).await?);
        Ok(lines)
    }

    /// Repairs the faults that [`Self::check`] found, except in inodes that have changed since.
    /// Returns one line per fault that describes the outcome.
    pub async fn repair(&self, faults: &[Fault]) -> Vec<String> {
        fsck::repair(self.client.session(), faults).await
    }

    /// The files that a lifecycle rule applies to now, each with that rule.
    pub fn due_files<'a>(
        &'a self,
        rules: &'a [LifecycleRule],
    ) -> BoxStream<'a, Result<(Entry, LifecycleRule), FsError>> {
        lifecycle::due_files(&self.client, rules)
    }

    pub async fn run_lifecycle(&self, lifecycle: &Lifecycle) -> LifecycleRun {
        lifecycle::run(&self.client, lifecycle, &Progress::at_root()).await
    }

    /// The files in the trash that were at or below a path, by path and then newest first.
    pub async fn list_trash(&self, under: &Path) -> Result<Vec<Trashed>, FsError> {
        trash::list(&self.client, under).await
    }

    /// Moves a file back from the trash, or the files of a directory that `scope` selects.
    pub async fn restore(
        &self,
        path: &Path,
        scope: Scope,
        rules: &[LifecycleRule],
    ) -> Result<Restored, FsError> {
        trash::restore(&self.client, path, scope, rules).await
    }

    pub async fn empty_trash(&self) -> Result<(), FsError> {
        trash::purge(&self.client, None).await
    }

    /// The usage of the directories down to `depth` levels below a path, which comes first.
    pub async fn usage(
        &self,
        path: &Path,
        depth: usize,
    ) -> Result<Vec<(Entry, TreeUsage)>, FsError> {
        usage::by_directory(&self.client, path, depth).await
    }

    pub async fn find_garbage(&self) -> Result<Garbage, FsError> {
        gc_scan::find_garbage(self.client.session(), self.client.blocks()).await
    }

    /// Runs the garbage collector in all partitions, and deletes the leaked objects in `garbage`.
    /// Returns `garbage` with those items marked as due that are gone now.
    pub async fn delete_garbage(&self, garbage: &Garbage) -> Result<Garbage, FsError> {
        let session = self.client.session();
        let blocks = self.client.blocks();
        let partitions = 0..session.placement.partition_count();
        try_join_all(partitions.clone().map(|it| snapshots::drop_unknown(session, it))).await?;
        try_join_all(partitions.map(|partition| gc::collect(session, blocks, partition))).await?;
        let mut deleter = gc::Deleter::default();
        deleter.delete(garbage.leaked.keys().copied(), |block| blocks.delete(block)).await?;
        deleter.finish()?;
        gc_scan::mark_deleted(session, garbage).await
    }
}
