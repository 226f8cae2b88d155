//! Follows docs/import-export.md: a tenant trains from an imported bucket, and exports its checkpoint.

use anyhow::{Context, Result, ensure};
use curve_e2e::kubectl::{self, Namespace};
use curve_e2e::playground::Directory;
use curve_e2e::s3_server::{KEYS, S3Server};
use curve_e2e::{manual, workload};
use xtask::conda;
use xtask::paths::Paths;

const S3_ADDRESS: &str = "10.77.0.254:19402";
const ENDPOINT: &str = "https://minio.example.com";

const CLUSTER: &str = "
apiVersion: curve.io/v1alpha1
kind: CurveCluster
metadata: {name: own, namespace: HOME}
spec:
  deletionPolicy: Destroy
  destroyConfirmation: own
  mds: {replicas: 1}
  metaserver: {storage: {hostPath: /var/lib/curve, size: 2Gi}}
  nodeSets: [{name: default, count: 3, device: {hostPath: /var/lib/curve, size: 2Gi}}]
---
apiVersion: curve.io/v1alpha1
kind: CurveTenant
metadata: {name: team, namespace: HOME}
spec: {cluster: own, namespaces: [TEAM]}
";

const IMAGES: &str = "
    mkdir -p buckets/{results,raw/images/{0..9}}
    for n in $(seq 500); do head -c 110592 /dev/urandom >buckets/raw/images/$((n % 10))/$n.rgb; done
";

/// The example, on the test's cluster. Its image cannot be pulled, so PyTorch comes from the host.
fn example(home: &str, endpoint: &str) -> Result<String> {
    let programs = conda::PYTORCH.install(&Paths::from_env()?)?;
    let root = programs.parent().context("the package's directory")?.display();
    let changes = [
        ("namespace: curve", format!("namespace: {home}")),
        ("  cluster: demo", "  cluster: own\n  tenant: team".to_owned()),
        ("curve/demo", format!("{home}/own")),
        ("curve/datasets", format!("{home}/datasets")),
        (ENDPOINT, endpoint.to_owned()),
        ("pytorch/pytorch:latest", "localhost/curve-test:dev".to_owned()),
        ("[python,", "[/torch/bin/python,".to_owned()),
        ("volumes:", format!("volumes:\n      - {{name: torch, hostPath: {{path: {root}}}}}")),
        ("volumeMounts:", "volumeMounts:\n        - {name: torch, mountPath: /torch}".to_owned()),
    ];
    let text = manual::read("examples/training.yaml")?;
    Ok(changes.iter().fold(text, |text, (old, new)| text.replace(old, new)))
}

#[test]
#[ignore = "long: installs PyTorch"]
fn pytorch_trains_from_an_imported_bucket_and_exports_its_checkpoint() -> Result<()> {
    let [home, team] = [Namespace::create("training-home")?, Namespace::create("training")?];
    let (home, team) = (&*home.0, &*team.0);
    kubectl::apply(&CLUSTER.replace("HOME", home).replace("TEAM", team))?;
    let directory = Directory::create("training")?;
    let server = S3Server::start(&directory.path, S3_ADDRESS, KEYS)?;
    directory.bash(IMAGES)?;
    std::fs::write(directory.path.join("training.yaml"), example(home, &server.endpoint())?)?;
    // The example has objects of two namespaces, so `-n` would be refused.
    let prelude = format!(
        "{}kubectl config view --raw >config; export KUBECONFIG=$PWD/config
         kubectl config set-context --current --namespace {team}\n",
        server.shell()
    );
    let page = manual::read("docs/import-export.md")?.replace(ENDPOINT, &server.endpoint());
    let blocks = manual::sh_blocks(&page.replace("examples/training.yaml", "training.yaml"));
    let run = |script: &str| directory.bash(&format!("{prelude}{script}"));

    run(&blocks[0])?;
    let log = run("kubectl logs job/train")?;
    ensure!(log.contains("epoch 2: "), "{log}");
    run(&blocks[2])?;
    run("s3 results/run-1/model.pt -o model.pt; test $(stat -c %s model.pt) -gt 4000000")?;
    let python = conda::PYTORCH.install(&Paths::from_env()?)?.join("python");
    run(&format!("{} -c 'import torch; torch.load(\"model.pt\")[\"weight\"]'", python.display()))?;

    run(&format!("put raw/images/new new\n{}", blocks[1]))?;
    workload::pod(team, "old", "images", "Filesystem", None)?;
    workload::wait_running(team, "old")?;
    kubectl::exec(team, "old", "test -e /data/0/10.rgb && test ! -e /data/new")?;

    run("kubectl delete job,pod,pvc,curveimport,curveexport --all")?;
    kubectl::run(&["delete", "storageclass", "datasets"])?;
    kubectl::wait_field(home, "curvetenant/team", "{.status.used.volumes}", "0")?;
    kubectl::run(&["-n", home, "delete", "curvecluster,curvetenant", "--all"]).map(drop)
}

/// The short form, on the file system `shared` with the StorageClass `ns` and the Secret `keys`: a clone
/// of an import is exported.
pub fn imports_and_exports(ns: &str, directory: &Directory, endpoint: &str) -> Result<()> {
    directory.bash("mkdir -p buckets/raw/in; echo imported >buckets/raw/in/file")?;
    let s3 = format!("bucket: raw, endpoint: '{endpoint}', credentialsSecret: keys");
    kubectl::apply(&format!(
        "apiVersion: curve.io/v1alpha1
kind: CurveImport
metadata: {{name: raw, namespace: {ns}}}
spec: {{fileSystem: shared, s3: {{{s3}, prefix: in}}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: raw, namespace: {ns}}}
spec:
  accessModes: [ReadWriteMany]
  storageClassName: {ns}
  resources: {{requests: {{storage: 16Mi}}}}
  dataSourceRef: {{apiGroup: curve.io, kind: CurveImport, name: raw}}
---
apiVersion: curve.io/v1alpha1
kind: CurveExport
metadata: {{name: raw, namespace: {ns}}}
spec: {{claim: raw, s3: {{{s3}, prefix: out}}}}
"
    ))?;
    kubectl::wait_field(ns, "curveexport/raw", "{.status.phase}", "Ready")?;
    directory.bash("cmp buckets/raw/{in,out}/file")?;
    kubectl::run(&["-n", ns, "delete", "pvc/raw", "curveimport/raw", "curveexport/raw"]).map(drop)
}
