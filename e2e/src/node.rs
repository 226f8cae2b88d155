//! An agent and its holder, run as local processes against a playground.

use std::fs;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use curve_api::proto::agent_client::AgentClient;
use curve_api::proto::{
    DetachBlockRequest, ListAttachmentsRequest, MountFilesRequest, UnmountFilesRequest,
};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::runtime::Runtime;

use crate::playground::{Directory, binary};
use crate::wait;

/// A process that is killed on drop.
pub struct Process(pub Child);

impl Process {
    fn start(log: &Path, args: &[&str]) -> Result<Self> {
        let log = fs::OpenOptions::new().create(true).append(true).open(log)?;
        let mut command = Command::new(binary()?);
        command.args(args).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        Ok(Self(command.spawn().with_context(|| format!("start curve {}", args.join(" ")))?))
    }

    pub fn end(&mut self, signal: Signal) -> Result<ExitStatus> {
        kill(Pid::from_raw(self.0.id() as i32), signal)?;
        self.0.wait().context("wait for the process to exit")
    }

    /// Waits until it exits by itself.
    pub fn wait(&mut self) -> Result<ExitStatus> {
        wait::exit(&mut self.0)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The state directory of the agent and its holder, as `curve volume attach` expects it.
pub struct Node(PathBuf);

impl Node {
    pub fn create(directory: &Directory) -> Result<Self> {
        let path = directory.path.join("node");
        fs::create_dir_all(&path)?;
        Ok(Self(path))
    }

    pub fn at(&self, name: &str) -> String {
        self.0.join(name).display().to_string()
    }

    /// Starts the holder and waits until it listens.
    pub fn start_holder(&self) -> Result<Process> {
        let (log, socket) = (self.0.join("holder.log"), self.at("holder.sock"));
        let holder = Process::start(&log, &["holder", "--socket", &socket])?;
        wait::until("the holder to listen", || {
            UnixStream::connect(&socket).map_err(|error| error.to_string())
        })?;
        Ok(holder)
    }

    /// Starts the agent without waiting for it.
    pub fn spawn_agent(&self) -> Result<Process> {
        let (socket, holder, connections) =
            (self.at("agent.sock"), self.at("holder.sock"), self.at("connections"));
        let args = ["agent", "--node", "test", "--socket", &socket, "--state-dir", &self.at("")];
        let more = ["--holder-socket", &holder, "--connection-dir", &connections];
        let cache = ["--cache-dir", &self.at("cache"), "--cache-size", "64Mi"];
        Process::start(&self.0.join("agent.log"), &[&args[..], &more, &cache].concat())
    }

    /// Starts the agent and waits until it is healthy.
    pub fn start_agent(&self) -> Result<Process> {
        let agent = self.spawn_agent()?;
        wait::until("the agent to serve", || {
            let health = Command::new(binary().map_err(|error| error.to_string())?)
                .args(["health", "agent", "--socket", &self.at("agent.sock")])
                .output();
            match health {
                Ok(health) if health.status.success() => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })?;
        Ok(agent)
    }

    /// Mounts the file system `shared` and returns the mount point. A volume must be attached
    /// already: its attachment identifies the cluster.
    pub fn mount(&self, handle: &str) -> Result<PathBuf> {
        self.mount_with(handle, &[])
    }

    pub fn mount_with(&self, handle: &str, options: &[&str]) -> Result<PathBuf> {
        self.mount_directory(handle, "", options)
    }

    pub fn mount_directory(
        &self,
        handle: &str,
        directory: &str,
        options: &[&str],
    ) -> Result<PathBuf> {
        Runtime::new()?.block_on(async {
            let mut agent = AgentClient::connect(self.endpoint()).await?;
            // A restarted agent lists a volume only once it has resumed it.
            let began = std::time::Instant::now();
            let cluster = loop {
                let known = agent.list_attachments(ListAttachmentsRequest {}).await?.into_inner();
                if let Some(attachment) = known.attachments.first() {
                    break attachment.cluster.clone();
                }
                anyhow::ensure!(began.elapsed() < wait::deadline(), "the agent lists no volume");
                tokio::time::sleep(Duration::from_millis(20)).await;
            };
            let request = MountFilesRequest {
                volume_handle: handle.into(),
                cluster,
                file_system: "shared".into(),
                directory: directory.into(),
                options: options.iter().map(ToString::to_string).collect(),
            };
            Ok(agent.mount_files(request).await?.into_inner().path.into())
        })
    }

    pub fn unmount(&self, handle: &str) -> Result<()> {
        Runtime::new()?.block_on(async {
            let request = UnmountFilesRequest { volume_handle: handle.into() };
            AgentClient::connect(self.endpoint()).await?.unmount_files(request).await?;
            Ok(())
        })
    }

    /// Detaches all volumes, which needs no MDS.
    pub fn detach_all(&self) -> Result<()> {
        Runtime::new()?.block_on(async {
            let mut agent = AgentClient::connect(self.endpoint()).await?;
            let known = agent.list_attachments(ListAttachmentsRequest {}).await?.into_inner();
            for attachment in known.attachments {
                let volume_handle = attachment.volume_handle;
                agent.detach_block(DetachBlockRequest { volume_handle, force: false }).await?;
            }
            Ok(())
        })
    }

    fn endpoint(&self) -> String {
        format!("unix://{}", self.at("agent.sock"))
    }
}
