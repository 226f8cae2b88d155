//! A manual scrub detects, repairs and reports on-disk corruption.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use curve_e2e::metrics::scrape;
use curve_e2e::mount::Mount;
use curve_e2e::playground::{Directory, Playground, run};
use curve_e2e::wait;
use curve_wire::pki::Role;
use rustix::fs::{XattrFlags, setxattr};
use serde_json::Value;

/// Fills the block that will be corrupted. No other block contains this pattern.
const PATTERN: [u8; 16] = *b"curve-scrub-test";
/// The same for the blocks that will be corrupted on all replicas.
const LOST_PATTERN: [u8; 16] = *b"curve-lost-block";
const BLOCK: usize = 4096;

/// Waits until a restarted chunkserver serves again.
fn wait_serving(playground: &Playground, name: &str) -> Result<()> {
    let ports = playground.ports()?;
    let port = ports.iter().find(|port| port.process == name && port.kind == "metrics");
    let address = port.context("its metrics")?.address;
    let tls = playground.dir().join("tls/admin");
    wait::until("the chunkserver to serve", || {
        let found = scrape(address, Role::Chunkserver, &tls);
        match found.map(|found| found.sum("curve_chunkserver_serving", "")) {
            Ok(Some(1.0)) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
}

/// Corrupts one byte in every copy of the block in the device file. Returns the number of copies.
fn damage(device: &Path, pattern: [u8; 16]) -> Result<usize> {
    let file = OpenOptions::new().read(true).write(true).open(device)?;
    let len = file.metadata()?.len();
    let mut buffer = vec![0; 4 << 20];
    let (mut at, mut found) = (0, 0);
    while at < len {
        let read = file.read_at(&mut buffer, at)?;
        ensure!(read > 0, "{} ends at {at}", device.display());
        for (n, block) in buffer[..read].as_chunks::<BLOCK>().0.iter().enumerate() {
            if block.chunks(pattern.len()).all(|part| part == pattern) {
                file.write_at(b"X", at + (n * BLOCK) as u64 + 1000)?;
                found += 1;
            }
        }
        at += read as u64;
    }
    file.sync_data()?;
    Ok(found)
}

/// Writes the block that `damage` looks for to a volume, and to the file `pattern`.
fn write_pattern(
    directory: &Directory,
    playground: &Playground,
    volume: &str,
    pattern: [u8; 16],
) -> Result<()> {
    let socket = directory.path.join("nbd.sock");
    let file = directory.path.join("pattern");
    std::fs::write(&file, pattern.repeat(BLOCK / pattern.len()))?;
    let _export = playground.export(volume, &socket)?;
    let uri = format!("nbd+unix:///{volume}?socket={}", socket.display());
    let special = format!("write -s {} 1M 4k", file.display());
    let args = ["-f", "raw", "-c", "write -P 0xaa 0 1M", "-c", &special, "-c", "flush", &uri];
    let said = run("qemu-io", &args)?;
    ensure!(!said.contains("failed"), "{said}");
    Ok(())
}

#[test]
fn a_move_and_a_drain_report_the_blocks_that_a_local_volume_has_lost() -> Result<()> {
    let directory = Directory::create("scrub-moved")?;
    let playground = Playground::start(&directory, &["--device-size", "256Mi", "--mds", "1"])?;
    directory.bash(
        "$CURVE pool create local --replicas 1 --allow-single-replica
        $CURVE pool delete default
        $CURVE volume create data --pool local --size 16Mi --host host-1",
    )?;
    write_pattern(&directory, &playground, "data", PATTERN)?;
    playground.stop_child("chunkserver-0")?;
    wait_serving(&playground, "chunkserver-0")?;
    playground.wait_healthy()?;
    ensure!(damage(&playground.dir().join("chunkserver-0/device"), PATTERN)? > 0);
    directory.bash(
        r#"$CURVE scheduler pause scrub
        refused 'because scrubs are paused' $CURVE volume move data --host host-2 --wait
        $CURVE scheduler resume scrub
        lost='1 blocks of 4 KiB are unreadable'
        refused "$lost" $CURVE volume move data --host host-2 --wait
        holds '.local.host == "host-2"' volume show data
        holds '.health == "warn" and any(.messages[]; contains("intact replica, in volume data:"))' status
        refused "$lost" $CURVE disk drain chunkserver-1 --wait
        refused "$lost" $CURVE disk drain chunkserver-1 --wait
        refused "$lost" $CURVE disk replace chunkserver-1 --wait
        $CURVE volume delete data
        soon $CURVE disk drain chunkserver-0 --wait"#,
    )?;
    playground.stop()
}

const REPAIR: &str = r#"
    $CURVE scrub start --volume data --wait -o json >scrubbed
    jq -e '[.copysets[].last.repaired] | add == 1' scrubbed
    jq -e '[.copysets[].last.by_replica[] | select(.repaired == 1).chunkserver] == ["chunkserver-1"]' scrubbed
    holds 'all(.copysets[].last; .replicas == "alike" and .lost == 0)' scrub status --volume data
    $CURVE scrub status >shown; grep alike shown; head -1 shown | grep '^scrubs run at any time'
    $CURVE scrub schedule '0 1 * * *' --window 5h
    $CURVE scrub status | grep -F '"0 1 * * *" (UTC), 5.0 h each'
    $CURVE scheduler pause scrub
    refused 'curve scheduler resume scrub' $CURVE scrub start
"#;

const LOST: &str = r#"
    refused 'Input/output error' qemu-io -f raw -c 'read 1M 4k' 'nbd+unix:///lost?socket=lost.sock'
    refused 'Input/output error' cat a/lost
    soon holds '.[0].problems | length == 2' fs show shared
    refused "inode $(stat -c %i a/lost) has 1 missing" $CURVE fs check shared
"#;

#[test]
fn a_scrub_repairs_a_corrupt_block_and_a_lost_one_fails_its_reads() -> Result<()> {
    let directory = Directory::create("scrub")?;
    let args = ["--device-size", "256Mi", "--mds", "1", "--metaservers", "3"];
    let playground = Playground::start(&directory, &args)?;
    directory.bash(
        "$CURVE volume create data --size 16Mi; $CURVE volume create lost --size 16Mi
        $CURVE fs create shared",
    )?;
    write_pattern(&directory, &playground, "data", PATTERN)?;
    write_pattern(&directory, &playground, "lost", LOST_PATTERN)?;
    let mount = Mount::new(&playground, "shared", directory.path.join("a"))?;
    directory.bash("head -c 64K /dev/zero | cat - pattern | dd of=a/lost conv=fsync")?;
    mount.unmount()?;
    // This ends once all replicas have the block.
    playground.curve(&["scrub", "start", "--volume", "data", "--wait"])?;

    // A restart empties a chunkserver's memory, so that it reads from disk.
    let names = ["chunkserver-0", "chunkserver-1", "chunkserver-2"];
    for name in names {
        playground.stop_child(name)?;
        wait_serving(&playground, name)?;
        playground.wait_healthy()?;
    }
    // A new leader would read the log entries of the blocks, and restart.
    playground.curve(&["scheduler", "pause", "leaders", "balance"])?;
    let device = |name: &str| playground.dir().join(name).join("device");
    ensure!(damage(&device("chunkserver-1"), PATTERN)? > 0, "the disk does not have the block");
    directory.bash(REPAIR)?;

    for name in names {
        let mut found = 0;
        wait::until("both blocks to reach the disk", || {
            found += damage(&device(name), LOST_PATTERN).map_err(|error| error.to_string())?;
            if found >= 2 { Ok(()) } else { Err(format!("{found} blocks")) }
        })?;
    }
    let mount = Mount::new(&playground, "shared", directory.path.join("a"))?;
    let export = playground.export("lost", &directory.path.join("lost.sock"))?;
    directory.bash(LOST)?;
    drop(export);
    mount.unmount()?;
    playground.stop()
}

/// Scrubs everything, and returns the results for the metadata copysets.
fn scrub_metadata(playground: &Playground) -> Result<Vec<Value>> {
    let text = playground.curve(&["scrub", "start", "--wait", "-o", "json"])?;
    let all: Value = serde_json::from_str(&text)?;
    let copysets = all["copysets"].as_array().context("copysets")?.iter();
    Ok(copysets.filter(|it| it["pool"] == "metadata").map(|it| it["last"].clone()).collect())
}

/// Changes one record in the largest table of a metaserver that does not run.
fn change_a_record(records: &Path) -> Result<()> {
    let database = fjall::Database::builder(records).open()?;
    let open = |name: &str| database.keyspace(name, fjall::KeyspaceCreateOptions::default);
    let tables: Result<Vec<_>, _> =
        database.list_keyspace_names().iter().map(|n| open(n)).collect();
    let table = tables?.into_iter().max_by_key(fjall::Keyspace::disk_space).context("a table")?;
    for found in table.prefix([1]) {
        let (key, record) = found.into_inner()?;
        if let Some(at) = record.windows(PATTERN.len()).position(|part| part == PATTERN) {
            let mut record = record.to_vec();
            record[at] ^= 1;
            table.insert(key, record)?;
            return Ok(database.persist(fjall::PersistMode::SyncAll)?);
        }
    }
    anyhow::bail!("no record in {} has the pattern", records.display())
}

#[test]
#[ignore = "long: the metaserver's own tests have a short form"]
fn a_scrub_reports_metadata_replicas_that_differ() -> Result<()> {
    let directory = Directory::create("scrub-metadata")?;
    let playground = Playground::start_with_files(&directory)?;
    playground.curve(&["fs", "create", "shared"])?;
    let mount = Mount::new(&playground, "shared", directory.path.join("mnt"))?;
    // These fill a quarter of the log, which causes a checkpoint. Without one, a start discards
    // the records.
    let filler = PATTERN.repeat((60 << 10) / PATTERN.len());
    for number in 0..320 {
        let path = mount.at.join(number.to_string());
        std::fs::write(&path, "")?;
        setxattr(&path, "user.filler", &filler, XattrFlags::empty())?;
    }
    mount.unmount()?;
    playground.stop()?;

    change_a_record(&directory.path.join("playground/metaserver-1/records"))?;
    let playground = Playground::start(&directory, &[])?;
    let mount = Mount::new(&playground, "shared", directory.path.join("mnt"))?;
    let results = std::thread::scope(|scope| {
        let scrub = scope.spawn(|| scrub_metadata(&playground));
        while !scrub.is_finished() {
            std::fs::create_dir(mount.at.join("busy"))?;
            std::fs::remove_dir(mount.at.join("busy"))?;
            std::thread::sleep(Duration::from_millis(100));
        }
        scrub.join().expect("no panic")
    })?;
    mount.unmount()?;
    let found: Vec<_> = results.iter().filter(|last| last["replicas"] != "alike").collect();
    ensure!(found.len() == 1 && found[0]["replicas"] == "differ", "{found:?}");
    let messages = playground.status()?["messages"].to_string();
    ensure!(messages.contains("metaserver-1 disagrees with the majority"), "{messages}");
    let ports = playground.ports()?;
    let port = ports.iter().find(|port| port.process == "mds-0" && port.kind == "metrics");
    let tls = playground.dir().join("tls/admin");
    let metrics = scrape(port.context("its metrics")?.address, Role::Mds, &tls)?;
    ensure!(metrics.sum("curve_mds_scrub_findings", "differing") == Some(1.0));
    playground.stop()
}
