//! Executes data policies inside a metaserver: warm-ups, lifecycle rules, purges of the trash, imports,
//! metadata copies, restores, the accounting for tenants and claims, and the search for the files of lost
//! blocks.
//! The MDS assigns the file systems and stores the reports.
//!
//! After a crash, a change of leader or an MDS outage, a lifecycle run resumes from a cursor that
//! the MDS stores. So do an import and a restore. The other jobs keep no state there.

mod copies;
mod directories;
mod imports;

use std::collections::HashMap;
use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use curve_api::file::{WRITES_SETTLE_AFTER, mutation};
use curve_api::proto::policy_change::Kind as Report;
use curve_api::proto::{
    DataPolicy, FileSystemJobs, FileSystemUsage, Lifecycle, LifecycleCursor, LifecycleProgress,
    LifecycleRun, Origin, SharedCache, Trash, Warmup, WarmupProgress,
};
use curve_client::MdsClient;
use curve_types::{Ino, SessionId, VolumeId, abbreviate};
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::Instrument;

use super::lifecycle::Progress;
use super::problems::{JobHealth, Problems};
use super::warmup::{self, WarmupError};
use super::{block_check, lifecycle, trash};
use crate::error::FsError;
use crate::metadata::{MetadataClient, clone, snapshots};
use crate::request::Request;
use crate::shared_cache::CacheStore;
use crate::volume::volume_id;

/// Of polls and reports.
const PERIOD: Duration = Duration::from_secs(2);
/// How often a lifecycle run stores its cursor. Each time costs an entry in the MDS log.
const CURSOR_PERIOD: Duration = Duration::from_secs(5);
const RETRY: Duration = Duration::from_secs(10);
/// Covers the writes that were still buffered at the previous check, and a change of leader.
const RECHECK_MARGIN: Duration = Duration::from_secs(60);
/// The pause between two counts of the snapshots, for each one that they must list.
const COUNT_PAUSE: Duration = Duration::from_millis(5);
const WARMUP_ATTEMPTS: u32 = 5;
/// The pause after a failed walk of the trash or the tree.
const WALK_RETRY: Duration = Duration::from_secs(60);
/// The MDS stores and logs the errors.
const ERROR_CHARS_MAX: usize = 600;
const DAMAGED_FILES_SHOWN: usize = 3;

/// The pause between scans for things of this age.
fn scan_pause(age_secs: u64) -> Duration {
    Duration::from_secs((age_secs / 10).clamp(5, 3600))
}

/// Never returns.
pub async fn run_jobs(mds: MdsClient, metaserver: String, problems: Problems) {
    let mut running: HashMap<Bytes, watch::Sender<FileSystemJobs>> = HashMap::new();
    loop {
        sleep(PERIOD).await;
        // Without the MDS all jobs stop, because their rules may have been withdrawn.
        let assigned =
            mds.file_system_jobs(&metaserver, problems.current()).await.unwrap_or_default();
        running.retain(|id, jobs| !jobs.is_closed() && assigned.iter().any(|it| it.id == id));
        for jobs in assigned {
            let start = || {
                let (sender, jobs) = watch::channel(jobs.clone());
                tokio::spawn(serve(
                    mds.clone(),
                    format!("{metaserver}.jobs"),
                    jobs,
                    problems.clone(),
                ));
                sender
            };
            running.entry(jobs.id.clone()).or_insert_with(start).send_replace(jobs);
        }
    }
}

