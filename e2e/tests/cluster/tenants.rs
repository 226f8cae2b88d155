//! Tenants, and a file system with a shared cache and lifecycle rules, through their custom
//! resources. Uses a CurveCluster of its own.

use anyhow::{Result, ensure};
use curve_e2e::kubectl::{self, Namespace};
use curve_e2e::playground::Directory;
use curve_e2e::s3_server::S3Server;
use curve_e2e::workload;

const S3_ADDRESS: &str = "10.77.0.254:19004";

/// `HOME` has the cluster and belongs to the default tenant; `TEAM` belongs to the tenant `team`.
const CLUSTER: &str = "
apiVersion: curve.io/v1alpha1
kind: CurveCluster
metadata: {name: own, namespace: HOME}
spec:
  deletionPolicy: Destroy
  destroyConfirmation: own
  mds: {replicas: 1}
  metaserver: {storage: {hostPath: /var/lib/curve, size: 2Gi}}
  nodeSets: [{name: default, count: 3, device: {hostPath: /var/lib/curve, size: 1Gi}}]
---
apiVersion: v1
kind: Secret
metadata: {name: keys, namespace: HOME}
stringData: {AWS_ACCESS_KEY_ID: curve, AWS_SECRET_ACCESS_KEY: secret}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: HOME-block}
provisioner: block.csi.curve.io
parameters: {cluster: HOME/own}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: HOME-file}
provisioner: file.csi.curve.io
parameters: {cluster: HOME/own, fileSystem: data}
";

const TENANT: &str = "
apiVersion: curve.io/v1alpha1
kind: CurveTenant
metadata: {name: team, namespace: HOME}
spec: {cluster: own, namespaces: [TEAM], quota: {bytes: 100Mi}, limits: {iops: 1000}}
---
apiVersion: curve.io/v1alpha1
kind: CurveFileSystem
metadata: {name: data, namespace: HOME}
spec:
  cluster: own
  tenant: team
  data: {pool: default, s3: {bucket: data, endpoint: 'http://ADDRESS', credentialsSecret: keys}}
  cache: {pool: {name: default, size: 32Mi}}
  lifecycle: {rules: [{name: cold, path: /volumes, after: 1s, action: move}]}
  trash: {onDelete: true, retention: 2 days}
";

const WARMUP: &str = "
apiVersion: curve.io/v1alpha1
kind: CurveWarmup
metadata: {name: all, namespace: HOME}
spec: {fileSystem: data, paths: [/volumes], pin: true}
";

/// It even claims to be used by the tenant's namespace.
const STATIC_VOLUME: &str = "
apiVersion: v1
kind: PersistentVolume
metadata: {name: HOME-NAME}
spec:
  accessModes: [ReadWriteOnce]
  volumeMode: MODE
  capacity: {storage: 32Mi}
  claimRef: {namespace: HOME, name: NAME}
  storageClassName: static
  csi:
    driver: DRIVER.csi.curve.io
    volumeHandle: HANDLE
    volumeAttributes: {cluster: HOME/own, csi.storage.k8s.io/pod.namespace: TEAM, MORE}
";

const SNAPSHOT: &str = "
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata: {name: one, namespace: TEAM}
spec: {volumeSnapshotClassName: curve-block, source: {persistentVolumeClaimName: block}}
";

const STATIC_SNAPSHOT: &str = "
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotContent
metadata: {name: HOME}
spec:
  deletionPolicy: Retain
  driver: block.csi.curve.io
  source: {snapshotHandle: HANDLE}
  volumeSnapshotRef: {namespace: HOME, name: one}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata: {name: one, namespace: HOME}
spec: {source: {volumeSnapshotContentName: HOME}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: restored, namespace: HOME}
spec:
  accessModes: [ReadWriteOnce]
  storageClassName: HOME-block
  resources: {requests: {storage: 32Mi}}
  dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: one}
";

struct Namespaces<'a> {
    home: &'a str,
    team: &'a str,
}

