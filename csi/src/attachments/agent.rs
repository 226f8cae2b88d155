//! gRPC client for the agent's Unix socket. Reconnects after an agent restart.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use curve_api::proto;
use curve_api::proto::agent_client::AgentClient;
use curve_wire::staging_lock::StagingLock;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::{AttachError, AttachService, Attachment, DeviceOptions, FileMount};
use crate::capability::Sharing;
use crate::handle::{ClusterName, VolumeHandle};

/// Longer than the agent needs to open a session, fence an older one and set up a device.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an attach or mount waits while the agent is being checked or replaced.
const REPLACEMENT_PATIENCE: Duration = Duration::from_secs(20);

/// Client of the agent of this node.
pub struct Agent {
    client: AgentClient<Channel>,
    socket: PathBuf,
}

impl Agent {
    /// Does not wait for the agent: the first call connects.
    pub fn new(socket: &Path) -> Self {
        let channel = crate::server::unix_channel(
            Endpoint::from_static("http://localhost")
                .timeout(CALL_TIMEOUT)
                .connect_timeout(CONNECT_TIMEOUT),
            socket,
        );
        Self { client: AgentClient::new(channel), socket: socket.to_owned() }
    }

    /// An agent that was found safe to replace must get no new device or mount.
    async fn lock_for_staging(&self) -> Result<StagingLock, AttachError> {
        let lock = StagingLock::for_staging(&self.socket, REPLACEMENT_PATIENCE).await;
        lock.map_err(|error| self.error(&Status::unavailable(curve_wire::with_causes(&error))))
    }

    fn error(&self, status: &Status) -> AttachError {
        let text = status.message().to_owned();
        match status.code() {
            Code::NotFound => AttachError::Missing(text),
            Code::FailedPrecondition | Code::PermissionDenied | Code::AlreadyExists => {
                AttachError::Refused(text)
            }
            Code::InvalidArgument | Code::OutOfRange => AttachError::Invalid(text),
            Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded | Code::Aborted => {
                AttachError::Unavailable(format!("agent at {}: {text}", self.socket.display()))
            }
            Code::DataLoss => AttachError::DataLoss(text),
            Code::Ok
            | Code::Unknown
            | Code::ResourceExhausted
            | Code::Unimplemented
            | Code::Internal
            | Code::Unauthenticated => AttachError::Failed(text),
        }
    }
}

#[async_trait]
impl AttachService for Agent {
    async fn attach(
        &self,
        cluster: &ClusterName,
        handle: VolumeHandle,
        sharing: Sharing,
        options: DeviceOptions,
    ) -> Result<Attachment, AttachError> {
        let DeviceOptions { io_deadline, write_cache } = options;
        let request = proto::AttachBlockRequest {
            transport: String::new(),
            cluster: cluster.to_string(),
            volume_handle: handle.to_string(),
            read_only: sharing.read_only,
            shared: sharing.shared,
            io_deadline_secs: io_deadline.map_or(0, |deadline| deadline.as_secs()),
            write_cache,
        };
        let _lock = self.lock_for_staging().await?;
        let response = self.client.clone().attach_block(request).await;
        let response = response.map_err(|status| self.error(&status))?.into_inner();
        let device = response.device.into();
        Ok(Attachment {
            handle,
            device,
            size: response.size,
            fenced: false,
            waits_for_space: false,
            is_pool_filling: false,
            has_io_deadline: io_deadline.is_some(),
        })
    }

    async fn detach(&self, handle: VolumeHandle) -> Result<(), AttachError> {
        let request = proto::DetachBlockRequest { volume_handle: handle.to_string(), force: false };
        let response = self.client.clone().detach_block(request).await;
        match response.map_err(|status| self.error(&status))?.into_inner().failed_writes {
            0 => Ok(()),
            failed => Err(AttachError::DataLoss(format!(
                "the volume is detached, but at least {failed} writes to it had failed: data may be lost"
            ))),
        }
    }

    async fn resize(&self, handle: VolumeHandle) -> Result<u64, AttachError> {
        let request = proto::ResizeBlockRequest { volume_handle: handle.to_string() };
        let response = self.client.clone().resize_block(request).await;
        Ok(response.map_err(|status| self.error(&status))?.into_inner().size)
    }

