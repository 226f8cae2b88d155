//! All attachments of the node. Calls for one volume are serialized; calls for different volumes
//! run concurrently. A call runs to completion even if its caller disconnects.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use curve_api::proto;
use curve_attach::{fuse, fuse_fs};
use curve_client::{MdsClient, VolumeMetrics};
use curve_fs::{DiskCache, DiskCacheOptions, FileSystemMetrics};
use curve_wire::telemetry::{Registry, on_scrape};
use curve_wire::with_causes;
use futures::future::join_all;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span};

use crate::access::AccessChecks;
use crate::attachment::{AttachContext, AttachSpec, Attachment};
use crate::clusters::Clusters;
use crate::files::{FileMounts, MountSpec};
use crate::holder::Holder;
use crate::record::StateDir;
use crate::restart::Reporter;
use crate::resume::AllKept;
use crate::slots::{Slot, Slots};
use crate::transport::{Transport, Transports};
use crate::{
    AgentError, ClusterName, ConnectionSource, Host, StateError, VolumeHandle, blocking,
    deleted_cluster, resume, shutdown,
};

/// How often a new agent retries locking the state directory.
const LOCK_POLL: Duration = Duration::from_millis(100);
/// How often unmounts with uncommitted changes are retried.
const UNMOUNT_RETRY_PERIOD: Duration = Duration::from_secs(10);
/// Delay before retrying to open the disk cache.
const CACHE_RETRY: Duration = Duration::from_secs(60);

/// How often the saved MDS addresses are looked up again.
const REFRESH_PERIOD: Duration = Duration::from_secs(15);
/// Every this many refreshes also reread the certificate. Rare, because all nodes ask the API
/// server for it.
const REREAD_EVERY: u64 = 40;
const REFUSAL_POLL_PERIOD: Duration = Duration::from_secs(1);
/// Mount option: no other node may mount the directory with this option at the same time.
const SINGLE_NODE: &str = "single_node";
/// Mount option, followed by the name of a snapshot to mount. Earlier agents refuse it.
const SNAPSHOT: &str = "snapshot=";

/// Settings of an agent.
pub struct AgentOptions<'a> {
    /// The node's name in sessions and certificates.
    pub node: String,
    pub state_dir: &'a Path,
    pub source: Arc<dyn ConnectionSource>,
    /// The holder's socket. Without a holder, loop devices and mounts end when this agent exits.
    pub holder: Option<&'a Path>,
    /// Disk cache for file data stored in buckets.
    pub cache: Option<DiskCacheOptions>,
    /// Wait for another agent that still owns the state directory, instead of failing.
    pub wait_for_lock: bool,
    pub transport: Transport,
    /// The host's network namespace, if the agent runs in another one.
    pub host_network: Option<PathBuf>,
}

/// Runs in the background: the cache disk may be slow or not mounted yet, and only file systems
/// with a bucket use it.
async fn open_cache(cache: Arc<DiskCache>) {
    loop {
        let opening = cache.clone();
        match blocking(move || opening.open()).await {
            Ok(()) => return,
            Err(error) => tracing::error!(%error, "failed to open the disk cache; retrying"),
        }
        tokio::time::sleep(CACHE_RETRY).await;
    }
}

/// During a rolling update, this waits for as long as the previous agent cannot be replaced.
async fn lock(state_dir: &Path, wait: bool) -> Result<StateDir, StateError> {
    let mut is_logged = false;
    loop {
        match StateDir::open(state_dir) {
            Err(StateError::Locked { path }) if wait => {
                if !std::mem::replace(&mut is_logged, true) {
                    tracing::info!(path = %path.display(), "waiting for the previous agent to exit");
                }
                tokio::time::sleep(LOCK_POLL).await;
            }
            opened => return opened,
        }
    }
}

/// Owner of all attachments of a node. Clones share it.
#[derive(Clone)]
pub struct Agent(Arc<Shared>);

