//! Scrubs replicas as ordered by the MDS. The leader proposes `Digest`, each replica pins its records
//! at that log index, and the scrubber reads and hashes them, one replica at a time. Reading
//! verifies the checksums of the LSM tree's files. A table that fails is rebuilt by `repair`, and
//! the MDS then orders another digest.

use std::collections::BTreeMap;
use std::time::Duration;

use curve_api::proto::{ScrubOrder, ScrubReport};
use curve_diskserver::leader;
use curve_raft::{RaftHost, in_thread};
use curve_types::CopysetId;
use curve_wire::chunk::{Command, DigestKind};
use parking_lot::Mutex;

use crate::replica::Replicas;
use crate::replica::digest::{DigestSlot, step};
use crate::space::Space;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A proposal that has not committed by then is retried.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Executes the scrub orders of one device.
pub struct Scrubber {
    host: RaftHost,
    replicas: Replicas,
    orders: Mutex<BTreeMap<CopysetId, ScrubOrder>>,
}

impl Scrubber {
    pub fn new(host: RaftHost, replicas: Replicas) -> Self {
        Self { host, replicas, orders: Mutex::default() }
    }

    /// Replaces the current orders.
    pub fn order(&self, orders: Vec<ScrubOrder>) {
        *self.orders.lock() = orders.into_iter().map(|it| (CopysetId(it.copyset), it)).collect();
    }

    pub fn reports(&self) -> BTreeMap<CopysetId, ScrubReport> {
        let report = |(id, order): (CopysetId, ScrubOrder)| {
            let latest = self.replicas.get(id)?.digest.lock().report;
            let waiting = ScrubReport { number: order.number, ..Default::default() };
            Some((id, if latest.number == order.number { latest } else { waiting }))
        };
        let orders = self.orders.lock().clone();
        orders.into_iter().filter_map(report).collect()
    }

    /// Scrubs until dropped. `space` is the disk of the records.
    pub async fn run(&self, space: &Space) {
        loop {
            let mut pause = None;
            // Sorted, so that a simulation replays.
            for (id, replica) in BTreeMap::from_iter(self.replicas.all()) {
                let order = self.orders.lock().get(&id).copied();
                if let Some(order) = order.filter(|order| order.digest) {
                    self.propose(id, order.number, &replica.digest).await;
                }
                pause = pause.max(step(id, &replica.digest, order, space.fill()).await);
                let obsolete = replica.digest.lock().take_obsolete();
                if !obsolete.is_empty() {
                    in_thread(move || drop(obsolete)).await;
                }
            }
            tokio::time::sleep(pause.unwrap_or(POLL_INTERVAL)).await;
        }
    }

    async fn propose(&self, copyset: CopysetId, scrub: u64, slot: &Mutex<DigestSlot>) {
        let Some(group) = self.host.group(copyset).filter(|group| group.is_leader()) else {
            return;
        };
        if slot.lock().is_recent(scrub) {
            return;
        }
        let (header, payload) = Command::Digest { scrub, kind: DigestKind::Flat }.encode();
        let proposal = leader::propose(&group, header, payload.into());
        if !matches!(tokio::time::timeout(PROPOSE_TIMEOUT, proposal).await, Ok(Ok(_))) {
            tracing::info!(%copyset, scrub, "failed to propose a scrub digest");
        }
    }
}
