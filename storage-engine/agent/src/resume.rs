//! Devices and mounts that outlive their agent: those that the holder keeps of an earlier one go on here, and
//! those that are here are left to the next one. `files` is what mounts of file systems need for that.

mod files;

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use curve_client::MdsErrorKind;
use curve_fs::FileSystem;
use curve_types::VolumeId;
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::attachment::{Attachment, IO_DEADLINE, Kept};
use crate::files::{KeptFiles, KeptMount};
use crate::holder::{Held, Holder};
use crate::registry::Shared;
use crate::{AgentError, ClusterName, StateError, blocking};

/// How often a cluster that does not answer is asked anew for a device that has to go on.
const RESUME_POLL: Duration = Duration::from_millis(500);
/// To find out whether there are any.
const MDS_DEADLINE: Duration = Duration::from_secs(5);
/// Within this time nothing is done to a device any more while the agent ends.
pub(crate) const LEAVE_TIMEOUT: Duration = Duration::from_secs(15);
/// A holder and its agent seldom die within this time.
const RESTORE_PERIOD: Duration = Duration::from_secs(10);

/// Whether something has waited for so long that it never will go on. `lost_since` is since when its copysets
/// alone have been missing.
fn is_in_vain(lost_since: &mut Option<Instant>, are_lost: bool) -> bool {
    if !are_lost {
        *lost_since = None;
        return false;
    }
    lost_since.get_or_insert_with(Instant::now).elapsed() >= IO_DEADLINE
}

/// The version of a held state, and of the spool that goes with it.
#[derive(Deserialize)]
struct Versioned {
    /// Absent in format 0, the only one that this build reads.
    #[serde(default)]
    format: u64,
}

/// As the holder has it.
#[derive(Deserialize)]
#[serde(untagged)]
enum AnyKept {
    Volume(Kept),
    Files(KeptFiles),
    Mount(KeptMount),
}

/// What an earlier agent has had kept, each with its descriptor.
#[derive(Default)]
pub(crate) struct AllKept {
    volumes: Vec<(Kept, File)>,
    files: Vec<(KeptFiles, File)>,
    mounts: Vec<(KeptMount, File)>,
}

