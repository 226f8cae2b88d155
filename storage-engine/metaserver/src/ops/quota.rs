//! Directory quotas. An inode counts towards the quota of the directory it was created in. Quotas
//! nest, and usage counts towards every enclosing quota.
//!
//! The bytes are the sizes of regular files, and the charged extended attributes of all inodes.
//! A file's usage is released when its last link is removed, long before its blocks are deleted.
//! Any growth after that counts until the file is deleted.
//!
//! Each partition tracks usage in its own *share*, which holds part of the remaining headroom
//! (O'Neil's escrow method). A mutation that needs more reads all shares and redistributes the
//! headroom, so limits are exact. Bytes in `grants` take headroom, but are not usage.

use curve_api::feature_level::Feature;
use curve_api::file::lower_limit;
use curve_api::file::mutation::{Kind, Mutation};
use curve_api::proto::{QuotaCeiling, QuotaShare, SetQuota};
use curve_types::Ino;

use crate::ops::transaction::Transaction;
use crate::ops::{grants, orphans};
use crate::record::access::{Abort, Records};
use crate::record::key::{VersionKey, of_partition};
use crate::record::{Ceiling, Inode, Quota, SnapshotState, TYPE};
use crate::{Errno, Key};

/// Maximum nesting depth; a mutation updates every level.
pub const NESTED_MAX: usize = 256;

/// The key of a partition's share.
pub fn key(partition: u16, directory: Ino) -> Key {
    match directory.partition() == partition {
        true => Key::Quota(directory),
        false => Key::QuotaShare(of_partition(partition), directory.0),
    }
}

/// Counters of a share, or a change of them.
#[derive(Clone, Copy, Default, PartialEq)]
struct Usage {
    bytes: i64,
    inodes: i64,
    reserved: i64,
    hole_bytes: i64,
    moved_bytes: i64,
    xattr_bytes: i64,
}

impl Usage {
    fn of(share: &Quota) -> Self {
        let Quota { bytes, inodes, reserved, hole_bytes, moved_bytes, xattr_bytes, .. } = *share;
        Self { bytes, inodes, reserved, hole_bytes, moved_bytes, xattr_bytes }
    }

    fn minus(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.wrapping_sub(other.bytes),
            inodes: self.inodes.wrapping_sub(other.inodes),
            reserved: self.reserved.wrapping_sub(other.reserved),
            hole_bytes: self.hole_bytes.wrapping_sub(other.hole_bytes),
            moved_bytes: self.moved_bytes.wrapping_sub(other.moved_bytes),
            xattr_bytes: self.xattr_bytes.wrapping_sub(other.xattr_bytes),
        }
    }
}

/// What an inode is charged for.
fn usage(t: &Transaction<'_>, ino: Ino, inode: &Inode) -> Result<Usage, Abort> {
    let (is_file, none) = (inode.mode & TYPE == libc::S_IFREG, Usage::default());
    let holes = if inode.born_ns == 0 { 0 } else { inode.size.saturating_sub(inode.data_len) };
    let [bytes, hole_bytes, moved_bytes, xattr_bytes] =
        [inode.size, holes, inode.moved_len, inode.xattr_len].map(|len| len as i64);
    let bytes = bytes.wrapping_add(xattr_bytes);
    Ok(match inode.links {
        0 if is_file => Usage { bytes: orphans::growth(t, ino, inode.size)? as i64, ..none },
        0 => none,
        _ if is_file => Usage { bytes, inodes: 1, hole_bytes, moved_bytes, xattr_bytes, ..none },
        _ => Usage { bytes: xattr_bytes, inodes: 1, xattr_bytes, ..none },
    })
}

/// Charges the xattrs that a mutation sets, and decides whether an inode quota allows a delegation.
/// The leader logs both, so that every replica applies the same, and old entries replay unchanged.
pub fn mark_for_level(mutation: &mut Mutation, feature_level: u32) {
    mutation.allows_inode_quota = matches!(mutation.kind, Kind::Delegate(_))
        && Feature::ClaimInodeLimits.is_enabled_at(feature_level);
    match &mut mutation.kind {
        Kind::SetXattr(request) => request.is_charged = true,
        Kind::Batch(members) => {
            members.iter_mut().for_each(|member| mark_for_level(member, feature_level));
        }
        _ => {}
    }
}

/// The directory whose quota an inode is charged to; 0 if none. A quota directory itself is charged
/// to the enclosing quota.
pub fn charged_to(t: &Transaction<'_>, ino: Ino, inode: &Inode) -> Result<u64, Abort> {
    match inode.quota == ino.0 {
        true => Ok(t.get::<Quota>(Key::Quota(ino))?.map_or(0, |quota| quota.outer)),
        false => Ok(inode.quota),
    }
}

