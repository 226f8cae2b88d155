//! All attachments of the node. Calls for one volume queue behind each other, calls for different
//! volumes do not. A call goes on when its caller leaves, so that none is left half done.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use curve_attach::fuse_fs;
use curve_client::{MdsClient, VolumeMetrics};
use curve_fs::{DiskCache, DiskCacheOptions};
use curve_wire::proto;
use curve_wire::telemetry::Registry;
use futures::future::join_all;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::attachment::{Attachment, Means, Wanted};
use crate::files::{FileMounts, WantedFiles};
use crate::holder::Holder;
use crate::record::StateDir;
use crate::resume::AllKept;
use crate::slots::{Slot, Slots};
use crate::{
    AgentError, ClusterName, Connection, ConnectionSource, StateError, VolumeHandle, blocking,
    resume,
};

/// How often a new agent asks whether the old one has gone.
const LOCK_POLL: Duration = Duration::from_millis(500);
/// How often mounts are ended that could not be while metaservers were away.
const UNSAVED_PERIOD: Duration = Duration::from_secs(10);
/// After the cache's directory could not be used.
const CACHE_RETRY: Duration = Duration::from_secs(60);

/// Settings of an agent.
pub struct AgentOptions<'a> {
    /// Of the node, as sessions and certificates know it.
    pub node: String,
    pub state_dir: &'a Path,
    pub source: Arc<dyn ConnectionSource>,
    /// Socket of the process that keeps devices while an agent dies and another comes. Without one they
    /// end with this agent.
    pub holder: Option<&'a Path>,
    /// For what file systems have in buckets.
    pub cache: Option<DiskCacheOptions>,
    /// Wait for another agent that still owns the state directory, instead of failing.
    pub wait_for_lock: bool,
}

/// In the background: its disk may be slow, or not there yet, and only files in buckets gain from it.
async fn open_cache(cache: Arc<DiskCache>) {
    loop {
        let opening = cache.clone();
        match blocking(move || opening.open()).await {
            Ok(()) => return,
            Err(error) => tracing::error!(%error, "the cache for files in buckets cannot be used"),
        }
        tokio::time::sleep(CACHE_RETRY).await;
    }
}

/// Owner of all attachments of a node. Clones share it.
#[derive(Clone)]
pub struct Agent(Arc<Shared>);

pub(crate) struct Shared {
    node: String,
    pub(crate) state: Arc<StateDir>,
    source: Arc<dyn ConnectionSource>,
    pub(crate) holder: Option<Arc<Holder>>,
    metrics: VolumeMetrics,
    /// Exported also while nothing is attached: that the agent is there.
    attachments: Gauge,
    pub(crate) volumes: Slots<VolumeHandle, Attachment>,
    /// What waits to go on, by volume handles; cancelled by whoever detaches or unmounts it.
    pub(crate) resuming: Mutex<HashMap<String, CancellationToken>>,
    pub(crate) files: FileMounts,
    /// Clients by the addresses and certificate they were made of, so that volumes of a cluster
    /// share connections and one watch of its topology.
    clients: Mutex<HashMap<String, MdsClient>>,
    attached: watch::Sender<usize>,
    pub(crate) stopping: watch::Sender<bool>,
}

impl Agent {
    /// Takes over the state directory and goes on where a dead agent has stopped. What nobody has kept of
    /// that is cleaned up.
    pub async fn start(
        options: AgentOptions<'_>,
        registry: &mut Registry,
    ) -> Result<Self, StateError> {
        let state = loop {
            match StateDir::open(options.state_dir) {
                Err(StateError::Locked { path }) if options.wait_for_lock => {
                    tracing::info!(path = %path.display(), "waiting for the old agent to end");
                    tokio::time::sleep(LOCK_POLL).await;
                }
                opened => break Arc::new(opened?),
            }
        };
        let holder = options.holder.map(|socket| Arc::new(Holder::new(socket)));
        let held = match &holder {
            Some(holder) => resume::all_held(holder).await?,
            None => AllKept::default(),
        };
        let (to_clean, volumes, mounts) = (state.clone(), held.volumes(), held.mount_points());
        let cleaned = blocking(move || to_clean.clean_up(&volumes, &mounts)).await?;
        if cleaned > 0 {
            tracing::warn!(cleaned, "took away what a dead agent had attached");
        }
        let cache = options.cache.map(|options| Arc::new(DiskCache::new(options)));
        if let Some(cache) = &cache {
            cache.register_metrics(registry);
            tokio::spawn(open_cache(cache.clone()));
        }
        let attachments = Gauge::default();
        let help = "Volumes attached to this node, those under way included";
        registry.register("curve_agent_attachments", help, attachments.clone());
        let agent = Self(Arc::new(Shared {
            node: options.node,
            files: FileMounts::new(state.clone(), holder.clone(), cache),
            state,
            source: options.source,
            holder,
            metrics: VolumeMetrics::register(registry),
            attachments,
            volumes: Slots::default(),
            resuming: Mutex::default(),
            clients: Mutex::default(),
            attached: watch::Sender::new(0),
            stopping: watch::Sender::new(false),
        }));
        agent.0.resume(held);
        if let Some(holder) = &agent.0.holder {
            tokio::spawn(resume::restore(Arc::downgrade(holder)));
        }
        tokio::spawn(end_unsaved(Arc::downgrade(&agent.0)));
        Ok(agent)
    }