pub(crate) struct Shared {
    access: AccessChecks,
    node: String,
    pub(crate) state: Arc<StateDir>,
    pub(crate) clusters: Clusters,
    pub(crate) holder: Option<Arc<Holder>>,
    pub(crate) transports: Transports,
    reporter: Reporter,
    metrics: VolumeMetrics,
    /// Exported even when zero, which shows that the agent is up.
    attachments: Gauge,
    pub(crate) volumes: Slots<VolumeHandle, Attachment>,
    /// Resumes in progress, by volume handle. A detach or unmount cancels them.
    pub(crate) resuming: Mutex<HashMap<String, CancellationToken>>,
    /// The block devices among them.
    /// Each comes with whether it has cached writes.
    pub(crate) paused_devices: Mutex<HashMap<String, (PathBuf, bool)>>,
    pub(crate) files: FileMounts,
    attached: watch::Sender<usize>,
    pub(crate) stopping: watch::Sender<bool>,
}

impl Agent {
    /// Locks the state directory, starts resuming the previous agent's attachments, and cleans up
    /// those that cannot be resumed.
    pub async fn start(
        options: AgentOptions<'_>,
        registry: &mut Registry,
    ) -> Result<Self, StateError> {
        let (setting, host_network) = (options.transport, options.host_network);
        let transports =
            blocking(move || Transports::detect(setting, host_network.as_deref())).await;
        let can_resume_fuse = options.holder.is_some() && blocking(fuse::has_resend).await;
        let state = Arc::new(lock(options.state_dir, options.wait_for_lock).await?);
        let nbd = state.nbd.load(&transports)?;
        let holder = options.holder.map(|socket| Arc::new(Holder::new(socket)));
        let held = match &holder {
            Some(holder) => resume::load_from_holder(holder).await?,
            None => AllKept::default(),
        };
        let (to_clean, volumes, mounts) = (state.clone(), held.volumes(), held.mount_points());
        let cleaned = blocking(move || to_clean.clean_up(&volumes, &mounts)).await?;
        if cleaned > 0 {
            tracing::warn!(cleaned, "cleaned up stale attachments of the previous agent");
        }
        let cache = options.cache.map(|options| Arc::new(DiskCache::new(options)));
        if let Some(cache) = &cache {
            cache.register_metrics(registry);
            tokio::spawn(open_cache(cache.clone()));
        }
        let attachments = Gauge::default();
        let help = "Volumes attached to this node, including attachments in progress";
        registry.register("curve_agent_attachments", help, attachments.clone());
        let reporter =
            Reporter { transport: transports.preferred(), can_resume_fuse, state: state.clone() };
        let scraped = reporter.clone();
        on_scrape(registry, move |out| scraped.write_metrics(out));
        let metrics = VolumeMetrics::register(registry);
        let agent = Self(Arc::new(Shared {
            access: AccessChecks::default(),
            node: options.node,
            files: FileMounts::new(
                state.clone(),
                holder.clone(),
                cache,
                FileSystemMetrics::register(registry),
                metrics.clone(),
            ),
            state,
            clusters: Clusters::new(options.source, options.holder),
            holder,
            transports,
            reporter,
            metrics,
            attachments,
            volumes: Slots::default(),
            resuming: Mutex::default(),
            paused_devices: Mutex::default(),
            attached: watch::Sender::new(0),
            stopping: watch::Sender::new(false),
        }));
        agent.0.resume(held, nbd);
        if let Some(holder) = &agent.0.holder {
            tokio::spawn(resume::restore(Arc::downgrade(holder)));
        }
        tokio::spawn(retry_unmounts(Arc::downgrade(&agent.0)));
        tokio::spawn(refresh_connections(Arc::downgrade(&agent.0)));
        tokio::spawn(replace_refused_certificates(Arc::downgrade(&agent.0)));
        tokio::spawn(deleted_cluster::watch(Arc::downgrade(&agent.0)));
        Ok(agent)
    }

    pub fn report(&self) -> proto::NodeReport {
        self.0.reporter.report()
    }

    /// Watches the number of attachments, including those in progress.
    pub fn watch_attached(&self) -> watch::Receiver<usize> {
        self.0.attached.subscribe()
    }

    /// Attaches a volume, or returns its existing attachment.
    pub async fn attach(
        &self,
        request: proto::AttachBlockRequest,
    ) -> Result<proto::Attachment, AgentError> {
        let proto::AttachBlockRequest {
            cluster,
            volume_handle,
            read_only,
            shared,
            transport,
            io_deadline_secs,
            write_cache,
        } = request;
        let transport = (!transport.is_empty()).then(|| transport.parse()).transpose()?;
        let (cluster, handle) = (cluster.parse()?, volume_handle.parse()?);
        let io_deadline_secs = Some(io_deadline_secs).filter(|secs| *secs > 0);
        // Other nodes would not see the cached writes.
        let write_cache = write_cache && !shared && !read_only;
        let wanted =
            AttachSpec { cluster, handle, read_only, shared, io_deadline_secs, write_cache };
        let shared = self.0.clone();
        run_to_end(volume_span(handle), async move { shared.attach(wanted, transport).await }).await
    }

