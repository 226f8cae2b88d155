//! One node: a placeholder process that keeps the namespaces alive, containerd, kube-proxy and
//! kubelet.
//!
//! A node has its own /var (on disk, persistent) and its own /run (tmpfs), so default paths and
//! hostPath volumes below them are private to the node.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};

use super::cgroup::Cgroups;
use super::network::{self, DNS_IP, POD_RANGE, node_ip, node_netns, pod_range};
use super::process::{self, Enter, Launch};
use super::{Cluster, cleanup, disk, images, pki};
use crate::command::wait_until;
use crate::image::catalog::PAUSE;

const SOCKET: &str = "/run/containerd/containerd.sock";
const REGISTRIES_DIR: &str = "/var/lib/containerd/certs.d";
pub(super) const START_LIMIT: Duration = Duration::from_secs(60);

/// The tools that are bind-mounted at /run/tools in each node.
const MOUNTED_TOOLS: &[&str] = &["kubernetes", "containerd", "runc-cni"];
const TOOLS_PATH: &str = "/run/tools/kubernetes:/run/tools/containerd:/run/tools/runc-cni";

/// Sets up the node's mounts, signals readiness, and sleeps to keep the namespaces alive. Mounts
/// are shared inside the node, so a privileged pod's mounts below /var/lib/kubelet propagate to
/// kubelet and other pods, but not to the host.
const HOLD: &str = r#"
set -e
mount --make-rprivate /
# Copies of other nodes' namespace mounts would keep those alive after their deletion.
umount -R -l /run/netns 2>/dev/null || true
mount -t tmpfs -o mode=755 tmpfs /run
mkdir -p /run/lock /run/netns /run/tools
for tool in $NAMES; do
  mkdir "/run/tools/$tool"
  mount --bind "$TOOLS/$tool" "/run/tools/$tool"
done
mount --bind "$VAR" /var
mount --make-rshared /
hostname "$NODE"
touch /run/ready
exec sleep infinity
"#;

pub fn name(index: u8) -> String {
    format!("node{index}")
}

pub fn dir(cluster: &Cluster, index: u8) -> PathBuf {
    disk::mount_point(&cluster.paths).join(name(index))
}

fn process_name(index: u8, role: &str) -> String {
    format!("{}-{role}", name(index))
}

const ROLES: &[&str] = &["hold", "containerd", "kube-proxy", "kubelet"];

pub fn is_running(cluster: &Cluster, index: u8) -> bool {
    ROLES.iter().all(|role| process::is_alive(&cluster.paths, &process_name(index, role)))
}

/// The pid of the process that keeps the node's namespaces alive.
pub fn holder(cluster: &Cluster, index: u8) -> Result<i32> {
    process::recorded(&cluster.paths, &process_name(index, "hold"))
        .map(|identity| identity.pid)
        .with_context(|| format!("{} is not running", name(index)))
}

/// A command line that runs `ctr` against the node's containerd.
pub fn ctr(cluster: &Cluster, index: u8) -> Result<std::process::Command> {
    let argv = process::enter_command(Enter::Node(holder(cluster, index)?));
    let mut ctr = std::process::Command::new(&argv[0]);
    ctr.args(&argv[1..]).args(["/run/tools/containerd/ctr", "-a", SOCKET, "-n", "k8s.io"]);
    Ok(ctr)
}

/// Makes every node trust the registry `host` (`ADDRESS:PORT`), whose certificate authority is in
/// the file `ca`. containerd reads these files at each pull.
pub fn trust_registry(cluster: &Cluster, host: &str, ca: &Path) -> Result<()> {
    let pem = fs::read_to_string(ca).with_context(|| format!("read {}", ca.display()))?;
    let hosts = format!("server = \"https://{host}\"\nca = \"{REGISTRIES_DIR}/{host}/ca.crt\"\n");
    for index in 1..=cluster.node_count()? {
        let dir = cluster.node_path(&name(index), REGISTRIES_DIR)?.join(host);
        write(&dir.join("ca.crt"), &pem)?;
        write(&dir.join("hosts.toml"), &hosts)?;
    }
    Ok(())
}

