//! File system directories mounted on this node. All mounts of one file system share one
//! attachment, and with it the caches and open files.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use curve_attach::fuse::{self, Session};
use curve_attach::fuse_fs::{Mount, Options};
use curve_client::{BlockError, MdsClient, VolumeMetrics};
use curve_fs::{DiskCache, FileSystem, FileSystemMetrics, FsError, MOUNTS_MAX, Sessions};
use curve_types::Ino;
use curve_wire::with_causes;
use futures::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use crate::holder::Holder;
use crate::record::StateDir;
use crate::resume::{LEAVE_TIMEOUT, remove_from_holder, store_in_holder};
use crate::slots::Slots;
use crate::{AgentError, ClusterName, StateError, blocking};

/// How long a stopping agent spends releasing its leases, so that other nodes need not wait for
/// them to expire.
const LEASE_RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long an unmount waits for buffered changes to be committed: longer than an election.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a call waits for the metaservers, or for another operation on its mount. The node
/// plugin gives up after a minute.
const CALL_TIMEOUT: Duration = Duration::from_secs(45);

/// The operations of an attachment wait out an outage, but a request to mount must fail.
async fn in_time<T>(work: impl Future<Output = Result<T, FsError>>) -> Result<T, FsError> {
    let late = |_| BlockError::Unavailable { last: "the metaservers did not answer".to_owned() };
    timeout(CALL_TIMEOUT, work).await.map_err(late)?
}

/// The parameters of a mount request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct MountSpec {
    pub cluster: ClusterName,
    pub file_system: String,
    /// Path from the file system's root.
    pub directory: String,
    /// The snapshot to show instead. `directory` then starts at the snapshot's top.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    #[serde(flatten)]
    pub options: Options,
}

impl MountSpec {
    /// Mounts with the same key share an attachment.
    fn attached_as(&self) -> FilesKey {
        let snapshot = self.snapshot.as_ref().map(|name| format!("@{name}")).unwrap_or_default();
        (self.cluster.clone(), self.file_system.clone() + &snapshot)
    }

    /// The source shown in the mount table.
    fn source(&self) -> String {
        let (cluster, file_system) = self.attached_as();
        format!("{cluster}/{file_system}/{}", self.directory.trim_matches('/'))
    }
}

/// The cluster, and `FILE_SYSTEM` or `FILE_SYSTEM@SNAPSHOT`.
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
    metrics: VolumeMetrics,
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
    fn new(
        key: FilesKey,
        file_system: FileSystem,
        numbers: MountNumbers,
        metrics: &VolumeMetrics,
    ) -> Self {
        Self { key, file_system, numbers: Mutex::new(numbers), metrics: metrics.clone() }
    }

    /// Rebuilds a previous agent's attachment. `mounts` are the numbers of the mounts being
    /// resumed.
    pub fn resumed(
        kept: KeptFiles,
        file_system: FileSystem,
        mounts: &[u16],
        metrics: &VolumeMetrics,
    ) -> Self {
        let numbers =
            MountNumbers { next: kept.next_mount, used: mounts.iter().copied().collect() };
        Self::new(kept.key, file_system, numbers, metrics)
    }

    /// Commits a mount's buffered changes. Returns false if they still wait for an outage to end.
    async fn commit(&self, mount: u16) -> bool {
        matches!(timeout(COMMIT_TIMEOUT, self.file_system.sync_mount(mount)).await, Ok(Ok(())))
    }

    /// Takes the lock that keeps other nodes from mounting the directory.
    async fn lock_root(&self, kept: &KeptMount) -> Result<(), AgentError> {
        match in_time(self.file_system.lock_root(kept.number, kept.root)).await {
            Err(FsError::Refused(libc::EAGAIN)) => {
                Err(AgentError::InUse { path: kept.wanted.source() })
            }
            locked => Ok(locked?),
        }
    }

    /// Releases that lock, if the mount has it, but only after its changes are committed, so that
    /// the next node sees them. Continues in the background during an outage. If the mount
    /// `is_disconnected`, also closes the files that the kernel did not release.
    async fn close_mount(&self, mount: u16, is_disconnected: bool) {
        let file_system = self.file_system.clone();
        let close = tokio::spawn(async move {
            let synced = file_system.sync_mount(mount).await;
            let closed = file_system.close_mounts(|other| is_disconnected && other == mount).await;
            if let Err(error) = file_system.unlock_root(mount).await.and(closed).and(synced) {
                tracing::warn!(%error, "failed to release the files and locks of a mount");
            }
        });
        let _ = timeout(COMMIT_TIMEOUT, close).await;
    }

    fn kept(&self) -> KeptFiles {
        let next_mount = self.numbers.lock().next;
        KeptFiles { key: self.key.clone(), sessions: self.file_system.sessions(), next_mount }
    }
}

pub(crate) struct Mounted {
    kept: KeptMount,
    /// `None` if a previous agent has unmounted it.
    session: Option<Session>,
    attached: Arc<Attached>,
    /// When the mount was unmounted. Set while its buffered changes are still uncommitted.
    unmounted_at: Option<Instant>,
    /// Its connection was aborted while no agent ran, which discards mapped writes.
    has_lost: bool,
}

