//! The soak's cluster, with its classes, schedules and bucket.

use anyhow::{Context, Result, ensure};
use curve_e2e::kubectl::Pod;
use curve_e2e::metrics::{Exposition, scrape};
use curve_e2e::playground::Directory;
use curve_e2e::s3_server::S3Server;
use curve_e2e::{kubectl, wait, workload};
use curve_wire::pki::Role;
use serde_json::json;
use xtask::deploy::RELEASE_NAMESPACE;

use crate::operator_lifecycle::own_cluster::OwnCluster;
use crate::operator_metrics::issue;

pub const SCHEDULES: [&str; 2] = ["curvebackupschedule/soak", "curvesnapshotschedule/soak"];
const S3_ADDRESS: &str = "10.77.0.254:19402";
const FILL_PERCENT: u64 = 85;

const PREREQUISITES: &str = "
apiVersion: v1
kind: Secret
metadata: {name: master-key, namespace: HOME}
stringData: {master.key: '0707070707070707070707070707070707070707070707070707070707070707'}
---
apiVersion: v1
kind: Secret
metadata: {name: keys, namespace: HOME}
stringData: {AWS_ACCESS_KEY_ID: curve, AWS_SECRET_ACCESS_KEY: secret}
---
apiVersion: curve.io/v1alpha1
kind: CurvePool
metadata: {name: default, namespace: HOME}
spec: {cluster: small, overcommitPercent: 400}
---
apiVersion: curve.io/v1alpha1
kind: CurveFileSystem
metadata: {name: files, namespace: HOME}
spec: {cluster: small, encrypted: true, cache: {memory: 256Mi}}
";

/// Name, driver, further parameters and mount options.
const CLASSES: [[&str; 4]; 4] = [
    ["block", "block", "", ""],
    ["cached", "block", "writeCache: 'true'", ""],
    ["files", "file", "fileSystem: files", ""],
    ["writeback", "file", "fileSystem: files", "writeback"],
];

const SCHEDULE_MANIFESTS: &str = "
apiVersion: curve.io/v1alpha1
kind: CurveBackupSchedule
metadata: {name: soak, namespace: HOME}
spec:
  cluster: small
  selector: {matchLabels: {protect: always}}
  schedule: '*/3 * * * *'
  keep: 2
  s3: {bucket: backups, endpoint: 'http://ADDRESS', credentialsSecret: keys}
---
apiVersion: curve.io/v1alpha1
kind: CurveSnapshotSchedule
metadata: {name: soak, namespace: HOME}
spec:
  cluster: small
  selector: {matchLabels: {protect: always}}
  schedule: '*/2 * * * *'
  keep: 2
  volumeSnapshotClassName: curve-block
  fileVolumeSnapshotClassName: curve-file
";

pub struct Site {
    cluster: OwnCluster,
    _bucket: S3Server,
    directory: Directory,
}

impl Site {
    pub fn create() -> Result<Self> {
        let directory = Directory::create("soak")?;
        let bucket = S3Server::start(&directory.path, S3_ADDRESS, ["curve", "secret"])?;
        bucket.make_bucket("backups")?;
        let cluster = OwnCluster::prepare("soak")?;
        let site = Self { cluster, _bucket: bucket, directory };
        site.apply(PREREQUISITES)?;
        let storage = |size| json!({"hostPath": "/var/lib/curve-e2e-own", "size": size});
        site.cluster.apply(&json!({
            "security": {"dataEncryption": "Required", "masterKey": {"secretName": "master-key"}},
            "mds": {"storage": storage("512Mi")},
            // The smallest cache, which is full sooner.
            "metaserver": {"storage": storage("2Gi"), "resources": {"requests": {"memory": "432Mi"}}},
            "nodeSets": [{"name": "disks", "count": 3, "device": storage("3Gi")}],
        }))?;
        site.cluster.wait_ready()?;
        let ns = site.namespace();
        kubectl::wait_field(ns, "curvefilesystem/files", "{.status.phase}", "Ready")?;
        for [name, driver, parameters, options] in CLASSES {
            site.apply(&format!(
                "apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {{name: HOME-{name}}}
provisioner: {driver}.csi.curve.io
parameters: {{cluster: HOME/small, encrypted: 'true', {parameters}}}
mountOptions: [{options}]"
            ))?;
        }
        Ok(site)
    }

    /// Reads the metrics of a chunkserver or metaserver of this cluster.
    pub fn scrape(&self, pod: &Pod) -> Result<Exposition> {
        let tls = self.directory.path.join("scraper");
        if !tls.exists() {
            issue(self.namespace(), "small-ca")?.save(&tls)?;
        }
        scrape(pod.metrics_address()?, Role::Chunkserver, &tls)
    }

    pub fn namespace(&self) -> &str {
        &self.cluster.ns
    }

