//! Calls of the `MdsTenant` service.

use std::time::Duration;

use curve_types::VolumeId;
use curve_wire::proto::mds_tenant_client::MdsTenantClient;
use curve_wire::proto::{
    AssignRequest, ChargeDirectoryRequest, CheckNamespaceRequest, DeleteTenantRequest,
    ListTenantsRequest, Owner, RevokeTenantRequest, SetTenantRequest, TakeTokensRequest, Tenant,
    TenantDone, TenantStatus, owner,
};
use tonic::{Code, Response, Status};

use super::leader::ANSWER_BYTES_MAX;
use super::volumes::id_bytes;
use super::{MdsClient, MdsError, VolumeBy, request_id};

/// An MDS of version 0.1.0 has only the default tenant, so there is nothing to check or charge.
fn unless_unimplemented(
    reply: Result<Response<TenantDone>, Status>,
) -> Result<Response<TenantDone>, Status> {
    match reply {
        Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(TenantDone {})),
        reply => reply,
    }
}

impl MdsClient {
    /// Creates a tenant, or replaces all its settings.
    pub async fn set_tenant(&self, tenant: Tenant) -> Result<TenantStatus, MdsError> {
        let request = SetTenantRequest { tenant: Some(tenant), request_id: request_id() };
        self.call("set tenant", request, |channel, request| async move {
            MdsTenantClient::new(channel).set(request).await
        })
        .await
    }

    pub async fn tenants(&self) -> Result<Vec<TenantStatus>, MdsError> {
        let reply =
            self.call("list tenants", ListTenantsRequest {}, |channel, request| async move {
                MdsTenantClient::new(channel)
                    .max_decoding_message_size(ANSWER_BYTES_MAX)
                    .list(request)
                    .await
            });
        Ok(reply.await?.tenants)
    }

    pub async fn delete_tenant(&self, name: &str) -> Result<(), MdsError> {
        let request = DeleteTenantRequest { name: name.to_owned(), request_id: request_id() };
        self.call("delete tenant", request, |channel, request| async move {
            MdsTenantClient::new(channel).delete(request).await
        })
        .await
        .map(drop)
    }

    /// Ends the tenant's current credentials, and fences their sessions.
    pub async fn revoke_tenant(&self, name: &str) -> Result<(), MdsError> {
        let request = RevokeTenantRequest { name: name.to_owned(), request_id: request_id() };
        self.call_fencing("revoke the credentials", request, |channel, request| async move {
            MdsTenantClient::new(channel).revoke(request).await
        })
        .await
        .map(drop)
    }

    /// Gives a volume, a snapshot or, by its id, a file system to a tenant.
    pub async fn assign(
        &self,
        volume: impl Into<VolumeBy>,
        owner: owner::By,
    ) -> Result<(), MdsError> {
        let is_implicit = matches!(owner, owner::By::Namespace(_));
        let (volume, owner) = (Some(volume.into().into()), Some(Owner { by: Some(owner) }));
        let request = AssignRequest { volume, owner, request_id: request_id() };
        self.call("assign to the tenant", request, |channel, request| async move {
            let reply = MdsTenantClient::new(channel).assign(request).await;
            if is_implicit { unless_unimplemented(reply) } else { reply }
        })
        .await
        .map(drop)
    }

    pub async fn check_namespace(&self, request: CheckNamespaceRequest) -> Result<(), MdsError> {
        self.call("check the tenant", request, |channel, request| async move {
            unless_unimplemented(MdsTenantClient::new(channel).check_namespace(request).await)
        })
        .await
        .map(drop)
    }

    /// Charges a file volume of `size` bytes to its file system's tenant; 0 removes the charge.
    pub async fn charge_directory(
        &self,
        file_system: VolumeId,
        name: &str,
        size: u64,
        namespace: Option<&str>,
    ) -> Result<(), MdsError> {
        let request = ChargeDirectoryRequest {
            file_system: id_bytes(file_system),
            name: name.to_owned(),
            size,
            namespace: namespace.map(str::to_owned),
            request_id: request_id(),
        };
        self.call("charge the tenant", request, |channel, request| async move {
            unless_unimplemented(MdsTenantClient::new(channel).charge_directory(request).await)
        })
        .await
        .map(drop)
    }

    /// Returns how long to wait before using the tokens.
    pub(crate) async fn take_tokens(
        &self,
        volume: VolumeId,
        is_bytes: bool,
        count: u64,
    ) -> Result<Duration, MdsError> {
        let request = TakeTokensRequest { volume_id: id_bytes(volume), is_bytes, count };
        let reply = self.call("take rate limit tokens", request, |channel, request| async move {
            MdsTenantClient::new(channel).take_tokens(request).await
        });
        Ok(Duration::from_micros(reply.await?.wait_us))
    }
}
