//! The job that runs the passes of a file system's imports when they are due, and removes deleted ones.

use std::collections::BTreeSet;
use std::time::Duration;

use curve_api::file::now_ns;
use curve_api::proto::policy_change::Kind as Report;
use curve_api::proto::{DataPolicy, Import, ImportStatus, UnusedImport};
use curve_types::Backoff;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use super::{ERROR_CHARS_MAX, PERIOD, RETRY, Runner};
use crate::error::FsError;
use crate::maintenance::import::{self, ImportError};
use crate::metadata::MetadataClient;

/// Concurrent passes in one file system.
const PASSES_MAX: usize = 4;
/// The longest pause after a failed attempt. A request ends it.
const RETRY_MAX: Duration = Duration::from_secs(300);
/// The longest pause between two searches for the files of deleted imports, which read all records.
const SEARCH_PAUSE_MAX: Duration = Duration::from_secs(6 * 3600);
/// How often an import looks at the policy that this process has.
const POLL: Duration = Duration::from_millis(100);

/// The import with this id, if it has work now.
fn if_due(policy: &DataPolicy, id: u64) -> Option<&Import> {
    let import = policy.imports.iter().find(|import| import.id == id)?;
    let status = import.status.as_ref().filter(|_| !policy.is_read_only())?;
    // A clock that has stepped back must not stop the schedule.
    let is_old = |ended_unix_ms: u64| {
        let age_secs = ended_unix_ms.abs_diff(now_ns() as u64 / 1_000_000) / 1000;
        (1..=age_secs).contains(&import.refresh_secs)
    };
    let is_due = import.requested_pass().is_none_or(|last| is_old(last.ended_unix_ms));
    (is_due || status.running.is_some() || !status.error.is_empty()).then_some(import)
}

/// The deleted imports of which only the keys are left.
pub(super) fn removed(policy: &DataPolicy) -> Option<Vec<UnusedImport>> {
    let removed = policy.imports.iter().filter(|it| it.is_removed() && !policy.is_read_only());
    Some(Vec::from_iter(removed.map(|it| UnusedImport { id: it.id, request: it.request })))
        .filter(|ids| !ids.is_empty())
}

impl Runner {
    /// Has the MDS drop the keys of each of these imports once nothing has its files.
    pub(super) async fn forget_imports(&self, removed: Vec<UnusedImport>) {
        let (health, mut backoff) = (self.register_job(), Backoff::new(RETRY, SEARCH_PAUSE_MAX));
        loop {
            sleep(backoff.next_delay()).await;
            let search = import::used(&self.client);
            if let Some(used) = health.attempt("find the files of deleted imports", search).await {
                for unused in removed.iter().filter(|it| !used.contains(&it.id)) {
                    self.report(Report::ForgetImport(*unused)).await;
                }
            }
        }
    }

    pub(super) async fn run_imports(&self) {
        let (mut jobs, slots) = (self.jobs.clone(), Semaphore::new(PASSES_MAX));
        let (mut running, mut ids) = (FuturesUnordered::new(), BTreeSet::new());
        loop {
            let policy = self.policy();
            let due = policy.imports.iter().filter(|it| if_due(&policy, it.id).is_some());
            for id in due.map(|import| import.id).filter(|id| ids.insert(*id)) {
                let slots = &slots;
                running.push(Box::pin(async move {
                    self.import_until_done(id, slots).await;
                    id
                }));
            }
            drop(policy);
            loop {
                tokio::select! {
                    Some(id) = running.next() => {
                        ids.remove(&id);
                    }
                    changed = jobs.changed() => if changed.is_err() { return } else { break },
                }
            }
        }
    }

    /// The number of the last request, if the import is due.
    fn due_request(&self, id: u64) -> Option<u64> {
        Some(if_due(self.jobs.borrow().policy.as_ref()?, id)?.request)
    }

    async fn import_until_done(&self, id: u64, slots: &Semaphore) {
        let mut backoff = Backoff::new(RETRY, RETRY_MAX);
        while let Some(request) = self.due_request(id) {
            let slot = slots.acquire().await;
            let Err(error) = Box::pin(self.attach_and_import(id)).await else { return };
            drop(slot);
            tracing::warn!(%error, import = id, "an import failed; it will be retried");
            let retry_at = Instant::now() + backoff.next_delay();
            while Instant::now() < retry_at && self.due_request(id) == Some(request) {
                sleep(POLL).await;
            }
        }
    }

    /// The attachment fences the pass of an earlier leader.
    async fn attach_and_import(&self, id: u64) -> Result<(), ImportError> {
        let node = format!("import.{id:016x}");
        let client = MetadataClient::attach(&self.mds, self.file_system, &node).await?;
        let done = async {
            // The assigned policy may lack the last report.
            let policy = client.session().fetch_info().await?.policy.unwrap_or_default();
            match if_due(&policy, id) {
                Some(import) => self.attempt_import(&client, &policy, import).await,
                None => Ok(()),
            }
        };
        let done = done.await;
        client.detach().await;
        done
    }

    async fn attempt_import(
        &self,
        client: &MetadataClient,
        policy: &DataPolicy,
        import: &Import,
    ) -> Result<(), ImportError> {
        let status = Mutex::new(import.status.clone().unwrap_or_default());
        // So that a late report of the previous attempt is ignored.
        status.lock().sequence += 1;
        let report = async || {
            status.lock().sequence += 1;
            let current = status.lock().clone();
            self.report(Report::ImportStatus(current)).await;
        };
        let work = async {
            if import.is_deleted {
                return import::remove(client, import, &status).await;
            }
            let file_system = self.jobs.borrow().id.clone();
            let source =
                self.mds.import_source(&file_system, import.id).await.map_err(FsError::from)?;
            import::begin(client, policy, import, &status).await?;
            // A pass that is not recorded could change files without ever taking a snapshot.
            report().await;
            import::run(client, import, &source, &status).await
        };
        let reports = async {
            loop {
                sleep(PERIOD).await;
                report().await;
                let assigned = self.policy().imports.into_iter().find(|it| it.id == import.id);
                if assigned.is_some_and(|it| it.is_deleted && it.request > import.request) {
                    return Ok(());
                }
            }
        };
        let done = tokio::select! {
            done = Box::pin(work) => done,
            interrupted = reports => interrupted,
        };
        let error = done.as_ref().err().map(ToString::to_string).unwrap_or_default();
        let error = error.chars().take(ERROR_CHARS_MAX).collect();
        let ended = ImportStatus { error, failed_request: import.request, ..status.lock().clone() };
        *status.lock() = ended;
        report().await;
        done
    }
}