impl AllKept {
    /// The error says why this build cannot resume from the state.
    fn add(&mut self, state: &[u8], device: File) -> Result<(), String> {
        let Versioned { format } = serde_json::from_slice(state).map_err(|e| e.to_string())?;
        if format != 0 {
            return Err(format!("its format is {format}, but this build reads format 0"));
        }
        match serde_json::from_slice(state).map_err(|_| "its fields are unknown")? {
            AnyKept::Volume(kept) => self.volumes.push((kept, device)),
            AnyKept::Mount(kept) => self.mounts.push((kept, device)),
            AnyKept::Files(kept) => {
                FileSystem::uncommitted_in(&device).map_err(|error| error.to_string())?;
                self.files.push((kept, device));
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

/// Has a descriptor kept, with what is needed to go on with it.
pub(crate) async fn keep(
    holder: &Arc<Holder>,
    name: String,
    kept: &impl Serialize,
    held: Arc<File>,
) -> io::Result<()> {
    let state = serde_json::to_vec(kept).expect("strings and numbers are serializable");
    let holder = holder.clone();
    blocking(move || holder.keep(&name, state, held)).await
}

pub(crate) async fn let_go(holder: &Arc<Holder>, name: String) {
    let holder = holder.clone();
    blocking(move || holder.forget(&name)).await;
}

/// Waits for a holder that is slow to answer, since the devices would be lost without it.
/// Fails, with nothing changed, if any state is unreadable: IO stays paused for an agent that can read it.
pub(crate) async fn all_held(holder: &Arc<Holder>) -> Result<AllKept, StateError> {
    let held = loop {
        let holder = holder.clone();
        match blocking(move || holder.all()).await {
            Ok(held) => break held,
            Err(error) => tracing::warn!(%error, "the holder does not say what it keeps"),
        }
        tokio::time::sleep(RESUME_POLL).await;
    };
    let mut found = AllKept::default();
    for Held { name, state, device } in held {
        found.add(&state, device).map_err(|cause| StateError::Unreadable { name, cause })?;
    }
    Ok(found)
}

/// Sees to it that a holder that was replaced has what it should have.
pub(crate) async fn restore(holder: Weak<Holder>) {
    while let Some(holder) = holder.upgrade() {
        blocking(move || holder.restore()).await;
        tokio::time::sleep(RESTORE_PERIOD).await;
    }
}

impl Shared {
    /// Whether what waits to go on never will. Its users hang as long as that is open, and so does whoever takes it
    /// away: they wait for lost copysets no longer than those of an agent that has lived on. Without an MDS nobody
    /// knows what is lost.
    async fn is_over(
        &self,
        error: &AgentError,
        (cluster, volume): (&ClusterName, VolumeId),
        lost_since: &mut Option<Instant>,
    ) -> bool {
        let are_lost = error.lacks_copysets() && self.has_mds(cluster, volume).await;
        error.is_final() || is_in_vain(lost_since, are_lost)
    }

    /// Whether they answer to a question, with whatever.
    async fn has_mds(&self, cluster: &ClusterName, volume: VolumeId) -> bool {
        let Ok(connection) = self.connection(cluster).await else { return false };
        let Ok(mds) = self.client(&connection) else { return false };
        let answer = mds.with_deadline(MDS_DEADLINE).get_volume(volume).await;
        answer.err().is_none_or(|error| error.kind != MdsErrorKind::Unavailable)
    }

    /// Has what waits to go on under this handle end instead.
    pub(crate) fn give_up(&self, handle: &str) {
        self.resuming.lock().get(handle).inspect(|resuming| resuming.cancel());
    }

    /// Goes on with everything in the background. Until then its IO waits, and so does whoever attaches it.
    pub(crate) fn resume(self: &Arc<Self>, kept: AllKept) {
        let AllKept { volumes, files, mounts } = kept;
        volumes.into_iter().for_each(|(kept, device)| self.resume_volume(kept, device));
        self.resume_files(files, mounts);
    }

    fn resume_volume(self: &Arc<Self>, kept: Kept, device: File) {
        let handle = kept.wanted.handle;
        let slot = self.slot(handle).try_lock_owned().expect("nobody knows it yet");
        let (name, given_up) = (handle.to_string(), CancellationToken::new());
        self.resuming.lock().insert(name.clone(), given_up.clone());
        let shared = self.clone();
        tokio::spawn(async move {
            shared.keep_resuming(kept, Arc::new(device), slot, given_up).await;
            shared.resuming.lock().remove(&name);
        });
    }

    async fn keep_resuming(
        &self,
        mut kept: Kept,
        device: Arc<File>,
        mut slot: OwnedMutexGuard<Option<Attachment>>,
        given_up: CancellationToken,
    ) {
        let (Some(holder), volume) = (&self.holder, kept.volume()) else { return };
        let cluster = kept.wanted.cluster.clone();
        let wanted = (&cluster, volume);
        let (mut stopping, mut lost_since) = (self.stopping.subscribe(), None);
        loop {
            match self.try_resume(holder, &mut kept, &device).await {
                // Left as it is if the agent has begun to end.
                Ok(attachment) if *stopping.borrow() => return attachment.leave(),
                Ok(attachment) => {
                    *slot = Some(attachment);
                    return;
                }
                Err(error) if self.is_over(&error, wanted, &mut lost_since).await => {
                    tracing::error!(%volume, %error, "a device cannot go on");
                    break;
                }
                Err(error) => tracing::warn!(%volume, %error, "a device waits to go on"),
            }
            tokio::select! {
                () = tokio::time::sleep(RESUME_POLL) => {}
                () = given_up.cancelled() => break,
                _ = stopping.wait_for(|stopping| *stopping) => return,
            }
        }
        // Its users would wait for ever while anybody has it.
        drop(device);
        let_go(holder, volume.to_string()).await;
        let state = self.state.clone();
        if let Err(error) = blocking(move || state.clean_up_one(volume)).await {
            tracing::warn!(%volume, %error, "something of a device is left");
        }
    }

    async fn try_resume(
        &self,
        holder: &Arc<Holder>,
        kept: &mut Kept,
        device: &Arc<File>,
    ) -> Result<Attachment, AgentError> {
        // Two agents with the same incarnation would number different writes alike, and the second's would
        // be taken for the first's.
        let next = kept.next();
        let kept_next = keep(holder, next.volume().to_string(), &next, device.clone());
        kept_next.await.map_err(AgentError::Holder)?;
        let own = std::mem::replace(kept, next);
        let mds = self.client(&self.connection(&own.wanted.cluster).await?)?;
        Attachment::resume(&own, device, self.means(mds)).await
    }

    /// Whether the holder has all that is attached.
    pub(crate) async fn is_kept(&self) -> bool {
        match self.holder.clone() {
            Some(holder) => blocking(move || holder.restore()).await,
            None => false,
        }
    }

    /// Leaves a device to the next agent.
    pub(crate) async fn leave(&self, handle: crate::VolumeHandle) {
        let slot = self.volumes.slot(&handle);
        if let Ok(mut attachment) = tokio::time::timeout(LEAVE_TIMEOUT, slot.lock()).await
            && let Some(attachment) = attachment.take()
        {
            attachment.leave();
        }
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
        let fixtures = concat!(env!("CARGO_MANIFEST_DIR"), "/../../e2e/fixtures/c2460e7/holder");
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
    async fn lost_copysets_are_waited_for_only_for_so_long() {
        let mut lost_since = None;
        assert!(!is_in_vain(&mut lost_since, true));
        tokio::time::advance(IO_DEADLINE - RESUME_POLL).await;
        assert!(!is_in_vain(&mut lost_since, true));
        assert!(!is_in_vain(&mut lost_since, false), "the MDS are away, too");
        tokio::time::advance(IO_DEADLINE * 2).await;
        assert!(!is_in_vain(&mut lost_since, true), "nobody knows since when");
        tokio::time::advance(IO_DEADLINE).await;
        assert!(is_in_vain(&mut lost_since, true));
    }
}
