//! Resumes file system mounts. All mounts of one attachment are resumed together.

use std::collections::BTreeSet;
use std::fs::File;
use std::sync::{Arc, Weak};
use std::time::Duration;

use curve_client::BlockError;
use curve_fs::{FileSystem, FsError};
use curve_wire::with_causes;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::{RESUME_POLL, remove_from_holder, store_in_holder};
use crate::files::{Attached, KeptFiles, KeptMount, Mounted};
use crate::holder::Holder;
use crate::registry::Shared;
use crate::{AgentError, blocking};

/// Timeout of one resume attempt: longer than it takes to fence the previous agent.
const RESUME_TIMEOUT: Duration = Duration::from_secs(120);

/// A mount that is not resumed yet. Its requests queue in the kernel.
struct Waiting {
    kept: KeptMount,
    device: File,
    slot: OwnedMutexGuard<Option<Mounted>>,
    cancelled: CancellationToken,
}

/// Blocks new attaches of the file system until it is resumed. `None` for an attachment that a
/// newer one has fenced.
type FilesSlot = Option<OwnedMutexGuard<Option<Weak<Attached>>>>;

/// Closes the files of mounts that were not resumed. In an outage that takes long.
async fn close_removed(file_system: FileSystem, removed: BTreeSet<u16>) {
    if let Err(error) = file_system.close_mounts(|mount| removed.contains(&mount)).await {
        tracing::warn!(%error, "failed to close the files of removed mounts");
    }
}

impl Shared {
    pub(super) fn resume_files(
        self: &Arc<Self>,
        mut files: Vec<(KeptFiles, File)>,
        mounts: Vec<(KeptMount, File)>,
    ) {
        let mut waiting: Vec<Waiting> = mounts.into_iter().map(|mount| self.wait(mount)).collect();
        files.sort_by_key(|(kept, _)| std::cmp::Reverse(kept.sessions.id()));
        for (kept, spool) in files {
            let slot = self.files.attached.slot(&kept.key).try_lock_owned().ok();
            let name = kept.name();
            let mounts = waiting.extract_if(.., |mount| mount.kept.files == name).collect();
            let shared = self.clone();
            let span =
                tracing::info_span!("file_system", cluster = %kept.key.0, file_system = kept.key.1);
            let resume = async move {
                shared.keep_resuming_files(kept, Arc::new(spool), slot, mounts).await;
            };
            tokio::spawn(resume.instrument(span));
        }
        let shared = self.clone();
        tokio::spawn(async move { shared.end_mounts(waiting).await });
    }

    fn wait(&self, (kept, device): (KeptMount, File)) -> Waiting {
        let slot = self.files.mounted.slot(&kept.name).try_lock_owned();
        let (slot, cancelled) = (slot.expect("no calls are served yet"), CancellationToken::new());
        self.resuming.lock().insert(kept.name.clone(), cancelled.clone());
        Waiting { kept, device, slot, cancelled }
    }

    async fn keep_resuming_files(
        &self,
        mut kept: KeptFiles,
        spool: Arc<File>,
        mut slot: FilesSlot,
        mut mounts: Vec<Waiting>,
    ) {
        let (Some(holder), name) = (&self.holder, kept.name()) else { return };
        for Waiting { kept, device, .. } in &mounts {
            // The holder already has the entry. Register it so that it is resent to a new holder.
            let is_kept = async {
                store_in_holder(holder, kept.holder_key(), kept, Arc::new(device.try_clone()?))
                    .await
            };
            if let Err(error) = is_kept.await {
                tracing::warn!(name = kept.name, %error, "failed to hand a mount descriptor to the holder");
            }
        }
        let (mut stopping, mut lost_since) = (self.stopping.subscribe(), None);
        let cluster = kept.key.0.clone();
        let wanted = (&cluster, kept.sessions.file_system());
        let began = Instant::now();
        let file_system = loop {
            match self.try_resume_files(holder, &mut kept, &spool).await {
                Ok(file_system) => break file_system,
                Err(error) if self.should_give_up(&error, wanted, None, &mut lost_since).await => {
                    let lost = FileSystem::uncommitted_in(&spool).ok();
                    let error = with_causes(&error);
                    tracing::error!(name, error, lost, "failed to resume a file system; giving up");
                    if lost != Some(0) {
                        self.record_losses(&mounts);
                    }
                    self.end_mounts(mounts).await;
                    return remove_from_holder(holder, name).await;
                }
                Err(error) => {
                    let error = with_causes(&error);
                    tracing::warn!(name, error, "failed to resume a file system; retrying");
                }
            }
            tokio::select! {
                () = tokio::time::sleep(RESUME_POLL) => {}
                _ = stopping.wait_for(|stopping| *stopping) => return,
            }
            self.end_impatient_mounts(&mut mounts, &spool, began.elapsed()).await;
        };
        let numbers: Vec<_> = mounts.iter().map(|mount| mount.kept.number).collect();
        let mut removed = file_system.mounts_with_open_files();
        removed.retain(|mount| !numbers.contains(mount));
        tokio::spawn(close_removed(file_system.clone(), removed).in_current_span());
        let attached =
            Arc::new(Attached::resumed(kept, file_system, &numbers, &self.files.volume_metrics));
        if let Some(slot) = &mut slot {
            **slot = Some(Arc::downgrade(&attached));
        }
        drop(slot);
        for Waiting { kept, device, mut slot, .. } in mounts {
            self.resuming.lock().remove(&kept.name);
            // A stopping agent leaves the mount to the next one.
            if *stopping.borrow() {
                continue;
            }
            *slot = self.resume_mount(holder, kept, device, &attached).await;
        }
        if !*stopping.borrow() {
            self.files.release(attached, None).await;
        }
    }

