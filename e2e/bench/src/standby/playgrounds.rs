//! Two playgrounds: the source backs a volume up to its embedded bucket, and the second one follows
//! that bucket as a standby.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, bail};
use serde_json::Value;
use xtask::{command, deploy};

use super::{Options, Sites, qemu_io, verify_copy};
use crate::bucket::{Bucket, METASERVERS};
use crate::fio::Target;
use crate::playground::{Playground, REPLICAS, Running};

const BACK_UP: &str = "volume backup db/data=replicated --group --keep 3";
const FOLLOW: &str = "standby follow dr db/*";
/// Either site stores up to four versions of the data, and needs room for its log.
const VOLUMES_STORED: u64 = 5;
const DEVICE_SIZE_MIN: u64 = 1 << 30;
pub const THIN_SIZE: u64 = 1 << 40;
/// At the highest overcommit, 20 times, this admits the thin volume's copy and its clone.
const SPARSE_DEVICE_SIZE: u64 = THIN_SIZE / 8;

/// An NBD export of a volume.
struct Export {
    socket: PathBuf,
    _process: Running,
}

impl Export {
    fn start(cluster: &Playground, volume: &str) -> Result<Self> {
        let socket = cluster.dir().join(volume).with_extension("sock");
        Ok(Self { _process: cluster.export_existing(volume, &socket)?, socket })
    }

    fn create(cluster: &Playground, volume: &str, size: u64) -> Result<Self> {
        cluster.curve(&["volume", "create", volume, "--size", &size.to_string()])?;
        Self::start(cluster, volume)
    }

    fn uri(&self) -> String {
        format!("nbd+unix:///?socket={}", self.socket.display())
    }
}

/// The fields are dropped in order, so the clients stop before their servers.
pub struct Playgrounds {
    _follower: Running,
    plain: Export,
    replicated: Export,
    bucket: Bucket,
    standby: Playground,
    source: Playground,
}

impl Playgrounds {
    pub fn start(options: &Options, dir: &Path) -> Result<Self> {
        let size = options.volume_size();
        let device_size = (VOLUMES_STORED * size).max(DEVICE_SIZE_MIN);
        let start = |site, metaservers| {
            Playground::start(&options.curve, &dir.join(site), device_size, metaservers)
        };
        let source = start("source", METASERVERS)?;
        let standby = start("standby", 0)?;
        let bucket = Bucket::of(&source)?;
        let plain = Export::create(&source, "plain", size)?;
        let replicated = Export::create(&source, "replicated", size)?;
        // The follower then finds the group with its first search.
        command::output(&mut bucket.command(&source, BACK_UP))?;
        command::output(&mut bucket.command(&standby, &format!("{FOLLOW} --once")))?;
        let _follower = Running::start(&mut bucket.command(&standby, FOLLOW))?;
        Ok(Self { _follower, plain, replicated, bucket, standby, source })
    }
}

impl Sites for Playgrounds {
    fn plain(&self) -> Target<'_> {
        Target::Nbd(&self.plain.socket)
    }

    fn replicated(&self) -> Target<'_> {
        Target::Nbd(&self.replicated.socket)
    }

    /// Returns the time before the snapshot. All clusters read this machine's clock.
    fn ship(&self) -> Result<u64> {
        let unix_ms = SystemTime::UNIX_EPOCH.elapsed()?.as_millis() as u64;
        command::output(&mut self.bucket.command(&self.source, BACK_UP))?;
        Ok(unix_ms)
    }

    fn has_arrived(&self, state: u64) -> Result<bool> {
        Ok(newest_state(&self.standby)?["time_unix_ms"].as_u64() >= Some(state))
    }

    /// Counts every new or replaced object. The net growth would hide them behind deleted backups.
    fn bytes_shipped(&self, work: &dyn Fn() -> Result<()>) -> Result<u64> {
        let before = self.bucket.objects()?;
        work()?;
        Ok(self.bucket.objects()?.difference(&before).map(|object| object.len).sum())
    }

    fn fail_over(&mut self) -> Result<Duration> {
        let (took, clone) = clone_newest_state(&self.standby)?;
        verify_copy(&self.replicated.uri(), &clone.uri())?;
        Ok(took)
    }
}

/// The time to clone the standby's copy of a huge volume that has data only at its ends.
pub fn fail_over_thin(options: &Options, dir: &Path) -> Result<Duration> {
    let source = start_sparse(&options.curve, &dir.join("source"), METASERVERS)?;
    let standby = start_sparse(&options.curve, &dir.join("standby"), 0)?;
    let bucket = Bucket::of(&source)?;
    let volume = Export::create(&source, "replicated", THIN_SIZE)?;
    let patterns = ["-P 1 0 1M".to_owned(), format!("-P 2 {} 1M", THIN_SIZE - (1 << 20))];
    patterns.iter().try_for_each(|pattern| qemu_io(&volume.uri(), &format!("write {pattern}")))?;
    command::output(&mut bucket.command(&source, BACK_UP))?;
    command::output(&mut bucket.command(&standby, &format!("{FOLLOW} --once")))?;
    let (took, clone) = clone_newest_state(&standby)?;
    patterns.iter().try_for_each(|pattern| qemu_io(&clone.uri(), &format!("read {pattern}")))?;
    qemu_io(&clone.uri(), "write 0 4k")?;
    Ok(took)
}

/// A playground with room for the thin volume, on device files that take almost no disk space.
fn start_sparse(curve: &Path, dir: &Path, metaservers: u32) -> Result<Playground> {
    for number in 0..REPLICAS {
        let dir = dir.join(format!("playground/chunkserver-{number}"));
        fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
        let device = File::create(dir.join("device")).context("create a device file")?;
        device.set_len(SPARSE_DEVICE_SIZE).context("extend a device file")?;
    }
    let mut start = Command::new(curve);
    // The smallest log that a device of this size accepts.
    start.args(["playground", "start", "--log-device-size", "512Mi"]);
    start.env(deploy::NO_PREZERO_ENV, "1");
    let playground = Playground::start_by(&mut start, curve, dir, DEVICE_SIZE_MIN, metaservers)?;
    playground.curve(&["pool", "set-overcommit", "default", "2000"])?;
    Ok(playground)
}

/// The newest complete state of the only group. Fails if the standby reports an error.
fn newest_state(standby: &Playground) -> Result<Value> {
    let text = standby.curve(&["standby", "show", "dr", "-o", "json"])?;
    let shown: Value = serde_json::from_str(&text).context("parse the standby's status")?;
    let group = &shown["groups"][0];
    if let Some(error) = shown["error"].as_str().or(group["error"].as_str()) {
        bail!("the standby failed: {error}");
    }
    let newest = group["states"].as_array().and_then(|states| states.last());
    newest.cloned().context("the standby has no state")
}

/// Returns the time to find the newest state and to clone it, and the clone's export.
fn clone_newest_state(standby: &Playground) -> Result<(Duration, Export)> {
    let began = Instant::now();
    let state = newest_state(standby)?;
    let snapshot = state["copies"]["data"]["snapshot"].as_str().context("no copy of the volume")?;
    standby.curve(&["volume", "create", "clone", "--from", snapshot])?;
    Ok((began.elapsed(), Export::start(standby, "clone")?))
}