pub fn start(cluster: &Cluster, index: u8) -> Result<()> {
    write_files(cluster, index).context("write the node's configuration")?;
    network::create_node(index).context("make the node's network")?;
    let groups = cluster.cgroups.create(&name(index)).context("make the node's cgroups")?;
    let launch = |role: &str, enter: Enter<'_>, argv: Vec<String>| {
        let name = process_name(index, role);
        let spec = Launch { name: &name, cgroups: &groups, enter, path: TOOLS_PATH, argv };
        process::start(&cluster.paths, &spec)
    };
    let pid = launch("hold", Enter::Network(&node_netns(index)), hold(cluster, index))?.pid;
    wait_for(cluster, index, "hold", &format!("/proc/{pid}/root/run/ready"))?;
    let node = Enter::Node(pid);
    // systemd's default soft limit, which containers inherit.
    let containerd = "prlimit --nofile=1024: containerd --config /var/lib/containerd/config.toml";
    launch("containerd", node, words(containerd))?;
    wait_for(cluster, index, "containerd", &format!("/proc/{pid}/root{SOCKET}"))?;
    images::load_at_start(cluster, index)?;
    let hostname = name(index);
    launch(
        "kube-proxy",
        node,
        words(&format!(
            "kube-proxy --kubeconfig=/var/lib/kube-proxy/kubeconfig \
             --hostname-override={hostname} --cluster-cidr={POD_RANGE} --proxy-mode=iptables \
             --conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0 \
             --conntrack-tcp-timeout-close-wait=0"
        )),
    )?;
    launch(
        "kubelet",
        node,
        words(&format!(
            "kubelet --config=/var/lib/kubelet/config.yaml \
             --kubeconfig=/var/lib/kubelet/kubeconfig --hostname-override={hostname} \
             --node-ip={} --node-labels=topology.kubernetes.io/zone=zone{index} \
             --housekeeping-interval=60s",
            node_ip(index)
        )),
    )?;
    Ok(())
}

fn words(line: &str) -> Vec<String> {
    line.split_whitespace().map(String::from).collect()
}

fn hold(cluster: &Cluster, index: u8) -> Vec<String> {
    let tools = dir(cluster, index).join("tools");
    let var = dir(cluster, index).join("var");
    [
        "env",
        &format!("NODE={}", name(index)),
        &format!("VAR={}", var.display()),
        &format!("TOOLS={}", tools.display()),
        &format!("NAMES={}", MOUNTED_TOOLS.join(" ")),
        "unshare",
        "--mount",
        "--uts",
        "sh",
        "-c",
        HOLD,
    ]
    .map(String::from)
    .to_vec()
}

fn wait_for(cluster: &Cluster, index: u8, role: &str, path: &str) -> Result<()> {
    let name = process_name(index, role);
    wait_until(&format!("starting {name}"), START_LIMIT, || {
        if !process::is_alive(&cluster.paths, &name) {
            bail!("{name} ended; {}", process::log_tail(&cluster.paths, &name));
        }
        Ok(if Path::new(path).exists() { Ok(()) } else { Err("it is not ready".into()) })
    })
}

/// Kills all processes of the node and removes its network.
pub fn stop(cluster: &Cluster, index: u8) -> Result<()> {
    let (member, netns) = (name(index), node_netns(index));
    cleanup::kill_all(cluster, Some(&member), std::slice::from_ref(&netns))?;
    network::delete_node_link(index);
    network::delete_netns(&netns)?;
    cleanup::detach_orphaned_loops(&cluster.paths)?;
    cluster.cgroups.remove(Some(&member));
    Ok(())
}

fn write_files(cluster: &Cluster, index: u8) -> Result<()> {
    let dir = dir(cluster, index);
    let var = dir.join("var");
    for sub in ["cache", "lib/cni/net.d", "lib/curve", "log", "tmp"] {
        make_dir(&var.join(sub))?;
    }
    make_dir(&dir.join("tools"))?;
    link(Path::new("/run"), &var.join("run"))?;
    for tool in MOUNTED_TOOLS {
        link(cluster.tools.dir(tool), &dir.join("tools").join(tool))?;
    }
    let lib = var.join("lib");
    let cgroup_root = Cgroups::kubelet_root(&name(index));
    let settings = format!(
        "cgroupDriver: cgroupfs
cgroupRoot: {cgroup_root}
failCgroupV1: false
failSwapOn: false
# Kubelet notices a grown volume or a changed Secret when it syncs the pod.
syncFrequency: 15s
# Tests look at what volumes hold.
volumeStatsAggPeriod: 15s
"
    );
    write_kubernetes_files(cluster, index, &lib, &settings)?;
    write(&lib.join("containerd/config.toml"), &containerd_config())?;
    write(&lib.join("cni/net.d/10-bridge.conflist"), &cni_config(index))
}

