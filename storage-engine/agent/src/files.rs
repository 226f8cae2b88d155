//! File system directories mounted on this node. All mounts of one file system share one
//! attachment, and with it the caches and open files.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use curve_attach::fuse::Session;
use curve_attach::fuse_fs::{Mount, Options};
use curve_client::MdsClient;
use curve_fs::{DiskCache, FileSystem, FileSystemMetrics, FsError, MOUNTS_MAX, Sessions};
use curve_types::Ino;
use curve_wire::with_causes;
use futures::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use crate::attachment::IO_DEADLINE;
use crate::holder::Holder;
use crate::record::StateDir;
use crate::resume::{LEAVE_TIMEOUT, remove_from_holder, store_in_holder};
use crate::slots::Slots;
use crate::{AgentError, ClusterName, blocking};

/// How long a stopping agent spends releasing its leases, so that other nodes need not wait for
/// them to expire.
const LEASE_RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long an unmount waits for buffered changes to be committed: longer than an election.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The parameters of a mount request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct MountSpec {
    pub cluster: ClusterName,
    pub file_system: String,
    /// Path from the file system's root.
    pub directory: String,
    #[serde(flatten)]
    pub options: Options,
}

impl MountSpec {
    /// Mounts with the same key share an attachment.
    fn attached_as(&self) -> FilesKey {
        (self.cluster.clone(), self.file_system.clone())
    }

    /// The source shown in the mount table.
    fn source(&self) -> String {
        let Self { cluster, file_system, directory, .. } = self;
        format!("{cluster}/{file_system}/{}", directory.trim_matches('/'))
    }
}

/// Cluster and file system name.
pub(crate) type FilesKey = (ClusterName, String);

/// The state stored in the holder, from which the next agent resumes a file system attachment.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct KeptFiles {
    pub key: FilesKey,
    pub sessions: Sessions,
    next_mount: u16,
}

impl KeptFiles {
    /// The state for the following agent, with the next session incarnation.
    pub fn next(&self) -> Self {
        Self { sessions: self.sessions.next(), ..self.clone() }
    }

    /// The entry's name in the holder.
    pub fn name(&self) -> String {
        format!("files {}", self.sessions.id())
    }
}

/// The state stored in the holder, from which the next agent resumes one mount.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct KeptMount {
    /// The name given by the CSI node plugin.
    pub name: String,
    pub at: PathBuf,
    /// `KeptFiles::name` of the attachment that the mount belongs to.
    pub files: String,
    wanted: MountSpec,
    root: Ino,
    /// The effective options, including the file system's defaults. `None` if written by an older
    /// agent, which stored only the requested options.
    options: Option<Options>,
    pub number: u16,
}

pub(crate) struct Attached {
    key: FilesKey,
    file_system: FileSystem,
    numbers: Mutex<MountNumbers>,
}

/// Allocates mount numbers, by which an attachment tells the open files of its mounts apart.
#[derive(Default)]
struct MountNumbers {
    next: u16,
    used: BTreeSet<u16>,
}

impl MountNumbers {
    /// Allocates round-robin, so that a number is reused as late as possible.
    fn take(&mut self) -> u16 {
        loop {
            let number = self.next % MOUNTS_MAX;
            self.next = number + 1;
            if self.used.insert(number) {
                return number;
            }
        }
    }
}

impl Attached {
    fn new(key: FilesKey, file_system: FileSystem, numbers: MountNumbers) -> Self {
        Self { key, file_system, numbers: Mutex::new(numbers) }
    }

    /// Rebuilds a previous agent's attachment. `mounts` are the numbers of the mounts being
    /// resumed.
    pub fn resumed(kept: KeptFiles, file_system: FileSystem, mounts: &[u16]) -> Self {
        let numbers =
            MountNumbers { next: kept.next_mount, used: mounts.iter().copied().collect() };
        Self::new(kept.key, file_system, numbers)
    }

    /// Whether a mount has buffered changes that cannot be committed now, but may be later.
    async fn has_uncommitted_changes(&self, mount: u16) -> bool {
        if self.file_system.is_ended() {
            return false;
        }
        // In a task, because cancelling a commit would drop its data.
        let file_system = self.file_system.clone();
        let sync = tokio::spawn(async move { file_system.sync_mount(mount).await });
        !matches!(timeout(COMMIT_TIMEOUT, sync).await, Ok(Ok(Ok(()))))
    }