    /// Follows the number of attachments, those under way included.
    pub fn watch_attached(&self) -> watch::Receiver<usize> {
        self.0.attached.subscribe()
    }

    /// Attaches, or answers with the existing attachment.
    pub async fn attach(
        &self,
        request: proto::AttachBlockRequest,
    ) -> Result<proto::Attachment, AgentError> {
        let proto::AttachBlockRequest { cluster, volume_handle, read_only, shared } = request;
        let (cluster, handle) = (cluster.parse()?, volume_handle.parse()?);
        let wanted = Wanted { cluster, handle, read_only, shared };
        let shared = self.0.clone();
        run_to_end(async move { shared.attach(wanted).await }).await
    }

    /// Done if the volume is not attached.
    pub async fn detach(&self, handle: VolumeHandle) -> Result<(), AgentError> {
        let shared = self.0.clone();
        run_to_end(async move { shared.detach(handle).await }).await
    }

    /// Makes the device as large as the volume is now.
    pub async fn resize(&self, handle: VolumeHandle) -> Result<u64, AgentError> {
        let shared = self.0.clone();
        run_to_end(async move { shared.resize(handle).await }).await
    }

    /// Mounts a directory of a file system, or answers where it is mounted.
    pub async fn mount_files(
        &self,
        request: proto::MountFilesRequest,
    ) -> Result<PathBuf, AgentError> {
        let proto::MountFilesRequest { volume_handle, cluster, file_system, directory, options } =
            request;
        let options = fuse_fs::Options::parse(&options).map_err(AgentError::MountOption)?;
        let cluster = cluster.parse()?;
        let wanted = WantedFiles { cluster, file_system, directory, options };
        let shared = self.0.clone();
        run_to_end(async move {
            if *shared.stopping.borrow() {
                return Err(AgentError::Stopping);
            }
            let mds = shared.client(&shared.connection(&wanted.cluster).await?)?;
            shared.files.mount(volume_handle, wanted, &mds, &shared.node).await
        })
        .await
    }

    /// Done if it is not mounted.
    pub async fn unmount_files(&self, volume_handle: String) -> Result<(), AgentError> {
        let shared = self.0.clone();
        shared.give_up(&volume_handle);
        run_to_end(async move { shared.files.unmount(&volume_handle).await }).await
    }

