//! Runs garbage collection and compaction inside a metaserver, for the partitions that it leads.

use std::collections::HashSet;

use curve_client::MdsClient;
use curve_types::{Ino, VolumeId};
use curve_wire::file::mutation;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tracing::Instrument;

use super::jobs::run_jobs;
use super::{compaction, gc};
use crate::data_path::DataPath;
use crate::error::FsError;
use crate::metadata::{MetadataClient, MetadataSession};
use crate::request::Request;

/// Everything that a metaserver does as a client, including the jobs of data policies.
///
/// Resolves abandoned intents, collects garbage and compacts files in each `(file system,
/// partition)` received from `due`, unless that is already in progress. Each runs in its own task,
/// so unreachable data in one does not delay the others.
///
/// `node` names this metaserver in its attachments. Returns, aborting all tasks, once `due` closes.
pub async fn run_background_work(
    mds: MdsClient,
    node: String,
    mut due: mpsc::Receiver<(VolumeId, u16)>,
) {
    tokio::spawn(run_jobs(mds.clone(), node.clone()));
    let (mut tasks, mut running) = (JoinSet::new(), HashSet::new());
    loop {
        tokio::select! {
            Some(ended) = tasks.join_next() => {
                running.remove(&ended.expect("garbage collection panicked"));
            }
            received = due.recv() => {
                let Some(key @ (file_system, partition)) = received else { return };
                if running.insert(key) {
                    let (mds, node) = (mds.clone(), node.clone());
                    let task = async move {
                        if let Err(error) = maintain(&mds, &node, file_system, partition).await {
                            tracing::warn!(
                                %error, %file_system, partition,
                                "garbage collection or compaction failed"
                            );
                        }
                        key
                    };
                    let span = tracing::info_span!("gc", %file_system, partition);
                    tasks.spawn(task.instrument(span));
                }
            }
        }
    }
}

async fn maintain(
    mds: &MdsClient,
    node: &str,
    file_system: VolumeId,
    partition: u16,
) -> Result<(), FsError> {
    let client = MetadataClient::attach(mds, file_system, &format!("{node}.{partition}")).await?;
    let (session, blocks) = (client.session(), client.blocks());
    let mut results = Vec::new();
    // Until a restore has loaded all records, refcounts are too low.
    if !session.placement.is_loading() {
        results.push(expire_grants(session, partition).await);
        results.push(gc::collect(session, blocks, partition).await);
    }
    if !session.placement.is_read_only() {
        let data = DataPath::new(session.clone(), blocks.clone());
        results.push(compaction::pack_partition(session, &data, partition).await);
        results.push(compaction::compact_partition(session, &data, partition).await);
    }
    client.detach().await;
    results.into_iter().collect()
}

async fn expire_grants(session: &MetadataSession, partition: u16) -> Result<(), FsError> {
    let target = Ino::new(partition, 0);
    session.mutate(Request::INTERNAL, target, mutation::ExpireGrants).await.map(drop)
}