#[test]
#[ignore = "long: starts a cluster of its own"]
fn a_tenant_gets_its_quota_and_policies_and_nothing_of_others() -> Result<()> {
    let [home, team] = [Namespace::create("home")?, Namespace::create("team")?];
    let all @ Namespaces { home, team } = Namespaces { home: &home.0, team: &team.0 };
    let directory = Directory::create("tenants")?;
    let server = S3Server::start(&directory.path, S3_ADDRESS, ["curve", "secret"])?;
    server.make_bucket("data")?;
    all.apply(CLUSTER, &[])?;
    all.wait_ready("curvecluster/own")?;
    // It exists before the tenant, which takes it over.
    all.claim(team, "block", "block", "32Mi")?;
    workload::pod(team, "block", "block", "Filesystem", None)?;
    workload::wait_running(team, "block")?;
    workload::delete_pod(team, "block")?;
    all.creates_no_file_system_in_a_forbidden_pool()?;
    for bad in [("/volumes", "volumes"), ("after: 1s,", ""), ("after: 1s", "after: 6M")] {
        ensure!(
            all.apply(TENANT, &[bad]).is_err_and(|error| error.to_string().contains("rule cold: ")),
            "{bad:?}"
        );
    }
    all.apply(TENANT, &[])?;
    all.wait_ready("curvefilesystem/data")?;
    all.follows_policies()?;
    for driver in ["block", "file"] {
        let name = format!("large-{driver}");
        all.claim(team, &name, driver, "40Mi")?;
        kubectl::wait_event(team, &name, &["40 MiB requested, 64 MiB of 100 MiB used"])?;
    }
    kubectl::wait_field(home, "curvetenant/team", "{.status.used.volumes}", "2")?;
    ensure!(!kubectl::field(home, "secret/curve-tenant-team", r"{.data.tls\.crt}")?.is_empty());
    all.refuses_crossings()?;
    directory.bash(&format!(
        "delete() {{ kubectl delete \"$@\"; }}
        empty() {{ delete -n $1 pod,pvc,volumesnapshot,curvewarmup --all; }}
        empty {home}; delete pv/{home}-{{mounted,raw,files}}
        empty {team}; delete sc/{home}-{{block,file}}"
    ))?;
    kubectl::wait_field(home, "curvetenant/team", "{.status.used.volumes}", "0")?;
    kubectl::run(&["-n", home, "delete", "curvecluster,curvetenant", "--all"]).map(drop)
}

