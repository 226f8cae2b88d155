//! One volume attached to this node: its MDS session, its volume client and its block device.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once};
use std::time::Duration;

use curve_api::proto;
use curve_attach::DeviceError;
use curve_attach::fuse_loop::FuseLoop;
use curve_attach::nbd::{KernelNbd, NbdDriver};
use curve_attach::write_cache::WriteCache;
use curve_client::{
    AttachOptions, BlockDevice, FailureHook, MdsClient, Session, Volume, VolumeMetrics,
    VolumeOptions,
};
use curve_types::{SessionId, VolumeId};
use curve_wire::with_causes;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use crate::device::Device;
use crate::holder::Holder;
use crate::nbd_state::backend;
use crate::record::{Record, StateDir};
use crate::resume::{remove_from_holder, store_in_holder};
use crate::transport::{Transport, Transports};
use crate::write_cache::{self, KeptCache};
use crate::{AgentError, ClusterName, VolumeHandle, blocking};

/// If detaching takes longer, the session is left to expire.
const DETACH_DEADLINE: Duration = Duration::from_secs(5);
/// How long a detach or resize waits for IO that would block it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
const IDLE_POLL: Duration = Duration::from_millis(20);

/// The parameters of an attach request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct AttachSpec {
    pub cluster: ClusterName,
    pub handle: VolumeHandle,
    pub read_only: bool,
    pub shared: bool,
    /// Without it, IO waits indefinitely: file systems and databases treat an IO error as a lost
    /// disk, and then need manual repair.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub io_deadline_secs: Option<u64>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub write_cache: bool,
}

impl AttachSpec {
    pub fn io_deadline(&self) -> Duration {
        self.io_deadline_secs.map_or(VolumeOptions::NO_DEADLINE, Duration::from_secs)
    }
}

/// Agent resources that attaching needs.
pub(crate) struct AttachContext<'a> {
    pub node: &'a str,
    pub mds: MdsClient,
    pub state: &'a Arc<StateDir>,
    pub metrics: &'a VolumeMetrics,
    pub holder: Option<&'a Arc<Holder>>,
    pub transports: &'a Transports,
}

/// The state from which the next agent resumes an attachment.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Kept {
    pub wanted: AttachSpec,
    pub session: Session,
    /// The loop device. Empty for an NBD device, which is found by its backend identifier.
    pub device: PathBuf,
}

impl Kept {
    /// The state for the following agent. Each agent uses a new session incarnation, so that
    /// requests still in flight from its predecessor are rejected.
    pub fn next(&self) -> Self {
        Self { session: self.session.clone().next_incarnation(), ..self.clone() }
    }

    pub fn cache(&self) -> KeptCache {
        KeptCache::new(self.wanted.handle, &self.session)
    }

    pub fn volume(&self) -> VolumeId {
        self.session.volume
    }
}

/// An attached volume. Call `detach` to end it, or `leave`.
pub(crate) struct Attachment {
    wanted: AttachSpec,
    mds: MdsClient,
    volume: Volume,
    cache: Option<Arc<WriteCache>>,
    front: Device,
    state: Arc<StateDir>,
    /// Keeps the device open across agent restarts.
    holder: Option<Arc<Holder>>,
}

/// Records a loss at once, because this agent may be killed before the detach.
fn loss_recorder(wanted: &AttachSpec, state: &StateDir) -> FailureHook {
    let (losses, handle, once) = (state.losses.clone(), wanted.handle, Once::new());
    FailureHook(Arc::new(move || once.call_once(|| losses.record_failed_writes(handle))))
}

fn volume_options(
    wanted: &AttachSpec,
    metrics: &VolumeMetrics,
    state: &Arc<StateDir>,
) -> VolumeOptions {
    VolumeOptions {
        // A write cache repeats failed writes, and reports losses itself.
        on_failed_write: (!wanted.write_cache).then(|| loss_recorder(wanted, state)),
        io_deadline: wanted.io_deadline(),
        waits_for_space: true,
        metrics: metrics.clone(),
        ..VolumeOptions::default()
    }
}

/// The descriptors that the holder has kept of an attachment.
#[derive(Clone, Default)]
pub(crate) struct Descriptors {
    /// The FUSE connection of a loop device. An NBD device has none.
    pub device: Option<Arc<File>>,
    pub write_cache: Option<Arc<File>>,
}

/// What the kernel's requests go to.
fn served(volume: &Volume, cache: Option<&Arc<WriteCache>>) -> Arc<dyn BlockDevice> {
    match cache {
        Some(cache) => cache.clone(),
        None => Arc::new(volume.clone()),
    }
}