    async fn resume_mount(
        &self,
        holder: &Arc<Holder>,
        kept: KeptMount,
        device: File,
        attached: &Arc<Attached>,
    ) -> Option<Mounted> {
        let was_aborted = !curve_attach::fuse::is_connected(&device);
        let is_exposed = self.state.losses.exposed_at(&kept.at).is_some();
        let resumed = Mounted::resume(kept.clone(), device, attached.clone(), Some(holder.clone()));
        let is_lossy = is_exposed && (was_aborted || resumed.is_err());
        if is_lossy && let Err(error) = self.files.record_loss(&kept) {
            tracing::error!(
                name = kept.name,
                error = with_causes(&error),
                "failed to record a loss"
            );
        }
        match resumed {
            Ok(mounted) => Some(mounted.with_loss(is_lossy)),
            Err(error) => {
                tracing::error!(name = kept.name, %error, "failed to resume a mount");
                self.end_mount(holder, kept).await;
                None
            }
        }
    }

    /// Ends the mounts that have `waited` for their IO deadline, and those that are to be unmounted
    /// and can lose nothing. The spool is still committed when the cluster returns.
    async fn end_impatient_mounts(
        &self,
        mounts: &mut Vec<Waiting>,
        spool: &File,
        waited: Duration,
    ) {
        let is_clean = || matches!(FileSystem::uncommitted_in(spool), Ok(0));
        let is_due = |mount: &mut Waiting| {
            mount.kept.options().io_deadline().is_some_and(|deadline| deadline <= waited)
                || mount.cancelled.is_cancelled() && is_clean()
        };
        let ending: Vec<_> = mounts.extract_if(.., is_due).collect();
        if !ending.is_empty() && !is_clean() {
            self.record_losses(&ending);
        }
        self.end_mounts(ending).await;
    }

    fn record_losses(&self, mounts: &[Waiting]) {
        self.files.count_loss();
        for Waiting { kept, .. } in mounts {
            if let Err(error) = self.files.record_loss(kept) {
                tracing::error!(
                    name = kept.name,
                    error = with_causes(&error),
                    "failed to record a loss"
                );
            }
        }
    }

    async fn try_resume_files(
        &self,
        holder: &Arc<Holder>,
        kept: &mut KeptFiles,
        spool: &Arc<File>,
    ) -> Result<FileSystem, AgentError> {
        // As for volumes, no two agents may use the same incarnation.
        let next = kept.next();
        let kept_next = store_in_holder(holder, next.name(), &next, spool.clone());
        kept_next.await.map_err(AgentError::Holder)?;
        let own = std::mem::replace(kept, next);
        let mds = self.clusters.client_to_resume(&own.key.0).await?;
        let resuming = FileSystem::resume(&mds, &own.sessions, spool.clone());
        let resumed = timeout(RESUME_TIMEOUT, resuming).await.map_err(|_| {
            let last = "timed out replaying the previous agent's changes".to_owned();
            FsError::Block(BlockError::Unavailable { last })
        })??;
        self.files.set_up(&resumed);
        Ok(resumed)
    }

    async fn end_mounts(&self, mounts: Vec<Waiting>) {
        let Some(holder) = &self.holder else { return };
        for Waiting { kept, device, slot, .. } in mounts {
            self.resuming.lock().remove(&kept.name);
            drop(device);
            self.end_mount(holder, kept).await;
            drop(slot);
        }
    }

    /// Tears down a mount so that applications get errors. They would hang for as long as any
    /// process has the descriptor open.
    async fn end_mount(&self, holder: &Arc<Holder>, kept: KeptMount) {
        remove_from_holder(holder, kept.holder_key()).await;
        let (state, KeptMount { name, at, .. }) = (self.state.clone(), kept);
        if let Err(error) = blocking(move || state.clean_up_mount(&at)).await {
            tracing::warn!(name, error = with_causes(&error), "failed to clean up a stale mount");
        }
    }
}
