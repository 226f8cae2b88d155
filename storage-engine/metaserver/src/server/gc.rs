//! Background scans. Removes the records of deleted file systems, and finds partitions that need
//! garbage collection, compaction or intent resolution. That work involves chunkservers, so it is
//! handed to a file system client.

use std::io;
use std::time::Duration;

use curve_api::file::{ABANDONED_AFTER_S, ORPHAN_REPORT_PERIOD, now_ns};
use curve_api::proto::OrphanFile;
use curve_raft::{RaftHost, in_thread};
use curve_types::VolumeId;
use curve_wire::with_causes;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::leader::timeouts::Expiring;
use crate::ops::data::blocks;
use crate::ops::grants;
use crate::record::access::Abort;
use crate::replica::{Replica, Replicas};
use crate::service::queries::seconds_ago;
use crate::space::Space;
use crate::table::Table;
use crate::{due_snapshots, fragmented, garbage, orphans, packable, unfinished};

const PERIOD: Duration = Duration::from_secs(10);
/// Pause after each batch of removed records, to leave disk bandwidth for requests.
const PAUSE: Duration = Duration::from_millis(10);

/// Periodically sends each partition that this device leads and that has work due to `gc_queue`.
pub async fn scan(
    host: &RaftHost,
    replicas: &Replicas,
    space: &Space,
    gc_queue: &mpsc::Sender<(VolumeId, u16)>,
) {
    while !gc_queue.is_closed() {
        tokio::time::sleep(PERIOD).await;
        for report in host.reports() {
            let Some(replica) = replicas.get(report.id) else { continue };
            if let Some(group) = host.group(report.id)
                && let Err(error) = replica.observe_term(&group, false)
            {
                tracing::warn!(copyset = %report.id, %error, "failed to read metadata records");
            }
            let inline_bytes_max = space.inline_bytes_max();
            let found = in_thread(move || {
                note_ages(&replica)?;
                match report.is_leader {
                    true => partitions(&replica, inline_bytes_max),
                    false => Ok(Vec::new()),
                }
            });
            match found.await {
                Ok(found) => {
                    for partition in found {
                        // The outer loop ends once the receiver is gone.
                        let _ = gc_queue.send(partition).await;
                    }
                }
                Err(error) => {
                    let error = with_causes(&error);
                    tracing::warn!(copyset = %report.id, %error, "garbage collection scan failed");
                }
            }
        }
    }
}

/// Removes the records of deleted file systems from this device.
pub async fn purge_deleted(host: &RaftHost, replicas: &Replicas) {
    loop {
        tokio::time::sleep(PERIOD).await;
        for report in host.reports() {
            let Some(replica) = replicas.get(report.id) else { continue };
            if let Err(error) = remove_deleted(replica.table()).await {
                tracing::warn!(copyset = %report.id, %error, "failed to purge deleted file system");
            }
        }
    }
}

async fn remove_deleted(table: Table) -> io::Result<()> {
    for purge in in_thread(move || table.pending_purges()).await? {
        let mut next = Some(purge);
        while let Some(purge) = next {
            next = in_thread(move || purge.remove_batch()).await?;
            tokio::time::sleep(PAUSE).await;
        }
    }
    Ok(())
}

fn note_ages(replica: &Replica) -> Result<(), Abort> {
    let table = replica.table();
    let mut found = Vec::new();
    for (file_system, number) in table.partitions().map_err(Abort::Read)? {
        let partition = table.partition(file_system, number);
        let reservations = blocks::stamps(&partition)?;
        found.push(((file_system, number, Expiring::Reservation), reservations));
        found.push(((file_system, number, Expiring::Grant), grants::stamps(&partition)?));
    }
    replica.record_ages.lock().on_scan(Instant::now(), found);
    Ok(())
}

fn partitions(replica: &Replica, inline_bytes_max: u64) -> Result<Vec<(VolumeId, u16)>, Abort> {
    let table = replica.table();
    let now = now_ns();
    let mut found = Vec::new();
    // An orphan with a newer keep-alive is open.
    let kept_since = seconds_ago(ORPHAN_REPORT_PERIOD.as_secs() as u32 + 1);
    for (file_system, number) in table.partitions().map_err(Abort::Read)? {
        let partition = table.partition(file_system, number);
        let due_or_failed = |file: &Result<OrphanFile, Abort>| {
            !file.as_ref().is_ok_and(|file| file.kept_ns > kept_since)
        };
        let has_expired =
            |kind: Expiring| replica.record_ages.lock().has_expired((file_system, number, kind));
        let is_due = has_expired(Expiring::Grant)
            || has_expired(Expiring::Reservation)
            || !garbage(&partition, number, 0, i64::MAX, 1)?.is_empty()
            || !packable(&partition, now, inline_bytes_max)?.is_empty()
            || !due_snapshots(&partition, now)?.is_empty()
            || !unfinished(&partition, seconds_ago(ABANDONED_AFTER_S))?.is_empty()
            || !fragmented(&partition, now, 1)?.is_empty()
            || orphans(&partition, number, 0, now).find(due_or_failed).transpose()?.is_some();
        found.extend(is_due.then_some((file_system, number)));
    }
    Ok(found)
}
