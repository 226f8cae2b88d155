//! One volume attached to this node: its session, its open volume, its device.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use curve_attach::fuse_loop::FuseLoop;
use curve_client::{AttachOptions, MdsClient, Session, Volume, VolumeMetrics, VolumeOptions};
use curve_types::{SessionId, VolumeId};
use curve_wire::proto;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use crate::holder::Holder;
use crate::record::{Record, StateDir};
use crate::resume::{keep, let_go};
use crate::{AgentError, ClusterName, VolumeHandle, blocking};

/// How devices are made; reported to whoever asks.
const TRANSPORT: &str = "fuse-loop";
/// How long a device waits for its copysets. File systems and databases on it take an error for the loss
/// of their disk, and somebody has to repair them; two nodes that restart at once come back in less.
pub(crate) const IO_DEADLINE: Duration = Duration::from_secs(600);
/// A session that cannot be ended by then runs out by itself.
const DETACH_DEADLINE: Duration = Duration::from_secs(5);

/// What was asked for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Wanted {
    pub cluster: ClusterName,
    pub handle: VolumeHandle,
    pub read_only: bool,
    pub shared: bool,
}

/// What attaching needs besides the request.
pub(crate) struct Means<'a> {
    pub node: &'a str,
    pub mds: MdsClient,
    pub state: &'a Arc<StateDir>,
    pub metrics: &'a VolumeMetrics,
    pub holder: Option<&'a Arc<Holder>>,
}

/// All that a successor of this agent needs in order to go on with an attachment.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Kept {
    pub wanted: Wanted,
    session: Session,
    device: PathBuf,
}

impl Kept {
    /// For the successor of a successor: each has an incarnation of its own, so that what the one before
    /// had in flight is refused.
    pub fn next(&self) -> Self {
        Self { session: self.session.clone().next_incarnation(), ..self.clone() }
    }

    pub fn volume(&self) -> VolumeId {
        self.session.volume
    }
}

/// An attached volume. Ends by `detach`; merely dropped, its device fails all IO.
pub(crate) struct Attachment {
    wanted: Wanted,
    mds: MdsClient,
    volume: Volume,
    front: FuseLoop,
    state: Arc<StateDir>,
    /// Has the device kept while an agent dies and another comes.
    holder: Option<Arc<Holder>>,
}

fn volume_options(metrics: &VolumeMetrics) -> VolumeOptions {
    VolumeOptions { io_deadline: IO_DEADLINE, metrics: metrics.clone(), ..VolumeOptions::default() }
}

impl Attachment {
    pub async fn open(wanted: Wanted, means: Means<'_>) -> Result<Self, AgentError> {
        let Means { node, mds, state, metrics, holder } = means;
        let options = AttachOptions {
            node: node.to_owned(),
            read_only: wanted.read_only,
            shared: wanted.shared,
            force: false,
        };
        let session = mds.attach(wanted.handle.volume, &options).await?;
        let (id, volume_id) = (session.id, session.volume);
        let options = volume_options(metrics);
        let opened = match Volume::open_with(mds.clone(), session, options).await {
            Ok(volume) => make_device(&volume, &wanted, state).await.map(|front| (volume, front)),
            Err(error) => Err(AgentError::Open(error)),
        };
        let (volume, front) = match opened {
            Ok(opened) => opened,
            Err(error) => {
                end_session(&mds, id, volume_id).await;
                forget(state, volume_id);
                return Err(error);
            }
        };
        let (state, holder) = (state.clone(), holder.cloned());
        let attachment = Self { wanted, mds, volume, front, state, holder };
        attachment.hand_over().await;
        attachment.report("attached");
        Ok(attachment)
    }

    /// Goes on where a dead agent has stopped: its device is open as `held`, and what it had in flight
    /// is refused from now on.
    pub async fn resume(
        kept: &Kept,
        held: &Arc<File>,
        means: Means<'_>,
    ) -> Result<Self, AgentError> {
        let Means { mds, state, metrics, holder, .. } = means;
        let wanted = kept.wanted.clone();
        let options = volume_options(metrics);
        let volume = Volume::open_with(mds.clone(), kept.session.clone(), options).await;
        let volume = volume.map_err(AgentError::Open)?;
        // It may have grown since it was attached.
        volume.refresh_size().await.map_err(AgentError::Size)?;
        let name = kept.session.volume;
        let (served, mount_point) = (Arc::new(volume.clone()), state.mount_point(name));
        let (node, held) = (kept.device.clone(), held.try_clone().map_err(AgentError::Mount)?);
        let front = blocking(move || {
            let (name, runtime) = (name.to_string(), Handle::current());
            FuseLoop::resume(served, &mount_point, &name, runtime, &node, held)
        });
        let front = front.await?;
        let (state, holder) = (state.clone(), holder.cloned());
        let attachment = Self { wanted, mds, volume, front, state, holder };
        attachment.report("resumed");
        Ok(attachment)
    }

