//! Directory quotas and free space. Each partition counts its share of a quota's usage; the total
//! is the sum of the shares.

use curve_types::Ino;
use curve_wire::file::lower_limit;
use curve_wire::proto::{self, FileQuota, QuotaShare, query};
use futures::future::try_join_all;

use super::session::MetadataSession;
use crate::error::FsError;
use crate::request::Request;

/// Total and free space, as `statfs` reports them. Inodes are counted only under an inode quota.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Space {
    pub bytes: u64,
    pub free_bytes: u64,
    pub inodes: u64,
    pub free_inodes: u64,
}

/// Computes `(total, available)` from `(limit, used)` pairs, innermost quota first; a limit of 0
/// means none. `free` is the shared free space, which caps the result. `None` if there is no limit.
fn capacity_within(free: u64, limits: impl Iterator<Item = (u64, u64)>) -> Option<(u64, u64)> {
    let limits: Vec<_> = limits.filter(|(max, _)| *max > 0).collect();
    let left = limits.iter().map(|(max, used)| max.saturating_sub(*used)).fold(free, u64::min);
    limits.first().map(|(_, used)| (used.saturating_add(left), left))
}

/// The limits and usage of a directory, if it has a quota.
pub async fn get(
    session: &MetadataSession,
    request: Request,
    directory: Ino,
) -> Result<Option<FileQuota>, FsError> {
    match share(session, request, directory.partition(), directory).await? {
        Some(first) => sum_shares(session, request, directory, first).await.map(Some),
        None => Ok(None),
    }
}

/// The space at an inode, limited by its enclosing quotas and by the file system's capacity.
pub async fn space(
    session: &MetadataSession,
    request: Request,
    ino: Ino,
) -> Result<Space, FsError> {
    let quotas = enclosing(session, request, ino).await?;
    let proto::FileSystem { capacity, used, .. } = session.fetch_info().await?;
    let free = capacity.saturating_sub(used);
    let bytes = capacity_within(free, quotas.iter().map(|quota| (quota.bytes_max, quota.bytes)));
    let inodes =
        capacity_within(u64::MAX, quotas.iter().map(|quota| (quota.inodes_max, quota.inodes)));
    let (bytes, free_bytes) = bytes.unwrap_or((capacity, free));
    let (inodes, free_inodes) = inodes.unwrap_or_default();
    Ok(Space { bytes, free_bytes, inodes, free_inodes })
}

/// The quotas that limit an inode, innermost first. Skips those without limits, because a sum
/// costs a query to each partition.
async fn enclosing(
    session: &MetadataSession,
    request: Request,
    ino: Ino,
) -> Result<Vec<FileQuota>, FsError> {
    let mut next = Ino(session.query(request, ino, query::Kind::Quota(ino.0)).await?.ino);
    let mut quotas = Vec::new();
    while next.0 != 0
        && let Some(mut first) = share(session, request, next.partition(), next).await?
    {
        let ceiling = first.ceiling.unwrap_or_default();
        first.bytes_max = lower_limit(first.bytes_max, ceiling.bytes_max);
        first.inodes_max = lower_limit(first.inodes_max, ceiling.inodes_max);
        let directory = std::mem::replace(&mut next, Ino(first.outer));
        if (first.bytes_max, first.inodes_max) != (0, 0) {
            quotas.push(sum_shares(session, request, directory, first).await?);
        }
    }
    Ok(quotas)
}

async fn share(
    session: &MetadataSession,
    request: Request,
    partition: u16,
    directory: Ino,
) -> Result<Option<QuotaShare>, FsError> {
    let kind = query::Kind::QuotaShare(directory.0);
    Ok(session.query(request, Ino::new(partition, 0), kind).await?.quota_share)
}

/// `first` is the share of the directory's own partition, which lists the other partitions.
async fn sum_shares(
    session: &MetadataSession,
    request: Request,
    directory: Ino,
    first: QuotaShare,
) -> Result<FileQuota, FsError> {
    let others =
        first.partitions.iter().map(|other| share(session, request, *other as u16, directory));
    let others = try_join_all(others).await?;
    let sum = |of: fn(&QuotaShare) -> i64| {
        others.iter().flatten().map(of).fold(of(&first), i64::wrapping_add).max(0) as u64
    };
    Ok(FileQuota {
        ino: directory.0,
        bytes_max: first.bytes_max,
        inodes_max: first.inodes_max,
        ceiling: first.ceiling,
        bytes: sum(|it| it.bytes),
        inodes: sum(|it| it.inodes),
        hole_bytes: sum(|it| it.hole_bytes),
        moved_bytes: sum(|it| it.moved_bytes),
    })
}
