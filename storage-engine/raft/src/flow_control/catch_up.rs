//! Makes lagging members catch up at any write rate. The leader keeps the log that they need, within
//! the store's budget, and slows the group's writers if that is not enough.
//!
//! `member` decides for one member, and `pacer` delays proposals. This module holds their state for one
//! group, and `host::catch_up` divides the budget among the groups.

mod member;
mod pacer;

use std::collections::BTreeMap;
use std::sync::Arc;

use curve_types::DeviceId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::member::CatchUp;
pub(crate) use self::member::{Demand, Observation};
pub(crate) use self::pacer::Limit;
use self::pacer::Pacer;

/// The catch-up state of one group. It matters only on the leader.
pub(crate) struct CatchUps {
    members: Mutex<BTreeMap<DeviceId, CatchUp>>,
    pub pacer: Mutex<Pacer>,
    /// Wakes the host's task that calls `throttle_writers`.
    changed: Arc<Notify>,
}

/// A snapshot transfer in progress. It has failed unless `complete` is called.
pub(crate) struct Transferring<'a> {
    catch_ups: &'a CatchUps,
    target: DeviceId,
    is_complete: bool,
}

impl CatchUps {
    pub fn new(changed: Arc<Notify>) -> Arc<Self> {
        Arc::new(Self { members: Mutex::default(), pacer: Mutex::default(), changed })
    }

    /// Advances the state of each member in `seen`, forgets the others, and returns what they need.
    pub fn step(&self, seen: BTreeMap<DeviceId, Observation>) -> Vec<Demand> {
        let mut members = self.members.lock();
        members.retain(|id, _| seen.contains_key(id));
        let now = Instant::now();
        seen.into_iter().map(|(id, seen)| members.entry(id).or_default().step(now, seen)).collect()
    }

    /// Notes that `target` has accepted a snapshot at `index`.
    pub fn begin_transfer(&self, target: DeviceId, index: u64) -> Transferring<'_> {
        self.members.lock().entry(target).or_default().on_transfer_begin(Instant::now(), index);
        self.changed.notify_one();
        Transferring { catch_ups: self, target, is_complete: false }
    }
}

impl Transferring<'_> {
    pub fn complete(mut self) {
        self.is_complete = true;
    }
}

impl Drop for Transferring<'_> {
    fn drop(&mut self) {
        if let Some(member) = self.catch_ups.members.lock().get_mut(&self.target) {
            member.on_transfer_end(Instant::now(), self.is_complete);
        }
        self.catch_ups.changed.notify_one();
    }
}
