//! The jobs that make metadata copies, restore one, and notice a takeover by another restore.

use std::time::Duration;

use curve_api::file::now_ns;
use curve_api::proto::policy_change::Kind as Report;
use curve_api::proto::{
    CopySchedule, CopyStatus, FileSystemRestore, MetadataCopy, RestoreProgress,
};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::{ERROR_CHARS_MAX, PERIOD, RETRY, Runner};
use crate::error::FsError;
use crate::maintenance::copies::{Copies, restore};
use crate::metadata::snapshots::SnapshotError;

/// How long a displaced file system may still accept writes. Each check costs one request.
const OWNER_PERIOD: Duration = Duration::from_secs(10);
/// Each attempt at a copy may pause writers, or read many records.
const COPY_RETRY: Duration = Duration::from_secs(60);

fn error_text(error: &SnapshotError) -> String {
    error.to_string().chars().take(ERROR_CHARS_MAX).collect()
}

/// A copy that appears to be from the future is as suspect as an old one.
fn is_due(schedule: CopySchedule, since_unix_ms: u64) -> bool {
    let now_unix_ms = (now_ns() / 1_000_000).max(0) as u64;
    now_unix_ms.abs_diff(since_unix_ms) / 1000 >= schedule.every_secs
}

impl Runner {
    pub(super) async fn copy_metadata(&self, schedule: CopySchedule) {
        let created_unix_ms = loop {
            match self.client.session().refresh_info().await {
                Ok(info) if info.bucket.is_some() => break info.created_unix_ms,
                // A file system in a pool gets its bucket just after its creation.
                _ => sleep(PERIOD).await,
            }
        };
        let policy = self.policy();
        let mut status = policy.copy_status.unwrap_or_default();
        // The schedule may be new, or an earlier metaserver may have been interrupted.
        let mut is_settled =
            schedule.is_on() && status == CopyStatus::default() && policy.restore.is_none();
        loop {
            let (request, served) = (self.policy().copy_request, status.request);
            let wants_copy = |last: Option<&MetadataCopy>| {
                let since = last.map_or(created_unix_ms, |last| last.created_unix_ms);
                schedule.is_on() && (request > served || is_due(schedule, since))
            };
            if !is_settled || wants_copy(status.last.as_ref()) {
                let done = self.update_copies(schedule, wants_copy, &mut status).await;
                is_settled = done.is_ok();
                status.request = request;
                status.error = done.as_ref().err().map(error_text).unwrap_or_default();
                self.report(Report::CopyStatus(status.clone())).await;
            }
            if is_settled {
                sleep(PERIOD / 4).await;
                continue;
            }
            tracing::warn!(error = status.error, "failed to copy the metadata to the bucket");
            let mut jobs = self.jobs.clone();
            let requested =
                jobs.wait_for(|it| it.policy.as_ref().is_some_and(|it| it.copy_request > request));
            let _ = tokio::time::timeout(COPY_RETRY, requested).await;
        }
    }

    async fn update_copies(
        &self,
        schedule: CopySchedule,
        wants_copy: impl Fn(Option<&MetadataCopy>) -> bool,
        status: &mut CopyStatus,
    ) -> Result<(), SnapshotError> {
        let (session, blocks) = (self.client.session(), self.client.blocks());
        let mut copies = Copies::list(session, blocks, &self.policy()).await?;
        let keep = if schedule.is_on() { schedule.keep as usize } else { 0 };
        let records = if schedule.is_on() { copies.require_records() } else { Ok(()) };
        status.has_lost_records = records.is_err();
        records?;
        let updated = async {
            if schedule.is_on() {
                copies.resume().await?;
            }
            // First as well, because a new copy may need the space that old ones hold.
            if copies.count() > keep {
                copies.keep(keep).await?;
            }
            if wants_copy(copies.last()) {
                copies.make().await?;
            }
            Ok(copies.keep(keep).await?)
        };
        let updated = updated.await;
        status.last = copies.last().cloned();
        status.count = copies.count() as u32;
        updated
    }

    pub(super) async fn restore(&self) {
        loop {
            match self.continue_restore().await {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => tracing::warn!(%error, "failed to read the state of a restore"),
            }
            sleep(RETRY).await;
        }
    }

    /// Makes one attempt, and returns whether none is left to make.
    async fn continue_restore(&self) -> Result<bool, FsError> {
        // Not the last poll's state: this attachment may be newer than the end of the load.
        let policy = self.client.session().refresh_info().await?.policy.unwrap_or_default();
        let Some(state) =
            policy.restore.clone().filter(|it| !it.is_complete() && !it.has_lost_records)
        else {
            return Ok(true);
        };
        let progress = state.progress.clone().unwrap_or_default();
        let is_loaded = progress.is_loaded;
        let progress =
            Mutex::new(RestoreProgress { error: String::new(), has_failed: false, ..progress });
        let done = match is_loaded {
            true => restore::take_over(&self.client, &state, &policy).await,
            false => self.load(&state, &progress).await.map_err(SnapshotError::from),
        };
        let mut progress = progress.into_inner();
        match &done {
            Ok(()) if is_loaded => progress.owns_objects = true,
            Ok(()) => progress.is_loaded = true,
            Err(error) => {
                tracing::warn!(%error, "failed to restore a metadata copy");
                progress.error = error_text(error);
                progress.has_failed = is_lasting(error);
            }
        }
        self.report(Report::RestoreProgress(progress)).await;
        if done.is_ok() && !is_loaded {
            // The MDS has ended all sessions. The next attachment takes the objects over.
            self.client.session().files.fence();
        }
        Ok(done.is_ok())
    }

    async fn load(
        &self,
        state: &FileSystemRestore,
        progress: &Mutex<RestoreProgress>,
    ) -> Result<(), FsError> {
        let reports = async {
            loop {
                sleep(PERIOD).await;
                let current = progress.lock().clone();
                self.report(Report::RestoreProgress(current)).await;
            }
        };
        tokio::select! {
            loaded = restore::load(&self.client, state, progress) => loaded,
            never = reports => never,
        }
    }

    /// Only a file system that has a copy can be taken over.
    pub(super) async fn watch_owner(&self) {
        loop {
            sleep(OWNER_PERIOD).await;
            let Ok(bucket) = self.client.blocks().bucket().await else { continue };
            if let Ok(false) = bucket.request(|bucket| async move { bucket.is_owner().await }).await
            {
                tracing::error!("a restore has taken the objects over: becoming read-only");
                return self.report(Report::Displaced(true)).await;
            }
        }
    }
}

/// Whether only the user can end the error.
fn is_lasting(error: &SnapshotError) -> bool {
    match error {
        SnapshotError::Failed(FsError::Bucket(error)) => error.is_denied() || !error.is_outage(),
        SnapshotError::Failed(FsError::Refused(errno)) => *errno != libc::EBUSY,
        _ => false,
    }
}
