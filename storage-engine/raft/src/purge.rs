//! Purging of a group's log.

use std::time::Duration;

use crate::core::{GroupCore, RaftMetrics};

/// Time allowed for openraft to register a triggered snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(5);

impl GroupCore {
    /// Asks Raft to purge the entries up to an applied one. Returns whether there were any.
    pub async fn request_purge(&self, upto: u64) -> bool {
        let purged = self.group.log_state().last_purged;
        if purged.is_some_and(|purged| purged.index >= upto) {
            return false;
        }
        let purged = self.raft.call(move |raft| async move {
            raft.trigger().snapshot().await?;
            let noted = raft.wait(Some(SNAPSHOT_TIMEOUT));
            let at_least =
                |m: &RaftMetrics| m.snapshot.is_some_and(|snapshot| snapshot.index >= upto);
            if noted.metrics(at_least, "snapshot noted").await.is_err() {
                return Ok(());
            }
            raft.trigger().purge_log(upto).await
        });
        if let Err(error) = purged.await {
            tracing::warn!(group = %self.id, %error, "failed to purge the Raft log");
            return false;
        }
        true
    }
}
