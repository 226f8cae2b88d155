//! A worker node in an emulated virtual machine: Debian with systemd, udev, LVM and cgroup v2. It
//! has the drivers and the boot and shutdown sequence that the other nodes lack.
//!
//! Its network is configured by ifupdown, which takes the link down early in a shutdown. The files
//! that do not depend on the cluster are in `e2e/xtask/vm-node`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};

use super::network::{self, CONTROL_PLANE_IP, CONTROL_PLANE_NETNS, MAX_NODES, node_ip, pod_range};
use super::process::{self, Enter, Launch};
use super::{Cluster, images, node, pki};
use crate::command;
use crate::image::debian_root;
use crate::progress::Step;

/// The last node number, which the cluster's own nodes are least likely to need.
const INDEX: u8 = MAX_NODES;
const PROCESS: &str = "vm-node";
const PACKAGES: &[&str] = &[
    "dbus",
    "e2fsprogs",
    "ifupdown",
    "iproute2",
    "iptables",
    "kmod",
    "libseccomp2",
    "linux-image-6.12-cloud-amd64",
    "linux-image-cloud-amd64",
    "lvm2",
    "mount",
    "procps",
    "systemd-sysv",
    "tiny-initramfs",
    "udev",
];
const UNITS: [&str; 4] = ["containerd", "kubelet", "kube-proxy", "test-shell"];
/// The taint keeps Curve's servers off the node, where they would be too slow.
const KUBELET_SETTINGS: &str = "cgroupDriver: systemd
registerWithTaints: [{key: curve.io/emulated, effect: NoSchedule}]
";
/// With `-no-reboot`, QEMU exits when a reboot has ended. It starts once `shell.sock` is connected.
const MACHINE: &str = "-nodefaults -display none -no-reboot -cpu Westmere -smp 2 -m 1536 \
    -device virtio-rng-pci -device virtio-net-pci,netdev=tap,mac=52:54:00:00:00:09 \
    -device nvme,serial=1,drive=root";
/// QEMU 7.2 can crash if a second processor runs while Linux probes PCI devices, so systemd starts it.
const KERNEL_LINE: &str = "root=/dev/nvme0n1 rw rootwait console=ttyS0 panic=-1 mitigations=off \
    maxcpus=1 cryptomgr.notests net.ifnames=0 init_on_alloc=0 \
    systemd.mask=serial-getty@ttyS0.service";

/// The machine's files. Dropping it removes the node from the cluster.
#[derive(Debug)]
pub struct VmNode {
    cluster: Cluster,
    dir: PathBuf,
}

impl VmNode {
    /// Creates the machine's disk. `kernel` is `6.1` or `6.12`.
    pub fn create(cluster: Cluster, kernel: &str) -> Result<Self> {
        let archive = debian_root::layer(&cluster.paths, "vm-node", PACKAGES, &mut Step::quiet())?;
        let vm = Self { dir: node::dir(&cluster, INDEX), cluster };
        vm.remove()?;
        let tree = vm.dir.join("tree");
        fs::create_dir_all(&tree).with_context(|| format!("create {}", tree.display()))?;
        command::output(Command::new("tar").arg("-xf").arg(&archive.path).current_dir(&tree))?;
        fs::copy(find_kernel(&tree, kernel)?, vm.dir.join("kernel")).context("copy the kernel")?;
        vm.configure(&tree)?;
        vm.import_images(&tree)?;
        let mut mkfs = Command::new("mkfs.ext4");
        mkfs.args(["-qF", "-E", "assume_storage_prezeroed=1", "-d"]).arg(&tree);
        command::output(mkfs.arg(vm.dir.join("disk")).arg("8G"))?;
        fs::remove_dir_all(&tree).with_context(|| format!("remove {}", tree.display()))?;
        Ok(vm)
    }

    pub fn name() -> String {
        node::name(INDEX)
    }

    fn configure(&self, tree: &Path) -> Result<()> {
        let cluster = &self.cluster;
        let copy = |from: PathBuf, to: &Path| {
            let mut cp = Command::new("cp");
            command::output(cp.arg("-rT").arg(from).arg(to))
        };
        copy(cluster.paths.repo.join("e2e/xtask/vm-node"), tree)?;
        let bin = tree.join("opt/bin");
        copy(cluster.tools.dir("containerd").into(), &bin)?;
        copy(cluster.tools.dir("runc-cni").into(), &bin)?;
        for program in ["kubelet", "kube-proxy"] {
            copy(cluster.tools.dir("kubernetes").join(program), &bin.join(program))?;
        }
        let mut enable = Command::new("chroot");
        command::output(enable.arg(tree).args(["systemctl", "enable"]).args(UNITS))?;

        pki::ensure(cluster, INDEX)?;
        node::write_kubernetes_files(cluster, INDEX, &tree.join("var/lib"), KUBELET_SETTINGS)?;
        node::write(&tree.join("etc/cni/net.d/10-bridge.conflist"), &node::cni_config(INDEX))?;
        node::write(&tree.join("etc/hostname"), &Self::name())?;
        node::write(&tree.join("etc/hosts"), "127.0.0.1 localhost\n")?;
        node::write(&tree.join("etc/machine-id"), &format!("{INDEX:032x}\n"))?;
        node::write(&tree.join("etc/network/interfaces"), &interfaces())
    }

