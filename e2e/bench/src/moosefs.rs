//! A MooseFS cluster from Debian's packages to compare with: one master, three chunkservers and
//! three copies. The master does not sync metadata changes; a chunkserver syncs a chunk on close.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sched::CloneFlags;
use xtask::progress::Step;
use xtask::{command, packages};

use crate::device::in_namespace;
use crate::playground::{Mount, REPLICAS, Running};

const PACKAGES: [&str; 3] = ["moosefs-master", "moosefs-chunkserver", "moosefs-client"];
/// MooseFS refuses loopback addresses, so it gets this one (RFC 5737) in a network namespace.
const ADDRESS: &str = "192.0.2.1";
const CLIENT_PORT: u32 = 9421;
const FIRST_CHUNKSERVER_PORT: u32 = 9422;
/// By default the servers take the highest CPU priority, which Curve's do not have.
const SETTINGS: &str = "NICE_LEVEL = 0\nWORKING_USER = root\nWORKING_GROUP = root\n";
const STARTS_WITHIN: Duration = Duration::from_secs(60);

pub struct MooseFs {
    /// Stopped before the master.
    chunkservers: Vec<Running>,
    /// Keeps the network namespace alive.
    master: Running,
}

impl MooseFs {
    /// Starts a cluster below `dir`, and waits until it stores three copies.
    pub fn start(dir: &Path) -> Result<Self> {
        packages::ensure_all(&PACKAGES, &mut Step::quiet())?;
        println!("starting MooseFS");
        let dir = std::path::absolute(dir.join("moosefs"))?;
        let master = start_master(&dir.join("master"))?;
        let mut cluster = Self { chunkservers: Vec::new(), master };
        command::wait_until("starting the MooseFS master", STARTS_WITHIN, || {
            let filter = format!("sport = {CLIENT_PORT}");
            let sockets = command::output(cluster.command("ss").args(["-Hltn", &filter]))?;
            Ok(if sockets.is_empty() { Err("it does not listen".to_owned()) } else { Ok(()) })
        })?;
        for number in 0..REPLICAS {
            let dir = dir.join(format!("chunkserver-{number}"));
            let chunkserver = cluster.start_chunkserver(&dir, FIRST_CHUNKSERVER_PORT + number)?;
            cluster.chunkservers.push(chunkserver);
        }
        let mount = cluster.mount(dir.join("mount"))?;
        command::output(cluster.command("mfssetgoal").arg(REPLICAS.to_string()).arg(&mount.at))?;
        command::output(cluster.command("mfssettrashtime").arg("0").arg(&mount.at))?;
        cluster.wait_for_all_copies(&mount.at.join("probe"))?;
        Ok(cluster)
    }

    /// A new mount with the default caches.
    pub fn mount(&self, at: PathBuf) -> Result<Mount> {
        Mount::start(self.command("mfsmount").args(["-f", "-H", ADDRESS, "-o", "mfsnice=0"]), at)
    }

    /// A program in the cluster's network namespace.
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/proc/{}/ns/net", self.master.0.id())).arg(program);
        command
    }

    fn start_chunkserver(&self, dir: &Path, port: u32) -> Result<Running> {
        let (disk, disks) = (dir.join("disk"), dir.join("disks.cfg"));
        let own = format!(
            "MASTER_HOST = {ADDRESS}\nCSSERV_LISTEN_PORT = {port}\nHDD_FSYNC_BEFORE_CLOSE = 1\n\
             HDD_CONF_FILENAME = {}\n",
            disks.display()
        );
        let config = write_config(dir, &own)?;
        fs::create_dir(&disk)?;
        fs::write(disks, format!("{}\n", disk.display()))?;
        Running::start(self.command("mfschunkserver").args(["-f", "-c"]).arg(config))
    }

    /// A write succeeds with fewer copies until all chunkservers have registered.
    fn wait_for_all_copies(&self, probe: &Path) -> Result<()> {
        command::wait_until("starting the MooseFS chunkservers", STARTS_WITHIN, || {
            let written = fs::write(probe, "probe");
            let copies = command::output(self.command("mfscheckfile").arg(probe))?;
            fs::remove_file(probe).context("remove the probe from MooseFS")?;
            Ok(match written {
                Ok(()) if copies.contains(&format!("with {REPLICAS} copies")) => Ok(()),
                Ok(()) => Err(copies),
                Err(error) => Err(error.to_string()),
            })
        })
    }
}

fn start_master(dir: &Path) -> Result<Running> {
    let exports = dir.join("exports.cfg");
    let config = write_config(dir, &format!("EXPORTS_FILENAME = {}\n", exports.display()))?;
    fs::write(exports, format!("{ADDRESS} / rw,admin,maproot=0\n"))?;
    fs::copy("/var/lib/mfs/metadata.mfs.empty", dir.join("metadata.mfs"))
        .context("copy the empty metadata of MooseFS")?;
    in_namespace(CloneFlags::CLONE_NEWNET, || {
        command::output(Command::new("ip").args(["link", "set", "lo", "up"]))?;
        command::output(Command::new("ip").args(["address", "add", ADDRESS, "dev", "lo"]))?;
        Running::start(Command::new("mfsmaster").args(["-f", "-c"]).arg(config))
    })
}

/// Creates a server's directory with its configuration file, and returns the file's path.
fn write_config(dir: &Path, own: &str) -> Result<PathBuf> {
    fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
    let config = dir.join("server.cfg");
    fs::write(&config, format!("{SETTINGS}DATA_PATH = {}\n{own}", dir.display()))?;
    Ok(config)
}
