//! The calls for imports, which tenants may make too.

use bytes::Bytes;
use curve_api::feature_level::Feature;
use curve_api::proto::policy_change::Kind as Change;
use curve_api::proto::{Bucket, ChangePolicyRequest, CredentialSource, GetSourceRequest, Import};
use curve_bucket::Prefix;
use curve_types::VolumeId;
use curve_wire::pki::Role;
use sha2::{Digest, Sha256};
use tonic::{Request, Status};

use super::{bucket, unusable};
use crate::log::{self, command::Kind};
use crate::node::not_found;
use crate::service::scope::Scope;
use crate::service::{Service, volume_id};

const OWNERS: [Role; 2] = [Role::Admin, Role::Operator];
const READERS: [Role; 4] = [Role::Admin, Role::Operator, Role::Agent, Role::Chunkserver];

/// The same import gets the same id again, so that its new keys also serve the clones of a deleted
/// one, and the files of a restored file system.
fn id_of(path: &str, source: &Bucket) -> u64 {
    let digest = Sha256::digest([path, &source.location()].join("\0"));
    digest.iter().take(size_of::<u64>()).fold(0, |id, byte| id << 8 | u64::from(*byte))
}

impl Service {
    fn file_system_in(&self, scope: &Scope, id: &Bytes) -> Result<VolumeId, Status> {
        let id = volume_id(id)?;
        let state = self.0.state.read();
        let is_visible =
            state.volumes.get(&id).is_some_and(|it| it.is_file_system() && scope.has(it));
        if is_visible { Ok(id) } else { Err(not_found("file system", id)) }
    }

    /// Returns the file system's id.
    pub(super) async fn log_import_change(
        &self,
        request: Request<ChangePolicyRequest>,
    ) -> Result<VolumeId, Status> {
        let (caller, scope) = self.admit(&request, &OWNERS).await?;
        self.require_level_of(Feature::Imports, "imports").await?;
        let ChangePolicyRequest { id, request_id, mut change } = request.into_inner();
        let file_system = self.file_system_in(&scope, &id)?;
        let source = match change.as_mut().and_then(|change| change.kind.as_mut()) {
            Some(Change::SetImport(import)) => Some(self.plan_import(import, caller.role).await?),
            _ => None,
        };
        let (change, source) = (change.map(Box::new), source.map(Box::new));
        let change = log::ChangePolicy { volume_id: id, change, source };
        self.0.mutate(&request_id, Kind::ChangePolicy(change)).await?;
        Ok(file_system)
    }

    /// Checks the bucket of an import, and returns it with the secrets that it takes out.
    async fn plan_import(&self, import: &mut Import, role: Role) -> Result<log::Bucket, Status> {
        import.validate().map_err(Status::invalid_argument)?;
        let source = bucket::plan_new(import.bucket.take().unwrap_or_default());
        let has_own_credentials = source.options.as_ref().is_none_or(|options| {
            matches!(options.credentials(), CredentialSource::Keys | CredentialSource::Anonymous)
        });
        if role == Role::Tenant && !has_own_credentials {
            return Err(Status::permission_denied(
                "a tenant cannot use the cluster's own role: give access keys, or a public bucket",
            ));
        }
        Prefix::check_source(&source).await.map_err(unusable)?;
        import.path = Import::normal_path(&import.path);
        import.id = id_of(&import.path, &source);
        bucket::redact(import.bucket.insert(source.clone()));
        Ok(self.seal(source))
    }

    pub(super) async fn source(
        &self,
        request: Request<GetSourceRequest>,
    ) -> Result<Bucket, Status> {
        let (_, scope) = self.admit_with_restores(&request, &READERS).await?;
        let GetSourceRequest { id, import } = request.into_inner();
        let id = self.file_system_in(&scope, &id)?;
        let state = self.0.state.read();
        let settings = state.volumes.get(&id).and_then(|volume| volume.file_system());
        if let Some(stored) = settings.and_then(|it| it.sources.get(&import)) {
            let opened = self.0.cluster_keys.open(stored);
            return opened.map_err(|error| Status::not_found(error.to_string()));
        }
        let mut imports = settings.iter().flat_map(|it| &it.policy).flat_map(|it| &it.imports);
        let found =
            imports.find(|it| it.id == import).and_then(|it| Some((&it.path, it.bucket.as_ref()?)));
        match found {
            Some((path, source)) => Err(Status::not_found(format!(
                "a metadata copy has no keys: import {} at {path} again",
                source.location()
            ))),
            None => Err(Status::not_found("its import is deleted: repeat it with the same path")),
        }
    }
}