    /// Runs containerd on this machine for that, because emulated it would take minutes.
    fn import_images(&self, tree: &Path) -> Result<()> {
        let (config, socket) = (self.dir.join("import.toml"), self.dir.join("import.sock"));
        let disabled = r#"disabled_plugins = ["io.containerd.grpc.v1.cri",
            "io.containerd.internal.v1.opt", "io.containerd.nri.v1.nri"]"#;
        node::write(&config, &format!("version = 2\n{disabled}\n"))?;
        let tools = self.cluster.tools.dir("containerd");
        let mut containerd = Command::new(tools.join("containerd"));
        containerd.arg("--config").arg(config).arg("--address").arg(&socket);
        containerd.arg("--root").arg(tree.join("var/lib/containerd"));
        containerd.arg("--state").arg(self.dir.join("import"));
        let mut containerd =
            containerd.stderr(Stdio::null()).spawn().context("start containerd")?;
        let imported = images::at_start(&self.cluster).and_then(|all| {
            let is_needed = |name: &str| name.contains("/curve") || name.contains("/pause");
            all.iter().filter(|image| is_needed(&image.name)).try_for_each(|image| {
                let ctr = || {
                    let mut ctr = Command::new(tools.join("ctr"));
                    ctr.arg("-a").arg(&socket).args(["-n", "k8s.io", "--connect-timeout", "60s"]);
                    Ok(ctr)
                };
                command::wait_until("containerd's socket", node::START_LIMIT, || {
                    Ok(if socket.exists() { Ok(()) } else { Err("it is missing".into()) })
                })?;
                images::import(ctr, image)
            })
        });
        containerd.kill().and_then(|()| containerd.wait()).context("stop containerd")?;
        imported
    }

    /// Starts QEMU, and returns the socket of the machine's shell, which appears a moment later.
    pub fn start(&self) -> Result<PathBuf> {
        self.cut_power()?;
        let (name, dir, socket) = (Self::name(), self.dir.display(), self.dir.join("shell.sock"));
        let _ = fs::remove_file(&socket);
        network::create_tap(INDEX)?;
        let devices = [
            ("-netdev", format!("tap,id=tap,ifname={name},script=no,downscript=no")),
            ("-drive", format!("id=root,if=none,format=raw,cache=unsafe,file={dir}/disk")),
            ("-serial", "file:/dev/stdout".to_owned()),
            ("-serial", format!("unix:{},server=on", socket.display())),
            ("-kernel", format!("{dir}/kernel")),
            ("-append", KERNEL_LINE.to_owned()),
        ];
        let mut argv = vec!["qemu-system-x86_64".to_owned()];
        argv.extend(MACHINE.split_whitespace().map(String::from));
        argv.extend(devices.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]));
        let cgroups = &self.cluster.cgroups.create(&name)?;
        let enter = Enter::Network(CONTROL_PLANE_NETNS);
        let launch = Launch { name: PROCESS, cgroups, enter, path: "/usr/bin", argv };
        process::start(&self.cluster.paths, &launch)?;
        Ok(socket)
    }

    pub fn is_running(&self) -> bool {
        process::is_alive(&self.cluster.paths, PROCESS)
    }

    /// The end of the machine's console.
    pub fn console(&self) -> String {
        process::log_tail(&self.cluster.paths, PROCESS)
    }

    pub fn cut_network(&self) -> Result<()> {
        network::set_node_link(INDEX, false)
    }

    pub fn cut_power(&self) -> Result<()> {
        node::stop(&self.cluster, INDEX)
    }

    fn remove(&self) -> Result<()> {
        self.cut_power()?;
        let delete = ["delete", "node", &Self::name(), "--ignore-not-found"];
        command::output(self.cluster.kubectl().args(delete))?;
        let on_node = format!("--field-selector=spec.nodeName={}", Self::name());
        let delete = ["delete", "pods", "--all-namespaces", "--force", "--wait=false", &on_node];
        command::output(self.cluster.kubectl().args(delete))?;
        super::remove_tree(&self.dir)
    }
}

impl Drop for VmNode {
    fn drop(&mut self) {
        if let Err(error) = self.remove() {
            eprintln!("failed to remove the virtual machine: {error:#}");
        }
    }
}

fn find_kernel(tree: &Path, version: &str) -> Result<PathBuf> {
    let prefix = format!("vmlinuz-{version}.");
    let mut files = fs::read_dir(tree.join("boot")).context("list the kernels")?.flatten();
    let found = files.find(|file| file.file_name().to_string_lossy().starts_with(&prefix));
    Ok(found.with_context(|| format!("the image has no Linux {version}"))?.path())
}

fn interfaces() -> String {
    let address = node_ip(INDEX);
    let mut text = format!(
        "auto eth0\niface eth0 inet static\n  address {address}/24\n  gateway {CONTROL_PLANE_IP}\n"
    );
    for index in 1..INDEX {
        text += &format!("  up ip route add {} via {}\n", pod_range(index), node_ip(index));
    }
    text
}
