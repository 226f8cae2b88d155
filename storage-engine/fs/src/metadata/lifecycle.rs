//! Starts a metadata session with its background tasks, and shuts it down.

use std::sync::{Arc, Weak};
use std::time::Duration;

use curve_api::file::mutation;
use curve_api::proto;
use curve_types::Ino;
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::session::{MetadataSession, PriorReplies};
use super::{delegation, lease};
use crate::attachment::Attachment;
use crate::cache::Cache;
use crate::request::Request;
use crate::tasks::Tasks;

/// How often a mount reports its locks and open orphans: several times as often as the metaservers
/// need to hear about them.
pub const KEEPALIVE_PERIOD: Duration = Duration::from_secs(15);
/// Time limit for each best-effort step of a detach.
pub const DETACH_STEP_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the partition list is fetched from the MDS. Shorter than the expiry of file locks: a
/// mount that takes over a lock must know every partition in which its owner may write.
const REFRESH_PERIOD: Duration = Duration::from_secs(20);

/// Creates a session. The first use of a partition starts its lease task and then calls
/// `on_first_use`, which must not use the session.
pub fn open(
    attachment: &Attachment,
    info: &proto::FileSystem,
    prior_replies: PriorReplies,
    tasks: Tasks,
    on_first_use: impl Fn(u16) + Send + Sync + 'static,
) -> Arc<MetadataSession> {
    Arc::new_cyclic(|session: &Weak<MetadataSession>| {
        let (session, spawner) = (session.clone(), tasks.clone());
        let start_partition = move |partition, cache: &Arc<Cache>| {
            let lease = lease::run(session.clone(), spawner.clone(), partition, cache.clone());
            spawner.spawn_periodic(lease);
            on_first_use(partition);
        };
        MetadataSession::new(attachment, info, prior_replies, tasks, Box::new(start_partition))
    })
}

/// Keeps track of partitions that are added or become unavailable, until the session is dropped.
pub fn spawn_placement_refresh(session: &Arc<MetadataSession>) {
    let (weak, tasks) = (Arc::downgrade(session), session.tasks.clone());
    session.tasks.spawn_periodic(async move {
        loop {
            sleep(REFRESH_PERIOD).await;
            let Some((_owner, session)) = tasks.keep_alive().zip(weak.upgrade()) else { return };
            if let Err(error) = session.refresh_placement().await {
                tracing::debug!(%error, "failed to refresh the partition list from the MDS");
            }
        }
    });
}

/// Releases all leases and ends the session in every partition that it has used. Best effort.
pub async fn close(session: &MetadataSession) {
    lease::release_all(session).await;
    join_all(session.used_partitions().map(|number| close_partition(session, number))).await;
}

async fn close_partition(session: &MetadataSession, partition: u16) {
    let cache = &session.partition(partition).cache;
    let _ = timeout(DETACH_STEP_TIMEOUT, cache.wait_until_idle()).await;
    let unused = cache.unused_delegations(usize::MAX);
    let _ = timeout(DETACH_STEP_TIMEOUT, delegation::return_all(session, &unused)).await;
    // Otherwise the metaservers keep this session's recorded replies for a long time.
    let ending = session.mutate(Request::INTERNAL, Ino::new(partition, 0), mutation::EndSession);
    let _ = timeout(DETACH_STEP_TIMEOUT, ending).await;
}