impl Namespaces<'_> {
    fn apply(&self, manifest: &str, values: &[(&str, &str)]) -> Result<String> {
        let common = [("HOME", self.home), ("TEAM", self.team), ("ADDRESS", S3_ADDRESS)];
        kubectl::apply(
            &values
                .iter()
                .chain(&common)
                .fold(manifest.to_owned(), |text, (key, value)| text.replace(key, value)),
        )
    }

    fn wait_ready(&self, object: &str) -> Result<()> {
        kubectl::wait_field(self.home, object, "{.status.phase}", "Ready")
    }

    fn claim(&self, namespace: &str, name: &str, driver: &str, size: &str) -> Result<()> {
        workload::claim_of(&format!("{}-{driver}", self.home), namespace, name, "Filesystem", size)
    }

    fn creates_no_file_system_in_a_forbidden_pool(&self) -> Result<()> {
        self.apply(TENANT, &[("quota:", "pools: [fast], quota:")])?;
        let message = "-o=jsonpath={.status.conditions[*].message}";
        let get = ["-n", self.home, "get", "curvefilesystem/data", message];
        kubectl::wait_words(&get, &["may not use pool \"default\": expected one of fast"])?;
        let listed = kubectl::exec(self.home, "own-mds-0", "curve fs list -o json")?;
        ensure!(!listed.contains("\"data\""), "{listed}");
        Ok(())
    }

    fn follows_policies(&self) -> Result<()> {
        let Self { home, team } = *self;
        self.claim(team, "files", "file", "32Mi")?;
        workload::pod(team, "files", "files", "Filesystem", None)?;
        workload::wait_running(team, "files")?;
        let sum = workload::write_random(team, "files", "/data/file", 2)?;
        let du = ["-n", home, "exec", "own-mds-0", "--", "curve", "fs", "du", "data", "-o", "json"];
        kubectl::wait_words(&du, &["\"bucket_bytes\": 2097152"])?;
        self.apply(WARMUP, &[])?;
        kubectl::wait_event(home, "all", &["1 of 1 files, 2 MiB of 2 MiB"])?;
        kubectl::exec(team, "files", "rm /data/file && mv /data/.curve-trash/*/file /data")?;
        ensure!(workload::sum_of(team, "files", "/data/file", 2)? == sum);
        Ok(())
    }

    fn refuses_crossings(&self) -> Result<()> {
        let (Self { home, team }, refusal) = (self, &["does not belong to tenant \"default\""]);
        self.claim(home, "dynamic", "file", "1Mi")?;
        kubectl::wait_event(home, "dynamic", refusal)?;
        self.apply(SNAPSHOT, &[])?;
        kubectl::wait_field(team, "volumesnapshot/one", "{.status.readyToUse}", "true")?;
        let volume = kubectl::field(team, "pvc/block", "pv/{.spec.volumeName}")?;
        let handle = &*kubectl::field(team, &volume, "{.spec.csi.volumeHandle}")?;
        for (name, mode, driver, handle, more) in [
            ("mounted", "Filesystem", "block", handle, ""),
            ("files", "Filesystem", "file", home, "fileSystem: data"),
            ("raw", "Block", "block", handle, ""),
        ] {
            self.apply(
                STATIC_VOLUME,
                &[
                    ("NAME", name),
                    ("MODE", mode),
                    ("DRIVER", driver),
                    ("HANDLE", handle),
                    ("MORE", more),
                ],
            )?;
            workload::claim_of("static", home, name, mode, "32Mi")?;
            workload::pod(home, name, name, mode, None)?;
            kubectl::wait_event(home, name, refusal)?;
            workload::delete_pod(home, name)?;
        }
        let content = kubectl::field(
            team,
            "volumesnapshot/one",
            "vsc/{.status.boundVolumeSnapshotContentName}",
        )?;
        self.apply(
            STATIC_SNAPSHOT,
            &[("HANDLE", &kubectl::field(team, &content, "{.status.snapshotHandle}")?)],
        )?;
        kubectl::wait_event(home, "restored", refusal)?;
        self.refuses_the_deletion_of_the_snapshot()
    }

    fn refuses_the_deletion_of_the_snapshot(&self) -> Result<()> {
        let (home, content) = (self.home, &format!("volumesnapshotcontent/{}", self.home));
        let set_policy = |policy: &str| {
            let patch = format!(r#"{{"spec": {{"deletionPolicy": "{policy}"}}}}"#);
            kubectl::run(&["patch", content, "--type=merge", "-p", &patch])
        };
        set_policy("Delete")?;
        kubectl::run(&["-n", home, "delete", "pvc/restored"])?;
        kubectl::run(&["-n", home, "delete", "volumesnapshot/one", "--wait=false"])?;
        // The snapshotter's event leaves the reason out.
        let logs =
            "-n curve-system logs -l app.kubernetes.io/component=csi-controller --all-containers";
        let logs = Vec::from_iter(logs.split(' ').chain(["--tail=200"]));
        kubectl::wait_words(&logs, &[&format!("{home}, whose tenant does not own it")])?;
        set_policy("Retain")?;
        kubectl::run(&["wait", "--for=delete", content])?;
        // After a failed restore, the provisioner would take minutes to remove its finalizer.
        let unprotect = r#"{"metadata": {"finalizers": null}}"#;
        let _ = kubectl::run(&[
            "-n",
            home,
            "patch",
            "volumesnapshot/one",
            "--type=merge",
            "-p",
            unprotect,
        ]);
        let snapshots = kubectl::exec(home, "own-mds-0", "curve volume snapshot list")?;
        ensure!(snapshots.contains("snapshot-"), "{snapshots}");
        Ok(())
    }
}
