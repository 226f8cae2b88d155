//! Node sets on host devices and on the claims of another StorageClass. The disks are loop devices;
//! all nodes share one /dev.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, symlink};
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use curve_e2e::kubectl;
use curve_e2e::playground::Directory;
use serde_json::{Value, json};
use xtask::cluster::Cluster;

use crate::operator_lifecycle::own_cluster::OwnCluster;

const LINKS: &str = "/dev/disk/by-id";
/// The directory of the Filesystem volumes on their node.
const DIRECTORY: &str = "/var/lib/curve-e2e-claims";

fn run(program: &str, args: &[&str]) -> Result<String> {
    let output = Command::new(program).args(args).output().context(program.to_owned())?;
    ensure!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// A loop device with a stable path. Removed on drop.
struct Disk {
    file: PathBuf,
    device: String,
    link: String,
}

impl Disk {
    fn create(directory: &Directory, name: &str, mib: u64, sector: &str) -> Result<Self> {
        let file = directory.path.join(name);
        File::create(&file)?.set_len(mib << 20)?;
        let path = file.to_str().context("a UTF-8 path")?;
        let device = run("losetup", &["--find", "--show", "--sector-size", sector, path])?;
        let link = format!("{LINKS}/curve-e2e-{}-{name}", std::process::id());
        let disk = Self { file, device, link };
        fs::create_dir_all(LINKS)?;
        symlink(&disk.device, &disk.link)?;
        Ok(disk)
    }

    /// The first block, which has the superblock of Curve and of ext4.
    fn head(&self) -> Result<Vec<u8>> {
        let mut head = vec![0; 4096];
        File::open(&self.file)?.read_exact_at(&mut head, 0)?;
        Ok(head)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.link);
        let _ = run("losetup", &["--detach", &self.device]);
    }
}

/// Uses a volume across a change of the spec and a restart of the chunkservers, then destroys the
/// cluster. `disks` are those after the change.
fn use_and_destroy(
    cluster: &OwnCluster,
    disks: &[Disk],
    change: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let ns = cluster.ns.as_str();
    let blank = || -> Result<usize> {
        let heads = disks.iter().map(Disk::head).collect::<Result<Vec<_>>>()?;
        Ok(heads.iter().filter(|head| head.iter().all(|byte| *byte == 0)).count())
    };
    cluster.wait_ready()?;
    let sum = cluster.start_user(ns, None)?;
    change()?;
    ensure!(blank()? == 0, "a disk was not formatted");
    kubectl::run(&["-n", ns, "delete", "pods", "-l", "curve.io/node-set"])?;
    OwnCluster::verify(ns, &sum)?;
    cluster.wait_ready()?;
    cluster.destroy(ns)?;
    ensure!(blank()? == disks.len(), "a disk still has Curve's header");
    Ok(())
}

#[test]
#[ignore = "long"]
fn host_devices_are_wiped_only_on_request_and_erased_with_the_cluster() -> Result<()> {
    let directory = Directory::create("host-devices")?;
    let disks = [
        Disk::create(&directory, "host1", 512, "512")?,
        Disk::create(&directory, "host2", 512, "4096")?,
        Disk::create(&directory, "host3", 512, "512")?,
        Disk::create(&directory, "spare", 512, "512")?,
    ];
    run("mkfs.ext4", &["-q", &disks[2].device])?;
    let foreign = disks[2].head()?;
    let cluster = OwnCluster::prepare("operator-devices")?;
    let device = |(n, disk): (u8, &Disk)| json!({"node": format!("node{n}"), "path": disk.link});
    let devices: Vec<Value> = (1..=3).zip(&disks).map(device).collect();
    let mut spec = json!({
        "mds": {"replicas": 1, "storage": OwnCluster::directory()},
        "nodeSets": [{"name": "raw", "count": 3, "device": {"hostDevices": devices}}],
    });
    cluster.apply(&spec)?;
    let logs = ["-n", &cluster.ns, "logs", "small-raw-2"];
    kubectl::wait_words(&logs, &["wipe-foreign-signatures"])?;
    kubectl::wait_field(&cluster.ns, OwnCluster::OBJECT, "{.status.disks}", "2/3")?;
    ensure!(disks[2].head()? == foreign, "the refused disk was written to");

    spec["nodeSets"][0]["wipeForeignSignatures"] = json!(true);
    cluster.apply(&spec)?;
    spec["nodeSets"][0]["device"]["hostDevices"][0]["path"] = json!(disks[3].link);
    spec["replaceDisks"] = json!(["small-raw-0", "small-raw-1"]);
    use_and_destroy(&cluster, &disks[1..], || {
        let before = disks[1].head()?;
        cluster.change("a new disk, and one in place", &spec, || Ok(()))?;
        ensure!(disks[1].head()? != before, "the disk was not formatted again");
        Ok(())
    })
}

