//! Snapshots, clones and rollback of playground volumes.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use curve_client::{AttachOptions, BlockDevice, MdsClient, Volume, VolumeBy};
use curve_e2e::playground::{Directory, Playground, Running, run};
use serde_json::Value;
use tokio::sync::watch;

const CHUNK: u64 = 4 << 20;

struct Scene {
    directory: Directory,
    playground: Playground,
}

impl Scene {
    fn start(name: &str) -> Result<Self> {
        let directory = Directory::create(name)?;
        let playground = Playground::start_small(&directory)?;
        Ok(Self { directory, playground })
    }

    fn socket(&self, volume: &str) -> PathBuf {
        self.directory.path.join(format!("{}.sock", volume.replace('@', "-")))
    }

    fn export(&self, volume: &str, args: &[&str]) -> Result<Running> {
        self.playground.export_with(volume, &self.socket(volume), args)
    }

    /// Runs qemu-io commands on an exported volume.
    fn io(&self, volume: &str, commands: &[&str]) -> Result<()> {
        let uri = format!("nbd+unix:///{volume}?socket={}", self.socket(volume).display());
        let mut args = vec!["-f", "raw", "-d", "unmap"];
        // Snapshots are exported read-only.
        if volume.contains('@') {
            args.push("-r");
        }
        commands.iter().for_each(|command| args.extend(["-c", command]));
        args.push(&uri);
        let said = run("qemu-io", &args)?;
        ensure!(!said.contains("failed"), "{volume}: {said}");
        Ok(())
    }

    /// Exports a volume, runs the commands, and stops the export.
    fn once(&self, volume: &str, commands: &[&str]) -> Result<()> {
        let args: &[&str] = if volume.contains('@') { &["--read-only"] } else { &[] };
        let mut export = self.export(volume, args)?;
        self.io(volume, commands)?;
        export.stop()
    }

    fn refused(&self, args: &[&str], words: &str) -> Result<()> {
        let said = match self.playground.curve(args) {
            Ok(_) => anyhow::bail!("curve {} was not refused", args.join(" ")),
            Err(error) => format!("{error:#}"),
        };
        ensure!(said.contains(words), "curve {}: {said}", args.join(" "));
        Ok(())
    }

    fn json(&self, args: &[&str]) -> Result<Value> {
        let said = self.playground.curve(&[args, &["-o", "json"][..]].concat())?;
        serde_json::from_str(&said).context("parse JSON")
    }
}

#[test]
fn clone_and_rollback_restore_the_data_of_a_snapshot() -> Result<()> {
    let scene = Scene::start("snap")?;
    scene.playground.curve(&["volume", "create", "data", "--size", "64Mi"])?;
    snapshot_clone_and_roll_back(scene)
}

#[test]
fn snapshots_and_clones_of_a_striped_volume_are_striped_alike() -> Result<()> {
    let scene = Scene::start("stripe")?;
    let create = |unit| ["volume", "create", "data", "--size", "64Mi", "--stripe-unit", unit];
    scene.refused(&create("100Ki"), "a power of two from 64Ki to 4Mi")?;
    ensure!(scene.json(&create("64Ki"))?["stripe_unit"] == 65536);
    scene.refused(&create("1Mi"), "stripe unit 64 KiB")?;
    scene.once("data", &["write -P 1 0 4M", "write -z 100k 3M", "read -P 0 100k 3M"])?;
    scene.once("data", &["read -P 1 -l 100k 0 4M", "read -P 1 -s 3172k -l 924k 0 4M"])?;
    snapshot_clone_and_roll_back(scene)
}

