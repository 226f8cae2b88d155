//! Volumes, publications and sessions.

use bytes::Bytes;
use curve_api::proto::mds_volume_client::MdsVolumeClient;
use curve_api::proto::{
    AttachRequest, Build, CreateSnapshotsRequest, CreateVolumeRequest, DeleteVolumeRequest,
    DetachRequest, GetUsageRequest, IoRates, ListSnapshotsRequest, ListVolumesRequest,
    ListVolumesResponse, MoveToPoolRequest, MoveVolumeRequest, NewSnapshot, PublishRequest,
    RenewSessionRequest, RenewSessionResponse, ResizeVolumeRequest, RollbackRequest,
    SetLimitsRequest, UnpublishRequest, Volume, VolumeRef, VolumeUsage, volume_ref,
};
use curve_api::proto::{Origin, Owner, RecordRestoreRequest, owner};
use curve_types::{LimitsChange, SessionId, StripeUnit, VolumeId, VolumeLimits};

use super::leader::ANSWER_BYTES_MAX;
use super::{MdsClient, MdsError, request_id};
use crate::Session;

/// Identifies a volume by its permanent id or its current name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum VolumeBy {
    Id(VolumeId),
    Name(String),
}

impl From<VolumeId> for VolumeBy {
    fn from(id: VolumeId) -> Self {
        Self::Id(id)
    }
}

impl From<&str> for VolumeBy {
    fn from(name: &str) -> Self {
        Self::Name(name.to_owned())
    }
}

impl From<VolumeBy> for VolumeRef {
    fn from(by: VolumeBy) -> Self {
        let by = match by {
            VolumeBy::Id(id) => volume_ref::By::Id(id_bytes(id)),
            VolumeBy::Name(name) => volume_ref::By::Name(name),
        };
        Self { by: Some(by) }
    }
}

pub(super) fn id_bytes(id: VolumeId) -> Bytes {
    Bytes::copy_from_slice(&id.to_bytes())
}

/// Parameters of a new volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CreateVolume {
    pub name: String,
    pub pool: String,
    /// Bytes; 0 for the size of the source.
    pub size: u64,
    pub limits: VolumeLimits,
    /// Ignored for a clone, which inherits the stripe unit of `source`.
    pub stripe_unit: StripeUnit,
    /// The snapshot to clone.
    pub source: Option<VolumeBy>,
    /// By default the tenant of the caller or of the source.
    pub owner: Option<owner::By>,
    /// A clone of an encrypted snapshot is encrypted in any case.
    pub encrypted: bool,
    /// Where a local volume is to be. Empty means where there is most room.
    pub host: String,
}

/// How a volume is attached.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AttachOptions {
    pub node: String,
    pub read_only: bool,
    /// Allow other shared attachments at the same time.
    pub shared: bool,
    /// Fence an existing session instead of being refused.
    pub force: bool,
}

impl MdsClient {
    /// Creates a volume, or returns the existing one if name and properties match.
    pub async fn create_volume(&self, volume: CreateVolume) -> Result<Volume, MdsError> {
        let CreateVolume { name, pool, size, limits, stripe_unit, source, owner, encrypted, host } =
            volume;
        let (limits, source) = (Some(limits.into()), source.map(VolumeRef::from));
        let request_id = request_id();
        let request = CreateVolumeRequest {
            name,
            pool,
            size,
            request_id,
            limits,
            stripe_unit: stripe_unit.into(),
            source,
            owner: owner.map(|by| Owner { by: Some(by) }),
            host,
        };
        self.call_fencing("create volume", request, |channel, request| async move {
            let mut client = MdsVolumeClient::new(channel);
            match encrypted {
                true => client.create_encrypted(request).await,
                false => client.create(request).await,
            }
        })
        .await
    }

    pub async fn get_volume(&self, volume: impl Into<VolumeBy>) -> Result<Volume, MdsError> {
        let request = VolumeRef::from(volume.into());
        self.call("get volume", request, |channel, request| async move {
            MdsVolumeClient::new(channel).get(request).await
        })
        .await
    }

    /// One page of volumes in order of name: those after `after_name` (empty: from the first), at
    /// most `limit` (0: 1000).
    pub async fn list_volumes(
        &self,
        after_name: &str,
        limit: u32,
    ) -> Result<ListVolumesResponse, MdsError> {
        let request = ListVolumesRequest { after_name: after_name.to_owned(), limit };
        self.call("list volumes", request, |channel, request| async move {
            let client = MdsVolumeClient::new(channel);
            client.max_decoding_message_size(ANSWER_BYTES_MAX).list(request).await
        })
        .await
    }

    /// Space used by volumes and snapshots. Omits those with a copyset that does not answer.
    pub async fn volume_usage(&self) -> Result<Vec<VolumeUsage>, MdsError> {
        let request = GetUsageRequest::default();
        let answer = self.call("get volume usage", request, |channel, request| async move {
            let client = MdsVolumeClient::new(channel);
            client.max_decoding_message_size(ANSWER_BYTES_MAX).get_usage(request).await
        });
        Ok(answer.await?.volumes)
    }