    /// Returns a lower bound of the volume's writes that have failed on this node since the last
    /// call. Succeeds if the volume is not attached. `force` first fails all IO, so that the
    /// device's users can close it.
    pub async fn detach(&self, handle: VolumeHandle, force: bool) -> Result<u64, AgentError> {
        let shared = self.0.clone();
        let detach = async move { shared.detach(handle, force).await };
        let failed_writes = run_to_end(volume_span(handle), detach).await?;
        // Not reached if the caller has given up, so that its retry reports the loss.
        let has_loss = self.0.state.losses.take(&handle.to_string())?;
        Ok(failed_writes.max(has_loss.into()))
    }

    /// Resizes the device to the volume's current size.
    pub async fn resize(&self, handle: VolumeHandle) -> Result<u64, AgentError> {
        let shared = self.0.clone();
        run_to_end(volume_span(handle), async move { shared.resize(handle).await }).await
    }

    /// The allocated parts of a range of an attached volume.
    pub async fn allocated(
        &self,
        handle: VolumeHandle,
        range: Range<u64>,
    ) -> Result<Vec<Range<u64>>, AgentError> {
        let served = self.0.slot(handle).lock().await.as_ref().map(Attachment::served);
        self.0.prune();
        let served = served.ok_or(AgentError::NotAttached(handle))?;
        let len = range.end.saturating_sub(range.start);
        served.allocated(range.start, len).await.map_err(AgentError::Allocated)
    }

    /// Mounts a directory of a file system and returns the mount point. Idempotent.
    pub async fn mount_files(
        &self,
        request: proto::MountFilesRequest,
    ) -> Result<PathBuf, AgentError> {
        let proto::MountFilesRequest { volume_handle, cluster, file_system, directory, options } =
            request;
        let (single_node, mut options): (Vec<_>, Vec<_>) =
            options.into_iter().partition(|option| option == SINGLE_NODE);
        let snapshot = options.extract_if(.., |option| option.starts_with(SNAPSHOT)).last();
        let snapshot = snapshot.map(|option| option[SNAPSHOT.len()..].to_owned());
        // No mount can change a snapshot, so none needs to exclude another.
        let single_node = !single_node.is_empty() && snapshot.is_none();
        let options = fuse_fs::Options::parse(&options).map_err(AgentError::MountOption)?;
        let options = if snapshot.is_some() { options.read_only() } else { options };
        let cluster = cluster.parse()?;
        let wanted = MountSpec { cluster, file_system, directory, snapshot, options };
        let shared = self.0.clone();
        run_to_end(mount_span(&volume_handle), async move {
            if *shared.stopping.borrow() {
                return Err(AgentError::Stopping);
            }
            let Shared { clusters, files, node, .. } = &*shared;
            let connection = clusters.connection(&wanted.cluster).await?;
            let mds = clusters.client(&wanted.cluster, &connection)?;
            files.mount(volume_handle, wanted, single_node, &mds, node).await
        })
        .await
    }

    /// Fails unless the namespace's tenant owns the volume or file system.
    pub async fn check_access(&self, request: proto::CheckAccessRequest) -> Result<(), AgentError> {
        let (clusters, cluster) = (&self.0.clusters, request.cluster.parse()?);
        let mds = clusters.client(&cluster, &clusters.connection(&cluster).await?)?;
        Ok(self.0.access.check(&mds, request).await?)
    }

    /// Succeeds if there is no such mount.
    pub async fn unmount_files(&self, volume_handle: String) -> Result<(), AgentError> {
        let shared = self.0.clone();
        shared.cancel_resume(&volume_handle);
        run_to_end(
            mount_span(&volume_handle),
            async move { shared.files.unmount(&volume_handle).await },
        )
        .await
    }

    /// Lists the attached volumes. Omits a volume whose device was detached externally,
    /// because the device number may belong to another volume by now.
    pub async fn list(&self) -> Vec<proto::Attachment> {
        let mut found = Vec::new();
        for slot in self.0.volumes.all() {
            // Skip volumes with an operation in progress.
            if let Ok(attachment) = slot.try_lock()
                && let Some(attachment) = &*attachment
                && attachment.has_device()
            {
                found.push(attachment.describe());
            }
        }
        found.sort_by(|a, b| a.volume_handle.cmp(&b.volume_handle));
        found
    }

