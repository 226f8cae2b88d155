//! Directory quotas and free space. Each partition counts its share of a quota's usage; the total
//! is the sum of the shares.

use std::time::Duration;

use curve_api::file::{lower_limit, mutation, query};
use curve_api::proto::{self, FileQuota, QuotaShare, SetQuota};
use curve_types::Ino;
use futures::future::try_join_all;
use tokio::time::timeout;

use super::session::MetadataSession;
use crate::error::FsError;
use crate::request::Request;

/// Nominal number of free inodes without an inode quota: `df -i` needs a number.
const FREE_INODES: u64 = 1 << 32;
/// Twice the room that a delegation needs.
const CLAIM_INODES_MIN: u64 = 8192;
/// How long `statfs` waits for partitions on which no limit depends. Longer than an election
/// takes, and short enough for monitoring, which calls it during an outage too.
const USAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Total and free space, as `statfs` reports them.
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

/// The limits of a directory that has a quota in a snapshot. Quotas have no versions, so these are
/// the latest ones.
pub async fn limits_in(
    session: &MetadataSession,
    snapshot: u64,
    directory: Ino,
) -> Result<SetQuota, FsError> {
    let files = session.files.at_snapshot(Some(snapshot));
    let share = files.query(directory.partition(), query::QuotaShare(directory)).await??;
    let QuotaShare { bytes_max, inodes_max, .. } = share.unwrap_or_default();
    Ok(SetQuota { ino: directory.0, bytes_max, inodes_max })
}

/// Gives a complete copy the limits of its original. A limit that the copy exceeds becomes its usage.
pub async fn limit_copy(session: &MetadataSession, limits: SetQuota) -> Result<(), FsError> {
    let SetQuota { ino, bytes_max, inodes_max } = limits;
    let used = get(session, Request::INTERNAL, Ino(ino)).await?.unwrap_or_default();
    let fit = |max: u64, used: u64| if max == 0 { 0 } else { max.max(used) };
    let (bytes_max, inodes_max) = (fit(bytes_max, used.bytes), fit(inodes_max, used.inodes));
    let set = mutation::SetQuota(SetQuota { ino, bytes_max, inodes_max });
    session.mutate(Request::INTERNAL, Ino(ino), set).await
}

/// The limit on files that a new claim of this size gets: one for each 4 KiB.
pub fn claim_inodes_max(bytes_max: u64) -> u64 {
    (bytes_max / 4096).max(CLAIM_INODES_MIN)
}

/// The limit on files of a directory that grows to `bytes_max`. Only that of a claim follows.
pub fn resized_inodes_max(old: &FileQuota, bytes_max: u64) -> u64 {
    match old.inodes_max == claim_inodes_max(old.bytes_max) && bytes_max > old.bytes_max {
        true => claim_inodes_max(bytes_max),
        false => old.inodes_max,
    }
}

/// The space at an inode, limited by its enclosing quotas and by the file system's capacity.
pub async fn space(
    session: &MetadataSession,
    request: Request,
    ino: Ino,
) -> Result<Space, FsError> {
    let quotas = enclosing(session, request, ino).await?;
    let info = session.fetch_info().await?;
    let usage = match quotas.first() {
        Some(innermost) => *innermost,
        None => total_usage(session, request).await?,
    };
    Ok(space_of(&info, &quotas, &usage))
}

/// The counters of the root. Leaves out the partitions that do not answer in time, so that an
/// outage of one does not block `statfs` in all others.
async fn total_usage(session: &MetadataSession, request: Request) -> Result<FileQuota, FsError> {
    let first =
        share(session, request, Ino::ROOT.partition(), Ino::ROOT).await?.unwrap_or_default();
    let others = first.partitions.iter().map(|other| async move {
        let other = share(session, request, *other as u16, Ino::ROOT);
        timeout(USAGE_TIMEOUT, other).await.unwrap_or(Ok(None))
    });
    let others = try_join_all(others).await?;
    Ok(total(Ino::ROOT, &first, &others))
}