impl Mounted {
    fn new(kept: KeptMount, session: Session, attached: Arc<Attached>) -> Self {
        Self { kept, session: Some(session), attached, unmounted_at: None, has_lost: false }
    }

    /// Resumes a previous agent's mount from its FUSE descriptor.
    pub fn resume(
        kept: KeptMount,
        device: File,
        attached: Arc<Attached>,
        holder: Option<Arc<Holder>>,
    ) -> io::Result<Self> {
        if !fuse::is_connected(&device) {
            // An aborted mount stays in the mount table.
            fuse::unmount_lazily(&kept.at)?;
            let unmounted_at = Some(Instant::now());
            return Ok(Self { kept, session: None, attached, unmounted_at, has_lost: false });
        }
        let session = kept.served(&attached, holder).resume(device, &kept.at)?;
        tracing::info!(name = kept.name, source = kept.wanted.source(), "mount resumed");
        Ok(Self::new(kept, session, attached))
    }

    pub fn with_loss(self, has_lost: bool) -> Self {
        Self { has_lost, ..self }
    }

    fn serves(&self) -> bool {
        let is_there = self.unmounted_at.is_none()
            && self.session.as_ref().is_some_and(|session| !session.is_gone());
        is_there && !self.attached.file_system.is_ended()
    }
}

impl KeptMount {
    fn served(&self, attached: &Attached, holder: Option<Arc<Holder>>) -> Mount {
        let drop_pages = holder.map(|holder| -> fuse::DropPagesElsewhere {
            Arc::new(move |device, pages| holder.drop_pages(device, pages))
        });
        let fs = attached.file_system.clone();
        let (root, number, options) = (self.root, self.number, self.options());
        let meter = fs.meter(&self.wanted.directory, &attached.metrics);
        Mount { fs, root, number, options, meter, drop_pages }
    }

