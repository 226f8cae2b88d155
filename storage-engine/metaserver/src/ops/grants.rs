//! Quota reservations. A mount obtains a *grant* before it accepts a write, and the commit of the
//! write turns part of the grant into usage, so it cannot fail for lack of quota.

use curve_api::proto::{Expired, RecordStamp, ReserveQuota};

use crate::ops::transaction::Transaction;
use crate::ops::{quota, replay};
use crate::record::access::{Abort, Records};
use crate::record::key::of_partition;
use crate::record::{Grant, Grants};
use crate::{Errno, Key};

/// Unused grants expire after this long. Longer than an upload is retried.
pub const GRANT_TIMEOUT_NS: i64 = 600_000_000_000;

fn key(t: &Transaction<'_>, session: u64) -> Key {
    Key::Grants(of_partition(t.partition()), session)
}

/// The requesting session's grant of a quota.
pub fn own(t: &Transaction<'_>, quota: u64) -> Result<u64, Abort> {
    let all: Grants = t.get(key(t, t.records().session()))?.unwrap_or_default();
    Ok(all.grants.iter().find(|grant| grant.quota == quota).map_or(0, |grant| grant.bytes))
}

fn set(t: &mut Transaction<'_>, renewed_ns: i64, quota: u64, bytes: u64) -> Result<(), Abort> {
    let (key, before) = (key(t, t.records().session()), own(t, quota)?);
    let change = i64::try_from(bytes).map_err(|_| Errno::EDQUOT)? - before as i64;
    if change == 0 {
        return Ok(());
    }
    let Grants { mut grants } = t.get(key)?.unwrap_or_default();
    grants.retain(|grant| grant.quota != quota);
    grants.extend((bytes > 0).then_some(Grant { quota, bytes, renewed_ns }));
    t.put(key, (!grants.is_empty()).then_some(&Grants { grants }));
    quota::reserve(t, quota, change)
}

/// Returns the bytes added to the grant.
pub fn reserve(t: &mut Transaction<'_>, now: i64, request: ReserveQuota) -> Result<u64, Abort> {
    let ReserveQuota { quota, needed, wanted, released } = request;
    let bytes = own(t, quota)?.saturating_sub(released).saturating_add(needed);
    set(t, now, quota, bytes)?;
    // Most of the room stays for other sessions.
    let extra = wanted.min(quota::local_room(t, quota)? / 4);
    set(t, now, quota, bytes + extra)?;
    debug_assert_eq!(own(t, quota)?, bytes + extra, "the stored grant differs from the reply");
    Ok(needed + extra)
}

pub fn release(t: &mut Transaction<'_>, now: i64, quota: u64, bytes: u64) -> Result<(), Abort> {
    set(t, now, quota, own(t, quota)?.saturating_sub(bytes))
}

/// Lists all grants.
pub fn stamps(records: &dyn Records) -> Result<Vec<RecordStamp>, Abort> {
    let t = Transaction::new(records);
    let mut stamps = Vec::new();
    for found in t.range::<Grants>(key(&t, 0)) {
        let (session, Grants { grants }) = found?;
        stamps.extend(grants.iter().map(|grant| grant.stamp(session)));
    }
    Ok(stamps)
}

impl Grant {
    fn stamp(&self, session: u64) -> RecordStamp {
        RecordStamp { number: session, since_ns: self.renewed_ns }
    }
}

pub fn expire(t: &mut Transaction<'_>, now: i64, expired: Option<&Expired>) -> Result<(), Abort> {
    let has_expired = |stamp: RecordStamp| match expired {
        Some(expired) => expired.records.contains(&stamp),
        None => replay::has_grant_expired(&stamp, now),
    };
    let all = t.range::<Grants>(key(t, 0)).collect::<Result<Vec<_>, _>>()?;
    for (session, Grants { mut grants }) in all {
        let ended =
            Vec::from_iter(grants.extract_if(.., |grant| has_expired(grant.stamp(session))));
        for grant in &ended {
            quota::reserve(t, grant.quota, -(grant.bytes as i64))?;
        }
        if !ended.is_empty() {
            t.put(key(t, session), (!grants.is_empty()).then_some(&Grants { grants }));
        }
    }
    Ok(())
}
