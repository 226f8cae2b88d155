//! The agent over gRPC on its private Unix socket.

use std::net::SocketAddr;

use curve_api::proto::agent_server::{Agent as AgentRpc, AgentServer};
use curve_api::proto::{AllocatedRange, ListAllocatedRequest, ListAllocatedResponse};
use curve_api::proto::{
    AttachBlockRequest, AttachBlockResponse, DetachBlockRequest, DetachBlockResponse,
    ListAttachmentsRequest, ListAttachmentsResponse, MountFilesRequest, MountFilesResponse,
    ResizeBlockRequest, ResizeBlockResponse, UnmountFilesRequest, UnmountFilesResponse,
};
use curve_api::proto::{CheckAccessRequest, CheckAccessResponse};
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status};

use crate::{Agent, AgentError};

/// Concurrent calls per connection. The node plugin makes at most one per volume.
const CALLS_MAX: usize = 64;

/// Translates gRPC calls into `Agent` calls.
pub struct AgentService {
    agent: Agent,
    listen_metrics: Option<SocketAddr>,
}

impl AgentService {
    /// `listen_metrics` is the process's metrics address, reported by `ListAttachments`.
    pub fn new(agent: Agent, listen_metrics: Option<SocketAddr>) -> Self {
        Self { agent, listen_metrics }
    }

    /// Serves until `stop` resolves and the calls in flight have completed.
    pub async fn serve(
        self,
        listener: UnixListener,
        stop: impl Future<Output = ()>,
    ) -> Result<(), tonic::transport::Error> {
        tonic::transport::Server::builder()
            .concurrency_limit_per_connection(CALLS_MAX)
            .add_service(AgentServer::new(self))
            .serve_with_incoming_shutdown(
                curve_wire::descriptors::paced(UnixListenerStream::new(listener)),
                stop,
            )
            .await
    }
}

#[tonic::async_trait]
impl AgentRpc for AgentService {
    async fn attach_block(
        &self,
        request: Request<AttachBlockRequest>,
    ) -> Result<Response<AttachBlockResponse>, Status> {
        let attached = self.agent.attach(request.into_inner()).await?;
        Ok(Response::new(AttachBlockResponse {
            device: attached.device,
            size: attached.size,
            epoch: attached.epoch,
            transport: attached.transport,
        }))
    }

    async fn detach_block(
        &self,
        request: Request<DetachBlockRequest>,
    ) -> Result<Response<DetachBlockResponse>, Status> {
        let handle = request.get_ref().volume_handle.parse().map_err(AgentError::from)?;
        let failed_writes = self.agent.detach(handle, request.get_ref().force).await?;
        Ok(Response::new(DetachBlockResponse { failed_writes }))
    }

    async fn resize_block(
        &self,
        request: Request<ResizeBlockRequest>,
    ) -> Result<Response<ResizeBlockResponse>, Status> {
        let handle = request.get_ref().volume_handle.parse().map_err(AgentError::from)?;
        let size = self.agent.resize(handle).await?;
        Ok(Response::new(ResizeBlockResponse { size }))
    }

    async fn list_allocated(
        &self,
        request: Request<ListAllocatedRequest>,
    ) -> Result<Response<ListAllocatedResponse>, Status> {
        let ListAllocatedRequest { volume_handle, start, end } = request.into_inner();
        let handle = volume_handle.parse().map_err(AgentError::from)?;
        let ranges = self.agent.allocated(handle, start..end).await?.into_iter();
        let ranges = ranges.map(|range| AllocatedRange { start: range.start, end: range.end });
        Ok(Response::new(ListAllocatedResponse { ranges: ranges.collect() }))
    }

    async fn mount_files(
        &self,
        request: Request<MountFilesRequest>,
    ) -> Result<Response<MountFilesResponse>, Status> {
        let at = self.agent.mount_files(request.into_inner()).await?;
        Ok(Response::new(MountFilesResponse { path: at.display().to_string() }))
    }

    async fn unmount_files(
        &self,
        request: Request<UnmountFilesRequest>,
    ) -> Result<Response<UnmountFilesResponse>, Status> {
        self.agent.unmount_files(request.into_inner().volume_handle).await?;
        Ok(Response::new(UnmountFilesResponse {}))
    }

    async fn check_access(
        &self,
        request: Request<CheckAccessRequest>,
    ) -> Result<Response<CheckAccessResponse>, Status> {
        self.agent.check_access(request.into_inner()).await?;
        Ok(Response::new(CheckAccessResponse {}))
    }

    async fn list_attachments(
        &self,
        _request: Request<ListAttachmentsRequest>,
    ) -> Result<Response<ListAttachmentsResponse>, Status> {
        let attachments = self.agent.list().await;
        let listen_metrics = self.listen_metrics.map(|address| address.to_string());
        let listen_metrics = listen_metrics.unwrap_or_default();
        Ok(Response::new(ListAttachmentsResponse {
            attachments,
            listen_metrics,
            node: Some(self.agent.report()),
        }))
    }
}