    /// Takes the lock that keeps other nodes from mounting the directory.
    async fn lock_root(&self, kept: &KeptMount) -> Result<(), AgentError> {
        match self.file_system.lock_root(kept.number, kept.root).await {
            Err(FsError::Refused(libc::EAGAIN)) => {
                Err(AgentError::InUse { path: kept.wanted.source() })
            }
            locked => Ok(locked?),
        }
    }

    /// Releases that lock, if the mount has it. An unlock that fails is retried in the background.
    async fn unlock_root(&self, mount: u16) {
        let file_system = self.file_system.clone();
        let unlock = tokio::spawn(async move {
            if let Err(error) = file_system.unlock_root(mount).await {
                tracing::warn!(%error, "failed to unlock a single-node directory");
            }
        });
        let _ = timeout(COMMIT_TIMEOUT, unlock).await;
    }

    fn kept(&self) -> KeptFiles {
        let next_mount = self.numbers.lock().next;
        KeptFiles { key: self.key.clone(), sessions: self.file_system.sessions(), next_mount }
    }
}

pub(crate) struct Mounted {
    kept: KeptMount,
    session: Session,
    attached: Arc<Attached>,
    /// When the mount was unmounted. Set while its buffered changes are still uncommitted.
    unmounted_at: Option<Instant>,
}

impl Mounted {
    fn new(kept: KeptMount, session: Session, attached: Arc<Attached>) -> Self {
        Self { kept, session, attached, unmounted_at: None }
    }

    /// Resumes a previous agent's mount from its FUSE descriptor.
    pub fn resume(kept: KeptMount, device: File, attached: Arc<Attached>) -> io::Result<Self> {
        let session = kept.served(&attached).resume(device, &kept.at)?;
        tracing::info!(name = kept.name, source = kept.wanted.source(), "mount resumed");
        Ok(Self::new(kept, session, attached))
    }

    fn serves(&self) -> bool {
        let is_there = self.unmounted_at.is_none() && !self.session.is_gone();
        is_there && !self.attached.file_system.is_ended()
    }
}

impl KeptMount {
    fn served(&self, attached: &Attached) -> Mount {
        let (fs, Self { root, number, options, .. }) = (attached.file_system.clone(), self);
        Mount { fs, root: *root, number: *number, options: options.unwrap_or(self.wanted.options) }
    }

    /// The entry's name in the holder.
    pub fn holder_key(&self) -> String {
        format!("mount {}", self.name)
    }
}

pub(crate) struct FileMounts {
    state: Arc<StateDir>,
    holder: Option<Arc<Holder>>,
    cache: Option<Arc<DiskCache>>,
    metrics: FileSystemMetrics,
    /// Keyed by the name that the CSI node plugin gives each mount.
    pub mounted: Slots<String, Mounted>,
    /// An attachment ends with its last mount.
    pub attached: Slots<FilesKey, Weak<Attached>>,
    /// Attachments that ended with acknowledged changes lost.
    lossy: AtomicUsize,
}

impl FileMounts {
    pub fn new(
        state: Arc<StateDir>,
        holder: Option<Arc<Holder>>,
        cache: Option<Arc<DiskCache>>,
        metrics: FileSystemMetrics,
    ) -> Self {
        let (mounted, attached) = (Slots::default(), Slots::default());
        Self { state, holder, cache, metrics, mounted, attached, lossy: AtomicUsize::new(0) }
    }

    pub fn count_loss(&self) {
        self.lossy.fetch_add(1, Ordering::Relaxed);
    }

    /// Fails if an attachment of this process has lost acknowledged changes.
    pub fn check_losses(&self) -> Result<(), AgentError> {
        match self.lossy.load(Ordering::Relaxed) {
            0 => Ok(()),
            count => Err(AgentError::Lost(count)),
        }
    }

    /// Adds a new attachment to the node's metrics, and gives it the disk cache if there is one.
    pub fn set_up(&self, file_system: &FileSystem) {
        self.metrics.add(file_system.metrics());
        if let Some(cache) = &self.cache {
            file_system.use_disk_cache(cache.clone());
        }
    }

