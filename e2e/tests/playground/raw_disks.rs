//! Servers on loop devices with sectors of 512 bytes and of 4 KiB.

use std::fs::File;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use curve_client::pattern::Ledger;
use curve_e2e::load::{Load, open, verify};
use curve_e2e::playground::{Directory, Playground, Running, binary, run};
use curve_e2e::wait;

/// A loop device, detached on drop.
struct Loop(String);

impl Loop {
    /// Creates the device, and a link to it at `name` in the playground's directory.
    fn linked(directory: &Directory, name: &str, sector: &str) -> Result<Self> {
        let file = directory.path.join(name.replace('/', "-"));
        File::create(&file)?.set_len(256 << 20)?;
        let file = file.to_str().context("a UTF-8 path")?;
        let shown = run("losetup", &["--find", "--show", "--sector-size", sector, file])?;
        let device = Self(shown.trim().to_owned());
        let link = directory.path.join("playground").join(name);
        std::fs::create_dir_all(link.parent().context("a parent")?)?;
        std::os::unix::fs::symlink(&device.0, link)?;
        Ok(device)
    }

    fn erase(&self, cluster: &str) -> Result<String> {
        let curve = binary()?.to_str().context("a UTF-8 path")?;
        run(curve, &["disk", "erase-device", &self.0, "--cluster-id", cluster])
    }
}

impl Drop for Loop {
    fn drop(&mut self) {
        let _ = run("losetup", &["--detach", &self.0]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_runs_on_raw_disks_and_they_are_erased_afterwards() -> Result<()> {
    let directory = Directory::create("raw-disks")?;
    let disks = [
        Loop::linked(&directory, "chunkserver-0/device", "512")?,
        Loop::linked(&directory, "chunkserver-1/device", "4096")?,
        Loop::linked(&directory, "chunkserver-1/log", "4096")?,
    ];
    let _mds = Loop::linked(&directory, "mds-0/device", "4096")?;
    let args = ["--mds", "1", "--device-size", "0.25Gi", "--log-device-size", "16 MiB"];
    let playground = Playground::start(&directory, &args)?;
    playground.curve(&["volume", "create", "data", "--size", "0.031Gi"])?;
    let ledger: Arc<Ledger> = Arc::default();
    let volume = open(&playground).await?;
    let mut load = Load::start(&volume, ledger.clone(), false);
    load.progress(100).await?;
    let ledger = load.finish().await?;
    volume.close();
    playground.kill_all()?;

    let playground = Playground::start(&directory, &[])?;
    let volume = open(&playground).await?;
    verify(&volume, &ledger).await?;
    volume.close();
    let cluster = playground.ready["cluster_id"].as_str().context("a cluster id")?.to_owned();
    playground.stop()?;
    for disk in &disks {
        let other = disk.erase("00000000-0000-4000-8000-000000000001");
        let error = other.err().context("erased for another cluster")?.to_string();
        ensure!(error.contains(&format!("belongs to cluster {cluster}")), "{error}");
        disk.erase(&cluster)?;
    }
    Ok(())
}

/// The command line of `chunkserver-0` on other disks, without sizes.
fn chunkserver(playground: &Playground, device: &Loop, log: &Loop) -> Result<Command> {
    let mds = playground.ready["mds"][0]["address"].as_str().context("an MDS address")?;
    let tls_dir = playground.dir().join("tls/chunkserver-0");
    let port = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
    let mut command = Command::new(binary()?);
    command.args(["chunkserver", "--name", "chunkserver-0", "--host", "other", "--mds", mds]);
    command.args(["--listen", &port, "--advertise", &port, "--listen-metrics", "127.0.0.1:0"]);
    command.args(["--device", &device.0, "--log-device", &log.0, "--tls-dir"]).arg(tls_dir);
    Ok(command)
}

#[test]
fn foreign_data_is_wiped_only_on_request_and_the_zone_arrives_later() -> Result<()> {
    let directory = Directory::create("foreign-disks")?;
    let playground = Playground::start(&directory, &["--mds", "1", "--device-size", "128Mi"])?;
    let _replaced = playground.freeze_child("chunkserver-0")?;
    let [device, log] = ["device", "log"].map(|name| {
        let disk = Loop::linked(&directory, &format!("spare/{name}"), "4096")?;
        run("mkfs.ext4", &["-q", &disk.0]).map(|_| disk)
    });
    let (device, log) = (device?, log?);
    let refused = chunkserver(&playground, &device, &log)?.output()?;
    let error = String::from_utf8_lossy(&refused.stderr);
    ensure!(!refused.status.success() && error.contains("holds an ext2/3/4"), "{error}");

    let zone_file = directory.path.join("zone");
    let mut wiping = chunkserver(&playground, &device, &log)?;
    wiping.arg("--wipe-foreign-signatures").env("CURVE_ZONE_FILE", &zone_file);
    let mut server = Running::start(&mut wiping)?;
    let has_zone = |zone: &str| {
        wait::until("the new disk and its zone", || {
            let disks = playground.curve(&["disk", "list", "-o", "json"]);
            let disks = disks.map_err(|error| error.to_string())?;
            let all: Vec<serde_json::Value> = serde_json::from_str(&disks).unwrap_or_default();
            let mut new = all.iter().filter(|disk| disk["host"] == "other" && disk["up"] == true);
            new.any(|disk| disk["zone"] == zone).then_some(()).ok_or(disks)
        })
    };
    has_zone("")?;
    std::fs::write(&zone_file, "east")?;
    has_zone("east")?;
    server.stop()
}
