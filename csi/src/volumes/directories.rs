//! Manages the directories of file volumes through the metaservers.

mod snapshots;

use bytes::Bytes;
use curve_api::proto::{MakeFile, SetQuota};
use curve_client::{BlockError, MdsClient};
use curve_fs::{FsError, MetadataClient, resized_inodes_max};
use curve_types::{Ino, VolumeId};
use nix::libc;

use super::mds::error;
use super::{DIRECTORIES, Directory, VolumeError};
use crate::names;

/// Mode of a volume's directory. Any user may write: pods are isolated by mounting only their own
/// directory.
const PERMISSIONS: u32 = 0o777;
/// Mode of the parent directory: only root may rename or remove a volume's directory.
const PARENT_PERMISSIONS: u32 = 0o755;

/// A file system session that lasts for one call.
pub struct Attached(MetadataClient);

impl Attached {
    pub async fn new(mds: &MdsClient, file_system: VolumeId) -> Result<Self, VolumeError> {
        let attached = MetadataClient::attach_briefly(mds, file_system, "csi").await;
        attached.map(Self).map_err(to_volume_error)
    }

    /// Detaches, then returns `result`.
    pub async fn end<T>(self, result: Result<T, FsError>) -> Result<T, VolumeError> {
        self.0.detach().await;
        result.map_err(to_volume_error)
    }

    /// What `df` shows as available in the root directory. Counters are read, no tree is walked.
    pub async fn free_bytes(&self) -> Result<u64, FsError> {
        Ok(self.0.space(Ino::ROOT).await?.free_bytes)
    }

    pub async fn create(&self, name: &str, size: u64) -> Result<u64, FsError> {
        let parent = self.make(Ino::ROOT, DIRECTORIES, PARENT_PERMISSIONS).await?;
        let Ino(ino) = self.make(parent, name, PERMISSIONS).await?;
        match self.0.quota(Ino(ino)).await? {
            Some(existing) => Ok(existing.bytes_max),
            None => {
                let asked =
                    SetQuota { ino, bytes_max: size, inodes_max: self.0.claim_inodes_max(size) };
                self.0.set_quota(asked).await.map(|()| size)
            }
        }
    }

    /// Creates a directory, or returns the existing one.
    async fn make(&self, parent: Ino, name: &str, permissions: u32) -> Result<Ino, FsError> {
        let (name, mode) = (Bytes::copy_from_slice(name.as_bytes()), libc::S_IFDIR | permissions);
        let asked = MakeFile { parent: parent.0, name: name.clone(), mode, ..MakeFile::default() };
        let found = match self.0.make(asked).await {
            Err(FsError::Refused(libc::EEXIST)) => self.0.look_up(parent, name).await?,
            made => made?,
        };
        Ok(Ino(found.ino))
    }

    pub async fn size(&self, at: &Directory) -> Result<u64, FsError> {
        if let Some(view) = self.view(at).await? {
            return Ok(view.quota.unwrap_or_default().bytes_max);
        }
        let ino = self.0.directory(&at.path()).await?;
        Ok(self.0.quota(ino).await?.map_or(0, |quota| quota.bytes_max))
    }

    pub async fn resize(&self, at: &Directory, size: u64) -> Result<(), FsError> {
        if self.view(at).await?.is_some() {
            // Nothing can be written to it, so it has no quota to raise.
            return Ok(());
        }
        let ino = self.0.directory(&at.path()).await?;
        let inodes_max = resized_inodes_max(&self.0.quota(ino).await?.unwrap_or_default(), size);
        self.0.set_quota(SetQuota { ino: ino.0, bytes_max: size, inodes_max }).await
    }

    pub async fn delete(&self, at: &Directory) -> Result<(), FsError> {
        self.discard_copy(at).await?;
        self.0.delete_snapshot(&names::view(&at.name)).await?;
        let removed = async {
            let parent = self.0.directory(DIRECTORIES).await?;
            self.0.remove_tree(parent, Bytes::copy_from_slice(at.name.as_bytes())).await
        };
        match removed.await {
            Err(FsError::Refused(libc::ENOENT)) => Ok(()),
            done => done,
        }
    }
}

fn to_volume_error(failed: FsError) -> VolumeError {
    let text = failed.to_string();
    match failed {
        FsError::Refused(libc::ENOENT) => {
            VolumeError::Missing("the directory does not exist".to_owned())
        }
        FsError::Refused(libc::EDQUOT) => {
            VolumeError::Refused("the directory's usage exceeds the requested size".to_owned())
        }
        FsError::Refused(libc::EROFS) => VolumeError::Refused(
            "the file system is read-only: another one owns the objects in its bucket".to_owned(),
        ),
        FsError::Mds(failed) => error(failed),
        FsError::Bucket(_) | FsError::Block(BlockError::Unavailable { .. }) => {
            VolumeError::Unavailable(text)
        }
        FsError::Block(_)
        | FsError::Refused(_)
        | FsError::Lost { .. }
        | FsError::LostMetadata(_)
        | FsError::NoRoomForPins => VolumeError::Failed(text),
    }
}