    /// What deleting each of these snapshots would free. Omits those for which that is unknown.
    pub async fn exclusive_usage(&self, ids: &[Bytes]) -> Result<Vec<VolumeUsage>, MdsError> {
        let mut all = Vec::new();
        for ids in ids.chunks(curve_api::claims::EXCLUSIVE_OF_MAX) {
            let request = GetUsageRequest { exclusive_of: ids.to_vec() };
            let answer = self.call("get snapshot usage", request, |channel, request| async move {
                let client = MdsVolumeClient::new(channel);
                client.max_decoding_message_size(ANSWER_BYTES_MAX).get_usage(request).await
            });
            all.extend(answer.await?.exclusive);
        }
        Ok(all)
    }

    /// Takes a snapshot of each volume under the name given with it, all at one point in time.
    pub async fn create_snapshots(
        &self,
        snapshots: impl IntoIterator<Item = (VolumeBy, String)>,
    ) -> Result<Vec<Volume>, MdsError> {
        let snapshots = snapshots.into_iter();
        let snapshots = snapshots
            .map(|(volume, name)| NewSnapshot { volume: Some(volume.into()), name })
            .collect();
        let request = CreateSnapshotsRequest { snapshots, request_id: request_id() };
        let answer = self
            .call_fencing("create snapshot", request, |channel, request| async move {
                MdsVolumeClient::new(channel).create_snapshots(request).await
            })
            .await?;
        Ok(answer.snapshots)
    }

    /// One page of the snapshots of `volume`, or of all, in order of their names `VOLUME@SNAPSHOT`.
    pub async fn list_snapshots(
        &self,
        volume: Option<VolumeBy>,
        after_name: &str,
        limit: u32,
    ) -> Result<ListVolumesResponse, MdsError> {
        let (volume, after_name) = (volume.map(VolumeRef::from), after_name.to_owned());
        let request = ListSnapshotsRequest { volume, after_name, limit };
        self.call("list snapshots", request, |channel, request| async move {
            let client = MdsVolumeClient::new(channel);
            client.max_decoding_message_size(ANSWER_BYTES_MAX).list_snapshots(request).await
        })
        .await
    }

    /// All snapshots of `volume`, or of all volumes, in order of their names.
    pub async fn all_snapshots(&self, volume: Option<VolumeBy>) -> Result<Vec<Volume>, MdsError> {
        let mut snapshots: Vec<Volume> = Vec::new();
        loop {
            let last = snapshots.last().map_or("", |last| &last.name);
            let page = self.list_snapshots(volume.clone(), last, 0).await?;
            snapshots.extend(page.volumes);
            if !page.more {
                return Ok(snapshots);
            }
        }
    }

    /// Rolls a volume back to one of its snapshots. The volume must not be in use.
    pub async fn rollback_volume(
        &self,
        volume: impl Into<VolumeBy>,
        snapshot: impl Into<VolumeBy>,
    ) -> Result<Volume, MdsError> {
        let (volume, snapshot) = (Some(volume.into().into()), Some(snapshot.into().into()));
        let accept_data_loss = self.accept_data_loss;
        let request =
            RollbackRequest { volume, snapshot, request_id: request_id(), accept_data_loss };
        self.call_fencing("roll back volume", request, |channel, request| async move {
            MdsVolumeClient::new(channel).rollback(request).await
        })
        .await
    }

    /// Records the origin of a restored volume, or of a directory of a file system. With `finish`, a
    /// staging volume gets that name and those limits.
    pub async fn record_restore(
        &self,
        volume: VolumeId,
        origin: Origin,
        finish: Option<(&str, VolumeLimits)>,
    ) -> Result<Volume, MdsError> {
        let (name, limits) = finish.unwrap_or_default();
        let request = RecordRestoreRequest {
            volume: Some(VolumeBy::Id(volume).into()),
            origin: Some(origin),
            name: name.to_owned(),
            limits: Some(limits.into()),
            request_id: request_id(),
        };
        self.call("record the restore", request, |channel, request| async move {
            MdsVolumeClient::new(channel).record_restore(request).await
        })
        .await
    }

    /// Starts to move a local volume to another host.
    pub async fn move_volume(
        &self,
        volume: impl Into<VolumeBy>,
        host: &str,
    ) -> Result<Volume, MdsError> {
        let request = MoveVolumeRequest { volume: Some(volume.into().into()), host: host.into() };
        self.call("move volume", request, |channel, request| async move {
            MdsVolumeClient::new(channel).r#move(request).await
        })
        .await
    }

    /// Starts to move a block volume to another pool. Its own pool, or none, cancels such a move. In a
    /// local pool, an empty `host` means the node that uses the volume.
    pub async fn move_to_pool(
        &self,
        volume: impl Into<VolumeBy>,
        pool: &str,
        host: &str,
    ) -> Result<Volume, MdsError> {
        let (volume, request_id) = (Some(volume.into().into()), request_id());
        let request =
            MoveToPoolRequest { volume, pool: pool.into(), host: host.into(), request_id };
        self.call("move volume", request, |channel, request| async move {
            MdsVolumeClient::new(channel).move_to_pool(request).await
        })
        .await
    }

