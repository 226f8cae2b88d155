//! Calls of the `MdsMonitoring` service.

use curve_api::proto::mds_monitoring_client::MdsMonitoringClient;
use curve_api::proto::{
    ListClaimsRequest, ListManifestsRequest, ListScrapeTargetsRequest, Manifest, Reference,
    SaveManifestsRequest, ScrapeTarget, VolumeClaim, VolumeClaims,
};
use tonic::{Code, Response};

use super::leader::ANSWER_BYTES_MAX;
use super::{MdsClient, MdsError};

impl MdsClient {
    /// Replaces the claims on every MDS, and returns the result of each.
    pub async fn set_claims(&self, claims: &VolumeClaims) -> Vec<Result<(), MdsError>> {
        self.call_each("set the claims", |channel| {
            let request = claims.clone();
            async move { Ok(MdsMonitoringClient::new(channel).set_claims(request).await?.map(drop)) }
        })
        .await
    }

    /// Stores copies of PersistentVolumes on every MDS, and returns the result of each.
    pub async fn save_manifests(
        &self,
        request: &SaveManifestsRequest,
    ) -> Vec<Result<(), MdsError>> {
        self.call_each("save the manifests", |channel| {
            let (mut client, request) = (MdsMonitoringClient::new(channel), request.clone());
            async move { Ok(client.save_manifests(request).await?.map(drop)) }
        })
        .await
    }

    /// The copies of PersistentVolumes that each MDS has.
    pub async fn manifests(&self) -> Vec<Result<Vec<Manifest>, MdsError>> {
        self.call_each("list the manifests", |channel| async move {
            let mut client =
                MdsMonitoringClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
            Ok(client.list_manifests(ListManifestsRequest {}).await?.map(|all| all.manifests))
        })
        .await
    }

    pub async fn claims(&self) -> Result<Vec<VolumeClaim>, MdsError> {
        let reply = self.call("list claims", ListClaimsRequest {}, |channel, request| async move {
            let client = MdsMonitoringClient::new(channel);
            client.max_decoding_message_size(ANSWER_BYTES_MAX).list_claims(request).await
        });
        Ok(reply.await?.claims)
    }

    /// Without consent, fails if Kubernetes refers to the file system, or to its snapshot if that
    /// is not empty. An MDS before version 0.4.0 cannot tell.
    pub async fn check_unreferenced(&self, name: &str, snapshot: &str) -> Result<(), MdsError> {
        if self.accept_data_loss {
            return Ok(());
        }
        let (file_system, snapshot) = (name.to_owned(), snapshot.to_owned());
        let request = Reference { file_system, snapshot, ..Reference::default() };
        self.call("check for claims", request, |channel, request| async move {
            match MdsMonitoringClient::new(channel).check_unreferenced(request).await {
                Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(())),
                reply => Ok(reply?.map(drop)),
            }
        })
        .await
    }

    pub async fn scrape_targets(&self) -> Result<Vec<ScrapeTarget>, MdsError> {
        let request = ListScrapeTargetsRequest {};
        let reply = self.call("list scrape targets", request, |channel, request| async move {
            MdsMonitoringClient::new(channel).list_scrape_targets(request).await
        });
        Ok(reply.await?.targets)
    }
}
