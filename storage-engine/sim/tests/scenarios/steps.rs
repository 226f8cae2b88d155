//! What an administrator does to a cluster, and reads from it.

use std::fmt::{Debug, Display};

use anyhow::{Context, Result, ensure};
use curve_api::proto::{self, Comparison, CopysetScrub, DeviceStatus, EndedScrub, FailureDomain};
use curve_client::{AttachOptions, CreatePool, CreateVolume, MdsError, Volume};
use curve_sim::{CHUNKSERVERS, MDS, Stage, volume_request};
use curve_store::{Disk, SimDisk};
use curve_testbed::network::Name;
use curve_testbed::script;
use curve_wire::pki::Role;
use curve_wire::tls::Protocol;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

pub const LOCAL_POOL: &str = "local";
const METRICS_PORT: u16 = 9003;

#[track_caller]
pub fn assert_refused<T: Debug, E: Display>(result: Result<T, E>, words: &str) {
    match result {
        Ok(value) => panic!("expected an error with {words:?}, got {value:?}"),
        Err(error) => assert!(format!("{error:#}").contains(words), "{error:#} lacks {words:?}"),
    }
}

/// Kills all `names`, and then starts them again.
pub async fn restart(stage: &Stage, names: &[Name]) {
    kill_all(names).await;
    start_all(stage, names).await;
}

pub async fn kill_all(names: &[Name]) {
    futures::future::join_all(names.iter().copied().map(script::kill)).await;
}

pub async fn start_all(stage: &Stage, names: &[Name]) {
    for name in names {
        stage.start(name).await;
    }
}

/// Kills all `names`, and starts them with blank disks.
pub async fn wipe(stage: &Stage, names: &[Name]) {
    kill_all(names).await;
    for name in names {
        script::devices().replace(&stage.device(name), SimDisk::new(stage.disk(name).len()));
    }
    start_all(stage, names).await;
}

/// Crash-consistent copies of the disks of some servers.
pub struct Images(Vec<(Name, SimDisk)>);

impl Images {
    pub fn take(stage: &Stage, names: &[Name]) -> Self {
        Self(names.iter().map(|name| (*name, stage.disk(name).after_kill())).collect())
    }

    /// The servers must not run.
    pub fn revert(self, stage: &Stage) {
        for (name, image) in self.0 {
            script::devices().replace(&stage.device(name), image);
        }
    }
}

pub async fn create_pool(stage: &Stage, name: &str, replicas: u32) -> Result<()> {
    let pool = CreatePool {
        name: name.to_owned(),
        replicas,
        failure_domain: FailureDomain::Host,
        allows_single_replica: replicas == 1,
        ..CreatePool::default()
    };
    stage.mds.create_pool(pool).await?;
    Ok(())
}

/// The request for a volume in [`LOCAL_POOL`].
pub fn local_request(name: &str, size: u64, host: &str) -> CreateVolume {
    let plain = volume_request(name, size);
    CreateVolume { pool: LOCAL_POOL.to_owned(), host: host.to_owned(), ..plain }
}

/// The request for a clone in the default pool.
pub fn clone_request(name: &str, snapshot: &str) -> CreateVolume {
    CreateVolume { source: Some(snapshot.into()), ..volume_request(name, 0) }
}

/// Creates `VOLUME@SNAPSHOT`.
pub async fn snapshot(stage: &Stage, volume: &str, name: &str) -> Result<(), MdsError> {
    stage.mds.create_snapshots([(volume.into(), name.to_owned())]).await.map(drop)
}

pub async fn attach_read_only(stage: &Stage, name: &str) -> Result<Volume> {
    let node = script::HOST.to_owned();
    let options = AttachOptions { node, read_only: true, ..AttachOptions::default() };
    let session = stage.mds.attach(name, &options).await?;
    Ok(Volume::open(stage.mds.clone(), session).await?)
}

