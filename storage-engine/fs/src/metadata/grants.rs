//! Quota for buffered writes. A mount obtains it from a partition in *grants*, each write *claims*
//! what it adds to its file, and whatever is unclaimed goes back within a second.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use curve_api::file::mutation::{self, Mutation};
use curve_api::proto::ReserveQuota;
use curve_client::clock::now;
use curve_types::Ino;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::MetadataSession;
use crate::cache::ANY;
use crate::error::{FsError, malformed};
use crate::request::Request;

const RETURN_PERIOD: Duration = Duration::from_secs(1);
/// A grant expires ten minutes after its last change, but its writes may wait for much longer.
const RENEW_PERIOD: Duration = Duration::from_secs(60);
/// A claim of this age may have outlived its grant, if the metaservers were unreachable.
const CLAIM_SAFE_FOR: Duration = Duration::from_secs(300);
/// Range of the bytes that are requested ahead of need.
const AHEAD_MIN: u64 = 4 << 20;
const AHEAD_MAX: u64 = 64 << 20;
/// Keeps the sum of all grants from overflowing. Only a hole is this large.
const CLAIM_MAX: u64 = 1 << 56;

pub struct Grants {
    session: Arc<MetadataSession>,
    /// By partition and quota directory.
    grants: Mutex<HashMap<(u16, u64), Arc<Grant>>>,
    has_unknown_claims: AtomicBool,
}

#[derive(Default)]
struct Grant {
    partition: u16,
    quota: u64,
    unclaimed: AtomicU64,
    /// The bytes claimed since the last return. Locked while `unclaimed` is lowered.
    demand: tokio::sync::Mutex<u64>,
}

/// Quota that is set aside for one write buffer. Dropping it makes the bytes available again.
pub struct Claim {
    grant: Arc<Grant>,
    bytes: u64,
    since: Duration,
}

impl Claim {
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The writes have been sent or queued, and the partition takes the bytes from the grant.
    pub fn consume(mut self) {
        self.bytes = 0;
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.grant.unclaimed.fetch_add(self.bytes, Ordering::Relaxed);
    }
}

impl Grants {
    pub fn new(session: Arc<MetadataSession>) -> Arc<Self> {
        Arc::new(Self { session, grants: Mutex::default(), has_unknown_claims: false.into() })
    }

    /// While set, no grant is returned whole.
    pub fn set_unknown_claims(&self, exist: bool) {
        self.has_unknown_claims.store(exist, Ordering::SeqCst);
    }

    /// An empty claim on the quota of a directory, for a file in `partition`.
    pub fn claim(self: &Arc<Self>, partition: u16, quota: u64) -> Claim {
        let mut grants = self.grants.lock();
        let grant = grants.entry((partition, quota)).or_insert_with(|| {
            let grant = Arc::new(Grant { partition, quota, ..Grant::default() });
            self.session.tasks.spawn(self.clone().return_periodically(grant.clone()));
            grant
        });
        Claim { grant: grant.clone(), bytes: 0, since: now() }
    }

    /// Whether buffered writes had quota that the partition may have given to others since.
    pub fn may_have_expired(&self, claim: Option<&Claim>) -> bool {
        match claim {
            Some(claim) => claim.since + CLAIM_SAFE_FOR < now(),
            None => self.has_unknown_claims.load(Ordering::SeqCst),
        }
    }

    /// Raises a claim to `bytes`, or fails with `EDQUOT`.
    pub async fn raise(&self, claim: &mut Claim, bytes: u64) -> Result<(), FsError> {
        let (grant, more) = (&claim.grant, bytes.min(CLAIM_MAX).saturating_sub(claim.bytes));
        if more == 0 {
            return Ok(());
        }
        let mut demand = grant.demand.lock().await;
        let needed = more.saturating_sub(grant.unclaimed.load(Ordering::Relaxed));
        if needed > 0 {
            let wanted = demand.saturating_mul(4).clamp(AHEAD_MIN, AHEAD_MAX);
            let granted = self
                .send(grant, ReserveQuota { needed, wanted, ..ReserveQuota::default() })
                .await?;
            if granted < needed {
                return Err(malformed());
            }
            grant.unclaimed.fetch_add(granted, Ordering::Relaxed);
        }
        let unclaimed = grant.unclaimed.fetch_sub(more, Ordering::Relaxed);
        assert!(more <= unclaimed, "{more} bytes are claimed of a grant with {unclaimed} left");
        *demand = demand.saturating_add(more);
        claim.bytes += more;
        Ok(())
    }

    async fn send(&self, grant: &Grant, args: ReserveQuota) -> Result<u64, FsError> {
        let reserve = mutation::ReserveQuota(ReserveQuota { quota: grant.quota, ..args });
        Ok(self.session.mutate(Request::INTERNAL, Ino::new(grant.partition, 0), reserve).await?.0)
    }

    /// Includes what failed commits and a previous process have left.
    async fn return_whole(&self, grant: &Grant) -> Result<u64, FsError> {
        self.session.partition(grant.partition).writeback.flush(&[ANY]).await?;
        self.send(grant, ReserveQuota { released: u64::MAX, ..ReserveQuota::default() }).await
    }

    /// Only a change renews a grant. In one command, no other mount can take the byte in between.
    async fn renew(&self, grant: &Grant) {
        let unchanged = ReserveQuota { quota: grant.quota, ..ReserveQuota::default() };
        let changes =
            [ReserveQuota { released: 1, ..unchanged }, ReserveQuota { needed: 1, ..unchanged }];
        let changes = changes.map(|change| Mutation::new(mutation::ReserveQuota(change))).into();
        let _ = self.session.files.send_batch(grant.partition, None, changes).await;
    }

    /// For a detach. Best effort: grants expire.
    pub async fn return_all(&self) {
        let grants: Vec<_> = self.grants.lock().values().cloned().collect();
        join_all(grants.iter().map(|grant| self.return_whole(grant))).await;
    }

    async fn return_periodically(self: Arc<Self>, grant: Arc<Grant>) {
        // The table and this task have one reference each.
        let has_claims =
            || Arc::strong_count(&grant) > 2 || self.has_unknown_claims.load(Ordering::SeqCst);
        let mut renewed_at = now();
        while !self.session.files.is_ended() && !self.session.are_leases_stopped() {
            sleep(RETURN_PERIOD).await;
            let mut demand = grant.demand.lock().await;
            let (is_used, released) = (has_claims(), grant.unclaimed.swap(0, Ordering::Relaxed));
            *demand = 0;
            if is_used && renewed_at + RENEW_PERIOD < now() {
                renewed_at = now();
                self.renew(&grant).await;
            }
            if is_used && released > 0 {
                let _ =
                    self.send(&grant, ReserveQuota { released, ..ReserveQuota::default() }).await;
            } else if !is_used && self.return_whole(&grant).await.is_ok() {
                let mut grants = self.grants.lock();
                if !has_claims() {
                    grants.remove(&(grant.partition, grant.quota));
                    return;
                }
            }
        }
    }
}