    /// Has the device kept for a successor of this agent.
    async fn hand_over(&self) {
        let Some((holder, held)) = self.holder.as_ref().zip(self.front.held()) else { return };
        let kept = Kept {
            wanted: self.wanted.clone(),
            session: self.volume.session().clone().next_incarnation(),
            device: self.front.path().to_owned(),
        };
        if let Err(error) = keep(holder, kept.volume().to_string(), &kept, held).await {
            tracing::warn!(handle = %self.wanted.handle, %error, "nobody may keep a device");
        }
    }

    /// Leaves the device to a successor of this agent.
    pub fn leave(self) {
        self.front.leave();
    }

    fn report(&self, what: &'static str) {
        let device = self.front.path().display();
        tracing::info!(handle = %self.wanted.handle, %device, what);
    }

    pub fn wanted(&self) -> &Wanted {
        &self.wanted
    }

    /// True once all IO fails for good: another attachment has taken over, or the volume is gone.
    pub fn is_fenced(&self) -> bool {
        self.volume.is_ended()
    }

    /// Whether the device is still there and this volume's: others can end it too.
    pub fn has_device(&self) -> bool {
        self.front.serves()
    }

    /// As `has_device`, after taking back an end that only waits for the device's last user.
    pub async fn keep_device(self) -> (Self, bool) {
        blocking(move || {
            let kept = self.front.keep().unwrap_or_else(|error| {
                tracing::warn!(handle = %self.wanted.handle, %error, "cannot keep a device");
                false
            });
            (self, kept)
        })
        .await
    }

    /// Asks for the volume's size and makes the device as large.
    pub async fn resize(self) -> (Self, Result<u64, AgentError>) {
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

    /// Takes the device away and ends the session. Gives itself back if the device is in use.
    pub async fn detach(self) -> Result<(), Box<(Self, AgentError)>> {
        let (attachment, released) = blocking(move || {
            let mut attachment = self;
            let released = attachment.front.detach();
            (attachment, released)
        })
        .await;
        if let Err(error) = released {
            return Err(Box::new((attachment, error.into())));
        }
        attachment.report("detached");
        attachment.volume.close();
        let session = attachment.volume.session();
        if let Some(holder) = &attachment.holder {
            let_go(holder, session.volume.to_string()).await;
        }
        end_session(&attachment.mds, session.id, session.volume).await;
        forget(&attachment.state, session.volume);
        Ok(())
    }

    pub fn describe(&self) -> proto::Attachment {
        use curve_client::BlockDevice;
        proto::Attachment {
            cluster: self.wanted.cluster.to_string(),
            volume_handle: self.wanted.handle.to_string(),
            device: self.front.path().display().to_string(),
            size: self.volume.size(),
            epoch: self.volume.session().epoch.0,
            fenced: self.is_fenced(),
            transport: TRANSPORT.to_owned(),
            read_only: self.wanted.read_only,
        }
    }
}

async fn make_device(
    volume: &Volume,
    wanted: &Wanted,
    state: &Arc<StateDir>,
) -> Result<FuseLoop, AgentError> {
    let id = volume.session().volume;
    let (volume, state) = (volume.clone(), state.clone());
    let (cluster, volume_handle) = (wanted.cluster.to_string(), wanted.handle.to_string());
    blocking(move || {
        let (name, runtime) = (id.to_string(), Handle::current());
        // Written before there is a device, or nobody could clean up after a death in between.
        let remember = |device: &Path| -> Result<(), AgentError> {
            let (cluster, volume_handle) = (cluster.clone(), volume_handle.clone());
            let record = Record { cluster, volume_handle, device: device.to_owned() };
            Ok(state.write(id, &record)?)
        };
        FuseLoop::attach(Arc::new(volume), &state.mount_point(id), &name, runtime, remember)
    })
    .await
}

/// What stays is cleaned up by the next agent, or overwritten by the next attachment.
fn forget(state: &StateDir, volume: VolumeId) {
    if let Err(error) = state.remove(volume) {
        tracing::warn!(%volume, %error, "cannot remove an attachment's record");
    }
}

/// Best effort: nobody renews the session any more, and unpublishing fences it.
async fn end_session(mds: &MdsClient, session: SessionId, volume: VolumeId) {
    if let Err(error) = mds.with_deadline(DETACH_DEADLINE).detach(session, volume).await {
        tracing::warn!(%session, %volume, %error, "cannot end a session");
    }
}
