//! Renews the lease of a partition while the mount uses that, and ends it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use curve_types::Ino;
use curve_wire::file::LEASE;
use curve_wire::proto::{Inos, RenewLease, mutation, query};
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::{ANY, Cache, now};
use crate::{FileSystem, FsError, Shared};

/// How often one that is not used looks whether it has ended.
const IDLE_POLL: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_millis(100);

/// Keeps the lease for as long as the file system is mounted and used.
pub async fn keep_lease(shared: Weak<Shared>, cache: Arc<Cache>) {
    let partition = cache.state().partition;
    loop {
        let Some(file_system) = shared.upgrade().map(FileSystem::of) else { return };
        if cache.state().unsure != 0 {
            // Any change tells the partition to refuse those that were given up.
            let nothing = mutation::Kind::KeepUnnamed(Inos::default());
            let _ = file_system.change(Ino::new(partition, 0), nothing).await;
        }
        if !cache.is_used() {
            file_system.end_lease(partition).await;
            drop(file_system);
            let _ = timeout(IDLE_POLL, cache.used.notified()).await;
        } else if file_system.renew_lease(partition).await.is_err() {
            drop(file_system);
            sleep(RETRY).await;
        }
    }
}

impl FileSystem {
    async fn renew_lease(&self, partition: u16) -> Result<(), FsError> {
        let cache = &self.partition(partition).cache;
        let (asked_at, asked) = (now(), cache.renewal());
        if self.shared.partitions.is_over() {
            return Err(FsError::Refused(libc::ESHUTDOWN));
        }
        let renew = query::Kind::Renew(asked);
        // Without waiting for what was done ahead: others wait for what it is told.
        let facts = self.shared.files.ask(partition, renew).await?;
        let wanted = cache.renewed(&asked, asked_at, facts);
        if !wanted.is_empty() {
            let this = self.clone();
            tokio::spawn(async move { this.give_back(&wanted).await });
        }
        Ok(())
    }

    /// Ends all leases for good: others go on without waiting for whoever goes on with this one's sessions.
    pub async fn end_last_lease(&self) {
        self.shared.partitions.end();
        join_all(self.shared.partitions.used().map(|partition| self.end_lease(partition))).await;
    }

    /// Forgets everything, and says so: others need not wait for this mount.
    async fn end_lease(&self, partition: u16) {
        let cache = &self.partition(partition).cache;
        let has_lease = {
            let mut state = cache.state();
            let has_lease = state.until.is_some();
            state.begin_anew();
            has_lease
        };
        if has_lease {
            let is_last = self.partition(partition).ahead.settled(&[ANY]).await.is_ok();
            let last = RenewLease { is_last, ..cache.renewal() };
            let asked = query::Kind::Renew(last);
            // It is over by then in any case.
            let _ = timeout(LEASE, self.ask(Ino::new(partition, 0), asked)).await;
            // Whoever uses the mount from now on has another lease than this last one.
            cache.state().begin_anew();
        }
    }
}