/// Until the sender is dropped or the attachment ends.
async fn serve(
    mds: MdsClient,
    node: String,
    mut jobs: watch::Receiver<FileSystemJobs>,
    problems: Problems,
) {
    let Ok(file_system) = volume_id(&jobs.borrow().id) else { return };
    let health = problems.register(file_system);
    let client = loop {
        let attach = MetadataClient::attach(&mds, file_system, &node);
        if let Some(client) = health.attempt("run its background jobs", attach).await {
            break client;
        }
        sleep(RETRY).await;
        if jobs.has_changed().is_err() {
            return;
        }
    };
    let runner = Runner { mds, client, file_system, jobs: jobs.clone(), problems };
    let all = async {
        tokio::select! {
            _ = jobs.wait_for(|_| false) => {}
            _ = runner.client.session().files.ended() => {}
            _ = runner.client.blocks().ended() => {}
            () = runner.follow(|policy| Some((next_warmup(policy).filter(|_| !policy.is_loading())?.id, policy.cache.clone())), |_| runner.warm_up()) => {}
            () = runner.follow(|policy| writable(policy)?.lifecycle.clone(), |it| runner.apply_rules(it)) => {}
            () = runner.follow(|policy| writable(policy)?.trash, |it| runner.purge(it)) => {}
            () = runner.follow(|policy| writable(policy)?.copies, |it| runner.copy_metadata(it)) => {}
            () = runner.follow(|policy| Some(policy.restore.as_ref()?.takes_over), |_| runner.restore()) => {}
            () = runner.follow(|policy| writable(policy)?.last_copy().map(drop), |()| runner.watch_owner()) => {}
            () = runner.follow(|policy| policy.cache.clone(), |it| runner.shrink_cache(it)) => {}
            () = runner.run_imports() => {}
            () = runner.follow(imports::removed, |it| runner.forget_imports(it)) => {}
            () = runner.keep_accounts() => {}
            () = runner.report_directories() => {}
            () = runner.clean_up_after_kills() => {}
            () = runner.name_damaged_files() => {}
        }
    };
    Box::pin(all).instrument(tracing::info_span!("jobs", %file_system)).await;
    runner.client.detach().await;
}

fn writable(policy: &DataPolicy) -> Option<&DataPolicy> {
    Some(policy).filter(|policy| !policy.is_read_only())
}

fn next_warmup(policy: &DataPolicy) -> Option<&Warmup> {
    policy.warmups.iter().find(|it| !it.has_ended())
}

struct Runner {
    mds: MdsClient,
    client: MetadataClient,
    file_system: VolumeId,
    jobs: watch::Receiver<FileSystemJobs>,
    problems: Problems,
}

impl Runner {
    fn register_job(&self) -> JobHealth {
        self.problems.register(self.file_system)
    }

    fn policy(&self) -> DataPolicy {
        self.jobs.borrow().policy.clone().unwrap_or_default()
    }

    fn cache_store(&self) -> CacheStore {
        CacheStore::new(self.client.session().clone(), self.client.blocks().clone())
    }

    /// Runs `job` with a setting, and cancels and restarts it whenever that changes.
    async fn follow<T: PartialEq + Clone, F: Future<Output = ()>>(
        &self,
        setting: fn(&DataPolicy) -> Option<T>,
        job: impl Fn(T) -> F,
    ) {
        let mut jobs = self.jobs.clone();
        loop {
            let current = setting(&self.policy());
            let work = async {
                if let Some(current) = current.clone() {
                    Box::pin(job(current)).await;
                }
                pending().await
            };
            tokio::select! {
                changed = jobs.wait_for(|jobs| jobs.policy.as_ref().and_then(setting) != current) => if changed.is_err() { return },
                () = work => {}
            }
        }
    }

    async fn report(&self, report: Report) {
        let id = self.jobs.borrow().id.clone();
        while let Err(error) = self.mds.change_policy(&id, report.clone()).await {
            tracing::warn!(%error, "failed to report a background job to the MDS");
            sleep(RETRY).await;
        }
    }

    /// The MDS lists a killed restore or export until its session is closed.
    async fn clean_up_after_kills(&self) {
        let health = self.register_job();
        loop {
            let abandoned = self.jobs.borrow().abandoned_restores.clone();
            let exports = self.jobs.borrow().killed_exports.clone();
            let discard = async {
                let mut outcome = Ok(());
                for origin in abandoned {
                    outcome = outcome.and(Box::pin(self.discard_restore(&origin)).await);
                }
                for (session, snapshot) in exports {
                    self.client.delete_snapshot(&snapshot).await?;
                    self.mds.detach(SessionId(session), self.file_system).await?;
                }
                outcome
            };
            health.attempt("clean up after a killed restore or export", discard).await;
            sleep(PERIOD).await;
        }
    }

