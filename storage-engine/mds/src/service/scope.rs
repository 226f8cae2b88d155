//! Confines a tenant's credential to what the tenant owns. Everything else looks absent to it.

use curve_api::policy::DEFAULT_TENANT;
use curve_api::proto::{VolumeRef, volume_ref};
use curve_types::VolumeId;
use curve_wire::pki::Role;
use tonic::{Request, Status};

use super::Service;
use super::caller::Caller;
use crate::log::WireId;
use crate::node::{not_found, status};
use crate::state::Volume;

/// The stored name of the tenant that a caller is confined to, if any, and the target of a restore.
pub struct Scope(pub Option<String>, Option<Target>);

/// The one volume that a restore may use, or its file system with the hidden volumes.
#[derive(PartialEq, Eq)]
struct Target {
    name: String,
    is_file_system: bool,
}

impl Target {
    fn of(volume: &Volume) -> Self {
        Self { name: volume.name.clone(), is_file_system: volume.belongs_to_file_system() }
    }
}

impl Scope {
    pub const ALL: Self = Self(None, None);

    pub fn has(&self, volume: &Volume) -> bool {
        self.0.as_ref().is_none_or(|tenant| *tenant == volume.tenant)
            && self.1.as_ref().is_none_or(|target| *target == Target::of(volume))
    }
}

impl Service {
    /// Admits the roles and all tenants, and confirms leadership. A restore is admitted where
    /// gateways are, which is to the calls that attach a volume.
    pub(super) async fn admit<T: Sync>(
        &self,
        request: &Request<T>,
        roles: &[Role],
    ) -> Result<(Caller, Scope), Status> {
        let (caller, scope) = self.admit_with_restores(request, roles).await?;
        if scope.1.is_some() && !roles.contains(&Role::Gateway) {
            return Err(Status::permission_denied("this credential is only for a restore"));
        }
        Ok((caller, scope))
    }

    pub(super) async fn admit_with_restores<T: Sync>(
        &self,
        request: &Request<T>,
        roles: &[Role],
    ) -> Result<(Caller, Scope), Status> {
        let caller = Caller::require(request, &[roles, &[Role::Tenant]].concat())?;
        self.0.confirm_leadership().await?;
        self.scope(&caller).map(|scope| (caller, scope))
    }

    /// Fails if the credential has been revoked.
    pub(super) fn scope(&self, caller: &Caller) -> Result<Scope, Status> {
        if caller.agent.as_ref().is_some_and(|agent| self.0.state.read().nodes.refuses(agent)) {
            let message = format!("this certificate belongs to a deleted node {:?}", caller.name);
            return Err(Status::unauthenticated(message));
        }
        if caller.role != Role::Tenant {
            return Ok(Scope::ALL);
        }
        let state = self.0.state.read();
        let target = caller.volumes.first().map(|id| state.volumes.live(*id).map(Target::of));
        let target = target.transpose().map_err(status)?;
        let name = caller.name.split('/').next().unwrap_or_default();
        match state.tenants.get(name) {
            Some(tenant) if tenant.subject() == caller.name => {
                Ok(Scope(Some(name.to_owned()), target))
            }
            None if name == DEFAULT_TENANT && target.is_some() => {
                Ok(Scope(Some(String::new()), target))
            }
            _ => Err(Status::permission_denied(format!(
                "this credential was revoked, or its tenant {name:?} was deleted"
            ))),
        }
    }

    pub(super) fn is_in_scope(&self, scope: &Scope, id: VolumeId) -> bool {
        scope.0.is_none() || self.0.state.read().volumes.get(&id).is_some_and(|it| scope.has(it))
    }

    /// Checks a tenant's reference and turns it into an id, because a name could come to mean
    /// another volume during the request.
    pub(super) fn confine(
        &self,
        scope: &Scope,
        reference: Option<&mut VolumeRef>,
    ) -> Result<(), Status> {
        let Some(reference) = reference.filter(|_| scope.0.is_some()) else { return Ok(()) };
        match (self.volume(Some(reference), |id, volume| (id, scope.has(volume)))?, &reference.by) {
            ((id, true), _) => reference.by = Some(volume_ref::By::Id(id.to_wire())),
            (_, Some(volume_ref::By::Name(name))) => {
                return Err(not_found("volume", format_args!("{name:?}")));
            }
            ((id, false), _) => return Err(not_found("volume", id)),
        }
        Ok(())
    }
}
