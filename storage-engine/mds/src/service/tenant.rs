//! The `MdsTenant` service.

use bytes::Bytes;
use curve_api::feature_level::Feature;
use curve_api::proto::mds_tenant_server::MdsTenant;
use curve_api::proto::{
    AssignRequest, ChargeDirectoryRequest, CheckNamespaceRequest, DeleteTenantRequest,
    ListTenantsRequest, ListTenantsResponse, Owner, RevokeTenantRequest, SetTenantRequest,
    TakeTokensRequest, TakeTokensResponse, Tenant, TenantDone, TenantStatus, VolumeClaim, owner,
};
use curve_types::VolumeId;
use curve_wire::pki::Role;
use tonic::{Request, Response, Status};

use super::caller::Caller;
use super::scope::Scope;
use super::{Service, VIEWERS, volume_id};
use crate::log::command::Kind;
use crate::log::{self, WireId};
use crate::node::{not_found, status};
use crate::state::State;

const WRITERS: [Role; 2] = [Role::Admin, Role::Operator];

#[tonic::async_trait]
impl MdsTenant for Service {
    async fn set(
        &self,
        request: Request<SetTenantRequest>,
    ) -> Result<Response<TenantStatus>, Status> {
        Caller::require(&request, &WRITERS)?;
        self.0.confirm_leadership().await?;
        let SetTenantRequest { tenant, request_id } = request.into_inner();
        let mut tenant = tenant.unwrap_or_default();
        if !tenant.pools.is_empty() || tenant.requires_encryption {
            self.require_level_of(Feature::ClaimPolicies, "allowed pools and required encryption")
                .await?;
        }
        tenant.validate().map_err(Status::invalid_argument)?;
        let (name, old) =
            (tenant.name.clone(), self.0.state.read().tenants.get(&tenant.name).cloned());
        tenant.id = old.as_ref().map_or(0, |old| old.id);
        if old.as_ref() != Some(&tenant) {
            let set = log::SetTenant {
                adopted_volumes: self.plan_adoption(&tenant)?,
                tenant: Some(tenant),
            };
            self.0.mutate(&request_id, Kind::SetTenant(set)).await?;
        }
        let state = self.0.state.read();
        Ok(Response::new(state.tenants.status(&name, &state.volumes)))
    }

    async fn list(
        &self,
        request: Request<ListTenantsRequest>,
    ) -> Result<Response<ListTenantsResponse>, Status> {
        let own = self.admit(&request, &VIEWERS).await?.1.0;
        let state = self.0.state.read();
        let names = [""].into_iter().chain(state.tenants.keys().map(String::as_str));
        let names = names.filter(|name| own.as_ref().is_none_or(|own| own == name));
        Ok(Response::new(ListTenantsResponse {
            tenants: names.map(|name| state.tenants.status(name, &state.volumes)).collect(),
        }))
    }

    async fn delete(
        &self,
        request: Request<DeleteTenantRequest>,
    ) -> Result<Response<TenantDone>, Status> {
        Caller::require(&request, &WRITERS)?;
        self.0.confirm_leadership().await?;
        let DeleteTenantRequest { name, request_id } = request.into_inner();
        self.0.mutate(&request_id, Kind::DeleteTenant(name)).await?;
        Ok(Response::new(TenantDone {}))
    }

    async fn revoke(
        &self,
        request: Request<RevokeTenantRequest>,
    ) -> Result<Response<TenantDone>, Status> {
        let caller = Caller::require(&request, &WRITERS)?;
        self.0.confirm_leadership().await?;
        let RevokeTenantRequest { name, request_id } = request.into_inner();
        self.0.mutate(&request_id, Kind::RevokeTenant(name.clone())).await?;
        tracing::warn!(%caller, tenant = name, "revoked the credentials of a tenant");
        // Nothing can write to a local volume that is lost.
        super::lost_node::finish_fences(&self.0, |view, volume| {
            volume.tenant == name && crate::view::local_volumes::loss(view, volume).is_none()
        })
        .await?;
        Ok(Response::new(TenantDone {}))
    }

    async fn assign(
        &self,
        request: Request<AssignRequest>,
    ) -> Result<Response<TenantDone>, Status> {
        Caller::require(&request, &WRITERS)?;
        self.0.confirm_leadership().await?;
        let AssignRequest { volume, owner, request_id } = request.into_inner();
        let tenant = self.tenant_for(&Scope::ALL, owner, None)?;
        let (id, changes) =
            self.volume(volume.as_ref(), |id, volume| (id, volume.tenant != tenant))?;
        self.refuse_file_data(id)?;
        if changes {
            let live_sessions = self.live_sessions(id).into_iter().map(|live| live.id).collect();
            let assign = log::Assign { volume_id: id.to_wire(), tenant, live_sessions };
            self.0.mutate(&request_id, Kind::Assign(assign)).await?;
        }
        Ok(Response::new(TenantDone {}))
    }

