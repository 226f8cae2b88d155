//! Renews a partition's lease while its cache is in use, and releases it when it is idle. The
//! replies to renewals carry the cache invalidations and the recalls of delegations.

use std::sync::{Arc, Weak};
use std::time::Duration;

use curve_api::file::{LEASE, mutation, query};
use curve_api::proto::RenewLease;
use curve_client::clock::now;
use curve_types::Ino;
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::delegation;
use super::session::MetadataSession;
use crate::cache::{ANY, Cache};
use crate::error::FsError;
use crate::request::Request;
use crate::tasks::Tasks;

/// How often an idle lease task checks whether the session still exists.
const IDLE_POLL: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The lease task of one partition. Runs until the session is dropped.
pub(super) async fn run(
    session: Weak<MetadataSession>,
    tasks: Tasks,
    partition: u16,
    cache: Arc<Cache>,
) {
    loop {
        let Some((owner, session)) = tasks.keep_alive().zip(session.upgrade()) else { return };
        if cache.has_mutation_in_doubt() {
            // Any later mutation makes the partition reject the abandoned ones.
            let no_op = mutation::KeepOrphans(Vec::new());
            let _ = session.mutate(Request::INTERNAL, Ino::new(partition, 0), no_op).await;
        }
        // Without a lease, the leader would revoke the delegation of an upload.
        if !cache.is_used() && !session.uploads.any(|upload| upload.file.partition() == partition) {
            release(&session, partition).await;
            drop((session, owner));
            let _ = timeout(IDLE_POLL, cache.wait_until_used()).await;
        } else if renew(&session, partition).await.is_err() {
            drop((session, owner));
            sleep(RETRY_DELAY).await;
        }
    }
}

async fn renew(session: &Arc<MetadataSession>, partition: u16) -> Result<(), FsError> {
    let cache = &session.partition(partition).cache;
    let renewal = cache.renewal();
    let sent_at = now();
    if session.are_leases_stopped() {
        return Err(FsError::Refused(libc::ESHUTDOWN));
    }
    // Not through `query`, which waits for write-back: other mounts are blocked until this one has
    // processed its invalidations.
    let reply = session.files.query(partition, query::Renew(renewal)).await?;
    let refusal = reply.as_ref().err().copied();
    let reply = reply.unwrap_or(query::Renewal { invalidations: None, accepts_inline: false });
    delegation::return_recalled(session, cache.on_renewed(&renewal, sent_at, reply));
    // The mount's snapshot may be gone, so the next renewal must wait.
    refusal.map_or(Ok(()), |refusal| Err(refusal.into()))
}

/// Releases all leases permanently, so that other mounts need not wait for a successor process.
pub async fn release_all(session: &MetadataSession) {
    session.stop_leases();
    join_all(session.used_partitions().map(|partition| release(session, partition))).await;
}

/// Empties the cache and tells the partition, so that other mounts need not wait for the expiry.
async fn release(session: &MetadataSession, partition: u16) {
    let cache = &session.partition(partition).cache;
    if cache.drop_lease() {
        // After the last renewal, the leader revokes delegations without waiting for their return.
        let uploaded = session.uploads.wait_for(|upload| upload.file.partition() == partition);
        let is_last = timeout(LEASE, uploaded).await.is_ok()
            && session.partition(partition).writeback.flush(&[ANY]).await.is_ok();
        let last = query::Renew(RenewLease { is_last, ..cache.renewal() });
        // After this long the lease has expired anyway.
        let _ =
            timeout(LEASE, session.query(Request::INTERNAL, Ino::new(partition, 0), last)).await;
        // Later use of the mount must get a different lease number than this final one.
        cache.drop_lease();
    }
}