impl Attachment {
    pub async fn open(
        wanted: AttachSpec,
        transport: Option<Transport>,
        context: AttachContext<'_>,
    ) -> Result<Self, AgentError> {
        let AttachContext { node, mds, state, metrics, holder, transports } = context;
        let options = AttachOptions {
            node: node.to_owned(),
            read_only: wanted.read_only,
            shared: wanted.shared,
            force: false,
        };
        let session = mds.attach(wanted.handle.volume, &options).await?;
        let kept_cache = KeptCache::new(wanted.handle, &session);
        let opening = async {
            let driver = transports.choose(transport)?;
            let options = volume_options(&wanted, metrics, state);
            let volume = Volume::open_with(mds.clone(), session.clone(), options);
            let volume = volume.await.map_err(AgentError::Open)?;
            let cache = match wanted.write_cache {
                true => {
                    let outlives_spool = driver.is_some() && holder.is_none();
                    let on_failure = loss_recorder(&wanted, state);
                    let cache = write_cache::create(&volume, outlives_spool, on_failure)?;
                    prepare_cache(&volume, &cache, kept_cache, holder).await?;
                    Some(cache)
                }
                false => None,
            };
            let served = (served(&volume, cache.as_ref()), &session);
            let front = match driver {
                Some(driver) => Device::Nbd(make_nbd(driver, served, &wanted, state).await?),
                None => Device::FuseLoop(make_loop(served, &wanted, state).await?),
            };
            Ok((volume, cache, front))
        };
        let (volume, cache, front) = match opening.await {
            Ok(opened) => opened,
            Err(error) => {
                if let Some(holder) = holder.filter(|_| wanted.write_cache) {
                    remove_from_holder(holder, kept_cache.holder_key()).await;
                }
                end_session(&mds, session.id, session.volume).await;
                remove_record(state, &session);
                return Err(error);
            }
        };
        let (state, holder) = (state.clone(), holder.cloned());
        let attachment = Self { wanted, mds, volume, cache, front, state, holder };
        attachment.hand_over().await;
        attachment.report("volume attached");
        Ok(attachment)
    }

    /// Resumes a previous agent's attachment. Its in-flight requests are rejected from now on.
    pub async fn resume(
        kept: &Kept,
        held: &Descriptors,
        context: AttachContext<'_>,
    ) -> Result<Self, AgentError> {
        let AttachContext { mds, state, metrics, holder, transports, .. } = context;
        let wanted = kept.wanted.clone();
        let options = volume_options(&wanted, metrics, state);
        let volume = Volume::open_with(mds.clone(), kept.session.clone(), options).await;
        let volume = volume.map_err(AgentError::Open)?;
        // The volume may have been expanded since it was attached.
        volume.refresh_size().await.map_err(AgentError::Size)?;
        let name = kept.session.volume;
        let resume_cache = || {
            write_cache::resume(&volume, held.write_cache.as_ref(), loss_recorder(&wanted, state))
        };
        let cache = wanted.write_cache.then(resume_cache).transpose()?;
        let (served, mount_point) = (served(&volume, cache.as_ref()), state.mount_point(name));
        let runtime = Handle::current();
        let front = if let Some(held) = &held.device {
            let (node, held) = (kept.device.clone(), held.try_clone().map_err(AgentError::Mount)?);
            let resume = move || {
                FuseLoop::resume(served, &mount_point, &name.to_string(), runtime, &node, held)
            };
            Device::FuseLoop(blocking(resume).await?)
        } else {
            let (driver, backend) = (transports.nbd()?.clone(), backend(&kept.session));
            let resume = move || KernelNbd::resume(&driver, &backend, served, &runtime);
            Device::Nbd(blocking(resume).await?)
        };
        let (state, holder) = (state.clone(), holder.cloned());
        let attachment = Self { wanted, mds, volume, cache, front, state, holder };
        attachment.report("volume resumed");
        Ok(attachment)
    }

    /// Gives the FUSE descriptor and the resume state to the holder.
    async fn hand_over(&self) {
        let Device::FuseLoop(front) = &self.front else { return };
        let Some((holder, held)) = self.holder.as_ref().zip(front.descriptor()) else {
            return;
        };
        let kept = Kept {
            wanted: self.wanted.clone(),
            session: self.volume.session().clone().next_incarnation(),
            device: self.front.path().to_owned(),
        };
        if let Err(error) = store_in_holder(holder, kept.volume().to_string(), &kept, held).await {
            tracing::warn!(handle = %self.wanted.handle, %error, "failed to hand the device descriptor to the holder");
        }
    }

    /// Stops serving the device and leaves it to the next agent.
    pub fn leave(self) {
        self.front.leave();
        self.cache.inspect(|cache| cache.leave());
    }