    /// No record leads from a block to its file, so this walks the tree whenever the blocks change.
    async fn name_damaged_files(&self) {
        let mut jobs = self.jobs.clone();
        loop {
            let (chunks, health) = (jobs.borrow().damaged_chunks.clone(), self.register_job());
            let search = async {
                let paths = loop {
                    let search = Box::pin(block_check::damaged_files(&self.client, &chunks));
                    match health.attempt("find its damaged files", search).await {
                        Some(paths) => break paths,
                        None => sleep(WALK_RETRY).await,
                    }
                };
                let paths = Vec::from_iter(paths.iter().map(|path| format!("{path:?}")));
                if !paths.is_empty() {
                    let paths = abbreviate(&paths, DAMAGED_FILES_SHOWN);
                    health.report(format!("has lost data of {paths}"));
                }
                pending().await
            };
            tokio::select! {
                changed = jobs.wait_for(|jobs| jobs.damaged_chunks != chunks) => if changed.is_err() { return },
                () = search => {}
            }
        }
    }

    /// Leaves the files of a later restore to the same path alone.
    async fn discard_restore(&self, origin: &Origin) -> Result<(), FsError> {
        let (ancestors, name) = origin.path.rsplit_once('/').unwrap_or_default();
        let top = format!("{ancestors}/{}{name}/{}", clone::STAGING_PREFIX, clone::RESTORED);
        match self.client.directory(&top).await {
            Ok(top) if top == Ino(origin.directory) => {
                self.client.discard_clone(&origin.path).await?
            }
            Err(error) if !error.is_missing() => return Err(error),
            _ => {}
        }
        Ok(self.mds.detach(SessionId(origin.session), self.file_system).await?)
    }

    async fn warm_up(&self) {
        let policy = self.policy();
        let Some(warmup) = next_warmup(&policy) else { return };
        for attempt in 1.. {
            let progress =
                Mutex::new(WarmupProgress { id: warmup.id, ..WarmupProgress::default() });
            let reports = async {
                loop {
                    sleep(PERIOD).await;
                    let current = progress.lock().clone();
                    self.report(Report::Progress(current)).await;
                }
            };
            let error = tokio::select! {
                done = warmup::run(&self.client, &policy, warmup, &progress) => done.err(),
                never = reports => never,
            };
            let has_ended =
                attempt == WARMUP_ATTEMPTS || !matches!(error, Some(WarmupError::Transient(_)));
            let error = error.map(|error| error.to_string()).unwrap_or_default();
            self.report(Report::Progress(WarmupProgress {
                has_ended,
                error,
                ..progress.into_inner()
            }))
            .await;
            if has_ended {
                return;
            }
            sleep(RETRY * attempt).await;
        }
    }

    async fn store_cursor(&self, lifecycle: &Lifecycle, cursor: LifecycleCursor) {
        let update = LifecycleProgress { rules: lifecycle.rules.clone(), cursor: Some(cursor) };
        self.report(Report::LifecycleProgress(update)).await;
    }

    async fn run_and_store_cursors(
        &self,
        lifecycle: &Lifecycle,
        progress: &Progress,
    ) -> LifecycleRun {
        let mut stored = progress.cursor();
        let reports = async {
            loop {
                sleep(CURSOR_PERIOD).await;
                let cursor = progress.cursor();
                if cursor != stored {
                    stored = cursor.clone();
                    self.store_cursor(lifecycle, cursor).await;
                }
            }
        };
        tokio::select! {
            run = lifecycle::run(&self.client, lifecycle, progress) => run,
            never = reports => never,
        }
    }

