//! The `MdsKeys` service, and who gets which key.

use bytes::Bytes;
use curve_types::{SessionId, VolumeId};
use curve_wire::feature_level::Feature;
use curve_wire::pki::Role;
use curve_wire::proto::mds_keys_server::MdsKeys;
use curve_wire::proto::{DataKey, GetDataKeyRequest, WrappedKey};
use tonic::{Request, Response, Status};

use super::caller::Caller;
use super::scope::Scope;
use super::{Service, volume_id};
use crate::keys::Unwrapped;
use crate::node::{check_cluster, not_found};
use crate::state::{Session, Tenants, Volume};

/// Metaservers have the role `chunkserver`. They rewrite file data and copy metadata.
const DATA_USERS: [Role; 4] = [Role::Agent, Role::Gateway, Role::Admin, Role::Chunkserver];
/// Many times the length of a key from Vault with the longest names.
const WRAPPED_LEN_MAX: usize = 4096;

/// Whether a caller that may renew a session could also have opened it. Only then may it get the
/// session's keys.
pub(super) fn could_open(
    caller: &Caller,
    scope: &Scope,
    volume: &Volume,
    session: &Session,
) -> bool {
    match (caller.role, &scope.0) {
        (_, Some(tenant)) => session.node.starts_with(&Tenants::node_prefix(tenant)),
        (Role::Agent | Role::Gateway | Role::Admin, _) => true,
        (Role::Csi, _) => session.background,
        _ => session.background && volume.belongs_to_file_system(),
    }
}

#[tonic::async_trait]
impl MdsKeys for Service {
    async fn get_data_key(
        &self,
        request: Request<GetDataKeyRequest>,
    ) -> Result<Response<DataKey>, Status> {
        let (caller, scope) = self.admit(&request, &DATA_USERS).await?;
        let GetDataKeyRequest { volume_id: id, session, ticket, cluster_id } = request.into_inner();
        check_cluster(&self.0.state.read(), &cluster_id)?;
        let wrapped = self.key_of_session(&caller, &scope, volume_id(&id)?, SessionId(session))?;
        let key = match self.0.cluster_keys.redeem_ticket(&ticket, &wrapped) {
            Some(key) => key,
            None => self.0.master_keys.unwrap(&wrapped).await?.key,
        };
        Ok(Response::new(DataKey { key: key.expose().to_vec().into(), wrapped: Some(wrapped) }))
    }

    async fn unwrap_key(&self, request: Request<WrappedKey>) -> Result<Response<DataKey>, Status> {
        let (_, scope) = self.admit(&request, &[Role::Admin]).await?;
        let wrapped = request.into_inner();
        let len = prost::Message::encoded_len(&wrapped);
        if len > WRAPPED_LEN_MAX {
            let message = format!("the key has {len} bytes: expected {WRAPPED_LEN_MAX} at most");
            return Err(Status::invalid_argument(message));
        }
        let Unwrapped { key, tenant } = self.0.master_keys.unwrap(&wrapped).await?;
        if let Some(own) = scope.0.filter(|own| *own != tenant) {
            let state = self.0.state.read();
            let mut keys = state.volumes.owned_by(&own).filter_map(|(_, it)| it.key.as_ref());
            if !keys.any(|key| key.id == wrapped.id) {
                return Err(Status::permission_denied("the data key belongs to another tenant"));
            }
        }
        Ok(Response::new(DataKey { key: key.expose().to_vec().into(), wrapped: Some(wrapped) }))
    }
}

impl Service {
    fn key_of_session(
        &self,
        caller: &Caller,
        scope: &Scope,
        id: VolumeId,
        session: SessionId,
    ) -> Result<WrappedKey, Status> {
        let state = self.0.state.read();
        let volume = state.volumes.get(&id).filter(|volume| scope.has(volume));
        let found = volume.and_then(|volume| Some((volume, volume.sessions.get(&session)?)));
        let (volume, open) = found.ok_or_else(|| not_found("session", session))?;
        caller.require_session(id, &open.node)?;
        if !could_open(caller, scope, volume, open) {
            return Err(Status::permission_denied(format!("session {session} is not of {caller}")));
        }
        let is_plain = || Status::invalid_argument(format!("volume {id} is not encrypted"));
        volume.key.as_deref().cloned().ok_or_else(is_plain)
    }

    /// A wrapped key for a new volume or file system.
    pub(super) async fn new_data_key(&self, tenant: &str) -> Result<Box<WrappedKey>, Status> {
        self.require_level_of(Feature::EncryptionAtRest, "encrypted volumes and file systems")
            .await?;
        let new = self.0.master_keys.generate(tenant).await?;
        // Another Vault may have another key of the same name. No setting would open the data of both.
        if let Some(earlier) =
            self.find_key(|it| it.key.as_ref().is_some_and(|key| key.master_key == new.master_key))
        {
            self.0.master_keys.unwrap(&earlier).await?;
        }
        Ok(Box::new(new))
    }

    /// The data key of the first volume that matches.
    fn find_key(&self, matches: impl Fn(&Volume) -> bool) -> Option<Box<WrappedKey>> {
        self.0.state.read().volumes.values().find(|it| !it.deleting && matches(it))?.key.clone()
    }

    /// A mount attaches the volume with its file system's blocks first.
    async fn check_key_of_file_data(&self, id: VolumeId) -> Result<(), Status> {
        let data = self
            .0
            .state
            .read()
            .volumes
            .get(&id)
            .filter(|it| it.has_file_data())
            .map(|it| it.name.clone());
        if let Some(name) = data
            && let Some(key) = self.find_key(|it| it.is_file_system() && it.name == name)
        {
            self.0.master_keys.unwrap(&key).await?;
        }
        Ok(())
    }

    /// The ticket for a new session; `None` if the volume is not encrypted. It is made before the
    /// session is logged, so that an attachment that lacks its key fences no other.
    pub(super) async fn key_ticket(
        &self,
        id: VolumeId,
        is_background: bool,
    ) -> Result<Option<Bytes>, Status> {
        let wrapped = self.0.state.read().volumes.get(&id).and_then(|volume| volume.key.clone());
        let Some(wrapped) = wrapped else {
            if !is_background {
                self.check_key_of_file_data(id).await?;
            }
            return Ok(None);
        };
        if is_background {
            return Ok(Some(Bytes::new()));
        }
        let key = self.0.master_keys.unwrap(&wrapped).await?.key;
        Ok(Some(self.0.cluster_keys.issue_ticket(&self.0.state.read(), &key)))
    }
}
