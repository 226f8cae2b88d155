//! Online maintenance of a file system: fsck, garbage collection and compaction. All of it runs as
//! an ordinary client, concurrently with mounts.

mod block_check;
mod compaction;
mod fsck;
mod gc;
mod gc_scan;
mod prompt_gc;
mod scheduler;

use curve_client::{MdsClient, VolumeBy};
use futures::future::try_join_all;

pub use self::fsck::Fault;
pub use self::gc_scan::Garbage;
pub use self::scheduler::run_gc_scheduler;
use crate::error::FsError;
use crate::metadata::MetadataClient;

/// A file system that is attached for a check or a garbage collection on demand.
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
    pub async fn check(&self) -> Result<(Vec<Fault>, usize), FsError> {
        fsck::check(self.client.session()).await
    }

    /// Returns one line for each file whose blocks are missing. That cannot be repaired.
    pub async fn check_blocks(&self) -> Result<Vec<String>, FsError> {
        block_check::check(self.client.session(), self.client.blocks()).await
    }

    /// Repairs the faults that [`Self::check`] found, except in inodes that have changed since.
    /// Returns one line per fault that describes the outcome.
    pub async fn repair(&self, faults: &[Fault]) -> Vec<String> {
        fsck::repair(self.client.session(), faults).await
    }

    pub async fn find_garbage(&self) -> Result<Garbage, FsError> {
        gc_scan::find_garbage(self.client.session(), self.client.blocks()).await
    }

    /// Collects the garbage that is due in all partitions, and the leaked objects in `garbage`.
    pub async fn delete_garbage(&self, garbage: &Garbage) -> Result<(), FsError> {
        let (session, blocks) = (self.client.session(), self.client.blocks());
        let partitions = 0..session.placement.partition_count();
        try_join_all(partitions.map(|partition| gc::collect(session, blocks, partition))).await?;
        gc::delete_blocks(blocks, garbage.leaked.keys().copied()).await
    }
}
