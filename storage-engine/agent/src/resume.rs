//! Agent restarts: resumes the devices and mounts of the previous agent, and leaves them
//! to the next one at shutdown. `files` resumes file system mounts.

mod files;

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use curve_attach::write_cache::WriteCache;
use curve_client::MdsErrorKind;
use curve_fs::FileSystem;
use curve_types::VolumeId;
use curve_wire::with_causes;
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::attachment::{Attachment, Descriptors, Kept};
use crate::files::{KeptFiles, KeptMount};
use crate::holder::{Held, Holder};
use crate::nbd_state::backend;
use crate::registry::{Shared, volume_span};
use crate::write_cache::{self, KeptCache};
use crate::{AgentError, ClusterName, StateError, Transport, VolumeHandle, blocking, device};

/// Delay between attempts to resume.
const RESUME_POLL: Duration = Duration::from_millis(500);
/// Deadline of the request that checks whether the MDS is reachable.
const MDS_DEADLINE: Duration = Duration::from_secs(5);
/// How long a cluster must be gone before its volumes and mounts are given up. An API server that starts after
/// an outage hides it for a while.
const UNKNOWN_CLUSTER_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a stopping agent waits for an operation in progress on a device or mount.
pub(crate) const LEAVE_TIMEOUT: Duration = Duration::from_secs(15);
/// How often all entries are resent to the holder. Attachments are lost only if holder and agent
/// both die within this period.
const RESTORE_PERIOD: Duration = Duration::from_secs(10);

/// Whether a resume has been failing for `limit`. Only time with a limit counts: `failing_since` is
/// the start of that period.
fn has_timed_out(failing_since: &mut Option<Instant>, limit: Option<Duration>) -> bool {
    *failing_since = limit.map(|_| failing_since.unwrap_or_else(Instant::now));
    failing_since.zip(limit).is_some_and(|(at, limit)| at.elapsed() >= limit)
}

/// The version of a held state, and of the spool that goes with it.
#[derive(Deserialize)]
struct Versioned {
    /// Absent in format 0.
    #[serde(default)]
    format: u64,
}

/// The error says why this build cannot read `state`.
pub(crate) fn check_format(state: &[u8], known: RangeInclusive<u64>) -> Result<(), String> {
    match serde_json::from_slice(state).map_err(|error| error.to_string())? {
        Versioned { format } if known.contains(&format) => Ok(()),
        Versioned { format } => {
            Err(format!("its format is {format}, but this build reads format {}", known.end()))
        }
    }
}

/// Any state stored in the holder.
#[derive(Deserialize)]
#[serde(untagged)]
pub(crate) enum AnyKept {
    Volume(Kept),
    Files(Box<KeptFiles>),
    Mount(KeptMount),
    Cache(KeptCache),
}

impl AnyKept {
    pub fn parse(state: &[u8]) -> Result<Self, String> {
        check_format(state, 0..=0)?;
        serde_json::from_slice(state).map_err(|_| "its fields are unknown".to_owned())
    }
}

/// The previous agent's states, each with its descriptor.
#[derive(Default)]
pub(crate) struct AllKept {
    volumes: Vec<(Kept, File)>,
    files: Vec<(KeptFiles, File)>,
    mounts: Vec<(KeptMount, File)>,
    caches: Vec<(KeptCache, Arc<File>)>,
}

impl AllKept {
    /// The error says why this build cannot resume from the state.
    fn add(&mut self, state: &[u8], device: File) -> Result<(), String> {
        match AnyKept::parse(state)? {
            AnyKept::Volume(kept) => self.volumes.push((kept, device)),
            AnyKept::Mount(kept) => self.mounts.push((kept, device)),
            AnyKept::Cache(kept) => {
                let spool = Arc::new(device);
                WriteCache::has_writes(&spool).map_err(|error| error.to_string())?;
                self.caches.push((kept, spool));
            }
            AnyKept::Files(kept) => {
                FileSystem::uncommitted_in(&device).map_err(|error| error.to_string())?;
                self.files.push((*kept, device));
            }
        }
        Ok(())
    }

    pub fn volumes(&self) -> BTreeSet<VolumeId> {
        self.volumes.iter().map(|(kept, _)| kept.volume()).collect()
    }

