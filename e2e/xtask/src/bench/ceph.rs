//! A Ceph cluster from Debian's packages to compare with: one monitor, three BlueStore OSDs in
//! files, three replicas, and no client cache.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use super::block::Options;
use super::playground::{REPLICAS, Running};
use crate::progress::Step;
use crate::{command, packages};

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
    /// Stopped in order, so the monitor is last.
    _daemons: Vec<Running>,
}

impl Ceph {
    pub fn start(options: &Options) -> Result<Self> {
        packages::ensure_all(&["ceph-mon", "ceph-osd"], &mut Step::quiet())?;
        println!("starting Ceph");
        let config = write_config(&options.dir.join("ceph"), options.volume_size + OSD_OVERHEAD)?;
        let program = |line: &str| {
            let mut command = Command::new("env");
            command.args(line.split(' ')).env("CEPH_CONF", &config);
            command
        };
        let run = |line: &str| command::output(&mut program(&format!("timeout 120 {line}")));
        run("ceph-mon --id a --mkfs")?;
        let mut daemons = vec![Running::start(&mut program("ceph-mon --id a -f"))?];
        for id in 0..REPLICAS {
            let uuid = format!("00000000-0000-4000-8000-{id:012}");
            fs::create_dir(config.with_file_name(format!("osd.{id}")))?;
            run(&format!("ceph osd new {uuid} {id}"))?;
            run(&format!("ceph-osd --id {id} --mkfs --osd-uuid {uuid}"))?;
            daemons.insert(0, Running::start(&mut program(&format!("ceph-osd --id {id} -f")))?);
        }
        run("ceph osd pool create rbd 64")?;
        // So that no write is acknowledged by fewer while the OSDs start.
        run(&format!("ceph osd pool set rbd min_size {REPLICAS}"))?;
        run(&format!("rbd create bench --image-feature layering --size {}B", options.volume_size))?;
        Ok(Self { config, _daemons: daemons })
    }
}

fn write_config(dir: &Path, osd_size: u64) -> Result<PathBuf> {
    fs::create_dir(dir)?;
    let monitor = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    let (config, dir) = (dir.join("ceph.conf"), dir.display());
    let own = format!(
        "mon_host = v2:{monitor}\nbluestore_block_size = {osd_size}\nrun_dir = {dir}\n\
         osd_data = {dir}/$name\n[mon]\nmon_data = {dir}/$name\npublic_addr = v2:{monitor}\n"
    );
    fs::write(&config, [SETTINGS, &own].concat())?;
    Ok(config)
}
