//! A storage cluster, a virtual machine that has joined Kubernetes, and pods on that machine.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use curve_e2e::serial::SerialShell;
use curve_e2e::{kubectl, wait, workload};
use serde_json::{Value, json};
use xtask::cluster::Cluster;
use xtask::cluster::vm_node::VmNode;
use xtask::deploy::{EXAMPLE_IMAGE, RELEASE_NAMESPACE};

use crate::chart_upgrade::{helm, revision, upgrade};
use crate::operator_changes::FileClass;
use crate::operator_lifecycle::own_cluster::OwnCluster;

/// The pods with a file system at /data. The pod `raw` has a device there.
pub const MOUNTING: [&str; 2] = ["block", "files"];
/// Like a database, it writes a last file when it is asked to stop. /log is on the node's disk.
const MAIN: &str = r#"trap '[ -d /data ] && sleep 2 && echo last >/data/last &&
    echo last >>/log/$HOSTNAME; exit' TERM; sleep infinity & wait"#;

/// Rolls the release back to this revision on drop.
struct Revision(String);

impl Drop for Revision {
    fn drop(&mut self) {
        let _ = helm(&["rollback", "curve", &self.0]);
    }
}

pub struct Fixture {
    shell: SerialShell,
    // The fields are dropped in order.
    _files: FileClass,
    pub vm: VmNode,
    pub cluster: OwnCluster,
    _revision: Revision,
}

impl Fixture {
    pub fn start(kernel: &str) -> Result<Self> {
        let revision = Revision(revision()?);
        // The chart's default transport. The agents on the other nodes are not replaced.
        upgrade(&["--set", "agent.transport=auto,agent.updateStrategy=OnDelete"])?;
        let cluster = OwnCluster::prepare("real-node")?;
        cluster.apply(&json!({
            "mds": {"replicas": 1, "storage": OwnCluster::directory()},
            "metaserver": {"storage": {"hostPath": "/var/lib/curve-e2e-own", "size": "2Gi"}},
            "nodeSets": [{"name": "disks", "count": 3, "device": OwnCluster::directory()}],
        }))?;
        let files = FileClass(format!("{}-files", cluster.ns));
        kubectl::apply(&storage(&cluster.ns))?;
        let vm = VmNode::create(Cluster::open()?, kernel)?;
        let shell = SerialShell::connect(&vm.start()?).with_context(|| vm.console())?;
        let mut fixture = Self { shell, _files: files, vm, cluster, _revision: revision };
        let release = fixture.run("uname -r; test -e /sys/fs/cgroup/cgroup.controllers")?;
        ensure!(release.starts_with(&format!("{kernel}.")), "the kernel is {release}");
        fixture.cluster.wait_ready()?;
        let ns = fixture.ns();
        workload::claim_of(ns, ns, "block", "Filesystem", "64Mi")?;
        workload::claim_of(ns, ns, "raw", "Block", "16Mi")?;
        fixture.wait_for_agent()?;
        fixture.create_pods(&["block", "files", "raw"])?;
        Ok(fixture)
    }

    pub fn ns(&self) -> &str {
        &self.cluster.ns
    }

    /// Runs a script on the node.
    pub fn run(&mut self, script: &str) -> Result<String> {
        self.shell.run(script)
    }

    pub fn exec(&self, pod: &str, script: &str) -> Result<String> {
        kubectl::exec(self.ns(), pod, script)
    }

    pub fn wait_exec(&self, pod: &str, script: &str) -> Result<String> {
        wait::until(&format!("`{script}` in {pod}"), || {
            std::thread::sleep(Duration::from_secs(3));
            self.exec(pod, script).map_err(|error| error.to_string())
        })
    }

    pub fn create_pods(&self, names: &[&str]) -> Result<()> {
        for name in names {
            kubectl::apply(&pod(self.ns(), name).to_string())?;
        }
        names.iter().try_for_each(|name| {
            let pod = format!("pod/{name}");
            kubectl::wait_field(self.ns(), &pod, "{.status.phase}", "Running")
        })
    }

