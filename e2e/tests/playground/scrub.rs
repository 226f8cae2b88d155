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
const BLOCK: usize = 4096;

fn scrubs(playground: &Playground) -> Result<Value> {
    let text = playground.curve(&["scrub", "status", "--volume", "data", "-o", "json"])?;
    serde_json::from_str(&text).context("parse the scrubs")
}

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
fn damage(device: &Path) -> Result<usize> {
    let file = OpenOptions::new().read(true).write(true).open(device)?;
    let len = file.metadata()?.len();
    let mut buffer = vec![0; 4 << 20];
    let (mut at, mut found) = (0, 0);
    while at < len {
        let read = file.read_at(&mut buffer, at)?;
        ensure!(read > 0, "{} ends at {at}", device.display());
        for (n, block) in buffer[..read].as_chunks::<BLOCK>().0.iter().enumerate() {
            if block.chunks(PATTERN.len()).all(|part| part == PATTERN) {
                file.write_at(b"X", at + (n * BLOCK) as u64 + 1000)?;
                found += 1;
            }
        }
        at += read as u64;
    }
    file.sync_data()?;
    Ok(found)
}

/// Writes the block that `damage` looks for to the volume `data`.
fn write_pattern(directory: &Directory, playground: &Playground) -> Result<()> {
    let socket = directory.path.join("nbd.sock");
    let pattern = directory.path.join("pattern");
    std::fs::write(&pattern, PATTERN.repeat(BLOCK / PATTERN.len()))?;
    let _export = playground.export("data", &socket)?;
    let uri = format!("nbd+unix:///data?socket={}", socket.display());
    let special = format!("write -s {} 1M 4k", pattern.display());
    let args = ["-f", "raw", "-c", "write -P 0xaa 0 1M", "-c", &special, "-c", "flush", &uri];
    let said = run("qemu-io", &args)?;
    ensure!(!said.contains("failed"), "{said}");
    Ok(())
}

#[test]
fn a_move_and_a_drain_report_the_blocks_that_a_local_volume_has_lost() -> Result<()> {
    let directory = Directory::create("scrub-moved")?;
    let playground = Playground::start_small(&directory)?;
    directory.bash(
        "$CURVE pool create local --replicas 1 --allow-single-replica
        $CURVE pool delete default
        $CURVE volume create data --pool local --size 16Mi --host host-1",
    )?;
    write_pattern(&directory, &playground)?;
    playground.stop_child("chunkserver-0")?;
    wait_serving(&playground, "chunkserver-0")?;
    playground.wait_healthy()?;
    ensure!(damage(&playground.dir().join("chunkserver-0/device"))? > 0);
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

#[test]
fn a_read_of_a_lost_block_shows_its_volume_or_file_in_the_health() -> Result<()> {
    let directory = Directory::create("lost-block")?;
    let playground = Playground::start_with_files(&directory)?;
    directory.bash("$CURVE volume create data --size 16Mi; $CURVE fs create shared")?;
    write_pattern(&directory, &playground)?;
    let mount = Mount::new(&playground, "shared", directory.path.join("a"))?;
    directory
        .bash("head -c 64K /dev/zero | tee a/intact | cat - pattern | dd of=a/lost conv=fsync")?;
    mount.unmount()?;
    // A replica that applies a write before its own sync keeps the block in memory, and could
    // repair the others from there.
    for name in ["chunkserver-0", "chunkserver-1", "chunkserver-2"] {
        playground.kill_child(name)?;
        wait_serving(&playground, name)?;
        playground.wait_healthy()?;
    }
    // A new leader would read the log entries of the blocks, and restart.
    playground.curve(&["scheduler", "pause", "leaders", "balance"])?;
    for number in 0..3 {
        let (device, mut found) =
            (playground.dir().join(format!("chunkserver-{number}/device")), 0);
        wait::until("both blocks to reach the disk", || {
            found += damage(&device).map_err(|error| error.to_string())?;
            if found >= 2 { Ok(()) } else { Err(format!("{found} blocks")) }
        })?;
    }
    let mount = Mount::new(&playground, "shared", directory.path.join("a"))?;
    let export = playground.export("data", &directory.path.join("again.sock"))?;
    directory.bash(
        r#"says() { soon holds ".health == \"warn\" and any(.messages[]; test(\"$1\"))" status; }
        nbd() { qemu-io -f raw -c "$1" 'nbd+unix:///data?socket=again.sock'; }
        refused 'Input/output error' nbd 'read 1M 4k'; refused 'Input/output error' cat a/lost
        says '^2 corrupt blocks with no intact replica, in file system shared, volume data:'
        nbd 'write 1M 4k'; says '^file system shared has lost data of ./lost.$'
        says 'no intact replica, in file system shared:'
        holds '.[0].problems | length == 2' fs show shared
        refused "inode $(stat -c %i a/lost) has 1 missing" $CURVE fs check shared"#,
    )?;
    drop(export);
    mount.unmount()?;
    playground.stop()
}

#[test]
fn a_manual_scrub_repairs_and_reports_corruption() -> Result<()> {
    let directory = Directory::create("scrub")?;
    let playground = Playground::start(&directory, &["--device-size", "512Mi"])?;
    playground.curve(&["volume", "create", "data", "--size", "64Mi"])?;
    write_pattern(&directory, &playground)?;
    playground.curve(&["scrub", "start", "--volume", "data", "--wait"])?;
    let before = scrubs(&playground)?;
    for scrub in before["copysets"].as_array().context("copysets")? {
        ensure!(scrub["last"]["replicas"] == "alike" && scrub["last"]["lost"] == 0, "{scrub}");
    }

    // A restart empties the chunkserver's memory, so that the scrub reads from disk.
    playground.kill_child("chunkserver-1")?;
    wait_serving(&playground, "chunkserver-1")?;
    playground.wait_healthy()?;
    // The block is also the payload of a log entry. A new leader would read that entry and restart.
    playground.curve(&["scheduler", "pause", "leaders"])?;
    let device = playground.dir().join("chunkserver-1").join("device");
    ensure!(damage(&device)? > 0, "{} does not have the block", device.display());
    playground.curve(&["scrub", "start", "--volume", "data"])?;
    let after = wait::until("the end of the scrub", || {
        let found = scrubs(&playground).map_err(|error| format!("{error:#}"))?;
        let repaired: u64 = found["copysets"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|scrub| scrub["last"]["repaired"].as_u64())
            .sum();
        if repaired == 1 { Ok(found) } else { Err(found.to_string()) }
    })?;
    let text = playground.curve(&["scrub", "status"])?;
    ensure!(text.contains("alike") && text.starts_with("scrubs run at any time"), "{text}");
    let by_replica = after["copysets"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|scrub| scrub["last"]["repaired"] == 1)
        .context("the scrub that repaired the block")?["last"]["by_replica"]
        .clone();
    let found = by_replica.as_array().into_iter().flatten();
    let names: Vec<_> = found.filter(|replica| replica["repaired"] == 1).collect();
    ensure!(names.len() == 1 && names[0]["chunkserver"] == "chunkserver-1", "{by_replica}");

    playground.curve(&["scrub", "schedule", "0 1 * * *", "--window", "5h"])?;
    let text = playground.curve(&["scrub", "status"])?;
    ensure!(text.contains("\"0 1 * * *\" (UTC), 5.0 h each"), "{text}");
    playground.curve(&["scheduler", "pause", "scrub"])?;
    let refused = playground.curve(&["scrub", "start"]);
    let said = format!("{:#}", refused.err().context("a paused scrub was started")?);
    ensure!(said.contains("curve scheduler resume scrub"), "{said}");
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