    fn report(&self, event: &'static str) {
        let device = self.front.path().display();
        tracing::info!(handle = %self.wanted.handle, %device, "{event}");
    }

    pub fn clients(&self) -> (MdsClient, Volume) {
        (self.mds.clone(), self.volume.clone())
    }

    pub fn served(&self) -> Arc<dyn BlockDevice> {
        served(&self.volume, self.cache.as_ref())
    }

    pub fn cache(&self) -> Option<Arc<WriteCache>> {
        self.cache.clone()
    }

    /// Lets the next agent resume an NBD device without the spool, which no holder keeps. Best effort.
    pub async fn give_up_cache(&self) {
        let is_emptied = self.empty_cache().await;
        if self.cache.as_ref().is_some_and(|cache| is_emptied && cache.is_empty()) {
            let wanted = AttachSpec { write_cache: false, ..self.wanted.clone() };
            let next = self.volume.session().clone().next_incarnation();
            if let Err(error) = self.state.nbd.write(&wanted, &next) {
                tracing::warn!(error = with_causes(&error), "failed to give up the write cache");
            }
        }
    }

    pub fn transport(&self) -> Transport {
        self.front.transport()
    }

    pub fn wanted(&self) -> &AttachSpec {
        &self.wanted
    }

    /// Whether all IO fails permanently, because another attachment took over or the volume was
    /// deleted.
    pub fn is_fenced(&self) -> bool {
        self.volume.is_ended()
    }

    /// Whether the device still belongs to this volume. Other processes can detach it.
    pub fn has_device(&self) -> bool {
        self.front.serves()
    }

    /// Like `has_device`, but first cancels a pending lazy detach.
    pub async fn cancel_lazy_detach(self) -> (Self, bool) {
        blocking(move || {
            let kept = self.front.cancel_lazy_detach().unwrap_or_else(|error| {
                let (handle, error) = (self.wanted.handle, with_causes(&error));
                tracing::warn!(%handle, error, "failed to cancel the loop device's lazy detach");
                false
            });
            (self, kept)
        })
        .await
    }

    /// Fetches the volume's size and resizes the device to match.
    pub async fn resize(self) -> (Self, Result<u64, AgentError>) {
        // The NBD driver would wait for that IO, and block all other NBD changes meanwhile.
        if self.transport() == Transport::Nbd && persists(|| self.volume.is_stalled()).await {
            return (self, Err(AgentError::Stalled));
        }
        let size = match self.volume.refresh_size().await {
            Ok(size) => size,
            Err(error) => return (self, Err(AgentError::Size(error))),
        };
        blocking(move || {
            let resized = self.front.resize();
            (self, resized.map(|()| size).map_err(AgentError::from))
        })
        .await
    }

    /// Fails all IO from now on, including the IO that waits.
    pub fn abort(&self) {
        tracing::warn!(handle = %self.wanted.handle, "forced detach; failing the volume's IO");
        self.volume.close();
    }

    /// Removes the device and closes the session, and returns the number of writes that have
    /// failed. Returns `self` with the error if the device is busy.
    pub async fn detach(self) -> Result<u64, Box<(Self, AgentError)>> {
        // The kernel's calls would block for as long as IO waits.
        if !self.empty_cache().await || persists(|| self.volume.is_busy()).await {
            self.cache.iter().for_each(|cache| cache.set_write_through(false));
            let error = DeviceError::Busy { path: self.front.path().to_owned() };
            return Err(Box::new((self, error.into())));
        }
        let (attachment, released) = blocking(move || {
            let mut attachment = self;
            let released = attachment.front.detach();
            (attachment, released)
        })
        .await;
        if let Err(error) = released {
            attachment.cache.iter().for_each(|cache| cache.set_write_through(false));
            return Err(Box::new((attachment, error.into())));
        }
        attachment.report("volume detached");
        attachment.volume.close();
        // Before the spool goes: not every caller passes on the result.
        attachment.record_cached_writes();
        let session = attachment.volume.session();
        if let Some(holder) = &attachment.holder {
            remove_from_holder(holder, session.volume.to_string()).await;
            if attachment.cache.is_some() {
                let kept = KeptCache::new(attachment.wanted.handle, session);
                remove_from_holder(holder, kept.holder_key()).await;
            }
        }
        end_session(&attachment.mds, session.id, session.volume).await;
        remove_record(&attachment.state, session);
        Ok(match attachment.cache {
            Some(cache) => cache.failed_writes().max((!cache.is_empty()).into()),
            None => attachment.volume.failed_writes(),
        })
    }

    /// Records the writes that are still in the cache as lost.
    fn record_cached_writes(&self) {
        if self.cache.as_ref().is_some_and(|cache| !cache.is_empty()) {
            self.state.losses.record_failed_writes(self.wanted.handle);
        }
    }

