//! Whether a node's volumes and mounts survive an agent restart. NBD devices always do. Loop
//! devices and file systems are FUSE mounts, which need a holder and a kernel that resends requests.

use std::fmt;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use curve_api::proto::NodeReport;
use curve_attach::fuse;
use curve_wire::telemetry::Exposition;

use crate::holder::{Held, Holder};
use crate::record::{FuseMounts, LOCK_FILE, StateDir};
use crate::resume::AnyKept;
use crate::{Transport, nbd_state};

/// Reports on the running agent, also as metrics.
#[derive(Clone, Debug)]
pub(crate) struct Reporter {
    pub transport: Transport,
    pub can_resume_fuse: bool,
    pub state: Arc<StateDir>,
}

impl Reporter {
    pub fn report(&self) -> NodeReport {
        let only_nbd = || {
            self.transport == Transport::Nbd
                && FuseMounts::count(self.state.root()).is_ok_and(|mounts| mounts.volumes == 0)
        };
        NodeReport {
            transport: self.transport.as_str().to_owned(),
            volumes_survive_restart: self.can_resume_fuse || only_nbd(),
            mounts_survive_restart: self.can_resume_fuse,
            hostname: hostname(),
        }
    }

    pub fn write_metrics(&self, out: &mut Exposition<'_>) -> fmt::Result {
        let NodeReport { transport, volumes_survive_restart, mounts_survive_restart, .. } =
            self.report();
        let help = "1 for the transport of new attachments.";
        out.gauges_by("curve_agent_transport", help, "transport", [(transport.as_str(), 1)])?;
        out.gauges_by(
            "curve_agent_survives_restart",
            "1 if the node's volumes or mounts survive a restart of the agent.",
            "kind",
            [
                ("volumes", volumes_survive_restart.into()),
                ("mounts", mounts_survive_restart.into()),
            ],
        )
    }
}

pub fn hostname() -> String {
    nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned()
}

/// Explains what replacing the agent of `state_dir` would break. Does not ask that agent, so it
/// works with every version. Blocks.
pub fn check_replaceable(state_dir: &Path, holder_socket: &Path) -> Result<(), String> {
    let held = Holder::new(holder_socket).all().unwrap_or_default();
    let readable = held.iter().try_for_each(|held| AnyKept::parse(&held.state).map(drop));
    let readable = readable.and_then(|()| nbd_state::check_readable(state_dir));
    readable.map_err(|cause| format!("this version cannot resume the agent's state: {cause}"))?;
    // The mounts of a dead agent have either failed already or wait for any successor.
    if is_stopped(state_dir) {
        return Ok(());
    }
    let FuseMounts { volumes, files } =
        FuseMounts::count(state_dir).map_err(|error| curve_wire::with_causes(&error))?;
    let is_cache = |held: &&Held| matches!(AnyKept::parse(&held.state), Ok(AnyKept::Cache(_)));
    let held = held.len() - held.iter().filter(is_cache).count();
    let cause = match volumes + files {
        0 => return Ok(()),
        _ if !fuse::has_resend() => "the kernel cannot resend FUSE requests (Linux 6.9 can)",
        _ if held < volumes + files => "the holder is not running or lacks their descriptors",
        _ => return Ok(()),
    };
    Err(format!(
        "replacing the agent would fail {volumes} loop devices and {files} file system mounts, \
         because {cause}: drain this node"
    ))
}

/// Whether it is certain that no agent owns `state_dir`.
fn is_stopped(state_dir: &Path) -> bool {
    match File::open(state_dir.join(LOCK_FILE)) {
        Ok(lock) => lock.try_lock_shared().is_ok(),
        Err(error) => {
            error.kind() == io::ErrorKind::NotFound && state_dir.parent().is_some_and(Path::is_dir)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_mount_without_a_holder_keeps_only_a_running_agent_from_being_replaced() {
        let dir = tempfile::tempdir().expect("directory");
        let check = || check_replaceable(dir.path(), &dir.path().join("holder.sock"));
        check().expect("no agent has ever run");
        let state = StateDir::open(dir.path()).expect("open");
        state.clean_up(&BTreeSet::new(), &BTreeSet::new()).expect("create the directories");
        check().expect("nothing is mounted");
        state.create_mount_point().expect("create");
        assert!(check().expect_err("it would fail").contains("1 file system mounts"));
        drop(state);
        check().expect("it has failed already");
    }
}