    /// Where file systems are mounted.
    pub fn mount_points(&self) -> BTreeSet<PathBuf> {
        self.mounts.iter().map(|(kept, _)| kept.at.clone()).collect()
    }
}

/// Stores a descriptor and its resume state in the holder.
pub(crate) async fn store_in_holder(
    holder: &Arc<Holder>,
    name: String,
    kept: &impl Serialize,
    held: Arc<File>,
) -> io::Result<()> {
    let state = serde_json::to_vec(kept).expect("strings and numbers are serializable");
    let holder = holder.clone();
    blocking(move || holder.keep(&name, state, held)).await
}

pub(crate) async fn remove_from_holder(holder: &Arc<Holder>, name: String) {
    let holder = holder.clone();
    blocking(move || holder.forget(&name)).await;
}

/// Lists the holder's entries, retrying until it replies, because the devices would be lost without
/// them. Fails, with nothing changed, if any state is unreadable: IO stays paused for an agent that
/// can read it.
pub(crate) async fn load_from_holder(holder: &Arc<Holder>) -> Result<AllKept, StateError> {
    let held = loop {
        let holder = holder.clone();
        match blocking(move || holder.all()).await {
            Ok(held) => break held,
            Err(error) => {
                tracing::warn!(%error, "failed to list the holder's descriptors; retrying")
            }
        }
        tokio::time::sleep(RESUME_POLL).await;
    };
    let mut found = AllKept::default();
    for Held { name, state, device } in held {
        found.add(&state, device).map_err(|cause| StateError::Unreadable { name, cause })?;
    }
    Ok(found)
}

/// Periodically resends all entries, in case the holder has restarted.
pub(crate) async fn restore(holder: Weak<Holder>) {
    while let Some(holder) = holder.upgrade() {
        blocking(move || holder.restore()).await;
        tokio::time::sleep(RESTORE_PERIOD).await;
    }
}

impl Shared {
    /// Whether to stop trying to resume. IO waits as long as under a running agent, unless the
    /// cluster was deleted.
    async fn should_give_up(
        &self,
        error: &AgentError,
        (cluster, volume): (&ClusterName, VolumeId),
        io_deadline: Option<Duration>,
        failing_since: &mut Option<Instant>,
    ) -> bool {
        let is_deleted =
            !self.has_mds(cluster, volume).await && self.clusters.is_unknown(cluster).await;
        let limit = io_deadline.into_iter().chain(is_deleted.then_some(UNKNOWN_CLUSTER_TIMEOUT));
        error.is_final() || has_timed_out(failing_since, limit.min())
    }

    /// Whether the MDS replies at all, even with an error.
    async fn has_mds(&self, cluster: &ClusterName, volume: VolumeId) -> bool {
        let Ok(mds) = self.clusters.client_to_resume(cluster).await else { return false };
        let answer = mds.with_deadline(MDS_DEADLINE).get_volume(volume).await;
        answer.err().is_none_or(|error| error.kind != MdsErrorKind::Unavailable)
    }

    /// Whether the volume's device waits to be resumed and is open or mounted, or has cached writes.
    pub(crate) async fn is_paused_in_use(&self, handle: VolumeHandle) -> bool {
        let paused = self.paused_devices.lock().get(&handle.to_string()).cloned();
        let is_in_use =
            |(path, has_writes): (PathBuf, bool)| has_writes || device::is_in_use(&path);
        blocking(move || paused.is_some_and(is_in_use)).await
    }

    /// Cancels a resume in progress for this handle, which then tears the attachment down.
    pub(crate) fn cancel_resume(&self, handle: &str) {
        self.resuming.lock().get(handle).inspect(|resuming| resuming.cancel());
    }

    /// Resumes all attachments in the background. Until one is resumed, its IO and attach calls
    /// wait.
    pub(crate) fn resume(self: &Arc<Self>, kept: AllKept, nbd: Vec<Kept>) {
        let AllKept { volumes, files, mounts, mut caches } = kept;
        let loops = volumes.into_iter().map(|(kept, device)| (kept, Some(device)));
        let mut volumes: Vec<_> = loops.chain(nbd.into_iter().map(|kept| (kept, None))).collect();
        volumes.sort_by_key(|(kept, _)| std::cmp::Reverse(kept.session.id));
        for (kept, device) in volumes {
            let own = caches.extract_if(.., |(cache, _)| *cache == kept.cache());
            let write_cache = own.last().map(|(_, spool)| spool);
            self.resume_volume(kept, Descriptors { device: device.map(Arc::new), write_cache });
        }
        // The devices of these are gone.
        for (cache, spool) in caches {
            if write_cache::has_writes(&spool) {
                self.state.losses.record_failed_writes(cache.handle());
            }
            if let Some(holder) = self.holder.clone() {
                tokio::spawn(async move { remove_from_holder(&holder, cache.holder_key()).await });
            }
        }
        self.resume_files(files, mounts);
    }