    /// Returns false if cached writes still wait, and true if they are stored or have failed.
    async fn empty_cache(&self) -> bool {
        let Some(cache) = &self.cache else { return true };
        cache.set_write_through(true);
        tokio::time::timeout(IDLE_TIMEOUT, cache.drain()).await.is_ok()
    }

    /// Fails all further IO and closes the session, but leaves the device to the node's shutdown.
    pub async fn abandon(self) {
        self.report("volume released");
        self.record_cached_writes();
        self.volume.close();
        let (mds, session) = (self.mds.clone(), self.volume.session().clone());
        self.leave();
        end_session(&mds, session.id, session.volume).await;
    }

    pub fn describe(&self) -> proto::Attachment {
        proto::Attachment {
            cluster: self.wanted.cluster.to_string(),
            volume_handle: self.wanted.handle.to_string(),
            device: self.front.path().display().to_string(),
            size: self.volume.size(),
            epoch: self.volume.session().epoch.0,
            fenced: self.is_fenced(),
            transport: self.transport().as_str().to_owned(),
            read_only: self.wanted.read_only,
            writes_waiting_for_space: self.volume.writes_waiting_for_space(),
            is_pool_filling: self.volume.is_pool_filling(),
            has_io_deadline: self.wanted.io_deadline_secs.is_some(),
        }
    }
}

/// The holder gets the spool before the device exists, so that no successor finds only the device.
async fn prepare_cache(
    volume: &Volume,
    cache: &WriteCache,
    kept: KeptCache,
    holder: Option<&Arc<Holder>>,
) -> Result<(), AgentError> {
    // This also fetches whether the pool is nearly full.
    volume.refresh_size().await.map_err(AgentError::Size)?;
    if let Some((holder, spool)) = holder.zip(cache.spool()) {
        write_cache::hand_over(holder, kept, spool).await;
    }
    Ok(())
}

/// Waits for `condition` to end, and returns true if it still holds after `IDLE_TIMEOUT`.
async fn persists(condition: impl Fn() -> bool) -> bool {
    let began = tokio::time::Instant::now();
    while condition() {
        if began.elapsed() > IDLE_TIMEOUT {
            return true;
        }
        tokio::time::sleep(IDLE_POLL).await;
    }
    false
}

async fn make_nbd(
    driver: &NbdDriver,
    (served, session): (Arc<dyn BlockDevice>, &Session),
    wanted: &AttachSpec,
    state: &Arc<StateDir>,
) -> Result<KernelNbd, AgentError> {
    let (driver, wanted, state) = (driver.clone(), wanted.clone(), state.clone());
    let next = session.clone().next_incarnation();
    blocking(move || {
        // Write the state first, so that a crash cannot leave a device that no agent resumes.
        state.nbd.write(&wanted, &next)?;
        let attached = KernelNbd::attach(&driver, &backend(&next), served, &Handle::current());
        if attached.is_err() {
            state.nbd.clean_up(&driver, &next)?;
        }
        Ok(attached?)
    })
    .await
}

async fn make_loop(
    (served, session): (Arc<dyn BlockDevice>, &Session),
    wanted: &AttachSpec,
    state: &Arc<StateDir>,
) -> Result<FuseLoop, AgentError> {
    let (id, state) = (session.volume, state.clone());
    let (cluster, volume_handle) = (wanted.cluster.to_string(), wanted.handle.to_string());
    let write_cache = wanted.write_cache;
    blocking(move || {
        let (name, runtime) = (id.to_string(), Handle::current());
        // Write the record first, so that a crash cannot leave a device that no record names.
        let persist = |device: &Path| -> Result<(), AgentError> {
            let (cluster, volume_handle) = (cluster.clone(), volume_handle.clone());
            let record = Record { cluster, volume_handle, device: device.to_owned(), write_cache };
            Ok(state.write(id, &record)?)
        };
        FuseLoop::attach(served, &state.mount_point(id), &name, runtime, persist)
    })
    .await
}

/// Best effort: a leftover record is removed by the next agent or overwritten by the next attach.
fn remove_record(state: &StateDir, session: &Session) {
    let volume = session.volume;
    if let Err(error) = state.remove(volume).and(state.nbd.remove(session)) {
        tracing::warn!(%volume, error = with_causes(&error), "failed to remove the attachment record");
    }
}

/// Best effort: the session is no longer renewed, and unpublishing the volume fences it.
async fn end_session(mds: &MdsClient, session: SessionId, volume: VolumeId) {
    if let Err(error) = mds.with_deadline(DETACH_DEADLINE).detach(session, volume).await {
        tracing::warn!(%session, %volume, %error, "failed to close the session; it will expire");
    }
}