    /// What is attached. A volume whose device somebody else has ended is not: the number of that
    /// device may be another volume's by now.
    pub async fn list(&self) -> Vec<proto::Attachment> {
        let mut found = Vec::new();
        for slot in self.0.volumes.all() {
            // One that is being attached or detached right now is neither there nor gone.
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

    /// Refuses new attachments. Volumes are left to the next agent if the holder keeps them for it. Else
    /// those that nobody uses are taken away, and the others fail their IO when the process ends.
    /// Fails if this agent has lost acknowledged changes to a file system.
    pub async fn stop(&self) -> Result<(), AgentError> {
        let shared = &self.0;
        shared.stopping.send_replace(true);
        let is_kept = shared.is_kept().await;
        if is_kept {
            // Until this process has ended it reads what the kernel asks, so nobody else may: the
            // directory stays locked.
            std::mem::forget(shared.state.clone());
        }
        match is_kept {
            true => shared.files.leave().await,
            false => shared.files.stop().await,
        }
        let ended = shared.volumes.keys().into_iter().map(|handle| async move {
            if is_kept {
                shared.leave(handle).await;
            } else if let Err(error) = self.detach(handle).await {
                tracing::error!(%handle, %error, "left attached");
            }
        });
        join_all(ended).await;
        shared.files.check_losses()
    }
}

async fn end_unsaved(shared: Weak<Shared>) {
    loop {
        tokio::time::sleep(UNSAVED_PERIOD).await;
        let Some(shared) = shared.upgrade() else { return };
        shared.files.end_unsaved().await;
    }
}

/// Runs in a task of its own, which a caller that gives up does not cancel.
async fn run_to_end<T: Send + 'static>(call: impl Future<Output = T> + Send + 'static) -> T {
    match tokio::spawn(call).await {
        Ok(result) => result,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

impl Shared {
    /// Counts as attached from here on, so that an agent does not end as idle in between.
    pub(crate) fn slot(&self, handle: VolumeHandle) -> Slot<Attachment> {
        let slot = self.volumes.slot(&handle);
        self.count();
        slot
    }

    pub(crate) fn means(&self, mds: MdsClient) -> Means<'_> {
        let Self { node, state, metrics, holder, .. } = self;
        Means { node, mds, state, metrics, holder: holder.as_ref() }
    }

    fn count(&self) {
        let attached = self.volumes.len();
        self.attachments.set(i64::try_from(attached).unwrap_or(i64::MAX));
        self.attached.send_if_modified(|count| std::mem::replace(count, attached) != attached);
    }

    fn tidy(&self) {
        self.volumes.tidy();
        self.count();
    }

    async fn attach(&self, wanted: Wanted) -> Result<proto::Attachment, AgentError> {
        let slot = self.slot(wanted.handle);
        let result = self.attach_in(&mut *slot.lock().await, wanted).await;
        drop(slot);
        self.tidy();
        result
    }

    async fn attach_in(
        &self,
        slot: &mut Option<Attachment>,
        wanted: Wanted,
    ) -> Result<proto::Attachment, AgentError> {
        if *self.stopping.borrow() {
            return Err(AgentError::Stopping);
        }
        if let Some(existing) = slot.take() {
            let (existing, kept) = existing.keep_device().await;
            if kept && !existing.is_fenced() {
                let existing = slot.insert(existing);
                return check_same(existing, &wanted).map(|()| existing.describe());
            }
            // The volume was elsewhere in the meantime, or somebody else has ended its device: what
            // is left here can only fail.
            tracing::warn!(handle = %wanted.handle, device = kept, "attaches anew");
            if let Err(failed) = existing.detach().await {
                let (existing, error) = *failed;
                *slot = Some(existing);
                return Err(error);
            }
        }
        let connection = self.connection(&wanted.cluster).await?;
        if let Some(id) = connection.cluster
            && id != wanted.handle.cluster
        {
            let (handle, name) = (wanted.handle, wanted.cluster);
            return Err(AgentError::OtherCluster { handle, name, id });
        }
        let mds = self.client(&connection)?;
        let attachment = Attachment::open(wanted, self.means(mds)).await?;
        Ok(slot.insert(attachment).describe())
    }

    pub(crate) async fn connection(&self, cluster: &ClusterName) -> Result<Connection, AgentError> {
        let found = self.source.find(cluster).await?;
        found.ok_or_else(|| AgentError::UnknownCluster(cluster.clone()))
    }

    pub(crate) fn client(&self, connection: &Connection) -> Result<MdsClient, AgentError> {
        let key = format!("{}\n{}", connection.mds.join(","), connection.identity.cert_pem);
        let mut clients = self.clients.lock();
        if let Some(client) = clients.get(&key) {
            return Ok(client.clone());
        }
        let client = MdsClient::connect(&connection.mds, &connection.identity)?;
        clients.insert(key, client.clone());
        Ok(client)
    }

    async fn detach(&self, handle: VolumeHandle) -> Result<(), AgentError> {
        self.give_up(&handle.to_string());
        let slot = self.slot(handle);
        let mut attachment = slot.lock().await;
        let result = match attachment.take() {
            None => Ok(()),
            Some(existing) => existing.detach().await.map_err(|failed| {
                let (existing, error) = *failed;
                *attachment = Some(existing);
                error
            }),
        };
        drop(attachment);
        drop(slot);
        self.tidy();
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
        self.tidy();
        result
    }
}

fn check_same(existing: &Attachment, wanted: &Wanted) -> Result<(), AgentError> {
    let has = existing.wanted();
    if (has.read_only, has.shared) == (wanted.read_only, wanted.shared) {
        return Ok(());
    }
    let existing = match (has.read_only, has.shared) {
        (true, true) => "read-only and shared",
        (true, false) => "read-only",
        (false, true) => "for shared writing",
        (false, false) => "for exclusive writing",
    };
    Err(AgentError::OtherMode { handle: wanted.handle, existing })
}
