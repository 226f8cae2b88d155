//! Calls of the `MdsTenant` service.

use std::collections::HashMap;
use std::time::Duration;

use curve_api::policy::DEFAULT_TENANT;
use curve_api::proto::mds_tenant_client::MdsTenantClient;
use curve_api::proto::{
    AssignRequest, ChargeDirectoryRequest, CheckNamespaceRequest, DeleteTenantRequest,
    ListTenantsRequest, Owner, RevokeTenantRequest, SetTenantRequest, TakeTokensRequest, Tenant,
    TenantStatus, owner,
};
use curve_types::VolumeId;

use super::leader::ANSWER_BYTES_MAX;
use super::volumes::id_bytes;
use super::{MdsClient, MdsError, MdsErrorKind, VolumeBy, request_id};

/// The tenants of namespaces and of some volumes or file systems. Those of the default tenant are
/// not listed.
#[derive(Clone, Default, Debug)]
pub struct Owners {
    pub namespaces: HashMap<String, String>,
    pub volumes: HashMap<VolumeId, String>,
}

impl Owners {
    /// Whether every namespace may use every volume, as in a cluster without tenants.
    pub fn is_empty(&self) -> bool {
        self.namespaces.is_empty() && self.volumes.is_empty()
    }

    /// Whether the volume and the namespace belong to one tenant.
    pub fn allow(&self, namespace: &str, volume: VolumeId) -> bool {
        self.namespaces.get(namespace) == self.volumes.get(&volume)
    }

    fn add(&mut self, id: &[u8], tenant: String) {
        if let Some(id) = id.try_into().ok().filter(|_| !tenant.is_empty()) {
            self.volumes.insert(VolumeId::from_bytes(id), tenant);
        }
    }
}

impl MdsClient {
    /// Only the namespaces. `None` if the cluster has no tenant but the default one.
    async fn owners_of_namespaces(&self) -> Result<Option<Owners>, MdsError> {
        let reply =
            self.call("list tenants", ListTenantsRequest {}, |channel, request| async move {
                let mut client =
                    MdsTenantClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
                client.list(request).await
            });
        let tenants = reply.await?.tenants.into_iter().filter_map(|status| status.tenant);
        let mut owners = None::<Owners>;
        for Tenant { name, namespaces, .. } in tenants.filter(|it| it.name != DEFAULT_TENANT) {
            let own = namespaces.into_iter().map(|namespace| (namespace, name.clone()));
            owners.get_or_insert_default().namespaces.extend(own);
        }
        Ok(owners)
    }

    /// The owners of all namespaces, and of one volume or file system. Empty if it does not exist.
    pub async fn owners_with(&self, id: VolumeId) -> Result<Owners, MdsError> {
        let Some(mut owners) = self.owners_of_namespaces().await? else {
            return Ok(Owners::default());
        };
        match self.get_volume(id).await {
            Ok(volume) => owners.add(&volume.id, volume.tenant),
            Err(error) if error.kind == MdsErrorKind::NotFound => return Ok(Owners::default()),
            Err(error) => return Err(error),
        }
        Ok(owners)
    }

    /// The owners of all namespaces, block volumes and file systems.
    pub async fn owners(&self) -> Result<Owners, MdsError> {
        let Some(mut owners) = self.owners_of_namespaces().await? else {
            return Ok(Owners::default());
        };
        let mut after = String::new();
        loop {
            let page = self.list_volumes(&after, 0).await?;
            for volume in page.volumes {
                owners.add(&volume.id, volume.tenant);
                after = volume.name;
            }
            if !page.more {
                break;
            }
        }
        after.clear();
        loop {
            let page = self.list_file_systems(&after, 0).await?;
            for file_system in page.file_systems {
                owners.add(&file_system.id, file_system.tenant);
                after = file_system.name;
            }
            if !page.more {
                return Ok(owners);
            }
        }
    }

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
        let (volume, owner) = (Some(volume.into().into()), Some(Owner { by: Some(owner) }));
        let request = AssignRequest { volume, owner, request_id: request_id() };
        self.call("assign to the tenant", request, |channel, request| async move {
            MdsTenantClient::new(channel).assign(request).await
        })
        .await
        .map(drop)
    }

    pub async fn check_namespace(&self, request: CheckNamespaceRequest) -> Result<(), MdsError> {
        self.call("check the tenant", request, |channel, request| async move {
            MdsTenantClient::new(channel).check_namespace(request).await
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
        is_view: bool,
    ) -> Result<(), MdsError> {
        let request = ChargeDirectoryRequest {
            file_system: id_bytes(file_system),
            name: name.to_owned(),
            size,
            namespace: namespace.map(str::to_owned),
            is_view,
            request_id: request_id(),
        };
        self.call("charge the tenant", request, |channel, request| async move {
            MdsTenantClient::new(channel).charge_directory(request).await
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