    pub fn delete_pods(&self, names: &[&str]) -> Result<()> {
        let delete = ["-n", self.ns(), "delete", "--ignore-not-found", "pod"];
        kubectl::run(&[&delete, names].concat()).map(drop)
    }

    /// Waits until the node's agent is ready, and returns its pod's name.
    pub fn wait_for_agent(&self) -> Result<String> {
        let on_node = format!("--field-selector=spec.nodeName={}", VmNode::name());
        let fields = "-o=jsonpath={.items[*].metadata.name} {..containerStatuses[*].ready}";
        let agents = ["get", "pods", "-l", "app.kubernetes.io/component=agent", &on_node, fields];
        wait::until("the node's agent", || {
            std::thread::sleep(Duration::from_secs(2));
            let text = kubectl::run(&[&["-n", RELEASE_NAMESPACE], &agents[..]].concat());
            let text = text.map_err(|error| error.to_string())?;
            text.strip_suffix(" true").map(str::to_owned).ok_or(text)
        })
    }

    pub fn boot(&mut self) -> Result<()> {
        self.shell = SerialShell::connect(&self.vm.start()?).with_context(|| self.vm.console())?;
        let id = self.run("cat /proc/sys/kernel/random/boot_id")?;
        let node = format!("node/{}", VmNode::name());
        kubectl::wait_field("default", &node, "{.status.nodeInfo.bootID}", &id)
    }

    /// The state of the node, for a failure's message.
    pub fn describe(&mut self) -> String {
        let events = kubectl::run(&["-n", self.ns(), "get", "events", "--sort-by=.lastTimestamp"]);
        let logs = "dmesg | tail -n 15; tail -n 25 /var/log/pods/curve-system_curve-agent*/*/*.log";
        let text = |result: Result<String>| result.unwrap_or_else(|error| format!("{error:#}"));
        let events = xtask::command::tail(&text(events));
        format!("{events}\n{}\n{}", text(self.run(logs)), self.vm.console())
    }
}

fn storage(ns: &str) -> String {
    format!(
        "apiVersion: curve.io/v1alpha1
kind: CurvePool
metadata: {{name: default, namespace: {ns}}}
spec: {{cluster: small, overcommitPercent: 600}}
---
apiVersion: curve.io/v1alpha1
kind: CurveFileSystem
metadata: {{name: shared, namespace: {ns}}}
spec: {{cluster: small, quota: 256Mi, deletionPolicy: Destroy}}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {{name: {ns}}}
provisioner: block.csi.curve.io
allowVolumeExpansion: true
parameters: {{cluster: {ns}/small}}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {{name: {ns}-files}}
provisioner: file.csi.curve.io
parameters: {{cluster: {ns}/small, fileSystem: shared}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: files, namespace: {ns}}}
spec:
  accessModes: [ReadWriteMany]
  storageClassName: {ns}-files
  resources: {{requests: {{storage: 128Mi}}}}
"
    )
}

/// A pod with the claim of its name. It has no controller, so it stays through a reboot.
fn pod(ns: &str, name: &str) -> Value {
    let mut container = json!({
        "name": "work", "image": EXAMPLE_IMAGE, "imagePullPolicy": "Never",
        "command": ["sh", "-c", MAIN],
    });
    if name == "raw" {
        container["volumeDevices"] = json!([{"name": "data", "devicePath": "/dev/data"}]);
    } else {
        container["volumeMounts"] =
            json!([{"name": "data", "mountPath": "/data"}, {"name": "log", "mountPath": "/log"}]);
    }
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": ns},
        "spec": {
            "nodeName": VmNode::name(), "automountServiceAccountToken": false,
            "tolerations": [{"operator": "Exists"}], "containers": [container],
            "volumes": [
                {"name": "data", "persistentVolumeClaim": {"claimName": name}},
                {"name": "log", "hostPath": {"path": "/var/closed", "type": "DirectoryOrCreate"}},
            ],
        },
    })
}
