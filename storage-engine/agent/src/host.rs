//! The node's own mount namespace and systemd, as seen from an agent in a container.
//!
//! At a shutdown, systemd stops the network and the agent while pods still have dirty pages, and
//! then waits minutes for their IO. So the agent registers a unit that stops before both;
//! `node-shutdown.sh` is that unit's program. Marking the mounts `_netdev` would not do:
//! containers keep their own references, so unmounting on the node writes nothing back.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use curve_wire::telemetry::Registry;
use prometheus_client::metrics::gauge::Gauge;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

const SCRIPT: &str = include_str!("node-shutdown.sh");
const SCRIPT_FILE: &str = "node-shutdown.sh";
/// The test fails if the script is not visible, as when the Kubernetes node is itself a container.
const HAS_SYSTEMD: &str = r#"test -d /run/systemd/system && test -e "$0""#;
/// Longer than the 25 s after which a D-Bus call fails.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A server that has started on the node since the last registration is not kept at a shutdown.
const REGISTER_PERIOD: Duration = Duration::from_secs(60);
const MARKER_POLL: Duration = Duration::from_millis(500);

/// The node of an agent in a pod. The paths must be the same on the node and in the container.
#[derive(Clone, Debug)]
pub struct Host {
    mount_namespace: PathBuf,
    script: PathBuf,
    /// The script creates this file when the pods that use volumes have ended.
    marker: PathBuf,
    /// 1 if the last registration with systemd has succeeded.
    registered: Gauge,
}

impl Host {
    /// `run_dir` is a directory that a reboot empties.
    pub fn new(mount_namespace: &Path, state_dir: &Path, run_dir: &Path) -> Self {
        let marker = run_dir.join("pods-stopped");
        // A shutdown can be cancelled.
        let _ = std::fs::remove_file(&marker);
        // The script waits for this lock, which is kept until the process exits.
        let lock = File::create(marker.with_extension("lock"));
        match lock.and_then(|lock| lock.lock_shared().map(|()| lock)) {
            Ok(lock) => std::mem::forget(lock),
            Err(error) => tracing::warn!(%error, "failed to lock; a shutdown will not wait"),
        }
        let script = state_dir.join(SCRIPT_FILE);
        Self {
            mount_namespace: mount_namespace.to_owned(),
            script,
            marker,
            registered: Gauge::default(),
        }
    }

    pub fn register_metrics(&self, registry: &mut Registry) {
        let help = "1 if a shutdown of the node waits until its volumes are written back";
        registry.register("curve_agent_shutdown_protected", help, self.registered.clone());
    }

    /// Makes the node's shutdown wait for this agent, and logs whether it will.
    pub async fn register(self, kubelet_dir: PathBuf) {
        // The script of an earlier agent serves if the disk is full.
        if let Err(error) = self.write_script().await {
            tracing::warn!(%error, "failed to write the shutdown script");
        }
        let probe = ["sh".as_ref(), "-c".as_ref(), HAS_SYSTEMD.as_ref(), self.script.as_os_str()];
        if self.run(&probe).await.is_err() {
            tracing::info!("the node lacks systemd or a shell; drain it before a reboot");
            return;
        }
        let arguments = ["register".as_ref(), kubelet_dir.as_os_str(), self.marker.as_os_str()];
        let mut was_registered = None;
        loop {
            let result = self.run_script(&arguments).await;
            self.registered.set(result.is_ok().into());
            if was_registered.replace(result.is_ok()) != Some(result.is_ok()) {
                match result {
                    Ok(()) => tracing::info!("the node's shutdown will wait for its volumes"),
                    Err(error) => {
                        tracing::warn!(%error, "failed to register with systemd; drain before a reboot");
                    }
                }
            }
            sleep(REGISTER_PERIOD).await;
        }
    }

    async fn write_script(&self) -> io::Result<()> {
        let temporary = self.script.with_extension("new");
        tokio::fs::write(&temporary, SCRIPT).await?;
        tokio::fs::rename(&temporary, &self.script).await
    }

    /// Resolves when the node is shutting down and the pods that use volumes have ended.
    pub async fn pods_stopped(&self) {
        while !self.are_pods_stopped() {
            sleep(MARKER_POLL).await;
        }
    }

    /// Whether [`Self::pods_stopped`] has resolved.
    pub fn are_pods_stopped(&self) -> bool {
        self.marker.exists()
    }

    /// Returns whether the node is shutting down. If so, the pods that use volumes are being ended.
    pub async fn begin_shutdown(&self) -> bool {
        self.run_script(&["begin".as_ref()]).await.is_ok()
    }

    /// Unmounts `device` everywhere on the node, which writes its dirty pages back.
    pub(crate) async fn unmount(&self, device: &Path) -> io::Result<()> {
        self.run(&["umount".as_ref(), "--all-targets".as_ref(), device.as_os_str()]).await
    }

    async fn run_script(&self, arguments: &[&OsStr]) -> io::Result<()> {
        let command = [&["sh".as_ref(), self.script.as_os_str()], arguments].concat();
        timeout(CALL_TIMEOUT, self.run(&command)).await?
    }

    /// Runs one of the node's programs.
    async fn run(&self, command: &[&OsStr]) -> io::Result<()> {
        let mut nsenter = Command::new("nsenter");
        nsenter.arg(format!("--mount={}", self.mount_namespace.display())).arg("--").args(command);
        let output = nsenter.stdin(Stdio::null()).kill_on_drop(true).output().await?;
        match output.status.success() {
            true => Ok(()),
            false => Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim())),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// Runs the script's `stop` with stand-ins for the programs that would affect this machine.
    /// Returns the cgroup patterns of the pods that it looked for, and whether it made the marker.
    fn stop(system_state: &str) -> (String, bool) {
        let dir = tempfile::tempdir().expect("directory");
        let write = |path: &str, text: &str| {
            let path = dir.path().join(path);
            fs::create_dir_all(path.parent().expect("parent")).expect("create");
            fs::write(&path, text).expect("write");
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("chmod");
        };
        let (ours, other) = (r#"{"driverName":"block.csi.curve.io"}"#, r#"{"driverName":"ebs"}"#);
        write("pods/a-1/volumes/kubernetes.io~csi/mounted/vol_data.json", ours);
        write("pods/b-2/volumes/kubernetes.io~csi/other/vol_data.json", other);
        write("pods/c-3/volumeDevices/kubernetes.io~csi/raw", "");
        write("plugins/kubernetes.io/csi/volumeDevices/raw/data/vol_data.json", ours);
        write(SCRIPT_FILE, SCRIPT);
        write("bin/busctl", &format!("#!/bin/sh\necho 'v s \"{system_state}\"'"));
        // It finds no process.
        let grep = r#"case $1 in
            -qsF) exec /usr/bin/grep "$@" ;;
            -ls) echo "$2" >patterns ;;
        esac"#;
        write("bin/grep", &format!("#!/bin/sh\n{grep}"));
        let mut script = std::process::Command::new("/bin/sh");
        script.arg(dir.path().join(SCRIPT_FILE)).args(["stop", ".", "marker"]);
        let status = script.current_dir(&dir).env("PATH", dir.path().join("bin")).status();
        assert!(status.expect("run the script").success());
        let patterns = fs::read_to_string(dir.path().join("patterns")).unwrap_or_default();
        (patterns, dir.path().join("marker").exists())
    }

    #[test]
    fn only_a_shutdown_ends_pods_and_only_those_with_curve_volumes() {
        assert_eq!(stop("stopping"), ("poda.1\npodc.3\n".to_owned(), true));
        assert_eq!(stop("running"), (String::new(), false));
    }
}
