//! Follows docs/backups.md with Velero: a namespace is backed up with CSI snapshots, deleted and
//! restored.

use std::fs;

use anyhow::{Context, Result, ensure};
use curve_e2e::kubectl::{self, Namespace};
use curve_e2e::playground::Directory;
use curve_e2e::s3_server::{KEYS, S3Server};
use curve_e2e::{engine, manual, wait, workload};
use serde_json::{Value, json};
use xtask::cluster::{Cluster, images};
use xtask::image::clients::Velero;
use xtask::progress::step;

const ADDRESS: &str = "10.77.0.254:19410";
const MIB: u32 = 4;
/// The name, mode and request of each claim, and the path of its data. The volumes of the last two
/// are larger than their requests, which Velero repeats at the restore.
const CLAIMS: [(&str, &str, &str, &str); 3] = [
    ("files", "Filesystem", "64Mi", "/data/x"),
    ("rounded", "Block", "100M", "/dev/data"),
    ("tiny", "Filesystem", "10Mi", "/data/x"),
];

/// The name of a file claim, and of its pod.
const SHARED: &str = "shared";

/// Removes Velero on drop, and the cluster-scoped objects of its restores.
struct Installation;

impl Installation {
    /// `install` is the manual's command.
    fn create(install: &str, image: &str) -> Result<Self> {
        let list = manual::run(&format!("{} --image {image} --dry-run -o json", install.trim()))?;
        let mut list: Value = serde_json::from_str(&list).context("parse Velero's objects")?;
        let items = list["items"].as_array_mut().context("no items")?;
        let server = items.iter_mut().find(|item| item["kind"] == "Deployment");
        let pod = &mut server.context("no Deployment")?["spec"]["template"]["spec"];
        let env = pod["containers"][0]["env"].as_array_mut().context("no environment")?;
        // The S3 client must never look for credentials at a cloud's metadata address.
        env.push(json!({"name": "AWS_EC2_METADATA_DISABLED", "value": "true"}));
        let is_crd = |item: &mut Value| item["kind"] == "CustomResourceDefinition";
        let crds: Vec<Value> = items.extract_if(.., is_crd).collect();
        let installation = Self;
        kubectl::apply(&json!({"apiVersion": "v1", "kind": "List", "items": crds}).to_string())?;
        kubectl::run(&["wait", "crd", "-l", "component=velero", "--for=condition=Established"])?;
        kubectl::apply(&list.to_string())?;
        let location = "backupstoragelocation/default";
        kubectl::wait_field("velero", location, "{.status.phase}", "Available")?;
        Ok(installation)
    }
}

impl Drop for Installation {
    fn drop(&mut self) {
        if std::env::var_os("CURVE_E2E_KEEP").is_none() {
            // Only the running server removes the finalizer of a Restore.
            let _ = manual::run(
                "kubectl -n velero delete restores.velero.io --all || true
                 kubectl delete volumesnapshotcontents -l velero.io/restore-name --wait=false
                 kubectl delete namespace,clusterrolebinding,crd -l component=velero",
            );
        }
    }
}

/// Adapts the examples into `directory`, and returns the `sh` blocks of the manual's section.
fn commands(velero: &Velero, directory: &Directory, ns: &str, s3: &str) -> Result<Vec<String>> {
    let (dir, [access, secret]) = (directory.path.to_string_lossy(), KEYS);
    let keys = format!("[default]\naws_access_key_id={access}\naws_secret_access_key={secret}\n");
    fs::write(directory.path.join("keys"), keys)?;
    for file in ["backup.yaml", "restore.yaml"] {
        let example = manual::read(&format!("examples/velero/{file}"))?;
        fs::write(directory.path.join(file), example.replace("[shop]", &format!("[{ns}]")))?;
    }
    let page = manual::read("docs/backups.md")?
        .replace("examples/velero", &dir)
        .replace("velero/velero-plugin-for-aws:v1.14.3", &velero.plugin.name)
        .replace("--secret-file keys", &format!("--secret-file {dir}/keys"))
        .replace("https://minio.example.com", s3)
        .replace("\nvelero ", &format!("\n{}/velero ", velero.bin.display()));
    Ok(manual::sh_blocks(page.split_once("## Velero").context("no such section")?.1))
}

