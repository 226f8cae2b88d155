//! A `curve fs mount` process on a playground.

use std::path::PathBuf;
use std::process::{Child, ExitStatus};

use anyhow::{Context, Result, ensure};
use curve_client::{AttachOptions, Files, MdsClient, VolumeBy, VolumeOptions};
use curve_types::VolumeId;
use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use xtask::mount;

use crate::playground::{Playground, binary};
use crate::wait;

/// `curve fs mount`.
pub struct Mount {
    pub process: Child,
    pub at: PathBuf,
}

impl Mount {
    pub fn new(playground: &Playground, name: &str, at: PathBuf) -> Result<Self> {
        Self::with_options(playground, name, at, &[])
    }

    pub fn with_options(
        playground: &Playground,
        name: &str,
        at: PathBuf,
        options: &[&str],
    ) -> Result<Self> {
        let process = mount::start(binary()?, &playground.config(), name, &at, options)?;
        Ok(Self { process, at })
    }

    pub fn pid(&self) -> Pid {
        Pid::from_raw(self.process.id() as i32)
    }

    pub fn unmount(self) -> Result<()> {
        kill(self.pid(), Signal::SIGTERM)?;
        ensure!(self.wait()?.success(), "the mount failed");
        Ok(())
    }

    /// Waits until the process exits.
    pub fn wait(mut self) -> Result<ExitStatus> {
        wait::exit(&mut self.process)
    }
}

/// Cleans up after a failed test.
impl Drop for Mount {
    fn drop(&mut self) {
        if let Ok(None) = self.process.try_wait() {
            let _ = self.process.kill();
            let _ = umount2(&self.at, MntFlags::MNT_DETACH);
        }
    }
}

/// Fences the only session of a file system by attaching with its node name.
pub fn fence_only_mount(playground: &Playground, name: &str) -> Result<()> {
    tokio::runtime::Runtime::new()?.block_on(async {
        let mds = playground.mds()?;
        let mounts = mds.get_file_system(name).await?.mounts;
        ensure!(mounts.len() == 1, "{name} has the sessions {mounts:?}");
        let files = attach(&mds, name, &mounts[0].node).await?;
        Ok(mds.detach(files.session().id, files.session().volume).await?)
    })
}

/// Opens a metadata session as a mount would, without mounting.
pub async fn attach(mds: &MdsClient, name: &str, node: &str) -> Result<Files> {
    let id = mds.get_file_system(name).await?.id;
    let id = VolumeId::from_bytes(id[..].try_into().context("the id of a file system")?);
    let options = AttachOptions { node: node.to_owned(), shared: true, ..Default::default() };
    let session = mds.attach(VolumeBy::Id(id), &options).await?;
    Ok(Files::open(mds.clone(), session, VolumeOptions::default()).await?)
}
