//! Asks the chunkservers which blocks of a snapshot are allocated or changed.

use std::ops::Range;

use curve_client::{AttachOptions, BlockError, MdsClient, Volume};
use curve_types::VolumeId;

use super::VolumeError;
use super::mds::error;

/// A read-only session on a snapshot. It does not keep the snapshot from being deleted.
pub struct SnapshotReader {
    mds: MdsClient,
    volume: Volume,
}

impl SnapshotReader {
    pub async fn open(mds: &MdsClient, snapshot: VolumeId) -> Result<Self, VolumeError> {
        // A second session under the same name would fence the first.
        let node = format!("csi.{}", VolumeId::random());
        let options = AttachOptions { node, read_only: true, ..AttachOptions::default() };
        let session = mds.attach(snapshot, &options).await.map_err(error)?;
        let id = session.id;
        match Volume::open(mds.clone(), session).await {
            Ok(volume) => Ok(Self { mds: mds.clone(), volume }),
            Err(cause) => {
                let _ = mds.detach(id, snapshot).await;
                Err(VolumeError::Unavailable(cause.to_string()))
            }
        }
    }

    /// The sorted ranges in `within` that differ from `base`, or that hold data if there is none.
    pub async fn changes(
        &self,
        within: Range<u64>,
        base: Option<VolumeId>,
    ) -> Result<Vec<Range<u64>>, BlockError> {
        self.volume.changes_in(within, base).await
    }

    /// If the MDS does not answer, the record of the session stays until the snapshot is deleted.
    pub async fn close(self) {
        self.volume.close();
        let session = self.volume.session();
        let _ = self.mds.detach(session.id, session.volume).await;
    }
}