pub async fn detach(stage: &Stage, volume: Volume) -> Result<()> {
    volume.close();
    Ok(stage.mds.detach(volume.session().id, volume.session().volume).await?)
}

pub async fn wait_for_volume(
    stage: &Stage,
    name: &str,
    holds: impl Fn(&proto::Volume) -> bool,
) -> proto::Volume {
    let check = async || {
        let volume = stage.mds.get_volume(name).await?;
        ensure!(holds(&volume), "{volume:?}");
        Ok(volume)
    };
    script::until(&format!("volume {name} to change"), check).await
}

/// Waits until a message of the cluster's health has these words.
pub async fn wait_for_message(stage: &Stage, words: &str) -> proto::ClusterStatus {
    stage.wait_for(words, |status| status.messages.iter().any(|it| it.contains(words))).await
}

/// Keeps leaders where they are, which makes the health warn.
pub async fn pause_leader_moves(stage: &Stage) -> Result<(), MdsError> {
    stage.mds.pause_schedulers(vec!["leaders".to_owned()], true).await
}

/// Unlike `Stage::wait_until_healthy`, this tolerates a paused scheduler.
pub async fn wait_until_caught_up(stage: &Stage) {
    let is_whole = |it: &proto::ClusterStatus| {
        it.copysets_degraded + it.copysets_unavailable + it.copysets_lagging == 0
    };
    stage.wait_for("all replicas to catch up", is_whole).await;
}

pub async fn device(stage: &Stage, name: Name) -> Result<DeviceStatus> {
    let mut devices = stage.mds.status().await?.devices.into_iter();
    devices.find(|device| device.name == name).with_context(|| format!("{name} has no device"))
}

/// The chunkserver that leads most copysets.
pub async fn busiest_chunkserver(stage: &Stage) -> Result<Name> {
    let devices = stage.mds.status().await?.devices;
    let most = devices.iter().max_by_key(|device| device.leaders).context("no device")?;
    CHUNKSERVERS.into_iter().find(|name| *name == most.name).context("it is no chunkserver")
}

pub async fn leading_mds(stage: &Stage) -> Result<Name> {
    let members = stage.mds.status().await?.mds;
    let leader = members.iter().find(|mds| mds.leader).context("no MDS leads")?;
    MDS.into_iter().find(|name| *name == leader.name).context("it is no MDS")
}

/// Scrubs the copysets of a volume, and returns their results.
pub async fn scrub(stage: &Stage, volume: &str) -> Result<Vec<EndedScrub>> {
    stage.mds.start_scrub(Some(volume)).await?;
    let is_pending =
        |it: &CopysetScrub| it.requested || it.running.as_ref().is_some_and(|it| it.requested);
    let results = async || {
        let copysets = stage.mds.scrubs(Some(volume)).await?.copysets;
        ensure!(!copysets.is_empty() && !copysets.iter().any(is_pending), "{copysets:?}");
        copysets.into_iter().map(|it| it.last.context("it has no result")).collect()
    };
    Ok(script::until("the end of the scrub", results).await)
}

/// Scrubs a volume, and checks that its replicas are equal.
pub async fn compare_replicas(stage: &Stage, volume: &str) -> Result<()> {
    let results = scrub(stage, volume).await?;
    ensure!(results.iter().all(|it| it.comparison() == Comparison::Alike), "{results:?}");
    Ok(())
}

/// Scrapes a server, and returns the value of a metric without labels.
pub async fn metric(stage: &Stage, server: Name, name: &str) -> Result<u64> {
    let role = if MDS.contains(&server) { Role::Mds } else { Role::Chunkserver };
    let address = format!("{server}:{METRICS_PORT}");
    let mut stream = stage.mds.certificates().connect(&address, role, Protocol::Http1).await?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await?;
    let mut text = String::new();
    stream.read_to_string(&mut text).await?;
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(value.with_context(|| format!("{server} has no metric {name}"))?.parse()?)
}