    /// Grows a volume to `size` bytes.
    pub async fn resize_volume(
        &self,
        volume: impl Into<VolumeBy>,
        size: u64,
    ) -> Result<Volume, MdsError> {
        let volume = Some(volume.into().into());
        let request = ResizeVolumeRequest { volume, size, request_id: request_id() };
        self.call("resize volume", request, |channel, request| async move {
            MdsVolumeClient::new(channel).resize(request).await
        })
        .await
    }

    /// Changes a volume's rate limits. Attached clients apply them at their next lease renewal.
    pub async fn set_volume_limits(
        &self,
        volume: impl Into<VolumeBy>,
        change: LimitsChange,
    ) -> Result<Volume, MdsError> {
        let (volume, limits) = (Some(volume.into().into()), Some(change.into()));
        let request = SetLimitsRequest { volume, limits, request_id: request_id() };
        self.call("set volume limits", request, |channel, request| async move {
            MdsVolumeClient::new(channel).set_limits(request).await
        })
        .await
    }

    /// Deletes a volume. Succeeds if it does not exist.
    pub async fn delete_volume(&self, volume: impl Into<VolumeBy>) -> Result<(), MdsError> {
        let (volume, accept_data_loss) = (Some(volume.into().into()), self.accept_data_loss);
        let request = DeleteVolumeRequest { volume, request_id: request_id(), accept_data_loss };
        self.call("delete volume", request, |channel, request| async move {
            MdsVolumeClient::new(channel).delete(request).await
        })
        .await?;
        Ok(())
    }

    /// Allows `node` to attach the volume.
    pub async fn publish_volume(
        &self,
        volume: impl Into<VolumeBy>,
        node: &str,
        read_only: bool,
        shared: bool,
    ) -> Result<(), MdsError> {
        let request = PublishRequest {
            volume: Some(volume.into().into()),
            node: node.to_owned(),
            read_only,
            shared,
            request_id: request_id(),
        };
        self.call("publish volume", request, |channel, request| async move {
            MdsVolumeClient::new(channel).publish(request).await
        })
        .await?;
        Ok(())
    }

    /// Revokes the publication for `node` (empty: all nodes) and fences its open sessions.
    pub async fn unpublish_volume(
        &self,
        volume: impl Into<VolumeBy>,
        node: &str,
    ) -> Result<(), MdsError> {
        let volume = Some(volume.into().into());
        let request = UnpublishRequest { volume, node: node.to_owned(), request_id: request_id() };
        self.call_fencing("unpublish volume", request, |channel, request| async move {
            MdsVolumeClient::new(channel).unpublish(request).await
        })
        .await?;
        Ok(())
    }

    /// Opens a session: on return every copyset of the volume refuses older ones.
    pub async fn attach(
        &self,
        volume: impl Into<VolumeBy>,
        options: &AttachOptions,
    ) -> Result<Session, MdsError> {
        let AttachOptions { node, read_only, shared, force } = options.clone();
        let volume = Some(volume.into().into());
        let request_id = request_id();
        let request = AttachRequest {
            volume,
            node,
            read_only,
            force,
            request_id,
            shared,
            // An MDS of version 0.3.0 checks these two.
            knows_stripes: true,
            knows_encryption: true,
            build: Some(Build::own()),
        };
        let session = self
            .call_fencing("attach volume", request, |channel, request| async move {
                MdsVolumeClient::new(channel).attach(request).await
            })
            .await?;
        let session = Session::try_from(session)
            .map_err(|error| MdsError::malformed("attach volume", error))?;
        if let Err(refusal) = MdsError::check_level("attach volume", session.feature_level) {
            // If this fails, the session expires.
            let _ = self.detach(session.id, session.volume).await;
            return Err(refusal);
        }
        Ok(session)
    }

    /// Renews a session's lease and reports its IO rates. `NotFound` means that it is fenced.
    pub async fn renew_session(
        &self,
        session: &Session,
        rates: Option<IoRates>,
        mounts: Vec<curve_api::proto::MountedPath>,
    ) -> Result<RenewSessionResponse, MdsError> {
        let request = RenewSessionRequest {
            session: session.id.0,
            volume_id: id_bytes(session.volume),
            cluster_id: Bytes::copy_from_slice(&session.cluster.to_bytes()),
            rates,
            mounts,
            build: Some(Build::own()),
        };
        self.call("renew session", request, |channel, request| async move {
            MdsVolumeClient::new(channel).renew_session(request).await
        })
        .await
    }

    /// Ends a session.
    pub async fn detach(&self, session: SessionId, volume: VolumeId) -> Result<(), MdsError> {
        let (session, volume_id) = (session.0, id_bytes(volume));
        let request = DetachRequest { session, volume_id, request_id: request_id() };
        self.call("detach volume", request, |channel, request| async move {
            MdsVolumeClient::new(channel).detach(request).await
        })
        .await?;
        Ok(())
    }
}