/// Charges the difference between two versions of an inode.
pub fn count(
    t: &mut Transaction<'_>,
    ino: Ino,
    before: Option<&Inode>,
    after: &Inode,
) -> Result<(), Abort> {
    let new = usage(t, ino, after)?;
    let old = before.map_or(Ok(Usage::default()), |before| usage(t, ino, before))?;
    add(t, charged_to(t, ino, after)?, new.minus(old))
}

/// Releases the usage of an orphan that is being deleted.
pub fn forget(t: &mut Transaction<'_>, ino: Ino) -> Result<(), Abort> {
    let inode = t.inode(ino)?;
    add(t, inode.quota, Usage::default().minus(usage(t, ino, &inode)?))
}

/// All shares of a quota, starting with the one in the directory's partition.
struct Shares(Vec<(Key, Quota)>);

impl Shares {
    fn of(t: &Transaction<'_>, directory: Ino) -> Result<Option<Self>, Abort> {
        let Some(mut first) = t.get::<Quota>(Key::Quota(directory))? else { return Ok(None) };
        let is_known = directory.partition() == t.partition()
            || first.partitions.contains(&t.partition().into());
        // A recovery of the directory's partition may have lost this partition's registration.
        if !is_known && t.get::<Quota>(key(t.partition(), directory))?.is_some() {
            first.partitions.push(t.partition().into());
        }
        let others = first.partitions.iter().map(|partition| key(*partition as u16, directory));
        let others: Vec<Key> = others.collect();
        t.require(others.iter().copied())?;
        let mut all = vec![(Key::Quota(directory), first)];
        for key in others {
            all.push((key, t.get(key)?.unwrap_or_default()));
        }
        Ok(Some(Self(all)))
    }

    /// Total bytes and inodes. The sums wrap, so they are correct again once huge sparse files are
    /// gone.
    fn used(&self) -> (i64, i64) {
        self.0.iter().fold((0, 0), |(bytes, inodes): (i64, i64), (_, share)| {
            (bytes.wrapping_add(share.bytes), inodes.wrapping_add(share.inodes))
        })
    }

    fn reserved(&self) -> i64 {
        self.0.iter().fold(0, |sum, (_, share)| sum.wrapping_add(share.reserved))
    }

    /// Redistributes the headroom under these limits: half evenly, the rest to this partition.
    /// Returns the total headroom in bytes and inodes, negative if a limit is exceeded.
    fn redistribute(self, t: &mut Transaction<'_>, bytes_max: u64, inodes_max: u64) -> (i64, i64) {
        let left = |max: u64, used: i64| match max {
            0 => 0,
            _ => i64::try_from(max).unwrap_or(i64::MAX) - used.max(0),
        };
        let (used, count, outer) = (self.used(), self.0.len() as i64, self.0[0].1.outer);
        let (bytes, inodes) =
            (left(bytes_max, used.0.saturating_add(self.reserved())), left(inodes_max, used.1));
        let mut handed_out = 0;
        for (key, share) in self.0 {
            let is_local = key.ino().partition() == t.partition();
            let [bytes_room, inodes_room] = [bytes, inodes].map(|room| {
                let each = room.max(0) / (2 * count);
                if is_local { room - each * (count - 1) } else { each }
            });
            handed_out += i128::from(bytes_room);
            t.put(
                key,
                Some(&Quota { outer, bytes_max, inodes_max, bytes_room, inodes_room, ..share }),
            );
        }
        debug_assert!(
            handed_out <= i128::from(bytes.max(0)),
            "shares have {handed_out} of {bytes} bytes"
        );
        (bytes, inodes)
    }
}

/// This partition's share, created without headroom on first use. `None` if the quota is gone.
fn own_share(t: &mut Transaction<'_>, directory: Ino) -> Result<Option<Quota>, Abort> {
    if let Some(share) = t.get(key(t.partition(), directory))? {
        return Ok(Some(share));
    }
    let Some(mut first) = t.get::<Quota>(Key::Quota(directory))? else { return Ok(None) };
    // Already registered if a recovery lost an earlier share.
    first.partitions.retain(|partition| *partition != u32::from(t.partition()));
    first.partitions.push(t.partition().into());
    t.put(Key::Quota(directory), Some(&first));
    let Quota { outer, bytes_max, inodes_max, .. } = first;
    Ok(Some(Quota { outer, bytes_max, inodes_max, ..Quota::default() }))
}

/// Changes the bytes that are set aside for buffered writes.
pub fn reserve(t: &mut Transaction<'_>, directory: u64, bytes: i64) -> Result<(), Abort> {
    add(t, directory, Usage { reserved: bytes, ..Usage::default() })
}