/// Writes the files of kubelet and kube-proxy into `lib`, the node's /var/lib. `settings` are
/// further lines of kubelet's configuration.
pub(super) fn write_kubernetes_files(
    cluster: &Cluster,
    index: u8,
    lib: &Path,
    settings: &str,
) -> Result<()> {
    credentials(cluster, &lib.join("kubelet"), &name(index))?;
    credentials(cluster, &lib.join("kube-proxy"), "kube-proxy")?;
    write(&lib.join("kubelet/resolv.conf"), "")?;
    write(&lib.join("kubelet/config.yaml"), &(kubelet_config(index) + settings))
}

/// Writes `DIR/kubeconfig` with its certificate and key. It uses paths as the node sees them.
fn credentials(cluster: &Cluster, dir: &Path, who: &str) -> Result<()> {
    let source = pki::dir(cluster);
    make_dir(dir)?;
    for (from, to) in [
        ("ca.crt".to_string(), "ca.crt".to_string()),
        (format!("{who}.crt"), format!("{who}.crt")),
        (format!("{who}.key"), format!("{who}.key")),
    ] {
        fs::copy(source.join(&from), dir.join(to)).with_context(|| format!("copy {from}"))?;
    }
    let seen = Path::new("/var/lib").join(dir.file_name().context("directory without a name")?);
    write(&dir.join("kubeconfig"), &pki::kubeconfig(&seen, who))
}

fn make_dir(path: &Path) -> Result<()> {
    fs::create_dir_all(path).with_context(|| format!("make {}", path.display()))
}

pub(super) fn write(path: &Path, text: &str) -> Result<()> {
    make_dir(path.parent().context("file without a parent")?)?;
    fs::write(path, text).with_context(|| format!("write {}", path.display()))
}

fn link(target: &Path, at: &Path) -> Result<()> {
    let _ = fs::remove_file(at);
    std::os::unix::fs::symlink(target, at).with_context(|| format!("link {}", at.display()))
}

fn kubelet_config(index: u8) -> String {
    let (address, member) = (node_ip(index), name(index));
    format!(
        "apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
address: {address}
authentication:
  anonymous: {{enabled: false}}
  webhook: {{enabled: true}}
  x509: {{clientCAFile: /var/lib/kubelet/ca.crt}}
authorization: {{mode: Webhook}}
tlsCertFile: /var/lib/kubelet/{member}.crt
tlsPrivateKeyFile: /var/lib/kubelet/{member}.key
containerRuntimeEndpoint: unix://{SOCKET}
clusterDNS: [{DNS_IP}]
clusterDomain: cluster.local
resolvConf: /var/lib/kubelet/resolv.conf
volumePluginDir: /var/lib/kubelet/volumeplugins
serializeImagePulls: false
# Images are loaded by hand and cannot be pulled again.
imageGCHighThresholdPercent: 100
evictionHard: {{memory.available: 100Mi, nodefs.available: 1%, imagefs.available: 1%}}
# Short, with the controller manager's grace period, so that a lost node is noticed in seconds.
nodeStatusUpdateFrequency: 4s
nodeLeaseDurationSeconds: 16
# The default, which the setting above would shorten.
nodeStatusReportFrequency: 5m
logging: {{verbosity: 1}}
"
    )
}

fn containerd_config() -> String {
    format!(
        r#"version = 2
root = "/var/lib/containerd"
state = "/run/containerd"
[grpc]
  address = "{SOCKET}"
[plugins."io.containerd.snapshotter.v1.overlayfs"]
  # Otherwise the exit of each container syncs the nodes' whole file system.
  mount_options = ["volatile"]
[plugins."io.containerd.internal.v1.opt"]
  path = "/var/lib/containerd/opt"
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "{PAUSE}"
  # Without CAP_SYS_RESOURCE scores may only be raised; pods must start all the same.
  restrict_oom_score_adj = true
  registry.config_path = "{REGISTRIES_DIR}"
  cni.bin_dir = "/run/tools/runc-cni"
  cni.conf_dir = "/var/lib/cni/net.d"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
  runtime_type = "io.containerd.runc.v2"
  options.BinaryName = "/run/tools/runc-cni/runc"
"#
    )
}

/// Pod addresses are routed everywhere in the cluster, so nothing is masqueraded and a server
/// sees its client's own address.
pub(super) fn cni_config(index: u8) -> String {
    let range = pod_range(index);
    format!(
        r#"{{"cniVersion": "1.0.0", "name": "pods", "plugins": [
  {{"type": "bridge", "bridge": "cni0", "isGateway": true, "isDefaultGateway": true,
    "ipMasq": false, "hairpinMode": true,
    "ipam": {{"type": "host-local", "ranges": [[{{"subnet": "{range}"}}]],
             "dataDir": "/run/cni-ipam"}}}},
  {{"type": "portmap", "capabilities": {{"portMappings": true}}}}
]}}
"#
    )
}
