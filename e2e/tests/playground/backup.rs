//! Backups of a striped volume to a real S3 server, restored into another cluster.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use curve_client::{AttachOptions, BlockDevice, Volume};
use curve_e2e::load::attach;
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground, binary};
use curve_e2e::random::noise;
use curve_e2e::s3_server::{KEYS, S3Server, env};
use curve_e2e::{s3_gate, wait};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

const ADDRESS: &str = "127.0.0.1:19300";
const MIB: usize = 1 << 20;
/// An interrupted backup resumes at a multiple of this.
const WINDOW: u64 = 1 << 30;
/// The last block is partial.
const SIZE: usize = 40 * MIB + 512;

fn words(line: &str) -> Vec<String> {
    let line = format!("{line} --bucket backups --prefix a/b/ --endpoint http://{ADDRESS} -o json");
    line.split(' ').map(String::from).collect()
}

fn curve(playground: &Playground, line: &str) -> Result<Value> {
    let text = playground
        .curve_with(&env(KEYS), &Vec::from_iter(words(line).iter().map(String::as_str)))?;
    Ok(serde_json::from_str(&text).unwrap_or_default())
}

fn refuses(playground: &Playground, line: &str, reason: &str) -> Result<()> {
    let result = format!("{:?}", curve(playground, line));
    ensure!(result.contains(reason), "{line}: {result}");
    Ok(())
}

/// Compression does not shrink the data, so each large layer is an object of its own.
async fn write(volume: &Volume, model: &mut [u8], at: usize, len: usize) -> Result<()> {
    model[at..at + len].copy_from_slice(&noise(len)?);
    Ok(volume.write(at as u64, model[at..at + len].to_vec().into()).await?)
}

async fn check(playground: &Playground, name: &str, model: &[u8]) -> Result<()> {
    let volume = attach(playground, name).await?;
    ensure!(
        volume.size() == SIZE as u64 && volume.read(0, SIZE as u32).await? == model,
        "{name} differs"
    );
    Ok(playground.mds()?.detach(volume.session().id, volume.session().volume).await?)
}

/// Kills a full backup once it has uploaded something.
fn interrupt_a_backup(playground: &Playground, server: &S3Server) -> Result<()> {
    let count = || Ok::<_, anyhow::Error>(server.objects("backups")?.len());
    let (before, mut command) = (count()?, Command::new(binary()?));
    command.args(words("volume backup data --full")).envs(env(KEYS));
    let mut child = command.env("CURVE_CONFIG", playground.config()).spawn()?;
    while count().is_ok_and(|now| now < before + 3) && child.try_wait()?.is_none() {
        std::thread::sleep(Duration::from_millis(1));
    }
    child.kill()?;
    Ok(child.wait().map(drop)?)
}

/// Repeating the backup of a snapshot repairs lost objects, and with `--full` also corrupt ones.
fn replace_a_damaged_backup(playground: &Playground, server: &S3Server) -> Result<()> {
    let object = |suffix: &str| {
        let mut objects = server.objects("backups")?;
        objects
            .retain(|path| path.to_string_lossy().contains("/repaired/") && path.ends_with(suffix));
        ensure!(objects.len() <= 1, "replaced data was kept: {objects:?}");
        Ok(objects.pop())
    };
    curve(playground, "volume backup repaired=data@monday")?;
    // MinIO does not store objects as plain files.
    if let Some(layer) = object("3")? {
        std::fs::remove_file(layer)?;
        curve(playground, "volume backup repaired=data@monday")?;
        std::fs::write(object("3")?.context("the layer was not uploaded again")?, "corrupt")?;
        curve(playground, "volume backup repaired=data@monday --full")?;
        ensure!(std::fs::metadata(object("3")?.context("no layer")?)?.len() > 4 << 20);
        std::fs::write(object("monday")?.context("no manifest")?, "corrupt")?;
        curve(playground, "volume backup repaired=data@monday --full")?;
        curve(playground, "backup verify repaired")?;
    }
    curve(playground, "backup delete repaired@monday").map(drop)
}