    /// Mounts a directory and returns the mount point. Idempotent. With `single_node` the mount
    /// locks the directory, also if an older agent made it without the lock.
    pub async fn mount(
        &self,
        name: String,
        wanted: MountSpec,
        single_node: bool,
        mds: &MdsClient,
        node: &str,
    ) -> Result<PathBuf, AgentError> {
        let slot = self.mounted.slot(&name);
        let mut mounted = slot.lock().await;
        if let Some(existing) = &*mounted {
            if existing.serves() {
                if existing.kept.wanted != wanted {
                    return Err(AgentError::OtherMount { name });
                }
                if single_node {
                    existing.attached.lock_root(&existing.kept).await?;
                }
                return Ok(existing.kept.at.clone());
            }
            tracing::warn!(name, "mount was fenced or unmounted; remounting");
            self.tear_down(&mut mounted, IO_DEADLINE).await?;
        }
        let attached = self.attach(&wanted, mds, node).await?;
        match self.mount_at_new(name, wanted, single_node, &attached).await {
            Ok((kept, session)) => {
                let at = kept.at.clone();
                *mounted = Some(Mounted::new(kept, session, attached));
                Ok(at)
            }
            Err(error) => {
                self.release(attached).await;
                Err(error)
            }
        }
    }

    /// Succeeds if there is no such mount.
    pub async fn unmount(&self, name: &String) -> Result<(), AgentError> {
        let slot = self.mounted.slot(name);
        let result = self.tear_down(&mut *slot.lock().await, IO_DEADLINE).await;
        drop(slot);
        self.mounted.prune();
        result
    }

    /// Unmounts everything.
    pub async fn stop(&self) {
        let unmounted = self.mounted.all().into_iter().map(|slot| async move {
            if let Err(error) = self.tear_down(&mut *slot.lock().await, Duration::ZERO).await {
                tracing::error!(error = with_causes(&error), "failed to unmount at shutdown");
            }
        });
        join_all(unmounted).await;
    }

    /// Retries unmounts that could not commit their changes, because the original caller may not
    /// retry.
    pub async fn retry_unmounts(&self) {
        for name in self.mounted.keys() {
            let slot = self.mounted.slot(&name);
            if let Ok(mut mounted) = slot.try_lock()
                && mounted.as_ref().is_some_and(|mounted| mounted.unmounted_at.is_some())
                && let Err(error) = self.tear_down(&mut mounted, IO_DEADLINE).await
            {
                tracing::warn!(name, error = with_causes(&error), "failed to finish an unmount");
            }
        }
        self.mounted.prune();
    }

    /// Stops serving all mounts and leaves them to the next agent.
    pub async fn leave(&self) {
        let mut left = Vec::new();
        for slot in self.mounted.all() {
            if let Ok(mut mounted) = tokio::time::timeout(LEAVE_TIMEOUT, slot.lock()).await
                && let Some(Mounted { session, attached, .. }) = mounted.take()
            {
                session.leave();
                if !left.iter().any(|known| Arc::ptr_eq(known, &attached)) {
                    left.push(attached);
                }
            }
        }
        let releases = left.iter().map(|attached| attached.file_system.release_leases());
        let _ = tokio::time::timeout(LEASE_RELEASE_TIMEOUT, join_all(releases)).await;
        for attached in left {
            if let Err(error) = attached.file_system.check_losses() {
                let (cluster, file_system) = &attached.key;
                tracing::error!(%cluster, file_system, %error, "write-back failed: changes were lost");
                self.count_loss();
            }
        }
    }

    async fn attach(
        &self,
        wanted: &MountSpec,
        mds: &MdsClient,
        node: &str,
    ) -> Result<Arc<Attached>, AgentError> {
        let key = wanted.attached_as();
        let slot = self.attached.slot(&key);
        let mut slot = slot.lock().await;
        let existing = slot.as_ref().and_then(Weak::upgrade);
        if let Some(existing) = existing.filter(|existing| !existing.file_system.is_ended()) {
            return Ok(existing);
        }
        let file_system = FileSystem::attach(mds, &*wanted.file_system, node).await?;
        self.set_up(&file_system);
        let attached = Arc::new(Attached::new(key, file_system, MountNumbers::default()));
        *slot = Some(Arc::downgrade(&attached));
        Ok(attached)
    }