    /// Rejects new attachments and shuts down. If a successor is expected, NBD devices are left to
    /// it, and so are loop devices and mounts that the holder has. Otherwise the unused ones are
    /// detached; of the rest, NBD devices pause and the others fail.
    ///
    /// Fails if this agent has lost acknowledged changes to a file system.
    pub async fn stop(&self, expects_successor: bool) -> Result<(), AgentError> {
        let shared = &self.0;
        shared.stopping.send_replace(true);
        let is_kept = shared.is_kept().await;
        // This process may serve requests until it exits, so the next agent must wait for that.
        std::mem::forget(shared.state.clone());
        match is_kept {
            true => shared.files.leave().await,
            false => shared.files.stop().await,
        }
        let ended = shared.volumes.keys().into_iter().map(|handle| async move {
            if !(expects_successor && shared.leave(handle, is_kept).await)
                && let Err(error) = shared.detach(handle, false).await
            {
                tracing::error!(%handle, error = with_causes(&error), "failed to detach at shutdown");
            }
        });
        join_all(ended).await;
        shared.files.check_losses()
    }

    /// Like `stop`, but for a node that is shutting down: nothing is left to a successor.
    /// `is_signalled` tells that this process will be killed soon.
    pub async fn shut_down(&self, host: &Host, is_signalled: bool) -> Result<(), AgentError> {
        shutdown::release_all(&self.0, host, is_signalled).await;
        self.0.files.check_losses()
    }
}

async fn retry_unmounts(shared: Weak<Shared>) {
    loop {
        tokio::time::sleep(UNMOUNT_RETRY_PERIOD).await;
        let Some(shared) = shared.upgrade() else { return };
        shared.files.retry_unmounts().await;
    }
}

/// A node that has registered again has a new certificate, and its IO waits until that is read.
async fn replace_refused_certificates(shared: Weak<Shared>) {
    loop {
        tokio::time::sleep(REFUSAL_POLL_PERIOD).await;
        let Some(shared) = shared.upgrade() else { return };
        for cluster in shared.clusters.take_refusals() {
            shared.clusters.refresh(&cluster, true).await;
        }
    }
}

/// Keeps the saved connections of the clusters in use up to date, and drops the others.
async fn refresh_connections(shared: Weak<Shared>) {
    for round in 0_u64.. {
        tokio::time::sleep(REFRESH_PERIOD).await;
        let Some(shared) = shared.upgrade() else { return };
        let (used, is_complete) = shared.clusters_in_use();
        if is_complete {
            shared.clusters.retain(&used).await;
        }
        let reread = round.is_multiple_of(REREAD_EVERY);
        join_all(used.iter().map(|cluster| shared.clusters.refresh(cluster, reread))).await;
    }
}

pub(crate) fn volume_span(handle: VolumeHandle) -> Span {
    tracing::info_span!("volume", %handle)
}

fn mount_span(handle: &str) -> Span {
    tracing::info_span!("mount", handle)
}