/// Retention spares the backup of a restore that has only a session, as with read-only keys.
async fn spare_a_backup_in_use(playground: &Playground, server: &S3Server) -> Result<()> {
    let runs = || {
        let mut objects = server.objects("backups")?;
        objects.retain(|path| path.to_string_lossy().contains("/spared/_data/"));
        let run =
            |path: &PathBuf| Some(path.to_str()?.split("/_data/").nth(1)?.get(..16)?.to_owned());
        Ok::<_, anyhow::Error>(BTreeSet::from_iter(objects.iter().filter_map(run)))
    };
    playground.curve(&["volume", "create", "spared", "--size", "1Mi"])?;
    curve(playground, "volume backup spared")?;
    let node = format!("restore.{}", runs()?.first().context("no backup")?);
    let mds = playground.mds()?;
    let session = mds.attach("spared", &AttachOptions { node, ..AttachOptions::default() }).await?;
    curve(playground, "volume backup spared --keep 1")?;
    ensure!(runs()?.len() == 2, "the backup was deleted during its restore");
    mds.detach(session.id, session.volume).await?;
    curve(playground, "volume backup spared --keep 1")?;
    ensure!(runs()?.len() == 1, "the backup was kept after its restore");
    Ok(())
}

/// The restore cannot finish, because the chunkservers are frozen until it has got the signal.
async fn cancel_a_restore(playground: &Playground) -> Result<()> {
    let names = playground.pids()?.into_iter().map(|(name, _)| name);
    let names = names.filter(|name| name.starts_with("chunkserver"));
    let frozen = names.map(|name| playground.freeze_child(&name)).collect::<Result<Vec<_>>>()?;
    ensure!(!frozen.is_empty(), "no chunkserver was found");
    let mut command = Command::new(binary()?);
    command.args(words("volume restore data")).envs(env(KEYS)).stderr(Stdio::piped());
    let mut child = command.env("CURVE_CONFIG", playground.config()).spawn()?;
    let mds = playground.mds()?;
    while mds.list_volumes("", 0).await?.volumes.is_empty() && child.try_wait()?.is_none() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    kill(Pid::from_raw(child.id() as i32), Signal::SIGINT)?;
    drop(frozen);
    let said = String::from_utf8(child.wait_with_output()?.stderr)?;
    ensure!(said.contains("the restore was cancelled"), "{said}");
    ensure!(mds.list_volumes("", 0).await?.volumes.is_empty(), "its volume was left: {said}");
    ensure!(mds.all_snapshots(None).await?.is_empty(), "its snapshot was left: {said}");
    Ok(())
}