/// A StorageClass with static `local` volumes. Removed on drop, with `directory` on the host.
struct StaticClass {
    name: String,
    directory: PathBuf,
}

impl StaticClass {
    fn create() -> Result<Self> {
        let name = format!("operator-static-{}", std::process::id());
        let class = json!({
            "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": name},
            "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer",
        });
        let directory = Cluster::open()?.node_path("node1", DIRECTORY)?;
        kubectl::apply(&class.to_string())?;
        Ok(Self { name, directory })
    }

    fn add(&self, name: &str, node: &str, mode: &str, path: &str) -> Result<()> {
        let on_node = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [node]});
        let volume = json!({
            "apiVersion": "v1", "kind": "PersistentVolume",
            "metadata": {"name": format!("{}-{name}", self.name), "labels": {"class": self.name}},
            "spec": {
                "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "2Gi"},
                "storageClassName": self.name, "volumeMode": mode, "local": {"path": path},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
            },
        });
        kubectl::apply(&volume.to_string()).map(drop)
    }
}

impl Drop for StaticClass {
    fn drop(&mut self) {
        let _ =
            kubectl::run(&["delete", "pv", "-l", &format!("class={}", self.name), "--wait=false"]);
        let _ = kubectl::run(&["delete", "storageclass", &self.name]);
        let _ = fs::remove_dir_all(&self.directory);
    }
}

#[test]
#[ignore = "long"]
fn claims_in_both_volume_modes_store_a_cluster_without_root_and_grow() -> Result<()> {
    let directory = Directory::create("block-claims")?;
    let disks = [
        Disk::create(&directory, "claim2", 1024, "512")?,
        Disk::create(&directory, "claim3", 1024, "4096")?,
    ];
    let class = StaticClass::create()?;
    // One for the MDS, which takes its kind of storage from the first node set.
    for name in ["a", "b", "larger"] {
        fs::create_dir_all(class.directory.join(name))?;
        class.add(name, "node1", "Filesystem", &format!("{DIRECTORY}/{name}"))?;
    }
    for (node, disk) in ["node2", "node3"].into_iter().zip(&disks) {
        // As udev would.
        run("chgrp", &["6", &disk.device])?;
        run("chmod", &["g+rw", &disk.device])?;
        class.add(node, node, "Block", &disk.link)?;
    }
    let cluster = OwnCluster::prepare("operator-claims")?;
    let claim = |mode: &str, size: Value| {
        let template = json!({"storageClassName": class.name, "volumeMode": mode, "size": size});
        json!({"volumeClaimTemplate": template})
    };
    let mut spec = json!({
        "mds": {"replicas": 1},
        "runAsNonRoot": true,
        "nodeSets": [
            {"name": "raw", "count": 2, "device": claim("Block", json!(1 << 30))},
            {"name": "files", "count": 1, "device": claim("Filesystem", json!("1.0Gi"))},
        ],
    });
    cluster.apply(&spec)?;
    spec["nodeSets"][0]["device"] = claim("Block", json!("1Gi"));
    cluster.apply(&spec).context("write the same size as a string")?;
    spec["nodeSets"][1]["device"] = claim("Filesystem", json!("2Gi"));
    use_and_destroy(&cluster, &disks, || {
        // The test's own pod runs as root, so the level applies only from here on.
        let level = "pod-security.kubernetes.io/enforce=restricted";
        kubectl::run(&["label", "namespace", &cluster.ns, level])?;
        cluster.change("a larger claim", &spec, || Ok(()))?;
        let sizes = crate::operator_changes::devices(&cluster, "capacity")?;
        ensure!(sizes["small-files-0"].as_u64() > Some(1 << 30), "{sizes:?}");
        ensure!(kubectl::exec(&cluster.ns, "small-mds-0", "id -u")? == "65532\n");
        Ok(())
    })
}
