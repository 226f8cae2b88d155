//! The `MdsKeys` service, and who gets which key.

use bytes::Bytes;
use curve_api::policy::tenant_name;
use curve_api::proto::mds_keys_server::MdsKeys;
use curve_api::proto::{DataKey, GetDataKeyRequest, UnwrapKeyRequest, WrappedKey};
use curve_crypto::SecretKey;
use curve_types::{SessionId, VolumeId};
use curve_wire::pki::Role;
use tonic::{Request, Response, Status};

use super::caller::Caller;
use super::scope::Scope;
use super::{Service, volume_id};
use crate::keys::Unwrapped;
use crate::node::{check_cluster, not_found, status};
use crate::state::{Session, Tenants, Volume};

/// Metaservers have the role `chunkserver`. They rewrite file data and copy metadata.
const DATA_USERS: [Role; 4] = [Role::Agent, Role::Gateway, Role::Admin, Role::Chunkserver];
/// Room for about 2,000 retired keys, or 700 with fallbacks.
const UNWRAP_LEN_MAX: usize = 256 << 10;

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
        let GetDataKeyRequest { volume_id: id, session, ticket, cluster_id, for_backup } =
            request.into_inner();
        check_cluster(&self.0.state.read(), &cluster_id)?;
        let id = volume_id(&id)?;
        let wrapped = self.key_of_session(&caller, &scope, id, SessionId(session))?;
        if for_backup {
            return self.key_for_backup(id, wrapped).await.map(Response::new);
        }
        let key = match self.0.cluster_keys.redeem_ticket(&ticket, &wrapped) {
            Some(key) => key,
            None => self.0.master_keys.unwrap(&wrapped).await?.key,
        };
        Ok(Response::new(reply(&key, wrapped)))
    }

    async fn unwrap_key(
        &self,
        request: Request<UnwrapKeyRequest>,
    ) -> Result<Response<DataKey>, Status> {
        let (_, scope) = self.admit_with_restores(&request, &[Role::Admin]).await?;
        let len = prost::Message::encoded_len(request.get_ref());
        if len > UNWRAP_LEN_MAX {
            let message = format!("the keys have {len} bytes: expected {UNWRAP_LEN_MAX} at most");
            return Err(Status::invalid_argument(message));
        }
        let UnwrapKeyRequest { id, master_key, ciphertext, mut retired, fallbacks } =
            request.into_inner();
        let wrapped = WrappedKey { id, master_key, ciphertext, fallbacks };
        let has_key = |it: &Volume| it.key.as_ref().is_some_and(|key| key.id == wrapped.id);
        let is_own = |it: &Volume| scope.0.as_ref().is_none_or(|own| *own == it.tenant);
        // A volume has the newest wrapping of its key, and decides whose it is.
        if let Some(newest) = self.find_key(|it| has_key(it) && is_own(it))
            && let Ok(Unwrapped { key, .. }) = self.0.master_keys.unwrap(&newest).await
        {
            return Ok(Response::new(reply(&key, wrapped)));
        }
        retired.extend_from_slice(&self.0.state.read().retired_keys);
        let Unwrapped { key, tenant } = self.0.master_keys.unwrap_with(&wrapped, &retired).await?;
        // Most volumes begin in the default tenant, which keeps no claim to those that have left it.
        let has_left =
            tenant.is_empty() && self.find_key(|it| has_key(it) && !is_own(it)).is_some();
        match &scope.0 {
            Some(own) if *own != tenant || has_left => Err(Status::permission_denied(format!(
                "the backup belongs to another tenant than {:?}: restore it as its own tenant, or \
                 ask an administrator",
                tenant_name(own)
            ))),
            _ => Ok(Response::new(reply(&key, wrapped))),
        }
    }
}

fn reply(key: &SecretKey, wrapped: WrappedKey) -> DataKey {
    DataKey { key: key.expose().to_vec().into(), wrapped: Some(wrapped), retired: Vec::new() }
}

impl Service {
    /// The wrapping in a backup names the tenant that may restore it, also after the volume is gone.
    async fn key_for_backup(
        &self,
        id: VolumeId,
        mut wrapped: WrappedKey,
    ) -> Result<DataKey, Status> {
        let mut content = self.0.master_keys.unwrap(&wrapped).await?;
        let owner = self.0.state.read().volumes.live(id).map_err(status)?.tenant.clone();
        if content.tenant != owner {
            content.tenant = owner;
            wrapped = self.0.master_keys.wrap(&content).await?;
        }
        let mut retired = self.0.state.read().retired_keys.clone();
        retired.retain(|entry| !entry.id.is_empty());
        Ok(DataKey { retired, ..reply(&content.key, wrapped) })
    }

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
        self.0.confirm_leadership().await?;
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