    pub fn options(&self) -> Options {
        self.options.unwrap_or(self.wanted.options)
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
    /// For the series of each claim.
    pub volume_metrics: VolumeMetrics,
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
        volume_metrics: VolumeMetrics,
    ) -> Self {
        let (mounted, attached) = (Slots::default(), Slots::default());
        Self {
            state,
            holder,
            cache,
            metrics,
            volume_metrics,
            mounted,
            attached,
            lossy: AtomicUsize::new(0),
        }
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
            self.tear_down(&mut mounted).await?;
            // No unmount has reported it. The caller's retry gets a new mount.
            self.state.losses.check(&name)?;
        }
        let attached = self.attach(&wanted, mds, node).await?;
        match self.mount_at_new(name, wanted, single_node, &attached).await {
            Ok((kept, session)) => {
                let (at, cleared) = (kept.at.clone(), self.state.losses.clear(&kept.name));
                *mounted = Some(Mounted::new(kept, session, attached));
                Ok(cleared.map(|()| at)?)
            }
            Err(error) => {
                self.release(attached, None).await;
                Err(error)
            }
        }
    }

    /// Succeeds if there is no such mount, unless the volume's last mount has lost changes.
    pub async fn unmount(&self, name: &String) -> Result<(), AgentError> {
        let slot = self.mounted.slot(name);
        let result = match timeout(CALL_TIMEOUT, slot.lock()).await {
            Ok(mut mounted) => self.tear_down(&mut mounted).await,
            // It is being resumed or detached.
            Err(_) => Err(AgentError::Uncommitted { path: name.clone() }),
        };
        drop(slot);
        self.mounted.prune();
        result.and_then(|()| self.state.losses.check(name))
    }

    /// Unmounts everything, and waits out an outage.
    pub async fn stop(&self) {
        let unmounted = self.mounted.keys().into_iter().map(|name| async move {
            let slot = self.mounted.slot(&name);
            let mut mounted = slot.lock().await;
            loop {
                let step = match self.tear_down(&mut mounted).await {
                    Ok(()) => return,
                    // This process may be killed while it waits. A commit clears the record.
                    Err(AgentError::Uncommitted { .. }) => {
                        self.state.losses.record(&name).map_err(Into::into)
                    }
                    failed => failed,
                };
                if let Err(error) = step {
                    tracing::error!(error = with_causes(&error), "failed to unmount at shutdown");
                    return self.count_loss();
                }
            }
        });
        join_all(unmounted).await;
    }

    /// The file systems that are attached and working, with their clusters.
    pub fn file_systems(&self) -> Vec<(ClusterName, FileSystem)> {
        let working = self.attached.all().into_iter().filter_map(|slot| {
            // Under the lock, `release` cannot mistake this reference for a mount's.
            let slot = slot.try_lock().ok()?;
            let attached = slot.as_ref()?.upgrade().filter(|it| !it.file_system.is_ended())?;
            Some((attached.key.0.clone(), attached.file_system.clone()))
        });
        working.collect()
    }

    /// Retries unmounts that could not commit their changes, because the original caller may not
    /// retry.
    pub async fn retry_unmounts(&self) {
        for name in self.mounted.keys() {
            let slot = self.mounted.slot(&name);
            if let Ok(mut mounted) = slot.try_lock()
                && mounted.as_ref().is_some_and(|mounted| mounted.unmounted_at.is_some())
                && let Err(error) = self.tear_down(&mut mounted).await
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
                blocking(move || session.into_iter().for_each(Session::leave)).await;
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
        let info = mds.get_file_system(&*wanted.file_system).await.map_err(FsError::from)?;
        let file_system = match &wanted.snapshot {
            Some(snapshot) => FileSystem::attach_snapshot(mds, &info, snapshot, node).await?,
            None => FileSystem::attach_with_info(mds, &info, node).await?,
        };
        self.set_up(&file_system);
        let attached = Arc::new(Attached::new(
            key,
            file_system,
            MountNumbers::default(),
            &self.volume_metrics,
        ));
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
        let root = in_time(fs.directory(&wanted.directory)).await;
        let root = root.map_err(|source| AgentError::Directory { source, path })?;
        let options = wanted.options.or(&fs.mount_options()).map_err(AgentError::MountOption)?;
        let options = options.for_successor();
        let (files, at) = (attached.kept().name(), self.state.create_mount_point()?);
        let number = attached.numbers.lock().take();
        let kept = KeptMount { name, at, files, wanted, root, options: Some(options), number };
        let session = async {
            if single_node {
                attached.lock_root(&kept).await?;
            }
            if !options.is_read_only() {
                self.state.losses.expose(&kept.at, &kept.name)?;
            }
            let mount = kept.served(attached, self.holder.clone());
            let mounted = mount.mount_for_pods(&kept.wanted.source(), &kept.at);
            mounted.map_err(AgentError::Mount)
        };
        let session = match session.await {
            Ok(session) => session,
            Err(error) => {
                attached.close_mount(number, false).await;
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

    /// Ends a mount, and records whether it has lost changes. While they cannot be committed, the
    /// call fails and the mount stays, also in the holder, until its IO deadline if it has one.
    async fn tear_down(&self, slot: &mut Option<Mounted>) -> Result<(), AgentError> {
        let Some(mut mounted) = slot.take() else { return Ok(()) };
        let (mounted, unmounted) = blocking(move || {
            let unmounted = mounted.session.as_mut().map_or(Ok(()), Session::unmount);
            (mounted, unmounted)
        })
        .await;
        let Mounted { kept, attached, unmounted_at, has_lost, .. } = slot.insert(mounted);
        unmounted.map_err(AgentError::Mount)?;
        let unmounted_at = unmounted_at.get_or_insert_with(|| {
            tracing::info!(
                name = kept.name,
                source = kept.wanted.source(),
                "file system unmounted"
            );
            Instant::now()
        });
        let (deadline, is_committed) =
            (kept.options().io_deadline(), attached.commit(kept.number).await);
        if !is_committed && deadline.is_none_or(|deadline| unmounted_at.elapsed() < deadline) {
            return Err(AgentError::Uncommitted { path: kept.wanted.source() });
        }
        let file_system = attached.file_system.clone();
        match *has_lost || !is_committed || file_system.has_lost(kept.number) {
            true => self.record_loss(kept)?,
            false => self.state.losses.clear(&kept.name)?,
        }

        let Mounted { kept, session, attached, .. } = slot.take().expect("it was just inserted");
        if let Some(holder) = &self.holder {
            remove_from_holder(holder, kept.holder_key()).await;
        }
        attached.close_mount(kept.number, !session.is_some_and(|it| it.is_connected())).await;
        attached.numbers.lock().used.remove(&kept.number);
        self.release(attached, if is_committed { deadline } else { Some(Duration::ZERO) }).await;
        // Processes can still write to a mount that was unmounted lazily.
        if file_system.has_lost(kept.number) {
            self.state.losses.record(&kept.name)?;
            file_system.forget_loss(kept.number)?;
        }
        Ok(self.state.remove_mount_point(&kept.at)?)
    }

    pub fn record_loss(&self, kept: &KeptMount) -> Result<(), StateError> {
        let source = kept.wanted.source();
        tracing::error!(
            name = kept.name,
            source,
            "a mount ends without all its acknowledged changes"
        );
        self.state.losses.record(&kept.name)
    }

    /// Drops one reference to an attachment, and detaches the file system if it was the last. That
    /// waits for uncommitted changes, for at most `deadline`.
    pub async fn release(&self, attached: Arc<Attached>, deadline: Option<Duration>) {
        let slot = self.attached.slot(&attached.key);
        let mut last = slot.lock().await;
        if let Some(attached) = Arc::into_inner(attached) {
            let (name, give_up) =
                (attached.kept().name(), sleep(deadline.unwrap_or(Duration::MAX)));
            if let Err(error) = attached.file_system.detach(give_up).await {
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
