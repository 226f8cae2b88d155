//! JSON keys, exit codes and metrics, from a running playground.

use std::net::SocketAddr;
use std::process::Command;

use anyhow::{Context, Result};
use curve_e2e::facts::Facts;
use curve_e2e::metrics::{Exposition, scrape};
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground, binary, run};
use curve_e2e::s3_server::{KEYS, S3Server, env};
use curve_e2e::wait;
use curve_wire::pki::Role;

use crate::reference;
use crate::released::fixture::words;

const AGENT_METRICS: &str = "127.0.0.1:19031";
const MOUNT_METRICS: &str = "127.0.0.1:19032";

/// Commands run with `-o json`, ordered so that each has non-empty output. `BUCKET` stands
/// for the flags of a bucket for backups.
const CREATE: &[&str] = &[
    "pool create spare",
    "pool set-overcommit spare 200",
    "volume create data --size 8Mi",
    "volume resize data --size 16Mi",
    "volume set-qos data --iops 9000",
    "fs create files",
    "fs quota files --size 1Gi",
    "tenant create team --namespaces lab --size 1Gi --iops 9000",
    "tenant set team --volumes 7",
    "tenant assign team --volume data",
    "fs trash set files --on-delete",
    "fs cache set files --size 16Mi",
    "fs lifecycle files --rule old --path / --after 30d --action expire --run",
];
const WHILE_ATTACHED: &[&str] = &[
    "volume snapshot create data@one",
    "volume snapshot list",
    "volume snapshot changes data@one",
    "volume list",
    "volume show data",
    "fs list",
    "fs show files",
    "fs check files",
    "fs gc files --dry-run",
    "fs du files",
    "fs trash list files",
    "fs trash restore files /removed",
    "fs cache warm files / --job all",
    "fs cache show files",
    "fs upgrade files",
    "tenant list",
    "tenant show team",
    "volume locate data",
    "feature-level show",
    "volume backup series=data BUCKET",
    "backup list BUCKET",
    "backup verify series BUCKET",
    "volume restore series --name restored BUCKET",
    "scrub start --volume data --wait",
    "scrub schedule --always",
    "scheduler pause balance",
    "scheduler list",
    "status",
    "scheduler resume",
    "pool list",
    "disk list",
    "copyset list",
    "disk drain chunkserver-0",
    "disk undrain chunkserver-0",
];
const DELETE: &[&str] = &[
    "volume rollback data@one",
    "volume snapshot delete data@one",
    "volume delete data",
    "fs delete files",
    "pool delete spare",
];
/// Commands whose exit status scripts rely on.
const EXITS: &[&str] = &[
    "volume delete missing",
    "volume show missing",
    "volume create data",
    "volume create data --size lots",
    "volume list --unknown",
    "fs show missing",
];

pub fn observed(directory: &Directory) -> Result<Vec<(&'static str, Facts)>> {
    let playground = Playground::start_with_bucket(directory)?;
    // Recording fixtures runs a release's binaries, which the current docs may not describe.
    let is_checkout = std::env::var_os("CURVE_RELEASE_SOURCE").is_none();
    let s3 = S3Server::start(&directory.path, "127.0.0.1:19000", KEYS)?;
    s3.make_bucket("backups")?;
    let bucket = format!("--bucket backups --endpoint {}", s3.endpoint());
    let mut output = Facts::default();
    output.add_types("playground start ", &playground.ready);
    let mut ask = |line: &str| -> Result<()> {
        let keys: &[_] = if line.ends_with("BUCKET") { &env(KEYS) } else { &[] };
        let line = &line.replace("BUCKET", &bucket);
        let json = playground.curve_with(keys, &words(&format!("{line} -o json")))?;
        if json.is_empty() {
            return Ok(());
        }
        let command = line.split(" --").next().unwrap_or(line);
        output.add_types(
            &format!("{command} "),
            &serde_json::from_str(&json).context(line.to_owned())?,
        );
        Ok(())
    };
    CREATE.iter().try_for_each(|line| ask(line))?;
    let state = format!("--state-dir {}", directory.path.join("node").display());
    let attach = format!("volume attach data {state} --listen-metrics {AGENT_METRICS}");
    let device = playground.curve(&words(&attach))?;
    let metrics = (|| {
        ask(&attach)?;
        run(
            "qemu-io",
            &["-f", "raw", "-t", "none", "-c", "write 0 64k", "-c", "read 0 64k", device.trim()],
        )?;
        let flags = &["--listen-metrics", MOUNT_METRICS];
        let mount = Mount::with_options(&playground, "files", directory.path.join("mount"), flags)?;
        std::fs::write(mount.at.join("file"), "data")?;
        directory.bash("echo data >mount/removed; rm mount/removed")?;
        wait_for_rates(&playground)?;
        WHILE_ATTACHED.iter().try_for_each(|line| ask(line))?;
        let (facts, mut scrapes) = metrics(&playground)?;
        let tls = playground.dir().join("tls/admin");
        scrapes.push(scrape(MOUNT_METRICS.parse()?, Role::Admin, &tls)?);
        mount.unmount().map(|()| (facts, scrapes))
    })();
    // Detach even after a failure, or the device would outlive its cluster.
    ask(&format!("volume detach data {state}"))?;
    let (metrics, scrapes) = metrics?;
    DELETE.iter().try_for_each(|line| ask(line))?;
    for line in EXITS {
        let mut curve = Command::new(binary()?);
        let status =
            curve.args(words(line)).env("CURVE_CONFIG", playground.config()).output()?.status;
        output.add(format!("{line} exits with {:?}", status.code().context("an exit status")?));
    }
    playground.stop()?;
    if is_checkout {
        reference::check_metrics_page(&scrapes)?;
    }
    Ok(vec![("output.txt", output), ("metrics.txt", metrics)])
}

/// A session's `rates` are null until its first report.
fn wait_for_rates(playground: &Playground) -> Result<()> {
    wait::until("the session's rates", || {
        match playground.curve(&words("volume show data -o json")) {
            Ok(shown) if shown.contains("written_bytes") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
}

fn metrics(playground: &Playground) -> Result<(Facts, Vec<Exposition>)> {
    let mut scrapes = Vec::new();
    let (mut facts, tls) = (Facts::default(), playground.dir().join("tls/admin"));
    let ports = playground.ports()?.into_iter().filter(|port| port.kind == "metrics");
    let agent = ("agent".to_owned(), AGENT_METRICS.parse::<SocketAddr>()?);
    for (process, address) in ports.map(|port| (port.process, port.address)).chain([agent]) {
        let process = process.split('-').next().unwrap_or_default();
        let role = match process {
            "agent" | "playground" => Role::Admin,
            "mds" => Role::Mds,
            _ => Role::Chunkserver,
        };
        let scraped = scrape(address, role, &tls)?;
        scraped.add_names(&mut facts, process);
        scrapes.push(scraped);
    }
    Ok((facts, scrapes))
}
