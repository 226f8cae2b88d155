//! Schedules back up and snapshot a tenant's file claim, and new claims are filled from both. Uses a
//! CurveCluster of its own, with metaservers.

use anyhow::{Result, ensure};
use curve_e2e::kubectl::{self, Namespace};
use curve_e2e::playground::Directory;
use curve_e2e::s3_server::S3Server;
use curve_e2e::{wait, workload};

const S3_ADDRESS: &str = "10.77.0.254:19401";
const MESSAGE: &str = r#"jsonpath={.status.conditions[?(@.type=="Ready")].message}"#;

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
apiVersion: curve.io/v1alpha1
kind: CurveTenant
metadata: {name: team, namespace: HOME}
spec: {cluster: own, namespaces: [TEAM], quota: {bytes: 512Mi}}
---
apiVersion: curve.io/v1alpha1
kind: CurveFileSystem
metadata: {name: data, namespace: HOME}
spec: {cluster: own, tenant: team}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: HOME}
provisioner: file.csi.curve.io
parameters: {cluster: HOME/own, fileSystem: data}
";

const SECRET: &str = "
apiVersion: v1
kind: Secret
metadata: {name: keys, namespace: PLACE}
stringData: {AWS_ACCESS_KEY_ID: curve, AWS_SECRET_ACCESS_KEY: secret}
";

/// The backups are started by hand, so their schedule is one that hardly ever fires.
const SCHEDULES: &str = "
apiVersion: curve.io/v1alpha1
kind: CurveBackupSchedule
metadata: {name: files, namespace: HOME}
spec:
  cluster: own
  selector: {matchLabels: {protect: always}}
  schedule: '0 0 29 2 *'
  keep: 1
  s3: {bucket: backups, endpoint: 'http://ADDRESS', credentialsSecret: keys}
---
apiVersion: curve.io/v1alpha1
kind: CurveSnapshotSchedule
metadata: {name: files, namespace: HOME}
spec:
  cluster: own
  selector: {matchLabels: {protect: always}}
  schedule: '* * * * *'
  fileVolumeSnapshotClassName: curve-file
";

const RESTORE: &str = "
apiVersion: curve.io/v1alpha1
kind: CurveRestore
metadata: {name: latest, namespace: PLACE}
spec:
  backup: files/TEAM/origin
  s3: {bucket: backups, endpoint: 'http://ADDRESS', credentialsSecret: keys}
";

const CLAIM: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: NAME, namespace: PLACE}
spec:
  accessModes: [ReadWriteMany]
  storageClassName: HOME
  resources: {requests: {storage: 64Mi}}
  dataSourceRef: {SOURCE}
";
const FROM_BACKUP: &str = "apiGroup: curve.io, kind: CurveRestore, name: latest";

const FILL: &str = "cd /data && mkdir d && dd if=/dev/urandom of=d/big bs=1M count=6 2>/dev/null \
    && ln d/big link && ln -s d/big symlink && echo text >d/text && chown 7:8 d/text \
    && chmod 640 d/text && mkfifo fifo && truncate -s 9M sparse && echo end >>sparse";
const TREE: &str = "cd /data && find . -exec stat -c '%n %f %u %g %h %s %Y' {} + | sort \
    && find . -type f -exec md5sum {} + | sort";

struct Namespaces<'a> {
    home: &'a str,
    team: &'a str,
}

