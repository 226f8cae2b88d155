//! Calls that chunkservers and metaservers make to the MDS.

use bytes::Bytes;
use curve_api::proto::mds_device_client::MdsDeviceClient;
use curve_api::proto::{
    GiveUpRequest, HeartbeatRequest, HeartbeatResponse, RegisterRequest, RegisterResponse,
};
use curve_types::{ClusterId, DeviceId};

use super::leader::ANSWER_BYTES_MAX;
use super::{MdsClient, MdsError};

impl MdsClient {
    /// Requests a new device identity or readmission. The caller supplies `request.request_id`,
    /// because a process that restarts before formatting must get the same grant again.
    pub async fn register(&self, request: RegisterRequest) -> Result<RegisterResponse, MdsError> {
        self.call("register the device", request, |channel, request| async move {
            MdsDeviceClient::new(channel).register(request).await
        })
        .await
    }

    /// Asks for permission to wipe a corrupt or reverted device. Fails with `FailedPrecondition`
    /// while its data may still be needed. See `GiveUpRequest` for `reverted_at`.
    pub async fn give_up_device(
        &self,
        device: DeviceId,
        cluster: ClusterId,
        reverted_at: Option<u32>,
    ) -> Result<(), MdsError> {
        let request = GiveUpRequest {
            device_id: Bytes::copy_from_slice(&device.to_bytes()),
            cluster_id: Bytes::copy_from_slice(&cluster.to_bytes()),
            reverted_at,
        };
        self.call("give up the device", request, |channel, request| async move {
            MdsDeviceClient::new(channel).give_up(request).await
        })
        .await?;
        Ok(())
    }

    /// Reports the device's state and receives the MDS's orders.
    pub async fn heartbeat(
        &self,
        request: HeartbeatRequest,
    ) -> Result<HeartbeatResponse, MdsError> {
        let step = "send a heartbeat";
        let reply = self.call(step, request, |channel, request| async move {
            let client = MdsDeviceClient::new(channel);
            client.max_decoding_message_size(ANSWER_BYTES_MAX).heartbeat(request).await
        });
        let reply = reply.await?;
        // The reply to a reverted device has no other field.
        if reply.known_wal_batch.is_none() {
            MdsError::check_level(step, reply.feature_level)?;
        }
        Ok(reply)
    }
}