    async fn apply_rules(&self, lifecycle: Lifecycle) {
        let mut stored = self.policy().cursor;
        let mut previous_start_secs = i64::MAX;
        while let Some(age_secs) = lifecycle.rules.iter().map(|rule| rule.after_secs).min() {
            let progress = stored.take().map_or_else(Progress::at_root, Progress::resume);
            let (started_secs, pause) = (progress.cursor().started_unix_secs, scan_pause(age_secs));
            let run = self.run_and_store_cursors(&lifecycle, &progress).await;
            if self.client.session().files.is_ended() || self.client.blocks().is_ended() {
                // A report would delete the cursor, which the next attachment needs.
                return;
            }
            if !run.error.is_empty() {
                tracing::warn!(%run, "lifecycle rules failed");
            }
            self.report(Report::LastRun(run)).await;
            stored = progress.remainder();
            if let Some(cursor) = stored.clone() {
                self.store_cursor(&lifecycle, cursor).await;
            }
            let settle = pause.min(WRITES_SETTLE_AFTER);
            sleep(settle).await;
            // `curve fs lifecycle --run` and a previous leader may have expired files as well.
            let after = started_secs.saturating_sub_unsigned(pause.as_secs());
            let after = after.min(std::mem::replace(&mut previous_start_secs, started_secs));
            let after = after.saturating_sub_unsigned(RECHECK_MARGIN.as_secs());
            if let Err(error) = trash::restore_written(&self.client, after).await {
                tracing::warn!(%error, "failed to check the trash for files that are being written");
            }
            sleep(pause.saturating_sub(settle)).await;
        }
    }

    async fn purge(&self, trash: Trash) {
        let (health, pause) = (self.register_job(), scan_pause(trash.kept_secs()));
        loop {
            let before = Timestamp::now().as_second().saturating_sub_unsigned(trash.kept_secs());
            let purge = trash::purge(&self.client, Some(before));
            let is_purged = health.attempt("purge its trash", purge).await.is_some();
            sleep(if is_purged { pause } else { pause.min(WALK_RETRY) }).await;
        }
    }

    /// Mounts evict only when they insert, and learn a new size late.
    async fn shrink_cache(&self, cache: SharedCache) {
        let store = self.cache_store();
        loop {
            let is_over = store.used_bytes(&cache).await.is_ok_and(|used| used > cache.size);
            if !is_over || !store.make_room(&cache, 0).await.unwrap_or(false) {
                sleep(PERIOD).await;
            }
        }
    }

    async fn keep_accounts(&self) {
        let (mut jobs, mut counted, health) = (self.jobs.clone(), None, self.register_job());
        while jobs.changed().await.is_ok() {
            health.attempt("update its usage and quota ceiling", self.account(&mut counted)).await;
        }
    }

    /// `counted` is the last number of snapshots, and until when it stands.
    async fn account(&self, counted: &mut Option<(u64, Instant)>) -> Result<(), FsError> {
        let (policy, mut ceiling) = (self.policy(), self.jobs.borrow().ceiling.unwrap_or_default());
        // A report would give the file system a policy, and then be logged at every change.
        if policy.is_loading() || self.jobs.borrow().policy.is_none() {
            return Ok(());
        }
        let root = self.client.quota(Ino::ROOT).await?.unwrap_or_default();
        if ceiling.bytes_max != 0 {
            // No quota counts the data that only snapshots hold, but the tenant's does.
            ceiling.bytes_max = ceiling.bytes_max.saturating_sub(root.snapshot_bytes).max(1);
        }
        if root.ceiling.unwrap_or_default() != ceiling {
            self.client
                .session()
                .mutate(Request::INTERNAL, Ino::ROOT, mutation::SetCeiling(ceiling))
                .await?;
        }
        let bytes = root.bytes.saturating_add(root.snapshot_bytes);
        if counted.is_none_or(|(_, until)| until <= Instant::now()) {
            let count = snapshots::count_charged(self.client.session()).await?;
            *counted = Some((count, Instant::now() + COUNT_PAUSE * count as u32));
        }
        let snapshots = counted.map_or(0, |(count, _)| count);
        let mut usage = FileSystemUsage { bytes, inodes: root.inodes, cached_bytes: 0, snapshots };
        if let Some(cache) = &policy.cache {
            usage.cached_bytes = self.cache_store().used_bytes(cache).await?;
        }
        if policy.usage != Some(usage) {
            self.report(Report::Usage(usage)).await;
        }
        Ok(())
    }
}