/// Expects a 64 MiB volume named "data".
fn snapshot_clone_and_roll_back(scene: Scene) -> Result<()> {
    let curve = |args: &[&str]| scene.playground.curve(args);
    let mut export = scene.export("data", &[])?;
    scene.io("data", &["write -P 0xaa 0 16M", "write -P 0xab 32M 4k"])?;
    // Takes the snapshot while the volume is attached.
    curve(&["volume", "snapshot", "create", "data@one"])?;
    scene.io("data", &["write -P 0xbb 4M 8M", "write -P 0xbc 0 512", "discard 32M 4k"])?;
    let before = ["read -P 0xaa 0 16M", "read -P 0xab 32M 4k", "read -P 0 48M 1M"];
    let after = ["read -P 0xbc 0 512", "read -P 0xbb 4M 8M", "read -P 0xaa 12M 4M"];
    scene.once("data@one", &before)?;
    scene.io("data", &after)?;
    let rollback = ["volume", "rollback", "data@one"];
    scene.refused(&rollback, "is attached on")?;
    export.stop()?;

    curve(&["volume", "snapshot", "create", "data@two"])?;
    let changes = |args: &[&str]| -> Result<Vec<[u64; 2]>> {
        let listed = scene.json(&[&["volume", "snapshot", "changes"], args].concat())?;
        let number = |value: &Value| value.as_u64().context("a number");
        let ranges = listed.as_array().context("ranges")?.iter();
        ranges.map(|range| Ok([number(&range["offset"])?, number(&range["length"])?])).collect()
    };
    let mib = |n: u64| n << 20;
    let since_one = changes(&["data@two", "--since", "data@one"])?;
    ensure!(since_one == [[0, 4096], [mib(4), mib(8)], [mib(32), 4096]], "{since_one:?}");
    let held = changes(&["data@one"])?;
    ensure!(held == [[0, mib(16)], [mib(32), 4096]], "{held:?}");
    curve(&["volume", "snapshot", "delete", "data@two"])?;

    let clone = ["volume", "create", "copy", "--from", "data@one", "--size", "96Mi"];
    curve(&clone)?;
    curve(&clone)?;
    scene.once("copy", &before)?;
    scene.refused(&clone, "has been used")?;
    scene.once("copy", &["write -P 0xcc 0 1M", "write -P 0xcd 80M 1M", "read -P 0xcd 80M 1M"])?;
    // Writes to the clone affect neither the source volume nor the snapshot.
    scene.once("data", &after)?;
    scene.once("data@one", &before)?;

    curve(&rollback)?;
    scene.once("data", &before)?;
    scene.once("data", &["write -P 0xdd 0 64M"])?;
    scene.once("data@one", &before)?;

    // Snapshots and clones survive the deletion of their source.
    curve(&["volume", "delete", "data"])?;
    scene.once("data@one", &before)?;
    curve(&["volume", "snapshot", "delete", "data@one"])?;
    scene.once("copy", &["read -P 0xcc 0 1M", "read -P 0xaa 1M 15M", "read -P 0xab 32M 4k"])?;
    scene.playground.stop()
}

#[test]
fn snapshots_survive_a_crash_of_all_processes() -> Result<()> {
    let scene = Scene::start("snapkill")?;
    let curve = |args: &[&str]| scene.playground.curve(args);
    curve(&["volume", "create", "data", "--size", "64Mi"])?;
    scene.once("data", &["write -P 1 0 8M"])?;
    curve(&["volume", "snapshot", "create", "data@one"])?;
    scene.once("data", &["write -P 2 2M 4M"])?;
    curve(&["volume", "create", "copy", "--from", "data@one"])?;
    scene.once("copy", &["write -P 3 6M 1M"])?;
    let Scene { directory, playground } = scene;
    playground.kill_all()?;
    let playground = Playground::start_small(&directory)?;
    let scene = Scene { directory, playground };
    scene.once("data", &["read -P 1 0 2M", "read -P 2 2M 4M", "read -P 1 6M 2M"])?;
    scene.once("data@one", &["read -P 1 0 8M", "read -P 0 8M 8M"])?;
    scene.once("copy", &["read -P 1 0 6M", "read -P 3 6M 1M", "read -P 1 7M 1M"])?;
    scene.playground.stop()
}

