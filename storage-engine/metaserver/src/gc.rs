//! Background scans. Removes the records of deleted file systems, and finds partitions that need
//! garbage collection, compaction or intent resolution. That work involves chunkservers, so it is
//! handed to a file system client.

use std::io;
use std::time::Duration;

use curve_raft::{RaftHost, in_thread};
use curve_types::VolumeId;
use curve_wire::file::{ABANDONED_AFTER_S, now_ns};
use curve_wire::proto::UnnamedFile;
use curve_wire::with_causes;
use tokio::sync::mpsc;

use crate::service::{GRACE_S, Replicas, seconds_ago};
use crate::table::Table;
use crate::transaction::Abort;
use crate::{fragmented, garbage, orphans, unfinished};

const PERIOD: Duration = Duration::from_secs(30);
/// Pause after each batch of removed records, to leave disk bandwidth for requests.
const PAUSE: Duration = Duration::from_millis(10);

/// Periodically sends each partition that this device leads and that has work due to `gc_queue`.
pub async fn scan(host: &RaftHost, replicas: &Replicas, gc_queue: &mpsc::Sender<(VolumeId, u16)>) {
    while !gc_queue.is_closed() {
        tokio::time::sleep(PERIOD).await;
        for led in host.reports().into_iter().filter(|report| report.is_leader) {
            let Some(replica) = replicas.get(led.id) else { continue };
            if let Some(group) = host.group(led.id)
                && let Err(error) = replica.observe_term(&group, false)
            {
                tracing::warn!(copyset = %led.id, %error, "failed to read metadata records");
            }
            let found = in_thread(move || partitions(&replica.table())).await;
            match found {
                Ok(found) => {
                    for partition in found {
                        // The outer loop ends once the receiver is gone.
                        let _ = gc_queue.send(partition).await;
                    }
                }
                Err(error) => {
                    let error = with_causes(&error);
                    tracing::warn!(copyset = %led.id, %error, "garbage collection scan failed");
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

fn partitions(table: &Table) -> Result<Vec<(VolumeId, u16)>, Abort> {
    let (now, mut found) = (now_ns(), Vec::new());
    let unused_since = seconds_ago(GRACE_S);
    for (file_system, number) in table.partitions().map_err(Abort::Read)? {
        let partition = table.partition(file_system, number);
        let due_or_failed =
            |file: &Result<UnnamedFile, Abort>| !file.as_ref().is_ok_and(|f| !f.is_due);
        let is_due = !garbage(&partition, number, 0, unused_since, 1)?.is_empty()
            || !unfinished(&partition, seconds_ago(ABANDONED_AFTER_S))?.is_empty()
            || !fragmented(&partition, now, 1)?.is_empty()
            || orphans(&partition, number, 0, now).find(due_or_failed).transpose()?.is_some();
        found.extend(is_due.then_some((file_system, number)));
    }
    Ok(found)
}
