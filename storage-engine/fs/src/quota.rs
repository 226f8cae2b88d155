//! Quotas, and the room that they leave. Each partition counts a share of one: what there is, is the sum.

use curve_types::Ino;
use curve_wire::proto::{self, FileQuota, QuotaShare, SetQuota, mutation, query};
use futures::future::try_join_all;

use crate::{FileSystem, FsError};

/// What there is room for, and what of it is left. Inodes are counted only where there is a limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Space {
    pub bytes: u64,
    pub free_bytes: u64,
    pub inodes: u64,
    pub free_inodes: u64,
}

/// What there may be, and what is left of it, by limits (0: none) and what there is, the innermost first.
/// What others have taken of the `free` that all share is not there for this one. None without a limit.
fn room(free: u64, limits: impl Iterator<Item = (u64, u64)>) -> Option<(u64, u64)> {
    let limits: Vec<_> = limits.filter(|(max, _)| *max > 0).collect();
    let left = limits.iter().map(|(max, used)| max.saturating_sub(*used)).fold(free, u64::min);
    limits.first().map(|(_, used)| (used.saturating_add(left), left))
}

impl FileSystem {
    pub async fn set_quota(&self, asked: SetQuota) -> Result<(), FsError> {
        self.change(Ino(asked.ino), mutation::Kind::SetQuota(asked)).await.map(|_| ())
    }

    /// What there may be and is in a directory that has a quota.
    pub async fn quota(&self, directory: Ino) -> Result<Option<FileQuota>, FsError> {
        match self.share(directory.partition(), directory).await? {
            Some(first) => self.sum(directory, first).await.map(Some),
            None => Ok(None),
        }
    }

    /// Where an inode is: within its quotas, and within what all share.
    pub async fn space(&self, ino: Ino) -> Result<Space, FsError> {
        let quotas = self.limits(ino).await?;
        let proto::FileSystem { capacity, used, .. } =
            self.shared.mds.get_file_system(self.shared.id).await?;
        let free = capacity.saturating_sub(used);
        let bytes = room(free, quotas.iter().map(|quota| (quota.bytes_max, quota.bytes)));
        let inodes = room(u64::MAX, quotas.iter().map(|quota| (quota.inodes_max, quota.inodes)));
        let (bytes, free_bytes) = bytes.unwrap_or((capacity, free));
        let (inodes, free_inodes) = inodes.unwrap_or_default();
        Ok(Space { bytes, free_bytes, inodes, free_inodes })
    }

    /// The quotas that limit an inode, the innermost first. Others are not worth asking all partitions.
    async fn limits(&self, ino: Ino) -> Result<Vec<FileQuota>, FsError> {
        let mut next = Ino(self.ask(ino, query::Kind::Quota(ino.0)).await?.ino);
        let mut quotas = Vec::new();
        while next.0 != 0
            && let Some(first) = self.share(next.partition(), next).await?
        {
            let directory = std::mem::replace(&mut next, Ino(first.outer));
            if (first.bytes_max, first.inodes_max) != (0, 0) {
                quotas.push(self.sum(directory, first).await?);
            }
        }
        Ok(quotas)
    }

    async fn share(&self, partition: u16, directory: Ino) -> Result<Option<QuotaShare>, FsError> {
        let asked = query::Kind::QuotaShare(directory.0);
        Ok(self.ask(Ino::new(partition, 0), asked).await?.quota_share)
    }

    /// `first` is the share of the directory's own partition, which knows the others.
    async fn sum(&self, directory: Ino, first: QuotaShare) -> Result<FileQuota, FsError> {
        let QuotaShare { bytes_max, inodes_max, mut bytes, mut inodes, partitions, .. } = first;
        let others = partitions.into_iter().map(|other| self.share(other as u16, directory));
        for other in try_join_all(others).await?.into_iter().flatten() {
            (bytes, inodes) = (bytes.wrapping_add(other.bytes), inodes.wrapping_add(other.inodes));
        }
        let (bytes, inodes) = (bytes.max(0) as u64, inodes.max(0) as u64);
        Ok(FileQuota { ino: directory.0, bytes_max, inodes_max, bytes, inodes })
    }
}