#[test]
fn the_command_line_says_what_can_be_done_with_a_snapshot() -> Result<()> {
    let scene = Scene::start("snapcli")?;
    let curve = |args: &[&str]| scene.playground.curve(args);
    for volume in ["db", "wal"] {
        curve(&["volume", "create", volume, "--size", "16Mi"])?;
    }
    let create = ["volume", "snapshot", "create", "db@n", "wal@n"];
    curve(&create)?;
    scene.refused(&create, "\"db@n\" exists already")?;
    curve(&[&create[..], &["--if-not-exists"]].concat())?;
    let listed = scene.json(&["volume", "snapshot", "list"])?;
    let names: Vec<&str> =
        listed.as_array().into_iter().flatten().filter_map(|each| each["name"].as_str()).collect();
    ensure!(names == ["db@n", "wal@n"], "{listed}");
    ensure!(listed[0]["ready"] == true && listed[0]["volume"] == "db", "{listed}");
    let of_one = scene.json(&["volume", "snapshot", "list", "wal"])?;
    ensure!(of_one.as_array().is_some_and(|all| all.len() == 1), "{of_one}");
    let volumes = curve(&["volume", "list"])?;
    ensure!(volumes.contains("SNAPSHOTS") && !volumes.contains("db@n"), "{volumes}");
    let shown = curve(&["volume", "show", "db"])?;
    ensure!(shown.contains("snapshots    db@n"), "{shown}");

    let socket = format!("unix:{}", scene.socket("db@n").display());
    let export = ["volume", "export", "db@n", "--nbd", &socket];
    scene.refused(&export, "use it read-only, or create a volume from it")?;
    scene.refused(&["volume", "delete", "db@n"], "curve volume snapshot delete db@n")?;
    scene.refused(&["volume", "snapshot", "delete", "db"], "expected VOLUME@SNAPSHOT")?;
    scene.refused(&["volume", "resize", "db@n", "--size", "32Mi"], "cannot be resized")?;
    scene.refused(
        &["volume", "create", "x", "--from", "db@n", "--size", "1Mi"],
        "at least 16 MiB",
    )?;
    scene.refused(&["volume", "create", "x"], "--size")?;
    scene.refused(&["volume", "snapshot", "create", "no@n"], "volume \"no\" does not exist")?;
    curve(&["volume", "snapshot", "delete", "db@n"])?;
    curve(&["volume", "snapshot", "delete", "db@n"])?;
    scene.playground.stop()
}

/// Locations that the writer cycles through: the first chunks of both volumes, which are in
/// different copysets.
const PLACES: u64 = 8;

/// Writes increasing sequence numbers, one at a time, until the receiver of `acknowledged` is
/// dropped. Returns the maximum write latency.
async fn count(volumes: [Volume; 2], acknowledged: watch::Sender<u64>) -> Result<Duration> {
    let mut longest = Duration::ZERO;
    for number in 1.. {
        let place = number % PLACES;
        let mut data = vec![0; 4096];
        data[..8].copy_from_slice(&number.to_le_bytes());
        let began = Instant::now();
        volumes[(place % 2) as usize].write(place / 2 * CHUNK, data.into()).await?;
        longest = longest.max(began.elapsed());
        if acknowledged.send(number).is_err() {
            break;
        }
    }
    Ok(longest)
}

async fn open(mds: &MdsClient, name: &str, read_only: bool) -> Result<Volume> {
    let options = AttachOptions { node: "test".into(), read_only, ..AttachOptions::default() };
    let session = mds.attach(name, &options).await?;
    Ok(Volume::open(mds.clone(), session).await?)
}

/// A snapshot group that contains a write also contains all writes acknowledged before it began.
#[tokio::test(flavor = "multi_thread")]
async fn snapshots_of_several_volumes_are_crash_consistent() -> Result<()> {
    let scene = Scene::start("snapcut")?;
    for volume in ["a", "b"] {
        scene.playground.curve(&["volume", "create", volume, "--size", "16Mi"])?;
    }
    let mds = scene.playground.mds()?;
    let volumes = [open(&mds, "a", false).await?, open(&mds, "b", false).await?];
    let (sender, mut acknowledged) = watch::channel(0);
    let counting = tokio::spawn(count(volumes.clone(), sender));
    let mut last = 0;
    for round in 0..12 {
        let written = acknowledged.wait_for(|number| *number > last + PLACES).await;
        written.context("the writer ended")?;
        let name = format!("n{round}");
        let wanted = ["a", "b"].map(|volume| (VolumeBy::Name(volume.into()), name.clone()));
        mds.create_snapshots(wanted).await?;
        let mut found = [0; PLACES as usize];
        for (at, volume) in ["a", "b"].iter().enumerate() {
            let snapshot = open(&mds, &format!("{volume}@{name}"), true).await?;
            for place in (at as u64..PLACES).step_by(2) {
                let data = snapshot.read(place / 2 * CHUNK, 8).await?;
                found[place as usize] = u64::from_le_bytes(data[..].try_into()?);
            }
            snapshot.close();
        }
        let newest = found.iter().copied().max().unwrap_or(0);
        for (place, number) in (0..).zip(found) {
            let expected = newest - (newest + PLACES - place) % PLACES;
            ensure!(number == expected, "round {round}: {found:?} is torn: {number} at {place}");
        }
        ensure!(
            newest > last + PLACES,
            "round {round}: {newest} is older than acknowledged writes"
        );
        last = newest;
    }
    drop(acknowledged);
    let longest = counting.await??;
    println!("{last} writes, the longest took {longest:?}");
    ensure!(longest < Duration::from_secs(3), "a snapshot held a write up for {longest:?}");
    volumes.iter().for_each(Volume::close);
    scene.playground.stop()
}