    /// Replaces `HOME` with the namespace, and `ADDRESS` with that of the S3 server.
    pub fn apply(&self, manifest: &str) -> Result<()> {
        let manifest = manifest.replace("HOME", self.namespace()).replace("ADDRESS", S3_ADDRESS);
        kubectl::apply(&manifest).map(drop)
    }

    pub fn kubectl(&self, args: &str) -> Result<String> {
        kubectl::run(&Vec::from_iter(["-n", self.namespace()].into_iter().chain(args.split(' '))))
    }

    pub fn start_schedules(&self) -> Result<()> {
        self.apply(SCHEDULE_MANIFESTS)
    }

    pub fn last_success(&self, schedule: &str) -> Result<Option<String>> {
        let time = kubectl::field(self.namespace(), schedule, "{.status.lastSuccessfulTime}")?;
        Ok(Some(time).filter(|time| !time.is_empty()))
    }

    /// Waits until all of Curve's pods are ready, and health warns of nothing but space.
    pub fn wait_repaired(&self) -> Result<()> {
        kubectl::wait_ready(RELEASE_NAMESPACE, "")?;
        kubectl::wait_ready(self.namespace(), "small-")?;
        wait::until("the repair of the cluster", || {
            let status = self.cluster.status().map_err(|error| format!("{error:#}"))?;
            let messages = status["messages"].as_array().ok_or("no messages")?;
            let is_about_space = |text: &str| text.contains("filling up") || text.contains(" full");
            match messages.iter().all(|message| message.as_str().is_some_and(is_about_space)) {
                true => Ok(()),
                false => Err(status["messages"].to_string()),
            }
        })
    }

    /// The pool's used MiB and its capacity.
    fn usage(&self) -> Result<(u64, u64)> {
        let pool = &self.cluster.status()?["pools"][0];
        let mib = |key: &str| pool[key].as_u64().map(|bytes| bytes >> 20);
        mib("used").zip(mib("logical_capacity")).with_context(|| format!("usage in {pool}"))
    }

    pub fn remove(self) -> Result<()> {
        self.kubectl("delete curvebackupschedule,curvesnapshotschedule --all")?;
        self.kubectl("delete pod -l !app.kubernetes.io/component")?;
        self.kubectl("delete curverestore,volumesnapshot --all")?;
        self.kubectl("delete pvc -l !curve.io/cluster-namespace")?;
        wait::until("the pool to be empty", || match self.usage() {
            Ok((0..=8, _)) => Ok(()),
            other => Err(format!("{other:?}")),
        })?;
        self.kubectl("delete curvepool,curvefilesystem --all --wait=false").map(drop)
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for [name, ..] in CLASSES {
            let _ = kubectl::run(&["delete", "sc", &format!("{}-{name}", self.namespace())]);
        }
    }
}

/// A raw volume that takes the space that the loads leave, up to `FILL_PERCENT` of the pool.
pub struct Ballast {
    mib: u64,
    mib_max: u64,
    sum: String,
}

impl Ballast {
    const CHECKED_MIB: u32 = 64;

    pub fn create(site: &Site) -> Result<Self> {
        let ns = site.namespace();
        workload::claim_of(&format!("{ns}-block"), ns, "ballast", "Block", "4Gi")?;
        workload::pod(ns, "ballast", "ballast", "Block", Some("node3"))?;
        workload::wait_running(ns, "ballast")?;
        let sum = workload::write_random(ns, "ballast", "/dev/data", Self::CHECKED_MIB)?;
        let mut ballast = Self { mib: Self::CHECKED_MIB.into(), mib_max: 0, sum };
        ballast.adjust(site)?;
        Ok(ballast)
    }

    /// Returns the pool's usage in percent before the adjustment.
    pub fn adjust(&mut self, site: &Site) -> Result<u64> {
        let (used, capacity) = site.usage()?;
        let wanted = (self.mib + capacity * FILL_PERCENT / 100).saturating_sub(used);
        self.mib_max = self.mib_max.max(wanted);
        ensure!(wanted > self.mib_max / 2, "space does not return: {used} MiB are in use");
        let (start, count) = (self.mib.min(wanted), self.mib.abs_diff(wanted));
        let change = match wanted >= self.mib {
            true => format!(
                "dd if=/dev/urandom of=/dev/data bs=1M seek={start} count={count} oflag=direct"
            ),
            false => format!("blkdiscard -f --offset {start}M --length {count}M /dev/data"),
        };
        kubectl::exec(site.namespace(), "ballast", &change)?;
        self.mib = wanted;
        Ok(100 * used / capacity)
    }

    pub fn remove(self, site: &Site) -> Result<()> {
        let sum = workload::sum_of(site.namespace(), "ballast", "/dev/data", Self::CHECKED_MIB)?;
        ensure!(sum == self.sum, "the ballast has changed");
        site.kubectl("delete pod,pvc ballast").map(drop)
    }
}