/// The lines of the engine's list that name one of `volumes`.
fn in_engine(list: &str, volumes: &[String]) -> Result<Vec<String>> {
    let all = kubectl::exec(engine::NAMESPACE, "demo-mds-0", &format!("curve {list} list"))?;
    let is_wanted = |line: &&str| volumes.iter().any(|volume| line.contains(volume));
    Ok(all.lines().filter(is_wanted).map(str::to_owned).collect())
}

fn wait_gone(list: &str, volumes: &[String]) -> Result<()> {
    wait::until(&format!("each {list} to be deleted"), || match in_engine(list, volumes) {
        Ok(left) if left.is_empty() => Ok(()),
        left => Err(format!("{left:?}")),
    })
}

/// Gives the cluster `demo` the file system of the chart's class, and starts a pod with a claim of
/// it. Returns the sum of its data.
fn start_file_claim(ns: &str) -> Result<String> {
    let in_demo = |args: &[&str]| kubectl::run(&[&["-n", engine::NAMESPACE], args].concat());
    in_demo(&["patch", "curvecluster/demo", "--type=merge", r#"-p={"spec":{"metaserver":{}}}"#])?;
    kubectl::apply(&format!(
        "apiVersion: curve.io/v1alpha1
kind: CurveFileSystem
metadata: {{name: shared, namespace: {}}}
spec: {{cluster: demo}}
",
        engine::NAMESPACE
    ))?;
    let file_system = "curvefilesystem/shared";
    kubectl::wait_field(engine::NAMESPACE, file_system, "{.status.phase}", "Ready")?;
    workload::claim_of("curve-file", ns, SHARED, "Filesystem", "64Mi")?;
    workload::pod(ns, SHARED, SHARED, "Filesystem", None)?;
    workload::wait_running(ns, SHARED)?;
    workload::write_random(ns, SHARED, "/data/x", MIB)
}

#[test]
#[ignore = "long: it builds Velero"]
fn a_deleted_namespace_is_restored_with_the_data_of_its_claims() -> Result<()> {
    let cluster = Cluster::open()?;
    let velero = step("Velero", |step| {
        let velero = Velero::build(&cluster.paths, step)?;
        images::load_extra(&cluster, &[velero.server.clone(), velero.plugin.clone()], step)?;
        Ok(velero)
    })?;
    engine::wait_settled()?;
    let directory = Directory::create("velero")?;
    let server = S3Server::start(&directory.path, ADDRESS, KEYS)?;
    server.make_bucket("velero")?;
    let namespace = Namespace::create("shop")?;
    let ns = &namespace.0;
    let blocks = commands(&velero, &directory, ns, &server.endpoint())?;
    let (install, back_up, restore, delete) = (&blocks[0], &blocks[1], &blocks[2], &blocks[3]);
    let _installation = Installation::create(install, &velero.server.name)?;

    let (mut sums, mut volumes) = (Vec::new(), Vec::new());
    for (name, mode, size, path) in CLAIMS {
        workload::start(ns, name, mode, size)?;
        sums.push(workload::write_random(ns, name, path, MIB)?);
        volumes.push(kubectl::field(ns, &format!("pvc/{name}"), "{.spec.volumeName}")?);
    }
    let shared_sum = start_file_claim(ns)?;
    manual::run(back_up)?;
    workload::write_random(ns, SHARED, "/data/x", MIB)?;
    workload::write_random(ns, "files", "/data/x", MIB)?;
    kubectl::run(&["delete", "namespace", ns])?;
    wait_gone("volume", &volumes)?;
    let snapshots = in_engine("volume snapshot", &volumes)?;
    ensure!(snapshots.len() == CLAIMS.len(), "the backup's snapshots are {snapshots:?}");

    manual::run(restore)?;
    let compare = || {
        workload::wait_running(ns, SHARED)?;
        ensure!(
            workload::sum_of(ns, SHARED, "/data/x", MIB)? == shared_sum,
            "the file claim differs"
        );
        CLAIMS.iter().zip(&sums).try_for_each(|((name, _, _, path), sum)| {
            workload::wait_running(ns, name)?;
            ensure!(workload::sum_of(ns, name, path, MIB)? == *sum, "the data of {name} differs");
            Ok(())
        })
    };
    compare()?;
    manual::run(delete)?;
    wait_gone("volume snapshot", &volumes)?;
    wait::until("the file snapshot to be deleted", || {
        let list = kubectl::exec(engine::NAMESPACE, "demo-mds-0", "curve fs snapshot list shared");
        list.ok().filter(|list| !list.contains("/volumes/")).map(drop).ok_or("it exists".to_owned())
    })?;
    compare()
}