    fn resume_volume(self: &Arc<Self>, kept: Kept, held: Descriptors) {
        let handle = kept.wanted.handle;
        let Ok(slot) = self.slot(handle).try_lock_owned() else {
            // A newer session of this volume is being resumed, so this one is fenced.
            let shared = self.clone();
            tokio::spawn(async move { shared.tear_down(kept, held).await });
            return;
        };
        let (name, cancelled) = (handle.to_string(), CancellationToken::new());
        self.resuming.lock().insert(name.clone(), cancelled.clone());
        let nbd_path = || self.transports.nbd().ok()?.path_of(&backend(&kept.session)).ok()?;
        let path = if held.device.is_some() { Some(kept.device.clone()) } else { nbd_path() };
        let has_writes = held.write_cache.as_ref().is_some_and(write_cache::has_writes);
        self.paused_devices.lock().extend(path.map(|path| (name.clone(), (path, has_writes))));
        let shared = self.clone();
        let resume = async move {
            shared.keep_resuming(kept, held, slot, cancelled).await;
            shared.resuming.lock().remove(&name);
            shared.paused_devices.lock().remove(&name);
        };
        tokio::spawn(resume.instrument(volume_span(handle)));
    }

    async fn keep_resuming(
        &self,
        mut kept: Kept,
        held: Descriptors,
        mut slot: OwnedMutexGuard<Option<Attachment>>,
        cancelled: CancellationToken,
    ) {
        let (cluster, volume) = (kept.wanted.cluster.clone(), kept.volume());
        let deadline = kept.wanted.io_deadline_secs.map(Duration::from_secs);
        let (mut stopping, mut lost_since) = (self.stopping.subscribe(), None);
        loop {
            match self.try_resume(&mut kept, &held).await {
                // A stopping agent leaves the device to the next one.
                Ok(attachment) if *stopping.borrow() => return attachment.leave(),
                Ok(attachment) => {
                    *slot = Some(attachment);
                    return;
                }
                Err(error)
                    if self
                        .should_give_up(&error, (&cluster, volume), deadline, &mut lost_since)
                        .await =>
                {
                    tracing::error!(%volume, error = with_causes(&error), "failed to resume a volume; giving up");
                    let handle = kept.wanted.handle;
                    if !kept.wanted.read_only && self.is_paused_in_use(handle).await {
                        self.state.losses.record_failed_writes(handle);
                    }
                    break;
                }
                Err(error) => {
                    tracing::warn!(%volume, error = with_causes(&error), "failed to resume a volume; retrying")
                }
            }
            tokio::select! {
                () = tokio::time::sleep(RESUME_POLL) => {}
                () = cancelled.cancelled() => break,
                _ = stopping.wait_for(|stopping| *stopping) => return,
            }
        }
        self.tear_down(kept, held).await;
    }

    /// Fails the IO of a device that will not be resumed.
    async fn tear_down(&self, kept: Kept, held: Descriptors) {
        let Descriptors { device, write_cache } = held;
        let (state, volume) = (self.state.clone(), kept.volume());
        if kept.wanted.write_cache && write_cache.as_ref().is_none_or(write_cache::has_writes) {
            state.losses.record_failed_writes(kept.wanted.handle);
        }
        if let Some(holder) = self.holder.as_ref().filter(|_| kept.wanted.write_cache) {
            remove_from_holder(holder, kept.cache().holder_key()).await;
        }
        let cleaned = if let Some((holder, device)) = self.holder.as_ref().zip(device) {
            // Close every copy of the descriptor, or IO on the device would hang forever.
            drop(device);
            remove_from_holder(holder, volume.to_string()).await;
            blocking(move || state.clean_up_one(volume)).await
        } else {
            let Ok(driver) = self.transports.nbd().cloned() else { return };
            blocking(move || state.nbd.clean_up(&driver, &kept.session)).await
        };
        if let Err(error) = cleaned {
            tracing::warn!(%volume, error = with_causes(&error), "failed to clean up a stale device");
        }
    }

