//! The corrupt blocks that no peer could supply. Heartbeats report them, so that the cluster's health
//! names their volumes. They are not stored: the MDS orders a scrub, which finds them again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use curve_api::proto::LostBlock;
use curve_store::Group;
use curve_types::{BLOCK_SIZE, ChunkKey, CopysetId};
use curve_wire::chunk::PeerRead;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::blocking;

/// Per replica, which bounds a heartbeat. A scrub counts all of them.
const BLOCKS_MAX: usize = 64;
const RECHECK_PERIOD: Duration = Duration::from_secs(2);
/// A disk can take seconds to give up on a sector, so the pause is this multiple of a check's time.
const IDLE_FACTOR: u32 = 50;

#[derive(Default)]
pub(crate) struct LostBlocks(Mutex<BTreeMap<CopysetId, BTreeSet<(ChunkKey, u32)>>>);

impl LostBlocks {
    pub fn insert(&self, copyset: CopysetId, PeerRead { key, block }: PeerRead) {
        let mut all = self.0.lock();
        let blocks = all.entry(copyset).or_default();
        if blocks.len() < BLOCKS_MAX {
            blocks.insert((key, block));
        }
    }

    pub fn reports(&self) -> Vec<LostBlock> {
        let report = |copyset: CopysetId, (key, block): (ChunkKey, u32)| LostBlock {
            copyset: copyset.0,
            volume_id: Bytes::copy_from_slice(&key.volume.to_bytes()),
            chunk: key.index.0,
            block,
        };
        let all = self.0.lock();
        all.iter().flat_map(|(id, blocks)| blocks.iter().map(|it| report(*id, *it))).collect()
    }

    /// Forgets the blocks that have been overwritten, deleted or repaired, and those of dropped
    /// replicas. Runs until it is dropped.
    pub async fn recheck(&self, group_of: impl Fn(CopysetId) -> Option<Group>) {
        loop {
            let (began, all) = (Instant::now(), self.0.lock().clone());
            for (copyset, mut gone) in all {
                if let Some(group) = group_of(copyset) {
                    let readable = blocking(&group, move |group| {
                        let len = BLOCK_SIZE as u32;
                        gone.retain(|(key, block)| group.read(*key, block * len, len).is_ok());
                        Ok(gone)
                    });
                    gone = readable.await.unwrap_or_default();
                }
                self.0.lock().entry(copyset).or_default().retain(|it| !gone.contains(it));
            }
            self.0.lock().retain(|_, blocks| !blocks.is_empty());
            sleep(RECHECK_PERIOD.max(began.elapsed() * IDLE_FACTOR)).await;
        }
    }
}