#[test]
#[ignore = "long: starts a cluster of its own"]
fn a_file_claim_is_restored_from_its_scheduled_backup_and_snapshot() -> Result<()> {
    let [home, team] = [Namespace::create("backup-home")?, Namespace::create("backup-team")?];
    let all @ Namespaces { home, team } = Namespaces { home: &home.0, team: &team.0 };
    let directory = Directory::create("file-backup")?;
    let server = S3Server::start(&directory.path, S3_ADDRESS, ["curve", "secret"])?;
    server.make_bucket("backups")?;
    all.apply(CLUSTER, &[])?;
    for place in [home, team] {
        all.apply(SECRET, &[("PLACE", place)])?;
    }
    for object in ["curvecluster/own", "curvefilesystem/data"] {
        kubectl::wait_field(home, object, "{.status.phase}", "Ready")?;
    }
    workload::claim_of(home, team, "origin", "Filesystem", "64Mi")?;
    all.start_pod("origin")?;
    kubectl::exec(team, "origin", FILL)?;
    let first = kubectl::exec(team, "origin", TREE)?;
    ensure!(first.contains("./d/big"), "{first}");

    kubectl::run(&["-n", team, "label", "pvc/origin", "protect=always"])?;
    all.apply(SCHEDULES, &[])?;
    says(home, "curvebackupschedule/files", "1 claims are selected")?;
    all.back_up("first")?;
    let snapshot = all.wait_for_a_snapshot()?;
    kubectl::run(&["-n", home, "delete", "curvesnapshotschedule/files"])?;
    kubectl::exec(team, "origin", "cd /data && echo more >>d/big && rm fifo && echo new >new")?;
    let second = kubectl::exec(team, "origin", TREE)?;
    all.back_up("second")?;
    let objects = format!("{:?}", server.objects("backups")?);
    ensure!(objects.matches("_backups/").count() == 1, "{objects}");

    // The cluster's own namespace is another tenant's, so it may not use the file system.
    for place in [home, team] {
        all.apply(RESTORE, &[("PLACE", place)])?;
        all.apply(CLAIM, &[("NAME", "restored"), ("PLACE", place), ("SOURCE", FROM_BACKUP)])?;
    }
    says(home, "curverestore/latest", "does not belong to tenant")?;
    let source =
        format!("apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: {snapshot}");
    all.apply(CLAIM, &[("NAME", "cloned"), ("PLACE", team), ("SOURCE", &source)])?;
    for (name, expected) in [("restored", &second), ("cloned", &first)] {
        all.start_pod(name)?;
        let found = kubectl::exec(team, name, TREE)?;
        ensure!(found == *expected, "{name} has\n{found}\ninstead of\n{expected}");
    }
    says(team, "curverestore/latest", "1 claims are restored")?;
    all.remove_everything(&directory)
}

fn says(namespace: &str, object: &str, words: &str) -> Result<()> {
    kubectl::wait_words(&["-n", namespace, "get", object, "-o", MESSAGE], &[words])
}

impl Namespaces<'_> {
    fn apply(&self, manifest: &str, values: &[(&str, &str)]) -> Result<String> {
        let common = [("HOME", self.home), ("TEAM", self.team), ("ADDRESS", S3_ADDRESS)];
        let all = values.iter().chain(&common);
        kubectl::apply(
            &all.fold(manifest.to_owned(), |text, (key, value)| text.replace(key, value)),
        )
    }

    /// The pod has the name of its claim.
    fn start_pod(&self, name: &str) -> Result<()> {
        workload::pod(self.team, name, name, "Filesystem", None)?;
        workload::wait_running(self.team, name)
    }

    fn back_up(&self, job: &str) -> Result<()> {
        kubectl::run(&["-n", self.home, "create", "job", job, "--from=cronjob/files-backup"])?;
        says(self.home, "curvebackupschedule/files", &format!("Job {job} succeeded"))
    }

    /// Returns the name of the first snapshot once none is unready.
    fn wait_for_a_snapshot(&self) -> Result<String> {
        let each = "{range .items[*]}{.metadata.name}={.status.readyToUse} {end}";
        wait::until("a ready snapshot", || {
            let all =
                kubectl::field(self.team, "volumesnapshots", each).map_err(|it| it.to_string())?;
            let names = all.split_whitespace().map(|one| one.strip_suffix("=true"));
            let first = names.collect::<Option<Vec<_>>>().and_then(|names| names.first().copied());
            first.map(str::to_owned).ok_or_else(|| all.clone())
        })
    }

    /// Also checks that the schedule takes the snapshot of its last backup with it.
    fn remove_everything(&self, directory: &Directory) -> Result<()> {
        let Self { home, team } = self;
        let snapshots = || kubectl::exec(home, "own-mds-0", "curve fs snapshot list data");
        ensure!(snapshots()?.matches("backup-").count() == 1, "{}", snapshots()?);
        kubectl::run(&["-n", home, "delete", "curvebackupschedule/files"])?;
        ensure!(!snapshots()?.contains("backup-"), "{}", snapshots()?);
        directory.bash(&format!(
            "delete() {{ kubectl delete \"$@\"; }}
            for ns in {home} {team}; do delete -n $ns curverestore,pvc,volumesnapshot --all --wait=false; done
            delete -n {team} pod,pvc,volumesnapshot --all; delete sc/{home}"
        ))?;
        kubectl::wait_field(home, "curvetenant/team", "{.status.used.volumes}", "0")?;
        kubectl::run(&["-n", home, "delete", "curvecluster,curvetenant", "--all"]).map(drop)
    }
}