    async fn try_resume(
        &self,
        kept: &mut Kept,
        held: &Descriptors,
    ) -> Result<Attachment, AgentError> {
        if let Some((holder, spool)) = self.holder.as_ref().zip(held.write_cache.clone()) {
            write_cache::hand_over(holder, kept.cache(), spool).await;
        }
        // Store the next incarnation before using this one. Two agents with the same incarnation
        // would reuse sequence numbers, and the second agent's writes would be taken for retries.
        let next = kept.next();
        if let Some((holder, device)) = self.holder.as_ref().zip(held.device.as_ref()) {
            let stored = store_in_holder(holder, next.volume().to_string(), &next, device.clone());
            stored.await.map_err(AgentError::Holder)?;
        } else {
            let (state, next) = (self.state.clone(), next.clone());
            blocking(move || state.nbd.write(&next.wanted, &next.session)).await?;
        }
        let own = std::mem::replace(kept, next);
        let mds = self.clusters.client_to_resume(&own.wanted.cluster).await?;
        Attachment::resume(&own, held, self.context(mds)).await
    }

    /// Resends all entries to the holder and returns whether it has them all.
    pub(crate) async fn is_kept(&self) -> bool {
        match self.holder.clone() {
            Some(holder) => blocking(move || holder.restore()).await,
            None => false,
        }
    }

    /// Leaves a device to the next agent. Returns false for a loop device that is not `is_kept`.
    pub(crate) async fn leave(&self, handle: VolumeHandle, is_kept: bool) -> bool {
        let slot = self.volumes.slot(&handle);
        let Ok(mut slot) = tokio::time::timeout(LEAVE_TIMEOUT, slot.lock()).await else {
            return true;
        };
        if let Some(attachment) =
            slot.take_if(|found| is_kept || found.transport() == Transport::Nbd)
        {
            if !is_kept {
                attachment.give_up_cache().await;
            }
            attachment.leave();
        }
        slot.is_none()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::record::Record;

    /// Whether `read` has every value of `released`; it may have more keys.
    fn includes(read: &Value, released: &Value) -> bool {
        match released.as_object() {
            Some(fields) => fields.iter().all(|(key, field)| includes(&read[key], field)),
            None => read == released,
        }
    }

    #[test]
    fn released_states_are_read_with_all_their_fields() {
        ["c2460e7", "b8e2a5f9", "1f4a852c", "19a12749"]
            .into_iter()
            .for_each(check_states_of_release);
    }

    fn check_states_of_release(commit: &str) {
        let fixtures = format!("{}/../../e2e/fixtures/{commit}/holder", env!("CARGO_MANIFEST_DIR"));
        let load = |name: &str| std::fs::read(format!("{fixtures}/{name}.json")).expect(name);
        let mut kept = AllKept::default();
        for name in ["volume", "files", "mount"] {
            kept.add(&load(name), tempfile::tempfile().expect("a file")).expect(name);
        }
        let record: Record = serde_json::from_slice(&load("record")).expect("a record");
        for (name, read) in [
            ("volume", json!(kept.volumes[0].0)),
            ("files", json!(kept.files[0].0)),
            ("mount", json!(kept.mounts[0].0)),
            ("record", json!(record)),
        ] {
            let released = serde_json::from_slice(&load(name)).expect(name);
            assert!(includes(&read, &released), "{name}: {released} was read as {read}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_resume_times_out_only_while_it_has_a_limit() {
        let (mut since, limit) = (None, UNKNOWN_CLUSTER_TIMEOUT);
        assert!(!has_timed_out(&mut since, Some(limit)));
        tokio::time::advance(limit - RESUME_POLL).await;
        assert!(!has_timed_out(&mut since, Some(limit)));
        tokio::time::advance(limit * 100).await;
        assert!(!has_timed_out(&mut since, None), "the cluster exists after all");
        assert!(!has_timed_out(&mut since, Some(limit)), "the timer restarts");
        tokio::time::advance(limit).await;
        assert!(has_timed_out(&mut since, Some(limit)));
    }
}
