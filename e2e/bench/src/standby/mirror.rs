//! Two Ceph clusters, and the `rbd-mirror` daemon of the second one in snapshot mode.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::Value;
use xtask::progress::Step;
use xtask::{command, packages};

use super::{Sites, verify_copy};
use crate::ceph::Ceph;
use crate::fio::Target;
use crate::playground::Running;
use crate::processes;

const PLAIN: &str = "plain";
const MIRRORED: &str = "mirrored";
/// The plain image, the mirrored one, and its snapshots. The OSDs' files are sparse.
const VOLUMES_STORED: u64 = 6;

pub struct Mirror {
    /// Stopped before the clusters. `None` after the failover.
    daemon: Option<Running>,
    source: Ceph,
    standby: Ceph,
}

impl Mirror {
    pub fn start(size: u64, dir: &Path) -> Result<Self> {
        packages::ensure_all(&["rbd-mirror"], &mut Step::quiet())?;
        let start = |site: &str| -> Result<Ceph> {
            let ceph = Ceph::start_pool(&dir.join(site), VOLUMES_STORED * size)?;
            ceph.run(&format!("rbd mirror pool enable rbd image --site-name {site}"))?;
            Ok(ceph)
        };
        let source = start("source")?;
        let standby = start("standby")?;
        standby.run(&format!(
            "rbd mirror pool peer add rbd client.admin@source --direction rx-only \
             --remote-mon-host v2:{}",
            source.monitor
        ))?;
        let daemon = Running::start(&mut standby.command("rbd-mirror -f"))?;
        // The daemon registers its site with the source, which takes no mirror snapshot before.
        command::wait_until("starting rbd-mirror", Duration::from_secs(120), || {
            let info = source.run("rbd mirror pool info rbd")?;
            Ok(if info.contains("standby") { Ok(()) } else { Err(info) })
        })?;
        // The default features include fast-diff, with which the daemon skips unchanged objects.
        for image in [PLAIN, MIRRORED] {
            source.run(&format!("rbd create {image} --size {size}B"))?;
        }
        source.run(&format!("rbd mirror image enable {MIRRORED} snapshot"))?;
        Ok(Self { daemon: Some(daemon), source, standby })
    }
}

impl Sites for Mirror {
    fn plain(&self) -> Target<'_> {
        self.source.image(PLAIN)
    }

    fn replicated(&self) -> Target<'_> {
        self.source.image(MIRRORED)
    }

    fn ship(&self) -> Result<u64> {
        let text = self.source.run(&format!("rbd mirror image snapshot {MIRRORED}"))?;
        let id = text.trim().strip_prefix("Snapshot ID: ").and_then(|id| id.parse().ok());
        id.with_context(|| format!("no snapshot ID in {text:?}"))
    }

    fn has_arrived(&self, state: u64) -> Result<bool> {
        match self.standby.run(&format!("rbd snap ls --all --format json {MIRRORED}")) {
            Ok(text) => has_complete(&text, state),
            // The daemon has yet to create the image.
            Err(_) if !self.standby.run("rbd ls")?.contains(MIRRORED) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Counts all that the daemon reads from its sockets. That includes Ceph's protocol, and the
    /// replies of the second site.
    fn bytes_shipped(&self, work: &dyn Fn() -> Result<()>) -> Result<u64> {
        let pid = self.daemon.as_ref().context("rbd-mirror is stopped")?.0.id();
        let before = processes::bytes_read(pid)?;
        work()?;
        Ok(processes::bytes_read(pid)? - before)
    }

    fn fail_over(&mut self) -> Result<Duration> {
        // So that the promotion does not wait for the daemon to release the image.
        self.daemon = None;
        let began = Instant::now();
        self.standby.run(&format!("rbd mirror image promote --force {MIRRORED}"))?;
        let took = began.elapsed();
        let name = |ceph: &Ceph| format!("rbd:rbd/{MIRRORED}:conf={}", ceph.config.display());
        verify_copy(&name(&self.source), &name(&self.standby))?;
        Ok(took)
    }
}

/// Whether a list of snapshots has a complete copy of the source's snapshot `id`, or of a later one.
fn has_complete(list: &str, id: u64) -> Result<bool> {
    let snapshots: Vec<Value> = serde_json::from_str(list).context("parse Ceph's snapshots")?;
    let mut copies = snapshots.iter().map(|snapshot| &snapshot["namespace"]);
    Ok(copies.any(|copy| copy["complete"] == true && copy["primary_snap_id"].as_u64() >= Some(id)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_that_is_still_being_copied_has_not_arrived() {
        let list = r#"[{"namespace": {"complete": true, "primary_snap_id": 5}},
                       {"namespace": {"complete": false, "primary_snap_id": 7}}]"#;
        assert_eq!([4, 5, 7].map(|id| has_complete(list, id).unwrap()), [true, true, false]);
    }
}
