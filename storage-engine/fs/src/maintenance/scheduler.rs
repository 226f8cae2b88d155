//! Runs garbage collection and compaction inside a metaserver, for the partitions that it leads.

use std::collections::BTreeMap;
use std::time::Duration;

use curve_api::file::mutation;
use curve_client::MdsClient;
use curve_types::{Ino, VolumeId};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::Instrument;

use super::jobs::run_jobs;
use super::problems::{JobHealth, Problems};
use super::{compaction, gc};
use crate::data_path::DataPath;
use crate::error::FsError;
use crate::metadata::{MetadataClient, MetadataSession};
use crate::request::Request;

/// A partition whose work has failed is due again at every scan. One that is not due for this long has
/// another leader, or no work left.
const IDLE_MAX: Duration = Duration::from_secs(25);

struct Partition {
    health: JobHealth,
    /// `None` while its task runs.
    idle_since: Option<Instant>,
}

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
    let problems = Problems::default();
    tokio::spawn(run_jobs(mds.clone(), node.clone(), problems.clone()));
    let (mut tasks, mut partitions) = (JoinSet::new(), BTreeMap::<_, Partition>::new());
    loop {
        partitions.retain(|_, it| it.idle_since.is_none_or(|since| since.elapsed() < IDLE_MAX));
        tokio::select! {
            Some(ended) = tasks.join_next() => {
                let key = ended.expect("garbage collection panicked");
                partitions.entry(key).and_modify(|it| it.idle_since = Some(Instant::now()));
            }
            received = due.recv() => {
                let Some(key @ (file_system, partition)) = received else { return };
                let found = partitions.entry(key).or_insert_with(|| Partition {
                    health: problems.register(file_system),
                    idle_since: Some(Instant::now()),
                });
                if found.idle_since.take().is_some() {
                    let (mds, node, health) = (mds.clone(), node.clone(), found.health.clone());
                    let task = async move {
                        let work = Box::pin(maintain(&mds, &node, file_system, partition));
                        health.attempt("collect garbage or compact files", work).await;
                        key
                    };
                    let span = tracing::info_span!("gc", %file_system, partition);
                    tasks.spawn(task.instrument(span));
                }
            }
            () = sleep(IDLE_MAX), if !partitions.is_empty() => {}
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
