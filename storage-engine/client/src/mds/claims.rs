//! Calls of the `MdsClaims` service.

use std::collections::HashMap;

use curve_api::proto::mds_claims_client::MdsClaimsClient;
use curve_api::proto::update_path_request::Change;
use curve_api::proto::{
    ClaimReport, DescribeClaimsRequest, DirectoryReport, DirectoryUsage, NameSnapshotsRequest,
    UpdatePathRequest,
};
use curve_types::VolumeId;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::leader::ANSWER_BYTES_MAX;
use super::volumes::id_bytes;
use super::{MdsClient, MdsError, VolumeBy, request_id};

fn client(channel: Channel) -> MdsClaimsClient<Channel> {
    MdsClaimsClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
}

/// An MDS of version 0.3.0 lacks the service, and is used during an upgrade.
fn or_empty<T: Default>(reply: Result<Response<T>, Status>) -> Result<Response<T>, Status> {
    match reply {
        Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(T::default())),
        reply => reply,
    }
}

impl MdsClient {
    pub async fn describe_claims(&self) -> Result<ClaimReport, MdsError> {
        self.call("describe claims", DescribeClaimsRequest {}, |channel, request| async move {
            or_empty(client(channel).describe(request).await)
        })
        .await
    }

    /// Changes the record of a claim. A file system must be given by its id.
    pub async fn update_path(
        &self,
        volume: impl Into<VolumeBy>,
        path: &str,
        change: Change,
    ) -> Result<(), MdsError> {
        let is_optional = matches!(change, Change::BackedUpUnixMs(_) | Change::Forget(_));
        let (volume, path) = (Some(volume.into().into()), path.to_owned());
        let request =
            UpdatePathRequest { volume, path, request_id: request_id(), change: Some(change) };
        self.call("update the claim", request, |channel, request| async move {
            let reply = client(channel).update_path(request).await;
            if is_optional { or_empty(reply) } else { reply }
        })
        .await
        .map(drop)
    }

    /// The names of a file system's VolumeSnapshots, by those of their snapshots.
    pub async fn snapshot_names(
        &self,
        file_system: VolumeId,
    ) -> Result<HashMap<String, String>, MdsError> {
        let request = NameSnapshotsRequest { file_system: id_bytes(file_system) };
        let reply = self.call("name snapshots", request, |channel, request| async move {
            client(channel).name_snapshots(request).await
        });
        Ok(reply.await?.by_snapshot)
    }

    /// Returns the paths of the file system's claims.
    pub async fn report_directories(
        &self,
        file_system: VolumeId,
        by_path: HashMap<String, DirectoryUsage>,
    ) -> Result<Vec<String>, MdsError> {
        let request = DirectoryReport { file_system: id_bytes(file_system), by_path };
        let reply = self.call("report directories", request, |channel, request| async move {
            client(channel).report_directories(request).await
        });
        Ok(reply.await?.paths)
    }
}
