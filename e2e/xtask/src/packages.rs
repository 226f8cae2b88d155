//! Required Debian packages: checked with dpkg, and installed with apt when running as root.

use std::process::Command;

use anyhow::{Result, bail};

use crate::command;
use crate::progress::{Step, step};

/// Packages for the local cluster's nodes and the image builds, grouped by purpose.
const PACKAGES: &[&str] = &[
    // kube-proxy, kubelet and the nodes' networks
    "conntrack",
    "ipset",
    "iproute2",
    "iptables",
    "socat",
    // file systems and mounts of volumes; setsid, nsenter, unshare
    "e2fsprogs",
    "mount",
    "util-linux",
    "xfsprogs",
    // runc
    "libseccomp2",
    // images, and the programs that are unpacked from Debian's packages
    "binutils",
    "debian-archive-keyring",
    "mmdebstrap",
    // installs Zig for optimized builds
    "python3",
];
/// For tests and benchmarks of the engine over NBD and FUSE.
const CLIENTS: &[&str] = &[
    "acl",
    "attr",
    "curl",
    "fio",
    "fuse3",
    "jq",
    "libnbd-bin",
    "openssl",
    "python3-cryptography",
    "qemu-utils",
    "strace",
    "util-linux-extra",
];
/// Applications that the tests run as file system workloads.
const APPLICATIONS: &[&str] = &["git", "make", "postgresql", "sqlite3", "stress-ng"];
/// iSCSI initiators, and the virtual machine for the kernel's NBD and iSCSI drivers.
const INITIATORS: &[&str] = &["libiscsi-bin", "qemu-block-extra", "qemu-system-x86"];
/// For the tests of metrics, alerts and dashboards.
const MONITORING: &[&str] = &["chromium", "fonts-dejavu-core", "prometheus"];
/// Count events in the block path.
const COUNTERS: &[&str] = &["linux-perf", "valgrind"];
/// Unpacks the fixtures of releases.
const FIXTURES: &[&str] = &["xz-utils"];
pub const LINTERS: &[&str] = &["shellcheck"];

fn missing(wanted: &[&'static str]) -> Vec<&'static str> {
    wanted
        .iter()
        .copied()
        .filter(|package| {
            let status = command::output(Command::new("dpkg-query").args([
                "-W",
                "-f",
                "${db:Status-Status}",
                package,
            ]));
            !status.is_ok_and(|status| status == "installed")
        })
        .collect()
}

/// Installs all packages for tests and benchmarks, as a separate progress step.
pub fn install() -> Result<()> {
    step("Debian packages", |step| {
        let groups = [PACKAGES, CLIENTS, APPLICATIONS, INITIATORS, MONITORING, COUNTERS, FIXTURES];
        ensure_all(&groups.concat(), step)
    })
}

pub fn ensure(step: &mut Step) -> Result<()> {
    ensure_all(PACKAGES, step)
}

pub fn ensure_all(wanted: &[&'static str], step: &mut Step) -> Result<()> {
    if command::find_program("dpkg-query").is_none() {
        step.say("not a Debian system: expecting the programs to be on PATH");
        return Ok(());
    }
    let missing = missing(wanted);
    if missing.is_empty() {
        step.say(format!("all {} are installed", wanted.len()));
        return Ok(());
    }
    let list = missing.join(" ");
    if !nix::unistd::geteuid().is_root() {
        bail!(
            "Debian packages are missing; install them with this line and run again:\n  \
             sudo apt-get update && sudo apt-get install --no-install-recommends -y {list}"
        );
    }
    step.line(&format!("installing {list}"));
    let log = std::env::temp_dir().join("curve-apt.log");
    let apt = |args: &[&str]| {
        let mut apt = Command::new("apt-get");
        apt.args(args).env("DEBIAN_FRONTEND", "noninteractive");
        apt
    };
    command::logged(&mut apt(&["update"]), &log, || step.say("apt-get update"))?;
    let mut install = apt(&["install", "--no-install-recommends", "-y"]);
    command::logged(install.args(&missing), &log, || step.say("apt-get install"))?;
    step.say(format!("installed {list}"));
    Ok(())
}
