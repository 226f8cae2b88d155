//! A Ceph cluster from Debian's packages to compare with: one monitor, three BlueStore OSDs in
//! files, and three replicas. It serves either RBD images without a client cache, or a CephFS.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use xtask::progress::Step;
use xtask::{command, packages};

use crate::block::Options;
use crate::fio::Target;
use crate::playground::{Mount, REPLICAS, Running};

const SETTINGS: &str = "[global]
fsid = 00000000-0000-4000-8000-0000000000ff
public_addr = 127.0.0.1
auth_client_required = none
auth_cluster_required = none
auth_service_required = none
admin_socket =
log_to_file = false
mon_cluster_log_to_file = false
mon_data_avail_crit = 1
osd_crush_chooseleaf_type = 0
osd_memory_target = 1G
rbd_cache = false
";
/// Room for BlueStore's database.
const OSD_OVERHEAD: u64 = 4 << 30;

pub struct Ceph {
    pub config: PathBuf,
    /// The address of the monitor.
    pub monitor: SocketAddr,
    /// Stopped in order, so the monitor is last.
    daemons: Vec<Running>,
}

impl Ceph {
    /// A cluster with the image `rbd/bench`.
    pub fn start(options: &Options) -> Result<Self> {
        let ceph = Self::start_pool(&options.dir, options.volume_size)?;
        let size = options.volume_size;
        ceph.run(&format!("rbd create bench --image-feature layering --size {size}B"))?;
        Ok(ceph)
    }

    /// A cluster below `dir` with the pool `rbd`, which has room for `size` bytes.
    pub fn start_pool(dir: &Path, size: u64) -> Result<Self> {
        let ceph = Self::start_osds(dir, size)?;
        ceph.create_pool("rbd", 64)?;
        Ok(ceph)
    }

    pub fn image<'a>(&'a self, image: &'a str) -> Target<'a> {
        Target::Rbd { config: &self.config, image }
    }

    /// A cluster below `dir` with one MDS, and a CephFS that has room for `size` bytes.
    pub fn start_file_system(dir: &Path, size: u64) -> Result<Self> {
        packages::ensure_all(&["ceph-mds", "ceph-fuse"], &mut Step::quiet())?;
        let mut ceph = Self::start_osds(dir, size)?;
        ceph.create_pool("metadata", 16)?;
        ceph.create_pool("data", 32)?;
        ceph.run("ceph fs new bench metadata data")?;
        ceph.start_daemon("ceph-mds --id a -f")?;
        command::wait_until("starting Ceph's MDS", Duration::from_secs(120), || {
            let state = ceph.run("ceph mds stat")?;
            Ok(if state.contains("up:active") { Ok(()) } else { Err(state) })
        })?;
        Ok(ceph)
    }

    /// A new mount of the CephFS, through FUSE as Curve's is.
    pub fn mount(&self, at: PathBuf) -> Result<Mount> {
        Mount::start(&mut self.command("ceph-fuse -f"), at)
    }

    fn start_osds(dir: &Path, size: u64) -> Result<Self> {
        packages::ensure_all(&["ceph-mon", "ceph-osd"], &mut Step::quiet())?;
        println!("starting Ceph");
        let monitor = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let config = write_config(&dir.join("ceph"), monitor, size + OSD_OVERHEAD)?;
        let mut ceph = Self { config, monitor, daemons: Vec::new() };
        ceph.run("ceph-mon --id a --mkfs")?;
        ceph.start_daemon("ceph-mon --id a -f")?;
        for id in 0..REPLICAS {
            let uuid = format!("00000000-0000-4000-8000-{id:012}");
            fs::create_dir(ceph.config.with_file_name(format!("osd.{id}")))?;
            ceph.run(&format!("ceph osd new {uuid} {id}"))?;
            ceph.run(&format!("ceph-osd --id {id} --mkfs --osd-uuid {uuid}"))?;
            ceph.start_daemon(&format!("ceph-osd --id {id} -f"))?;
        }
        Ok(ceph)
    }

    fn create_pool(&self, name: &str, placement_groups: u32) -> Result<()> {
        self.run(&format!("ceph osd pool create {name} {placement_groups}"))?;
        // So that no write is acknowledged by fewer while the OSDs start.
        self.run(&format!("ceph osd pool set {name} min_size {REPLICAS}")).map(drop)
    }

    fn start_daemon(&mut self, line: &str) -> Result<()> {
        let daemon = Running::start(&mut self.command(line))?;
        self.daemons.insert(0, daemon);
        Ok(())
    }

    pub fn run(&self, line: &str) -> Result<String> {
        command::output(&mut self.command(&format!("timeout 120 {line}")))
    }

    pub fn command(&self, line: &str) -> Command {
        let mut command = Command::new("env");
        command.args(line.split(' ')).env("CEPH_CONF", &self.config);
        command
    }
}

fn write_config(dir: &Path, monitor: SocketAddr, osd_size: u64) -> Result<PathBuf> {
    fs::create_dir_all(dir)?;
    let (config, dir) = (dir.join("ceph.conf"), dir.display());
    let own = format!(
        "mon_host = v2:{monitor}\nbluestore_block_size = {osd_size}\nrun_dir = {dir}\n\
         osd_data = {dir}/$name\n[mon]\nmon_data = {dir}/$name\npublic_addr = v2:{monitor}\n"
    );
    fs::write(&config, [SETTINGS, &own].concat())?;
    Ok(config)
}