/// The bytes that this partition can charge to a quota without consulting the others.
pub fn local_room(t: &Transaction<'_>, mut directory: u64) -> Result<u64, Abort> {
    let mut room = i64::MAX;
    for _ in 0..NESTED_MAX {
        let Some(share) = t.get::<Quota>(key(t.partition(), Ino(directory)))? else { break };
        room = if share.bytes_max == 0 { room } else { room.min(share.bytes_room) };
        directory = share.outer;
    }
    Ok(room.max(0) as u64)
}

fn add(t: &mut Transaction<'_>, directory: u64, change: Usage) -> Result<(), Abort> {
    let Usage { bytes, inodes, reserved, hole_bytes, moved_bytes, xattr_bytes } = change;
    let mut next = Ino(if change == Usage::default() { 0 } else { directory });
    for _ in 0..NESTED_MAX {
        // A missing quota belongs to a removed tree, whose usage has already been released.
        let share = if next.0 == 0 { None } else { own_share(t, next)? };
        let Some(mut share) = share else { return Ok(()) };
        share.bytes = share.bytes.wrapping_add(bytes);
        share.inodes = share.inodes.wrapping_add(inodes);
        share.reserved = share.reserved.wrapping_add(reserved);
        share.hole_bytes = share.hole_bytes.wrapping_add(hole_bytes);
        share.moved_bytes = share.moved_bytes.wrapping_add(moved_bytes);
        share.xattr_bytes = share.xattr_bytes.wrapping_add(xattr_bytes);
        let bytes = bytes.saturating_add(reserved);
        share.bytes_room = share.bytes_room.saturating_sub(bytes);
        share.inodes_room = share.inodes_room.saturating_sub(inodes);
        // Only the sum of all shares is meaningful. The bytes wrap around for huge sparse files.
        let is_sole_share = next.partition() == t.partition() && share.partitions.is_empty();
        debug_assert!(
            !is_sole_share || (share.inodes >= 0 && share.reserved >= 0),
            "quota {next} releases more than it has counted: {share:?}"
        );
        t.put(key(t.partition(), next), Some(&share));
        let Quota { outer, bytes_max, inodes_max, bytes_room, inodes_room, .. } = share;
        let inode_slack = t.inode_slack;
        let is_over = |(bytes_room, inodes_room): (i64, i64)| {
            (bytes > 0 && bytes_max != 0 && (bytes_room < 0 || bytes as u64 > bytes_max))
                || (inodes > 0 && inodes_max != 0 && inodes_room < -inode_slack)
        };
        if is_over((bytes_room, inodes_room)) {
            if t.ignores_quotas {
                t.exceeds_quota = true;
            } else if let Some(shares) = Shares::of(t, next)? {
                // A session that asks for more has used up its own grant.
                let own = if reserved > 0 { grants::own(t, directory)? as i64 } else { 0 };
                let returnable = shares.reserved().saturating_sub(own);
                let room = shares.redistribute(t, bytes_max, inodes_max);
                if is_over((room.0.saturating_add(returnable), room.1)) {
                    return Err(Errno::EDQUOT.into());
                } else if is_over(room) {
                    return Err(Abort::Reserved);
                }
            }
        }
        next = Ino(outer);
    }
    Err(Errno::ELOOP.into())
}

/// Whether this partition has a share of every enclosing quota, each of which is unlimited or has
/// `room` for that many inodes.
pub fn has_inodes(
    t: &Transaction<'_>,
    mut directory: u64,
    room: Option<i64>,
) -> Result<bool, Abort> {
    let fits = |it: &Quota| it.inodes_max == 0 || room.is_some_and(|room| it.inodes_room >= room);
    for _ in 0..NESTED_MAX {
        if directory == 0 {
            return Ok(true);
        }
        match t.get(key(t.partition(), Ino(directory)))? {
            Some(share) if fits(&share) => directory = share.outer,
            _ => break,
        }
    }
    Ok(false)
}

pub fn set(t: &mut Transaction<'_>, now: i64, request: &SetQuota) -> Result<(), Abort> {
    let SetQuota { ino, bytes_max, inodes_max } = *request;
    let ino = Ino(ino);
    let mut inode = t.directory(ino)?;
    let shares = match Shares::of(t, ino)? {
        _ if inode.links == 0 => return Err(Errno::ENOENT.into()),
        Some(shares) => shares,
        None if inode.size > 0 => return Err(Errno::ENOTEMPTY.into()),
        None => Shares(vec![(Key::Quota(ino), Quota { outer: inode.quota, ..Quota::default() })]),
    };
    let (reserved, ceiling) = (shares.reserved(), shares.0[0].1.ceiling);
    let (bytes_room, inodes_room) = shares.redistribute(t, bytes_max, inodes_max);
    if bytes_room.saturating_add(reserved) < 0 || inodes_room < 0 {
        return Err(Errno::EDQUOT.into());
    } else if bytes_room < 0 {
        return Err(Abort::Reserved);
    }
    if let Some(ceiling) = ceiling {
        apply_ceiling(
            t,
            Ceiling { own_bytes_max: bytes_max, own_inodes_max: inodes_max, ..ceiling },
        )?;
    }
    (inode.quota, inode.changed_ns) = (ino.0, now);
    t.put_inode(ino, &inode)
}