    async fn check_namespace(
        &self,
        request: Request<CheckNamespaceRequest>,
    ) -> Result<Response<TenantDone>, Status> {
        let caller = Caller::require(&request, &[Role::Admin, Role::Agent, Role::Csi])?;
        self.0.confirm_leadership().await?;
        self.scope(&caller)?;
        let request = request.into_inner();
        let id = match request.file_system.as_str() {
            "" => volume_id(&request.volume_id)?,
            name => self.id_of_file_system(name)?,
        };
        let state = self.0.state.read();
        if !state
            .volumes
            .live(id)
            .is_ok_and(|volume| volume.is_shared_with(&request.path, &request.namespace))
        {
            check_namespace(&state, &request.namespace, id)?;
        }
        Ok(Response::new(TenantDone {}))
    }

    async fn charge_directory(
        &self,
        request: Request<ChargeDirectoryRequest>,
    ) -> Result<Response<TenantDone>, Status> {
        Caller::require(&request, &[Role::Admin, Role::Csi])?;
        self.0.confirm_leadership().await?;
        let ChargeDirectoryRequest { file_system, name, size, namespace, request_id, is_view } =
            request.into_inner();
        let id = volume_id(&file_system)?;
        let is_charged = {
            let state = self.0.state.read();
            namespace.map_or(Ok(()), |namespace| check_namespace(&state, &namespace, id))?;
            state
                .volumes
                .get(&id)
                .is_some_and(|it| !it.tenant.is_empty() || it.directories.contains_key(&name))
        };
        if is_charged {
            let is_view = is_view && self.0.state.read().has_feature(Feature::ClaimPolicies);
            let charge = log::ChargeDirectory { volume_id: file_system, name, size, is_view };
            self.0.mutate(&request_id, Kind::ChargeDirectory(charge)).await?;
        }
        Ok(Response::new(TenantDone {}))
    }

    async fn take_tokens(
        &self,
        request: Request<TakeTokensRequest>,
    ) -> Result<Response<TakeTokensResponse>, Status> {
        let caller =
            Caller::require(&request, &[Role::Admin, Role::Agent, Role::Tenant, Role::Gateway])?;
        self.0.leader_term()?;
        let (scope, request) = (self.scope(&caller)?, request.into_inner());
        let (id, state) = (volume_id(&request.volume_id)?, self.0.state.read());
        caller.confine_gateway(id, None)?;
        let volume = state.volumes.get(&id).filter(|volume| scope.has(volume));
        let volume = volume.ok_or_else(|| not_found("volume", id))?;
        let buckets = &mut self.0.soft_state().tenant_buckets;
        let wait = buckets.take(&state, self.0.now(), volume, request.is_bytes, request.count);
        Ok(Response::new(TakeTokensResponse { wait_us: wait.as_micros() as u64 }))
    }
}

impl Service {
    /// The stored name of the tenant that is to own a volume, which may be a clone of `source`.
    pub(super) fn tenant_for(
        &self,
        scope: &Scope,
        owner: Option<Owner>,
        source: Option<VolumeId>,
    ) -> Result<String, Status> {
        let state = self.0.state.read();
        match (&scope.0, owner.and_then(|owner| owner.by)) {
            (Some(own), None) => Ok(own.clone()),
            (Some(own), Some(owner::By::Tenant(name))) if name == *own => Ok(name),
            (Some(own), Some(_)) => Err(Status::permission_denied(format!(
                "this credential acts only for tenant {own:?}"
            ))),
            (None, Some(owner::By::Tenant(name))) => state.tenants.resolve(&name).map_err(status),
            (None, Some(owner::By::Namespace(name))) => {
                Ok(state.tenants.of_namespace(&name).to_owned())
            }
            (None, None) => Ok(source
                .and_then(|id| Some(state.volumes.get(&id)?.tenant.clone()))
                .unwrap_or_default()),
        }
    }

    /// The volumes that must follow their claims' namespaces from the default tenant to `tenant`.
    fn plan_adoption(&self, tenant: &Tenant) -> Result<Vec<Bytes>, Status> {
        let (claims, state, mut adopted) = (self.0.claims.all(), self.0.state.read(), Vec::new());
        let joins = |claim: &&VolumeClaim| {
            tenant.namespaces.contains(&claim.namespace)
                && state.tenants.of_namespace(&claim.namespace).is_empty()
        };
        for VolumeClaim { volume_id: id, namespace, name, .. } in claims.iter().filter(joins) {
            let volume = state
                .volumes
                .get(&volume_id(id)?)
                .filter(|it| it.tenant.is_empty() && !it.deleting);
            let Some(volume) = volume else { continue };
            if let Some(other) = claims.iter().find(|other| other.volume_id == id && !joins(other))
            {
                return Err(Status::failed_precondition(format!(
                    "claim {namespace}/{name} shares {:?} with namespace {}, which is not in the tenant: \
                     move its data to storage of the tenant, and delete it",
                    volume.display_name(),
                    other.namespace
                )));
            }
            if volume.belongs_to_file_system() {
                return Err(Status::failed_precondition(format!(
                    "claim {namespace}/{name} would lose access to {:?}, which the default tenant \
                     owns: assign that to {:?} before adding the namespace, or delete the claim",
                    volume.display_name(),
                    tenant.name
                )));
            }
            adopted.push(id.clone());
        }
        Ok(adopted)
    }
}

fn check_namespace(state: &State, namespace: &str, id: VolumeId) -> Result<(), Status> {
    let volume = state.volumes.live(id).map_err(status)?;
    state.tenants.check_namespace(namespace, volume).map_err(status)
}