    async fn allocated(
        &self,
        handle: VolumeHandle,
        range: Range<u64>,
    ) -> Result<Vec<Range<u64>>, AttachError> {
        let (volume_handle, start, end) = (handle.to_string(), range.start, range.end);
        let request = proto::ListAllocatedRequest { volume_handle, start, end };
        match self.client.clone().list_allocated(request).await {
            Ok(found) => Ok(found.get_ref().ranges.iter().map(|it| it.start..it.end).collect()),
            // An agent of version 0.3.0, during an upgrade.
            Err(status) if status.code() == Code::Unimplemented => Ok(vec![range]),
            Err(status) => Err(self.error(&status)),
        }
    }

    async fn list(&self) -> Result<Vec<Attachment>, AttachError> {
        let response = self.client.clone().list_attachments(proto::ListAttachmentsRequest {}).await;
        let response = response.map_err(|status| self.error(&status))?.into_inner();
        let read = |found: proto::Attachment| {
            let handle = found.volume_handle.parse().map_err(|error| {
                AttachError::Failed(format!("the agent listed an invalid attachment: {error}"))
            })?;
            Ok(Attachment {
                handle,
                device: found.device.into(),
                size: found.size,
                fenced: found.fenced,
                waits_for_space: found.writes_waiting_for_space > 0,
                is_pool_filling: found.is_pool_filling,
                has_io_deadline: found.has_io_deadline,
            })
        };
        response.attachments.into_iter().map(read).collect()
    }

    async fn check_access(
        &self,
        cluster: &ClusterName,
        check: proto::CheckNamespaceRequest,
    ) -> Result<(), AttachError> {
        let request =
            proto::CheckAccessRequest { cluster: cluster.to_string(), check: Some(check) };
        let response = self.client.clone().check_access(request).await;
        response.map(drop).map_err(|status| self.error(&status))
    }

    async fn mount(&self, files: FileMount<'_>) -> Result<PathBuf, AttachError> {
        let FileMount { volume, cluster, file_system, directory, options } = files;
        let request = proto::MountFilesRequest {
            volume_handle: volume.to_owned(),
            cluster: cluster.to_string(),
            file_system: file_system.to_owned(),
            directory: directory.to_owned(),
            options: options.to_vec(),
        };
        let _lock = self.lock_for_staging().await?;
        let response = self.client.clone().mount_files(request).await;
        Ok(response.map_err(|status| self.error(&status))?.into_inner().path.into())
    }

    async fn unmount(&self, volume: &str) -> Result<(), AttachError> {
        let request = proto::UnmountFilesRequest { volume_handle: volume.to_owned() };
        let response = self.client.clone().unmount_files(request).await;
        response.map(|_| ()).map_err(|status| self.error(&status))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn nothing_is_staged_while_the_agent_is_reserved_for_its_replacement() {
        let dir = tempfile::tempdir().expect("directory");
        let socket = dir.path().join("agent.sock");
        let (agent, cluster) = (Agent::new(&socket), "curve/demo".parse().expect("a name"));
        let reserve = || StagingLock::for_replacing(&socket, Duration::ZERO);
        let staging = agent.lock_for_staging().await.expect("free");
        reserve().await.expect_err("a volume is being staged");
        drop(staging);

        let _reserved = reserve().await.expect("free again");
        let files = FileMount {
            volume: "volume",
            cluster: &cluster,
            file_system: "shared",
            directory: "/",
            options: &[],
        };
        let id = "00000000-0000-4000-8000-000000000001";
        let handle = format!("1/{id}/{id}").parse().expect("a handle");
        let sharing = Sharing { read_only: false, shared: false };
        let mounted = agent.mount(files).await.map(drop);
        let attached =
            agent.attach(&cluster, handle, sharing, DeviceOptions::default()).await.map(drop);
        for result in [mounted, attached] {
            let is_held = |text: &str| text.contains("the agent is being replaced");
            assert!(matches!(result, Err(AttachError::Unavailable(text)) if is_held(&text)));
        }
    }
}