    async fn mount_at_new(
        &self,
        name: String,
        wanted: MountSpec,
        single_node: bool,
        attached: &Attached,
    ) -> Result<(KeptMount, Session), AgentError> {
        let (path, fs) = (wanted.source(), &attached.file_system);
        let root = fs.directory(&wanted.directory).await;
        let root = root.map_err(|source| AgentError::Directory { source, path })?;
        let options = wanted.options.or(&fs.mount_options()).map_err(AgentError::MountOption)?;
        let (files, at) = (attached.kept().name(), self.state.create_mount_point()?);
        let number = attached.numbers.lock().take();
        let kept = KeptMount { name, at, files, wanted, root, options: Some(options), number };
        let session = async {
            if single_node {
                attached.lock_root(&kept).await?;
            }
            let mounted = kept.served(attached).mount_for_pods(&kept.wanted.source(), &kept.at);
            mounted.map_err(AgentError::Mount)
        };
        let session = match session.await {
            Ok(session) => session,
            Err(error) => {
                attached.unlock_root(number).await;
                attached.numbers.lock().used.remove(&number);
                self.state.remove_mount_point(&kept.at)?;
                return Err(error);
            }
        };
        tracing::info!(name = kept.name, source = kept.wanted.source(), "file system mounted");
        self.hand_over(attached, &kept, &session).await;
        Ok((kept, session))
    }

    /// Gives the spool, the FUSE descriptor and their resume state to the holder.
    async fn hand_over(&self, attached: &Attached, kept: &KeptMount, session: &Session) {
        let (Some(holder), files) = (&self.holder, attached.kept()) else { return };
        let spool = attached.file_system.spool();
        for is_kept in [
            store_in_holder(holder, files.name(), &files, spool).await,
            store_in_holder(holder, kept.holder_key(), kept, session.descriptor()).await,
        ] {
            if let Err(error) = is_kept {
                tracing::warn!(name = kept.name, %error, "failed to hand a mount descriptor to the holder");
            }
        }
    }

    /// Ends a mount. While its buffered changes cannot be committed, the call fails and the
    /// attachment stays, for at most `commit_deadline`.
    async fn tear_down(
        &self,
        slot: &mut Option<Mounted>,
        commit_deadline: Duration,
    ) -> Result<(), AgentError> {
        let Some(mut mounted) = slot.take() else { return Ok(()) };
        let (mounted, unmounted) = blocking(move || {
            let unmounted = mounted.session.unmount();
            (mounted, unmounted)
        })
        .await;
        if let Err(error) = unmounted {
            *slot = Some(mounted);
            return Err(AgentError::Mount(error));
        }
        let Mounted { kept, session, attached, unmounted_at } = mounted;
        if unmounted_at.is_none() {
            tracing::info!(
                name = kept.name,
                source = kept.wanted.source(),
                "file system unmounted"
            );
            attached.numbers.lock().used.remove(&kept.number);
            if let Some(holder) = &self.holder {
                remove_from_holder(holder, kept.holder_key()).await;
            }
        }
        let unmounted_at = unmounted_at.unwrap_or_else(Instant::now);
        if unmounted_at.elapsed() < commit_deadline
            && attached.has_uncommitted_changes(kept.number).await
        {
            let path = kept.wanted.source();
            *slot = Some(Mounted { kept, session, attached, unmounted_at: Some(unmounted_at) });
            return Err(AgentError::Uncommitted { path });
        }
        drop(session);
        // Only now, so that the next node sees all changes of this one.
        attached.unlock_root(kept.number).await;
        self.release(attached).await;
        Ok(self.state.remove_mount_point(&kept.at)?)
    }

    /// Drops one reference to an attachment, and detaches the file system if it was the last.
    pub async fn release(&self, attached: Arc<Attached>) {
        let slot = self.attached.slot(&attached.key);
        let mut last = slot.lock().await;
        if let Some(attached) = Arc::into_inner(attached) {
            let name = attached.kept().name();
            if let Err(error) = attached.file_system.detach().await {
                let (cluster, file_system) = &attached.key;
                tracing::error!(%cluster, file_system, %error, "final write-back failed");
                self.count_loss();
            }
            if let Some(holder) = &self.holder {
                remove_from_holder(holder, name).await;
            }
        }
        last.take_if(|attached| attached.strong_count() == 0);
        drop(last);
        drop(slot);
        self.attached.prune();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_number_in_use_is_skipped_after_wraparound() {
        let mut numbers = MountNumbers::default();
        let long_lived = numbers.take();
        for _ in 0..2 * u32::from(MOUNTS_MAX) {
            let number = numbers.take();
            assert_ne!(number, long_lived);
            numbers.used.remove(&number);
        }
    }
}