/// Sets the tenant's limits on the whole file system. They may be below its usage.
pub fn set_ceiling(t: &mut Transaction<'_>, ceiling: QuotaCeiling) -> Result<(), Abort> {
    let (own_bytes_max, own_inodes_max) =
        own_limits(&t.get(Key::Quota(Ino::ROOT))?.ok_or(Errno::ESTALE)?);
    let QuotaCeiling { bytes_max, inodes_max } = ceiling;
    apply_ceiling(t, Ceiling { bytes_max, inodes_max, own_bytes_max, own_inodes_max })
}

fn apply_ceiling(t: &mut Transaction<'_>, ceiling: Ceiling) -> Result<(), Abort> {
    let mut shares = Shares::of(t, Ino::ROOT)?.ok_or(Errno::ESTALE)?;
    shares.0[0].1.ceiling = Some(ceiling);
    shares.redistribute(
        t,
        lower_limit(ceiling.bytes_max, ceiling.own_bytes_max),
        lower_limit(ceiling.inodes_max, ceiling.own_inodes_max),
    );
    Ok(())
}

/// Bytes and inodes, without a ceiling.
fn own_limits(share: &Quota) -> (u64, u64) {
    share
        .ceiling
        .map_or((share.bytes_max, share.inodes_max), |it| (it.own_bytes_max, it.own_inodes_max))
}

/// A share's own limits and its enclosing quota, without any usage.
pub fn limits(share: &Quota) -> Quota {
    let (bytes_max, inodes_max) = own_limits(share);
    Quota { outer: share.outer, bytes_max, inodes_max, ..Quota::default() }
}

/// Deletes the quota of a removed directory and releases its usage from the enclosing quotas.
pub fn remove(t: &mut Transaction<'_>, ino: Ino) -> Result<(), Abort> {
    let Some(shares) = Shares::of(t, ino)? else { return Ok(()) };
    let change =
        shares.0.iter().fold(Usage::default(), |sum, (_, share)| sum.minus(Usage::of(share)));
    shares.0.iter().for_each(|(key, _)| t.put::<Quota>(*key, None));
    add(t, shares.0[0].1.outer, change)
}

/// The quota directory that applies to a file, or to a directory's contents; 0 if none.
pub fn quota_of(records: &dyn Records, ino: Ino) -> Result<u64, Abort> {
    Ok(Transaction::new(records).inode(ino)?.quota)
}

/// The last limits of a removed directory of this partition, which snapshots keep.
pub fn removed(records: &dyn Records, directory: Ino) -> Result<Option<QuotaShare>, Abort> {
    let key = VersionKey::removed_quota(directory).stored_in(records.partition());
    let share = |Quota { outer, bytes_max, inodes_max, .. }| QuotaShare {
        outer,
        bytes_max,
        inodes_max,
        ..QuotaShare::default()
    };
    Ok(Transaction::new(records).get(key)?.map(share))
}

/// The file data in this partition that only snapshots refer to.
pub fn snapshot_bytes(records: &dyn Records) -> Result<u64, Abort> {
    let key = Key::SnapshotState(of_partition(records.partition()));
    Ok(Transaction::new(records).get::<SnapshotState>(key)?.unwrap_or_default().bytes)
}

/// This partition's share of a directory's quota.
pub fn quota_share(records: &dyn Records, directory: Ino) -> Result<Option<QuotaShare>, Abort> {
    let share = Transaction::new(records).get(key(records.partition(), directory))?;
    let snapshot_bytes = if directory == Ino::ROOT { snapshot_bytes(records)? } else { 0 };
    Ok(share.map(|share| {
        let (bytes_max, inodes_max) = own_limits(&share);
        let Quota {
            outer,
            bytes,
            inodes,
            partitions,
            hole_bytes,
            moved_bytes,
            xattr_bytes,
            ceiling,
            ..
        } = share;
        let ceiling =
            ceiling.map(|it| QuotaCeiling { bytes_max: it.bytes_max, inodes_max: it.inodes_max });
        QuotaShare {
            outer,
            bytes_max,
            inodes_max,
            bytes,
            inodes,
            partitions,
            hole_bytes,
            moved_bytes,
            xattr_bytes,
            ceiling,
            snapshot_bytes,
        }
    }))
}
