//! `curve must-gather`. It is needed most when the cluster is broken, so a part that fails is noted
//! in the bundle and does not stop the others.

mod bundle;
mod kubernetes;
mod redact;

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use curve_api::proto::ScrapeTarget;
use curve_client::MdsClient;
use curve_report::inventory;
use curve_wire::pki::Role;
use curve_wire::tls::Protocol;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use self::bundle::Bundle;
use crate::command::{copyset, scrub, status};
use crate::connection::{Cluster, ClusterArgs};
use crate::lifetime;
use crate::output;
use crate::plugin::{self, NamespaceOf, Target};

const MDS_DEADLINE: Duration = Duration::from_secs(10);
/// The end of each log file that is included.
const LOG_BYTES_MAX: u64 = 8 << 20;

#[derive(clap::Args)]
#[command(after_help = "Example:
  kubectl curve must-gather
  curve must-gather /tmp/bundle.tar.gz")]
pub struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// The archive to create, or a directory for curve-must-gather-TIME.tar.gz.
    #[arg(default_value = ".")]
    path: PathBuf,
}

pub fn run(Args { cluster, mut path }: Args) -> Result<()> {
    let name = jiff::Timestamp::now().strftime("curve-must-gather-%Y%m%d-%H%M%S").to_string();
    if path.is_dir() {
        path.push(format!("{name}.tar.gz"));
    }
    lifetime::run_command(async move {
        let (mds, kubernetes) = match plugin::flags() {
            Some(flags) => {
                let target = Target::find(flags, NamespaceOf::Cluster).await?;
                (target.connect().await, Some(target))
            }
            None => (Ok(cluster.connect().await?), None),
        };
        let mut bundle = Bundle::create(&path, name)?;
        match &kubernetes {
            Some(target) => kubernetes::gather(&mut bundle, target).await?,
            None => gather_playground_logs(&mut bundle, cluster.path()?)?,
        }
        match mds {
            Ok(mds) => {
                gather_engine(
                    &mut bundle,
                    &Cluster { mds: mds.with_deadline(MDS_DEADLINE), kubernetes },
                )
                .await?
            }
            Err(error) => bundle.add("status.json", Err(error))?,
        }
        let failures = bundle.finish()?;
        if failures > 0 {
            eprintln!(
                "warning: the bundle is incomplete; errors.txt in it lists {failures} failures"
            );
        }
        println!("{}", path.display());
        Ok(())
    })
}

async fn gather_engine(bundle: &mut Bundle, cluster: &Cluster) -> Result<()> {
    let mds = &cluster.mds;
    match mds.scrape_targets().await {
        Ok(all) => {
            bundle
                .add_all(all.iter().map(|it| (format!("metrics/{}.txt", it.name), scrape(mds, it))))
                .await?
        }
        Err(error) => bundle.add("metrics", Err(error.into()))?,
    }
    match mds.status().await {
        Ok(found) => bundle.add_json("status.json", Ok(status::status_json(&found)))?,
        Err(error) => return bundle.add("status.json", Err(error.into())),
    }
    let volumes = inventory::list(&cluster.mds).await;
    bundle.add_json(
        "volumes.json",
        volumes.map(|all| all.iter().map(output::entry_json).collect()),
    )?;
    let copysets = mds
        .list_copysets()
        .await
        .map(|all| Value::from_iter(all.iter().map(copyset::copyset_json)));
    bundle.add_json("copysets.json", copysets.map_err(Into::into))?;
    let scrubs = mds.scrubs(None).await.map(|found| scrub::scrubs_json(&found));
    bundle.add_json("scrubs.json", scrubs.map_err(Into::into))
}

async fn scrape(mds: &MdsClient, target: &ScrapeTarget) -> Result<String> {
    let role = if target.component == "mds" { Role::Mds } else { Role::Chunkserver };
    let mut stream = mds.certificates().connect(&target.address, role, Protocol::Http1).await?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response.split_once("\r\n\r\n").context("the response has no body")?.1.to_owned())
}

fn gather_playground_logs(bundle: &mut Bundle, config: &Path) -> Result<()> {
    if !config.with_file_name("playground.json").exists() {
        return Ok(());
    }
    for file in fs::read_dir(config.with_file_name("log")).into_iter().flatten().flatten() {
        bundle.add(&format!("logs/{}", file.file_name().display()), tail(&file.path()))?;
    }
    Ok(())
}

fn tail(path: &Path) -> Result<String> {
    let (mut file, mut bytes) = (File::open(path)?, Vec::new());
    let start = file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(LOG_BYTES_MAX)))?;
    file.read_to_end(&mut bytes)?;
    // A partial line could begin inside a URL, whose password would not be recognized.
    Ok(String::from_utf8_lossy(&bytes).split_inclusive('\n').skip((start > 0).into()).collect())
}