/// `usage` is that of the innermost of `quotas`, or else of the root. It is shown where no limit
/// applies, and where the MDS knows nothing: for inodes, and for the data in a bucket.
fn space_of(info: &proto::FileSystem, quotas: &[FileQuota], usage: &FileQuota) -> Space {
    let (capacity, free) = if info.data_pool.is_empty() {
        let used = usage.bytes.saturating_sub(usage.hole_bytes).saturating_sub(usage.xattr_bytes);
        let used = used.saturating_add(usage.snapshot_bytes);
        // The capacity is nominal, so the bucket must never look full.
        let capacity = info.capacity.max(used.saturating_mul(2));
        (capacity, capacity - used)
    } else {
        // Block volumes may have provisioned a part of the free space.
        let unused = info.capacity.saturating_sub(info.used);
        let free = unused.min(info.room.unwrap_or(unused));
        ((info.capacity - (unused - free)).saturating_add(usage.moved_bytes), free)
    };
    let bytes = capacity_within(free, quotas.iter().map(|quota| (quota.bytes_max, quota.bytes)));
    let inodes =
        capacity_within(u64::MAX, quotas.iter().map(|quota| (quota.inodes_max, quota.inodes)));
    let (bytes, free_bytes) = bytes.unwrap_or((capacity, free));
    let (inodes, free_inodes) = inodes.unwrap_or((usage.inodes + FREE_INODES, FREE_INODES));
    Space { bytes, free_bytes, inodes, free_inodes }
}

/// The quotas that limit an inode, innermost first. Skips those without limits, because a sum
/// costs a query to each partition.
async fn enclosing(
    session: &MetadataSession,
    request: Request,
    ino: Ino,
) -> Result<Vec<FileQuota>, FsError> {
    let mut next = session.query(request, ino, query::Quota(ino)).await?;
    let mut quotas = Vec::new();
    while let Some(directory) = next
        && let Some(mut first) = share(session, request, directory.partition(), directory).await?
    {
        let ceiling = first.ceiling.unwrap_or_default();
        first.bytes_max = lower_limit(first.bytes_max, ceiling.bytes_max);
        first.inodes_max = lower_limit(first.inodes_max, ceiling.inodes_max);
        next = (first.outer != 0).then_some(Ino(first.outer));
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
    session.query(request, Ino::new(partition, 0), query::QuotaShare(directory)).await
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
    Ok(total(directory, &first, &others))
}

fn total(directory: Ino, first: &QuotaShare, others: &[Option<QuotaShare>]) -> FileQuota {
    let sum = |of: fn(&QuotaShare) -> i64| {
        others.iter().flatten().map(of).fold(of(first), i64::wrapping_add).max(0) as u64
    };
    FileQuota {
        ino: directory.0,
        bytes_max: first.bytes_max,
        inodes_max: first.inodes_max,
        ceiling: first.ceiling,
        bytes: sum(|it| it.bytes),
        inodes: sum(|it| it.inodes),
        hole_bytes: sum(|it| it.hole_bytes),
        moved_bytes: sum(|it| it.moved_bytes),
        xattr_bytes: sum(|it| it.xattr_bytes),
        snapshot_bytes: sum(|it| it.snapshot_bytes as i64),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Used bytes, free bytes and used inodes.
    fn shown(info: &proto::FileSystem, quotas: &[FileQuota], usage: &FileQuota) -> [u64; 3] {
        let Space { bytes, free_bytes, inodes, free_inodes } = space_of(info, quotas, usage);
        [bytes - free_bytes, free_bytes, inodes - free_inodes]
    }

    #[test]
    fn only_the_default_limit_on_files_grows_with_a_claim() {
        assert_eq!([1 << 20, 1 << 30].map(claim_inodes_max), [8192, 262_144]);
        let grown = |inodes_max| {
            let old = FileQuota { bytes_max: 1 << 30, inodes_max, ..FileQuota::default() };
            resized_inodes_max(&old, 2 << 30)
        };
        assert_eq!([0, 1000, 262_144].map(grown), [0, 1000, 524_288]);
    }

    #[test]
    fn df_shows_inodes_and_the_data_in_a_bucket() {
        let bucket = proto::FileSystem { capacity: 1000, ..proto::FileSystem::default() };
        let pool = proto::FileSystem { data_pool: "ssd".into(), used: 300, ..bucket.clone() };
        let (hole_bytes, xattr_bytes) = (40, 10);
        let usage =
            FileQuota { bytes: 150, hole_bytes, xattr_bytes, inodes: 7, ..FileQuota::default() };
        assert_eq!(shown(&bucket, &[], &usage), [100, 900, 7]);
        assert_eq!(shown(&bucket, &[], &FileQuota { bytes: 2050, ..usage }), [2000, 2000, 7]);
        assert_eq!(shown(&pool, &[], &usage), [300, 700, 7]);
        assert_eq!(shown(&pool, &[], &FileQuota { moved_bytes: 60, ..usage }), [360, 700, 7]);
        assert_eq!(shown(&proto::FileSystem { room: Some(20), ..pool }, &[], &usage), [300, 20, 7]);
        let limited = FileQuota { bytes_max: 200, ..usage };
        assert_eq!(shown(&bucket, &[limited], &limited), [150, 50, 7]);
    }
}
