//! Decides which invalidations a reply waits for, so that a stalled mount delays only the requests
//! that depend on what it caches.
//!
//! Two mutations *conflict* if one writes an item that the other reads or writes. A mutation is
//! *settled* once each of its invalidations is acknowledged or its lease has expired, and all
//! earlier mutations that it conflicts with are settled. A mutation's reply waits until it is
//! settled, and a query's reply until the last writers of the items that it read are settled.
//!
//! This is linearizable, with each mutation taking effect at the moment when it settles:
//!
//! 1. That moment is between its request and its reply.
//! 2. Conflicting mutations settle in log order, and all others commute, so the results are those
//!    of the log. A write must wait for earlier readers too: if a copy's source could be overwritten
//!    before the copy has settled, a mount could see the copy arrive later, with the old data.
//! 3. No cache serves an old value afterwards. The mutating mount bypasses its own cache meanwhile.
//! 4. No reply shows a new value earlier. Each written item carries all of its writer's blockers, so
//!    one half of a rename is hidden for as long as a mount can still see the other half undone.
//! 5. A query's answer about an inode takes effect once its last writer has settled, and before the
//!    next one does, which conflicts with it. The attributes that come with a lookup or a listing
//!    answer separate calls, as they must for inodes of other partitions.
//!
//! Across partitions, the reply that locks a record waits like any other. The coordinator's commit
//! writes its intent, so no client obtains the remote writes before the commit has settled.
//!
//! Scans wait for all invalidations, and all replies wait for leases that this leader does not
//! track. Quota usage is outside of the guarantee: it can include a mutation that has not settled.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use curve_types::{SessionId, VolumeId};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::footprint::{Footprint, Item};

/// How often settled items are removed. Acknowledgements normally take milliseconds.
const SWEEP_PERIOD: Duration = Duration::from_millis(100);

/// A mount that may still serve an old value from its cache.
#[derive(Clone)]
pub struct Blocker {
    /// The mount's session and lease number.
    pub lease: (SessionId, u64),
    /// The invalidation that it must acknowledge.
    pub number: u64,
    /// The end of the lease when the invalidation was queued. The reply to any later renewal
    /// carries the invalidation, so it does not extend the use of the old value.
    pub until: Instant,
    pub acknowledged: watch::Receiver<u64>,
}

impl Blocker {
    fn is_active(&self, now: Instant) -> bool {
        now < self.until && *self.acknowledged.borrow() < self.number
    }

    pub async fn wait(self) {
        let Self { number, until, mut acknowledged, .. } = self;
        let seen = acknowledged.wait_for(|seen| *seen >= number);
        // The leader has dropped the lease, but the mount may not know that.
        let is_dropped = timeout_at(until, seen).await.is_ok_and(|seen| seen.is_err());
        if is_dropped {
            sleep_until(until).await;
        }
    }
}

/// The blockers of one mutation, at most one per lease. Shared among the items that it touched.
type Blockers = Arc<[Blocker]>;

/// The items that unsettled mutations have touched. Usually empty, and an entry is useless one
/// lease after its last update.
#[derive(Default)]
pub struct Dependencies {
    /// Of each item's last writer, which include those of all earlier writers and readers.
    writers: HashMap<(VolumeId, Item), Blockers>,
    /// Of all mutations that have read the item.
    readers: HashMap<(VolumeId, Item), Blockers>,
    swept_at: Option<Instant>,
}

impl Dependencies {
    /// Must be called in log order. `own` are the blockers from the mutation's own invalidations.
    pub fn on_mutation(
        &mut self,
        now: Instant,
        volume: VolumeId,
        footprint: &Footprint,
        own: &[Blocker],
    ) {
        self.sweep(now);
        let Footprint { read, written, .. } = footprint;
        let writers = find(&self.writers, volume, read.iter().chain(written));
        let readers = find(&self.readers, volume, written.iter());
        let blockers = merge(now, writers.chain(readers).chain([own]));
        if blockers.is_empty() {
            return;
        }
        let blockers = Blockers::from(blockers);
        for item in written {
            self.writers.insert((volume, *item), blockers.clone());
        }
        let written: HashSet<_> = written.iter().collect();
        for item in read.iter().filter(|item| !written.contains(item)) {
            self.readers
                .entry((volume, *item))
                .and_modify(|known| *known = merge(now, [&known[..], &blockers[..]]).into())
                .or_insert_with(|| blockers.clone());
        }
    }

    /// What a reply must wait for if it reveals the current state of `items`.
    pub fn blockers_of(&self, now: Instant, volume: VolumeId, items: &[Item]) -> Vec<Blocker> {
        merge(now, find(&self.writers, volume, items.iter()))
    }

    fn sweep(&mut self, now: Instant) {
        if self.swept_at.is_some_and(|swept_at| now < swept_at + SWEEP_PERIOD) {
            return;
        }
        self.swept_at = Some(now);
        for items in [&mut self.writers, &mut self.readers] {
            items.retain(|_, blockers| blockers.iter().any(|blocker| blocker.is_active(now)));
            items.shrink_to(2 * items.len());
        }
    }

    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.writers.is_empty() && self.readers.is_empty()
    }
}

/// The distinct sets of blockers that `items` have in `known`.
fn find<'a>(
    known: &'a HashMap<(VolumeId, Item), Blockers>,
    volume: VolumeId,
    items: impl Iterator<Item = &'a Item>,
) -> impl Iterator<Item = &'a [Blocker]> {
    let mut seen = HashSet::new();
    let found = items.filter_map(move |item| Some(&known.get(&(volume, *item))?[..]));
    found.filter(move |blockers| seen.insert(blockers.as_ptr()))
}

/// The active blockers, one per lease: acknowledgements are cumulative, and leases only grow.
fn merge<'a>(now: Instant, sets: impl IntoIterator<Item = &'a [Blocker]>) -> Vec<Blocker> {
    let mut merged: HashMap<_, Blocker> = HashMap::new();
    for blocker in sets.into_iter().flatten().filter(|blocker| blocker.is_active(now)) {
        let latest = merged.entry(blocker.lease).or_insert_with(|| blocker.clone());
        latest.number = latest.number.max(blocker.number);
        latest.until = latest.until.max(blocker.until);
    }
    merged.into_values().collect()
}
