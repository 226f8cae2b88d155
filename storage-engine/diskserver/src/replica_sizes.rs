//! Estimates how much of the device's usage belongs to each replica, for the heartbeat.
//!
//! The store counts the blocks of each volume, and a block that snapshots or clones share counts
//! for each of them. That gives a lower and an upper bound per replica. The device's usage decides
//! where between its bounds each replica lies.

use std::collections::BTreeMap;
use std::time::Duration;

use curve_raft::in_thread;
use curve_store::{Group, Store};
use curve_types::{BLOCK_SIZE, ChunkIndex, ChunkKey, CopysetId, VolumeId, chunk_shard};
use parking_lot::Mutex;
use tokio::time::Instant;

/// A count visits every chunk of the device, and placement needs no fresher sizes.
const COUNT_PERIOD: Duration = Duration::from_secs(10);
/// How soon a new, split or dropped replica causes another count, and how often file data is counted.
const POLL_PERIOD: Duration = Duration::from_secs(1);

/// Bounds on the blocks that a replica occupies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Bounds {
    lower: u64,
    upper: u64,
}

#[derive(Default)]
pub(crate) struct ReplicaSizes {
    counted: Mutex<BTreeMap<CopysetId, Bounds>>,
    /// The volumes with file data, once the MDS has named them, and their bytes on this device.
    pub file_volumes: Mutex<Option<Vec<VolumeId>>>,
    pub file_bytes: Mutex<Option<u64>>,
}

impl ReplicaSizes {
    /// Runs until dropped. A count can wait for a lock of the store, so it is no part of the
    /// heartbeat.
    pub async fn refresh(&self, store: &Store) {
        let mut due = Instant::now();
        loop {
            let ids: Vec<CopysetId> = store.groups().iter().map(Group::id).collect();
            let is_current = self.counted.lock().keys().eq(&ids);
            if !is_current || Instant::now() >= due {
                let groups = store.groups();
                let counted = in_thread(move || count(&groups)).await;
                *self.counted.lock() = counted;
                due = Instant::now() + COUNT_PERIOD;
            }
            let (groups, volumes) = (store.groups(), self.file_volumes.lock().clone());
            if let Some(volumes) = volumes {
                let count = move || groups.iter().map(|it| it.blocks_of(&volumes)).sum::<u64>();
                let blocks = in_thread(count).await;
                *self.file_bytes.lock() = Some(blocks * BLOCK_SIZE);
            }
            tokio::time::sleep(POLL_PERIOD).await;
        }
    }

    /// The bytes of each replica that has been counted, on a device with this usage.
    pub fn bytes(&self, used_blocks: u64) -> BTreeMap<CopysetId, u64> {
        let counted = self.counted.lock();
        let lower: u64 = counted.values().map(|bounds| bounds.lower).sum();
        let upper: u64 = counted.values().map(|bounds| bounds.upper).sum();
        // Usage above the upper bounds is logs, arriving replicas or blocks that are being freed.
        let used = used_blocks.min(upper);
        let blocks = |bounds: &Bounds| match used.checked_sub(lower) {
            Some(rest) => bounds.lower + scale(bounds.upper - bounds.lower, rest, upper - lower),
            None => scale(bounds.lower, used, lower),
        };
        counted.iter().map(|(id, bounds)| (*id, blocks(bounds) * BLOCK_SIZE)).collect()
    }
}

/// Omits a group that was removed meanwhile.
fn count(groups: &[Group]) -> BTreeMap<CopysetId, Bounds> {
    let count = |group: &Group| Some((group.id(), Bounds::of(&group.used_blocks().ok()?)));
    groups.iter().filter_map(count).collect()
}

impl Bounds {
    /// Only volumes that start at the same shard can share blocks, and together they occupy at
    /// least as much as the largest of them.
    fn of(blocks_by_volume: &BTreeMap<VolumeId, u64>) -> Self {
        let mut largest = BTreeMap::<_, u64>::new();
        for (volume, blocks) in blocks_by_volume {
            let shard = chunk_shard(ChunkKey { volume: *volume, index: ChunkIndex(0) });
            let largest = largest.entry(shard).or_default();
            *largest = (*largest).max(*blocks);
        }
        Self { lower: largest.values().sum(), upper: blocks_by_volume.values().sum() }
    }
}

/// `value * part / whole`, where `part` is at most `whole`.
fn scale(value: u64, part: u64, whole: u64) -> u64 {
    (u128::from(value) * u128::from(part) / u128::from(whole.max(1))) as u64
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use curve_store::{FormatOptions, SimDisk, StoreOptions, format};
    use curve_types::{ClusterId, DeviceId};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn new_replicas_are_counted_before_the_next_period() {
        let (cluster, device, size) = (ClusterId::random(), DeviceId::random(), 64 << 20);
        let disk = SimDisk::new(size);
        let name = "cs-0".to_owned();
        format(&disk, &FormatOptions { cluster, device, name, size }).expect("format");
        let (store, _) = Store::open(Arc::new(disk), StoreOptions::default()).expect("open");
        let sizes = ReplicaSizes::default();
        let create = async {
            for id in [1, 2].map(CopysetId) {
                store.create_group(id, Box::new(|_| {})).expect("create");
                assert_eq!(sizes.bytes(50).get(&id), None);
                tokio::time::sleep(2 * POLL_PERIOD).await;
                assert_eq!(sizes.bytes(50).get(&id), Some(&0));
            }
        };
        tokio::select! {
            () = sizes.refresh(&store) => unreachable!("it runs until dropped"),
            () = create => {}
        }
    }

    #[test]
    fn snapshots_do_not_shrink_the_share_of_a_replica_without_any() {
        let volume = VolumeId::random();
        let snapshots = (0..14).map(|_| VolumeId::random_colocated_with(volume));
        let shared = Bounds::of(&snapshots.chain([volume]).map(|id| (id, 100)).collect());
        assert_eq!(shared, Bounds { lower: 100, upper: 1500 });
        let plain = Bounds::of(&[(VolumeId::random(), 800)].into());
        let counted = [(CopysetId(1), shared), (CopysetId(2), plain)].into();
        let sizes = ReplicaSizes { counted: Mutex::new(counted), ..ReplicaSizes::default() };
        for (used, expected) in [
            (0, [0, 0]),
            (450, [50, 400]),
            (900, [100, 800]),
            (1000, [200, 800]),
            (9000, [1500, 800]),
        ] {
            let blocks = Vec::from_iter(sizes.bytes(used).values().map(|it| it / BLOCK_SIZE));
            assert_eq!(blocks, expected, "{used} blocks are used");
        }
    }
}
