//! Mounts of file systems that go on. Those of one attachment do so together.

use std::fs::File;
use std::sync::{Arc, Weak};
use std::time::Duration;

use curve_client::BlockError;
use curve_fs::{FileSystem, FsError};
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{RESUME_POLL, keep, let_go};
use crate::files::{Attached, KeptFiles, KeptMount, Mounted};
use crate::holder::Holder;
use crate::registry::Shared;
use crate::{AgentError, blocking};

/// Of one attempt to go on: twice what a request to the metaservers may wait.
const RESUMED_WITHIN: Duration = Duration::from_secs(120);

/// A mount whose users wait.
struct Waiting {
    kept: KeptMount,
    device: File,
    slot: OwnedMutexGuard<Option<Mounted>>,
    given_up: CancellationToken,
}

/// Held until others may attach the file system. None for an attachment that is not the latest: it was fenced.
type FilesSlot = Option<OwnedMutexGuard<Option<Weak<Attached>>>>;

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
            tokio::spawn(async move {
                shared.keep_resuming_files(kept, Arc::new(spool), slot, mounts).await;
            });
        }
        let shared = self.clone();
        tokio::spawn(async move { shared.end_mounts(waiting).await });
    }

    fn wait(&self, (kept, device): (KeptMount, File)) -> Waiting {
        let slot = self.files.mounted.slot(&kept.name).try_lock_owned();
        let (slot, given_up) = (slot.expect("nobody knows it yet"), CancellationToken::new());
        self.resuming.lock().insert(kept.name.clone(), given_up.clone());
        Waiting { kept, device, slot, given_up }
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
            // The holder has it, but another one that replaces it has not.
            let is_kept =
                async { keep(holder, kept.held_as(), kept, Arc::new(device.try_clone()?)).await };
            if let Err(error) = is_kept.await {
                tracing::warn!(name = kept.name, %error, "nobody may keep a mount");
            }
        }
        let (mut stopping, mut lost_since) = (self.stopping.subscribe(), None);
        let cluster = kept.key.0.clone();
        let wanted = (&cluster, kept.sessions.file_system());
        let file_system = loop {
            match self.try_resume_files(holder, &mut kept, &spool).await {
                Ok(file_system) => break file_system,
                Err(error) if self.is_over(&error, wanted, &mut lost_since).await => {
                    let lost = FileSystem::uncommitted_in(&spool).ok();
                    tracing::error!(name, %error, lost, "cannot resume a file system");
                    if lost != Some(0) {
                        self.files.count_loss();
                    }
                    self.end_mounts(mounts).await;
                    return let_go(holder, name).await;
                }
                Err(error) => tracing::warn!(name, %error, "a file system waits to go on"),
            }
            tokio::select! {
                () = tokio::time::sleep(RESUME_POLL) => {}
                _ = stopping.wait_for(|stopping| *stopping) => return,
            }
            let given_up = mounts.extract_if(.., |mount| mount.given_up.is_cancelled()).collect();
            self.end_mounts(given_up).await;
        };
        let numbers: Vec<_> = mounts.iter().map(|mount| mount.kept.number).collect();
        if let Err(error) = file_system.close_all_but(&numbers).await {
            tracing::warn!(name, %error, "what nobody uses is left open");
        }
        let attached = Arc::new(Attached::resumed(kept, file_system, &numbers));
        if let Some(slot) = &mut slot {
            **slot = Some(Arc::downgrade(&attached));
        }
        drop(slot);
        for Waiting { kept, device, mut slot, .. } in mounts {
            self.resuming.lock().remove(&kept.name);
            // Left as it is if the agent has begun to end.
            if *stopping.borrow() {
                continue;
            }
            match Mounted::resume(kept.clone(), device, attached.clone()) {
                Ok(mounted) => *slot = Some(mounted),
                Err(error) => {
                    tracing::error!(name = kept.name, %error, "a mount cannot go on");
                    self.end_mount(holder, kept).await;
                }
            }
        }
        if !*stopping.borrow() {
            self.files.release(attached).await;
        }
    }

    async fn try_resume_files(
        &self,
        holder: &Arc<Holder>,
        kept: &mut KeptFiles,
        spool: &Arc<File>,
    ) -> Result<FileSystem, AgentError> {
        // As for volumes: no two agents may have the same incarnation.
        let next = kept.next();
        let kept_next = keep(holder, next.name(), &next, spool.clone());
        kept_next.await.map_err(AgentError::Holder)?;
        let own = std::mem::replace(kept, next);
        let mds = self.client(&self.connection(&own.key.0).await?)?;
        let resuming = FileSystem::resume(&mds, &own.sessions, spool.clone());
        let resumed = timeout(RESUMED_WITHIN, resuming).await.map_err(|_| {
            let last = "it does not take what an earlier agent has done".to_owned();
            FsError::Block(BlockError::Unavailable { last })
        })??;
        self.files.use_cache(&resumed);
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

    /// Has the users of a mount get errors, who would wait for ever while anybody has the descriptor.
    async fn end_mount(&self, holder: &Arc<Holder>, kept: KeptMount) {
        let_go(holder, kept.held_as()).await;
        let (state, KeptMount { name, at, .. }) = (self.state.clone(), kept);
        if let Err(error) = blocking(move || state.clean_up_files(&at)).await {
            tracing::warn!(name, %error, "something of a mount is left");
        }
    }
}
