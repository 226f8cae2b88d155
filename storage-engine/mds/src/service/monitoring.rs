//! The `MdsMonitoring` service: claims, copies of PersistentVolumes, and scrape targets.

use curve_api::proto::mds_monitoring_server::MdsMonitoring;
use curve_api::proto::{
    CheckUnreferencedResponse, ListClaimsRequest, ListManifestsRequest, ListScrapeTargetsRequest,
    Manifest, Manifests, Reference, SaveManifestsRequest, SaveManifestsResponse, ScrapeTargets,
    SetClaimsResponse, VolumeClaims,
};
use curve_raft::in_thread;
use curve_wire::pki::Role;
use tonic::{Request, Response, Status};

use super::caller::Caller;
use super::{Service, VIEWERS, volume_id};
use crate::node::manifests::ManifestFile;
use crate::node::{discovery, unix_ms};
use crate::state::{State, Volume};

#[tonic::async_trait]
impl MdsMonitoring for Service {
    async fn set_claims(
        &self,
        request: Request<VolumeClaims>,
    ) -> Result<Response<SetClaimsResponse>, Status> {
        Caller::require(&request, &[Role::Admin, Role::Operator])?;
        let VolumeClaims { claims, node_zones, references } = request.into_inner();
        let references = references.map(|references| references.all);
        self.0.claims.replace(claims, references, &self.0.state.read(), self.0.now());
        if !node_zones.is_empty() {
            *self.0.node_zones.write() = node_zones.into_iter().collect();
        }
        Ok(Response::new(SetClaimsResponse {}))
    }

    async fn list_claims(
        &self,
        request: Request<ListClaimsRequest>,
    ) -> Result<Response<VolumeClaims>, Status> {
        Caller::require(&request, &VIEWERS)?;
        self.0.leader_term()?;
        Ok(Response::new(VolumeClaims { claims: self.0.claims.all(), ..VolumeClaims::default() }))
    }

    async fn check_unreferenced(
        &self,
        request: Request<Reference>,
    ) -> Result<Response<CheckUnreferencedResponse>, Status> {
        let (_, scope) = self.admit(&request, &VIEWERS).await?;
        let Reference { file_system, snapshot, .. } = request.into_inner();
        let id = self.id_of_file_system(&file_system).ok();
        if let Some(id) = id.filter(|id| self.is_in_scope(&scope, *id)) {
            self.refuse_referenced(id, &snapshot)?;
        }
        Ok(Response::new(CheckUnreferencedResponse {}))
    }

    async fn list_scrape_targets(
        &self,
        request: Request<ListScrapeTargetsRequest>,
    ) -> Result<Response<ScrapeTargets>, Status> {
        Caller::require(&request, &VIEWERS)?;
        Ok(Response::new(ScrapeTargets { targets: discovery::targets(&self.0) }))
    }

    async fn save_manifests(
        &self,
        request: Request<SaveManifestsRequest>,
    ) -> Result<Response<SaveManifestsResponse>, Status> {
        Caller::require(&request, &[Role::Admin, Role::Operator])?;
        // Such a state may be about to be restored, and cannot tell which copies are still needed.
        if self.0.state.read().devices.is_empty() {
            return Err(Status::failed_precondition("no chunkserver has registered"));
        }
        let SaveManifestsRequest { publisher, manifests } = request.into_inner();
        let state = self.0.state.clone();
        // An MDS cannot tell whether the directory of a file volume still exists.
        let is_precious = move |old: &Manifest| {
            volume_of(&state.read(), old).is_some_and(|volume| !volume.is_file_system())
        };
        self.with_manifests(move |file| file.save(&publisher, manifests, unix_ms(), is_precious))
            .await?;
        Ok(Response::new(SaveManifestsResponse {}))
    }

    async fn list_manifests(
        &self,
        request: Request<ListManifestsRequest>,
    ) -> Result<Response<Manifests>, Status> {
        Caller::require(&request, &[Role::Admin, Role::Operator])?;
        let mut manifests = self.with_manifests(ManifestFile::read).await?;
        let state = self.0.state.read();
        manifests.retain(|manifest| volume_of(&state, manifest).is_some());
        Ok(Response::new(Manifests { manifests }))
    }
}

fn volume_of<'a>(state: &'a State, manifest: &Manifest) -> Option<&'a Volume> {
    state.volumes.live(volume_id(&manifest.volume_id).ok()?).ok()
}

impl Service {
    async fn with_manifests<T: Send + 'static>(
        &self,
        work: impl FnOnce(&ManifestFile) -> std::io::Result<T> + Send + 'static,
    ) -> Result<T, Status> {
        let node = self.0.clone();
        let done = in_thread(move || work(&node.manifests)).await;
        done.map_err(|error| Status::internal(format!("access the saved manifests: {error}")))
    }
}