async fn back_up_and_restore(
    start: fn(&std::path::Path, &str, [&str; 2]) -> Result<S3Server>,
) -> Result<()> {
    let directory = Directory::create("backup")?;
    let server = start(&directory.path, ADDRESS, KEYS)?;
    server.make_bucket("backups")?;
    let playground = Playground::start_with_volumes(&directory)?;
    playground.curve(&[
        "volume",
        "create",
        "data",
        "--size",
        &SIZE.to_string(),
        "--stripe-unit",
        "64Ki",
    ])?;
    let (volume, mut model) = (attach(&playground, "data").await?, vec![0; SIZE]);
    write(&volume, &mut model, MIB, 32 * MIB).await?;
    curve(&playground, "volume backup data")?;
    write(&volume, &mut model, SIZE - 1024, 1024).await?;
    playground.curve(&["volume", "snapshot", "create", "data@monday"])?;
    let monday = model.clone();
    curve(&playground, "volume backup data@monday")?;

    write(&volume, &mut model, 4 * MIB - 512, 1024).await?;
    volume.discard(7 * MIB as u64, 6 * MIB as u64).await?;
    model[7 * MIB..13 * MIB].fill(0);
    let last = curve(&playground, "volume backup data --keep 2 --request-id 7")?;
    ensure!(last[0]["uploaded"].as_u64().is_some_and(|bytes| bytes < 16 << 10), "{last}");
    ensure!(curve(&playground, "volume backup data --request-id 7")? == last);
    let listed = curve(&playground, "backup list")?;
    ensure!(
        listed[0]["name"] == "monday" && listed[1] == last[0] && listed[2].is_null(),
        "{listed}"
    );
    ensure!(playground.mds()?.all_snapshots(None).await?.len() == 2, "an old snapshot was kept");
    replace_a_damaged_backup(&playground, &server)?;
    interrupt_a_backup(&playground, &server)?;
    spare_a_backup_in_use(&playground, &server).await?;
    let config = playground.config();
    playground.kill_all()?;
    std::fs::remove_dir_all(config.parent().context("its directory")?)?;

    let playground = Playground::start_with_volumes(&directory)?;
    cancel_a_restore(&playground).await?;
    curve(&playground, "volume restore data")?;
    check(&playground, "data", &model).await?;
    refuses(&playground, "volume restore data@monday", "exists: choose another name")?;
    refuses(&playground, "volume restore data@sunday --name x", "there is no backup data@sunday")?;
    curve(&playground, "volume restore data@monday --name data --overwrite")?;
    check(&playground, "data", &monday).await?;
    curve(&playground, "backup delete data@monday")?;
    curve(&playground, "backup verify data")?;

    // MinIO detects such damage itself, and reports it as a temporary failure.
    for object in server.objects("backups")?.iter().filter(|path| path.ends_with("5")) {
        let mut data = std::fs::read(object)?;
        *data.last_mut().context("empty")? ^= 1;
        std::fs::write(object, data)?;
    }
    if server.objects("backups")?.iter().any(|path| path.ends_with("5")) {
        refuses(&playground, "volume restore data --name damaged", "/5 is corrupt")?;
        refuses(&playground, "volume restore data --name data --overwrite", "/5 is corrupt")?;
        check(&playground, "data", &monday).await?;
    }
    let mds = playground.mds()?;
    ensure!(
        mds.list_volumes("", 0).await?.volumes.len() == 1
            && mds.all_snapshots(None).await?.is_empty()
    );
    playground.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn incremental_backups_restore_into_another_cluster() -> Result<()> {
    back_up_and_restore(S3Server::start).await
}

/// The number of objects with this name, in all runs.
fn count(server: &S3Server, name: &str) -> Result<usize> {
    Ok(server.objects("backups")?.iter().filter(|path| path.ends_with(name)).count())
}

/// Writes to two windows, and kills their backup while the bucket holds up the second.
async fn kill_after_a_window(
    (directory, playground): (&Directory, &Playground),
    server: &S3Server,
    volume: &Volume,
    request: u8,
) -> Result<()> {
    let data = noise(4 * MIB)?;
    volume.write(0, data[..128 << 10].to_vec().into()).await?;
    for at in (WINDOW..volume.size()).step_by(4 * MIB) {
        volume.write(at, data.clone().into()).await?;
    }
    let hold = directory.path.join("hold");
    std::fs::write(&hold, "PUT /window.1")?;
    let (before, mut command) = (count(server, "window.0")?, Command::new(binary()?));
    command.args(words(&format!("volume backup data --request-id {request}"))).envs(env(KEYS));
    let mut child = command.env("CURVE_CONFIG", playground.config()).spawn()?;
    wait::until("the backup of the first window", || match count(server, "window.0") {
        Ok(now) if now > before => Ok(()),
        other => Err(format!("{other:?}")),
    })?;
    child.kill()?;
    ensure!(child.wait()?.code().is_none(), "the backup ended before it was killed");
    Ok(std::fs::remove_file(hold)?)
}

/// A tenant's volume is lost, and its empty successor is backed up. The tenant has no room to spare.
const AFTER_A_DISASTER: &str = r#"
    $CURVE tenant create team --size 4Mi --volumes 1; $CURVE tenant credential team --ca-dir playground/tls --out team
    $CURVE volume create db --size 4Mi --tenant team --iops 500
    lost=$($CURVE volume backup db $S3 -o json | jq -r '.[0].name'); $CURVE volume delete db
    $CURVE volume create db --size 4Mi; $CURVE volume backup db --keep 1 $S3; $CURVE volume delete db
    refused "db@$lost, db@" $CURVE volume restore db $S3; holds 'length == 2' backup verify db $S3
    $CURVE tenant set team --snapshots 0; $CURVE volume restore db@$lost $S3 --config team/client.toml
    refused 'exceed its quota' $CURVE volume restore db@$lost --name more $S3
    $CURVE tenant set team --snapshots 9
    for _ in 1 2; do $CURVE volume backup db --keep 1 $S3; done; holds 'length == 3' backup list db $S3
    $CURVE volume delete db; $CURVE volume restore db $S3
    holds '.tenant == "team" and .limits.iops == 500' volume show db
    holds 'all(.name | startswith("restoring-") | not)' volume list
"#;

fn bash(directory: &Directory, script: &str) -> Result<()> {
    let keys = env(KEYS).map(|(name, value)| format!("export {name}='{value}'\n")).concat();
    directory
        .bash(&format!("{keys}S3='--bucket backups --endpoint http://{ADDRESS}'{script}"))
        .map(drop)
}

/// The tenant's rate limits keep both restores running until they are killed.
const KILL_RESTORES: &str = r#"
    $CURVE tenant create team; $CURVE tenant assign team --volume data; $CURVE tenant assign team --file-system files
    head -c 9M /dev/urandom >mnt/big; $CURVE backup create files $S3; $CURVE volume backup data $S3
    $CURVE tenant set team --file-bytes-per-second 256Ki --bytes-per-second 256Ki
    $CURVE volume create restoring-by-hand --size 1Mi
    $CURVE volume restore data --name copy $S3 & volume=$!
    $CURVE backup restore files files/copy $S3 & files=$!
    soon holds 'any(.[].sessions[].node; startswith("restore."))' volume list
    soon test -e mnt/.curve-clone.copy/restore/big; kill -9 $volume $files; sleep 30
    soon holds 'map(.name) == ["data", "restoring-by-hand"]' volume list
    soon test ! -e mnt/.curve-clone.copy; test -e mnt/big
"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it waits for sessions to expire"]
async fn a_killed_restore_leaves_nothing_behind() -> Result<()> {
    let directory = Directory::create("restore-killed")?;
    let server = S3Server::start(&directory.path, ADDRESS, KEYS)?;
    server.make_bucket("backups")?;
    let playground = Playground::start_with_files(&directory)?;
    directory.bash("$CURVE fs create files; $CURVE volume create data --size 16Mi")?;
    let volume = attach(&playground, "data").await?;
    volume.write(0, vec![1; 16 * MIB].into()).await?;
    playground.mds()?.detach(volume.session().id, volume.session().volume).await?;
    let mount = Mount::new(&playground, "files", directory.path.join("mnt"))?;
    bash(&directory, KILL_RESTORES)?;
    mount.unmount()?;
    playground.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_backup_resumes() -> Result<()> {
    let directory = Directory::create("backup-resume")?;
    let server = S3Server::start(&directory.path, "127.0.0.1:19301", KEYS)?;
    s3_gate::start(ADDRESS, &server.address, directory.path.join("hold"))?;
    server.make_bucket("backups")?;
    let playground = Playground::start_with_volumes(&directory)?;
    playground.curve(&["pool", "set-overcommit", "default", "2000"])?;
    playground.curve(&["volume", "create", "data", "--size", "1032Mi", "--stripe-unit", "64Ki"])?;
    let volume = attach(&playground, "data").await?;

    // The retry of a Job finishes its backup.
    kill_after_a_window((&directory, &playground), &server, &volume, 1).await?;
    curve(&playground, "volume backup data --request-id 1 --keep 9")?;
    ensure!(count(&server, "0")? == 1, "the first window was uploaded again");
    let listed = curve(&playground, "backup list")?;
    ensure!(listed.as_array().map(Vec::len) == Some(1), "{listed}");

    // Another request also backs up the current state.
    kill_after_a_window((&directory, &playground), &server, &volume, 2).await?;
    volume.write(WINDOW, vec![3; 4096].into()).await?;
    let last = curve(&playground, "volume backup data")?;
    ensure!(count(&server, "0")? == 2, "the first window was uploaded again");
    ensure!(last[0]["uploaded"].as_u64().is_some_and(|bytes| bytes < 16 << 10), "{last}");
    let listed = curve(&playground, "backup list")?;
    ensure!(listed.as_array().map(Vec::len) == Some(3), "{listed}");

    curve(&playground, "volume restore data --name copy")?;
    let copy = attach(&playground, "copy").await?;
    for (at, len) in [(0, MIB as u32), (WINDOW, 8 * MIB as u32)] {
        ensure!(copy.read(at, len).await? == volume.read(at, len).await?, "it differs at {at}");
    }
    // A discard of this length asks which chunks have data.
    copy.discard(4096, WINDOW + 4 * MIB as u64 - 4096).await?;
    let kept = [(0, 4096), (WINDOW + 4 * MIB as u64, 4 * MIB as u32)];
    for (at, len) in kept {
        ensure!(copy.read(at, len).await? == volume.read(at, len).await?, "{at} was discarded");
    }
    for (at, len) in [(4096, MIB as u32), (WINDOW, 4 * MIB as u32)] {
        ensure!(copy.read(at, len).await? == vec![0; len as usize], "{at} was not discarded");
    }
    bash(&directory, AFTER_A_DISASTER)?;
    playground.stop()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: a second S3 server"]
async fn backups_work_with_minio() -> Result<()> {
    back_up_and_restore(S3Server::start_minio).await
}