/// Runs `call` in its own task, so that dropping the returned future does not cancel it.
async fn run_to_end<T: Send + 'static>(
    span: Span,
    call: impl Future<Output = T> + Send + 'static,
) -> T {
    match tokio::spawn(call.instrument(span)).await {
        Ok(result) => result,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

impl Shared {
    /// The volume counts as attached from here on, so that the agent does not exit as idle
    /// meanwhile.
    pub(crate) fn slot(&self, handle: VolumeHandle) -> Slot<Attachment> {
        let slot = self.volumes.slot(&handle);
        self.count();
        slot
    }

    pub(crate) fn context(&self, mds: MdsClient) -> AttachContext<'_> {
        let Self { node, state, metrics, holder, transports, .. } = self;
        AttachContext { node, mds, state, metrics, holder: holder.as_ref(), transports }
    }

    fn count(&self) {
        let attached = self.volumes.len();
        self.attachments.set(i64::try_from(attached).unwrap_or(i64::MAX));
        self.attached.send_if_modified(|count| std::mem::replace(count, attached) != attached);
    }

    fn prune(&self) {
        self.volumes.prune();
        self.count();
    }

    async fn attach(
        &self,
        wanted: AttachSpec,
        transport: Option<Transport>,
    ) -> Result<proto::Attachment, AgentError> {
        let slot = self.slot(wanted.handle);
        let result = self.attach_in(&mut *slot.lock().await, wanted, transport).await;
        drop(slot);
        self.prune();
        result
    }

    async fn attach_in(
        &self,
        slot: &mut Option<Attachment>,
        wanted: AttachSpec,
        transport: Option<Transport>,
    ) -> Result<proto::Attachment, AgentError> {
        if *self.stopping.borrow() {
            return Err(AgentError::Stopping);
        }
        if let Some(existing) = slot.take() {
            let (existing, kept) = existing.cancel_lazy_detach().await;
            if kept && !existing.is_fenced() {
                let existing = slot.insert(existing);
                return check_same(existing, &wanted).map(|()| existing.describe());
            }
            // The volume was fenced or its device was detached externally, so the old attachment
            // can only fail.
            tracing::warn!(handle = %wanted.handle, has_device = kept, "stale attachment; reattaching");
            if let Err(failed) = existing.detach().await {
                let (existing, error) = *failed;
                *slot = Some(existing);
                return Err(error);
            }
        }
        let connection = self.clusters.connection(&wanted.cluster).await?;
        if let Some(id) = connection.cluster
            && id != wanted.handle.cluster
        {
            let (handle, name) = (wanted.handle, wanted.cluster);
            return Err(AgentError::OtherCluster { handle, name, id });
        }
        let mds = self.clusters.client(&wanted.cluster, &connection)?;
        let attachment = Attachment::open(wanted, transport, self.context(mds)).await?;
        Ok(slot.insert(attachment).describe())
    }

    /// The clusters that have attachments, and whether these are all: the cluster of a volume with
    /// an operation in progress is unknown.
    fn clusters_in_use(&self) -> (BTreeSet<ClusterName>, bool) {
        let files = self.files.attached.keys().into_iter();
        let (mut used, mut is_complete) = (files.map(|key| key.0).collect::<BTreeSet<_>>(), true);
        for slot in self.volumes.all() {
            match slot.try_lock() {
                Ok(slot) => used.extend(slot.as_ref().map(|found| found.wanted().cluster.clone())),
                Err(_) => is_complete = false,
            }
        }
        (used, is_complete)
    }

    async fn detach(&self, handle: VolumeHandle, force: bool) -> Result<u64, AgentError> {
        // Cancelling a resume discards the IO that waits for it.
        if self.is_paused_in_use(handle).await {
            if !force {
                return Err(AgentError::Resuming(handle));
            }
            self.state.losses.record_failed_writes(handle);
        }
        self.cancel_resume(&handle.to_string());
        let slot = self.slot(handle);
        let mut attachment = slot.lock().await;
        if let Some(existing) = attachment.as_ref().filter(|_| force) {
            existing.abort();
        }
        let result = match attachment.take() {
            None => Ok(0),
            Some(existing) => existing.detach().await.map_err(|failed| {
                let (existing, error) = *failed;
                *attachment = Some(existing);
                error
            }),
        };
        drop(attachment);
        drop(slot);
        self.prune();
        result
    }

    async fn resize(&self, handle: VolumeHandle) -> Result<u64, AgentError> {
        let slot = self.slot(handle);
        let mut attachment = slot.lock().await;
        let result = match attachment.take() {
            None => Err(AgentError::NotAttached(handle)),
            Some(existing) => {
                let (existing, resized) = existing.resize().await;
                *attachment = Some(existing);
                resized
            }
        };
        drop(attachment);
        drop(slot);
        self.prune();
        result
    }
}

fn check_same(existing: &Attachment, wanted: &AttachSpec) -> Result<(), AgentError> {
    let has = existing.wanted();
    if (has.read_only, has.shared) == (wanted.read_only, wanted.shared) {
        return match has.write_cache && !wanted.write_cache {
            true => {
                Err(AgentError::OtherMode { handle: wanted.handle, existing: "with a write cache" })
            }
            false => Ok(()),
        };
    }
    let existing = match (has.read_only, has.shared) {
        (true, true) => "read-only and shared",
        (true, false) => "read-only",
        (false, true) => "for shared writing",
        (false, false) => "for exclusive writing",
    };
    Err(AgentError::OtherMode { handle: wanted.handle, existing })
}
