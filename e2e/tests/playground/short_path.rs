//! Single reads of an attached device from the replica on its node.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use curve_e2e::metrics::scrape;
use curve_e2e::playground::{Directory, Playground};
use curve_e2e::wait;
use curve_wire::pki::Role;

/// `host-1` has `chunkserver-0`.
const ATTACH: &str = r#"
$CURVE encryption disable
$CURVE volume create data --size 16Mi
soon holds 'all(.devices[]; .io_path | IN("io_uring", "aio", "sync"))' status
ln -s $(unshare --uts sh -c 'hostname host-1; $CURVE volume attach data --state-dir agent') device
"#;
const WRITE: &str = "head -c 16M /dev/urandom >data; dd if=data of=device bs=1M oflag=direct";
const READ: &str = "dd if=device bs=8k iflag=direct | cmp - data";
const PATIENCE: Duration = Duration::from_secs(90);

fn short_reads(playground: &Playground) -> Result<f64> {
    let ports = playground.ports()?;
    let port = ports.iter().find(|it| it.process == "chunkserver-0" && it.kind == "metrics");
    let tls = playground.dir().join("tls/admin");
    let metrics = scrape(port.context("no port")?.address, Role::Chunkserver, &tls)?;
    metrics.sum("curve_chunkserver_short_path_reads_total", "").context("no such metric")
}

/// Writes new data, and checks it until some reads have taken the short path.
fn read_over_short_path(directory: &Directory, playground: &Playground) -> Result<()> {
    directory.bash(WRITE)?;
    let before = wait::until("the metrics", PATIENCE, || {
        short_reads(playground).map_err(|it| it.to_string())
    })?;
    let mut read = Ok(String::new());
    wait::until("reads over the short path", PATIENCE, || {
        read = directory.bash(READ);
        match short_reads(playground) {
            Ok(count) if count > before => Ok(()),
            _ if read.is_err() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })?;
    read.map(drop)
}

#[test]
fn the_short_path_serves_current_data_through_failures_and_with_tls() -> Result<()> {
    let directory = Directory::create("short-path")?;
    let playground = Playground::start_small(&directory)?;
    directory.bash(ATTACH)?;
    let checks = || {
        read_over_short_path(&directory, &playground)?;
        let frozen = playground.freeze_child("chunkserver-0")?;
        directory.bash(READ).context("read while the replica is stopped")?;
        drop(frozen);
        directory.bash("$CURVE encryption enable --wait")?;
        read_over_short_path(&directory, &playground).context("with TLS")?;
        directory.bash("$CURVE volume attach data --force --state-dir other")?;
        let is_fenced = directory.bash(&format!("sleep 2; {READ}")).is_err();
        directory.bash("$CURVE volume detach data --state-dir other")?;
        ensure!(is_fenced, "a fenced attachment can still read");
        Ok(())
    };
    let checked = checks();
    directory.bash("$CURVE volume detach data --state-dir agent")?;
    checked.and(playground.stop())
}
