//! Flipped bits in the records of replicas. No request may fail, and scrubs compare the results.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use curve_api::proto::{Comparison, EndedScrub, Mutations, mutation};
use curve_diskserver::DiskServer;
use curve_sim::{Stage, unlock_records};
use tokio::time::sleep;

use super::{Listing, Mount, NAMES, look_up, make, unlink};
use crate::probes::{MDS_ONLY, digest_of};

/// Enough for dozens of blocks.
const FILES: u64 = 400;

fn files_below(dir: &Path) -> Vec<PathBuf> {
    match fs::read_dir(dir) {
        Ok(entries) => entries.flatten().flat_map(|entry| files_below(&entry.path())).collect(),
        Err(_) => vec![dir.into()],
    }
}

/// It does not compress, and so appears in a table file as it is.
fn name(number: u64) -> String {
    let word = |salt: u64| (number << 8 | salt).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_string();
    (1..=8).map(word).collect()
}

/// The file with a server's directory entries.
fn largest_table(records: &Path) -> Result<PathBuf> {
    let files = files_below(&records.join("keyspaces")).into_iter();
    files.max_by_key(|file| file.metadata().map_or(0, |it| it.len())).context("no files")
}

/// The content of a file, in which offsets stay valid, for the optimized search of `str`.
fn read_ascii(file: &Path) -> Result<String> {
    Ok(fs::read(file)?.into_iter().map(|byte| char::from(byte.min(0x7f))).collect())
}

fn flip_bit(file: &Path, offset: u64) -> Result<()> {
    let (file, mut byte) = (fs::File::options().read(true).write(true).open(file)?, [0]);
    file.read_exact_at(&mut byte, offset)?;
    Ok(file.write_all_at(&[byte[0] ^ 1], offset)?)
}

/// Corrupts the directory entry that is this many quarters into a server's table. Returns its name.
fn corrupt_entry(records: &Path, quarters: usize) -> Result<String> {
    let file = largest_table(records)?;
    let text = read_ascii(&file)?;
    let names = (0..FILES).step_by(10).map(name);
    let mut places = Vec::from_iter(names.filter_map(|name| Some((text.find(&name)?, name))));
    places.sort_unstable();
    let (offset, name) = places.swap_remove(quarters * places.len() / 4);
    flip_bit(&file, offset as u64)?;
    Ok(name)
}

/// Writes a checkpoint on each server, once all have applied the last mutation.
async fn checkpoint_all(mount: &Mount<'_>) -> Result<()> {
    sleep(Duration::from_secs(1)).await;
    for name in NAMES {
        mount.servers.checkpoint(name).await?;
    }
    Ok(())
}

/// Starts replicas whose records are in files, and not in the caches.
async fn start_with_files(stage: &Stage) -> Result<(Mount<'_>, Listing)> {
    let mount = Mount::start(stage).await?;
    let mutations = Vec::from_iter((0..FILES).map(|number| make(&name(number)).into()));
    for mutations in mutations.chunks(50) {
        mount.apply(mutation::Kind::Batch(Mutations { mutations: mutations.to_vec() })).await?;
    }
    let expected = mount.list().await?;
    assert_eq!(expected.len() as u64, FILES);
    checkpoint_all(&mount).await?;
    Ok((mount, expected))
}

/// Scrubs while files with short names are made.
async fn scrub(mount: &Mount<'_>) -> Result<EndedScrub> {
    let scrub = mount.servers.scrub(mount.copyset);
    tokio::pin!(scrub);
    loop {
        let mutate = async {
            mount.apply(make(&mount.seq.get().to_string())).await?;
            sleep(Duration::from_millis(100)).await;
            anyhow::Ok(())
        };
        tokio::select! {
            scrub = &mut scrub => return scrub,
            applied = mutate => applied?,
        }
    }
}

/// Expects equal replicas, with the `expected` names and those that `scrub` makes.
async fn check(mount: &Mount<'_>, expected: Listing) -> Result<()> {
    assert_eq!(scrub(mount).await?.comparison(), Comparison::Alike);
    for name in NAMES {
        ensure!(!mount.servers.server(name).is_damaged(mount.copyset), "{name} is damaged");
    }
    let mut found = mount.list().await?;
    found.retain(|name, _| name.len() > 20);
    ensure!(found == expected);
    Ok(())
}

#[test]
fn replicas_that_all_have_other_corrupt_records_rebuild_each_other() {
    MDS_ONLY.run(async |stage| {
        let (mount, mut expected) = start_with_files(stage).await?;
        let corrupt = |(server, quarters)| corrupt_entry(&stage.records(server), quarters);
        let names = NAMES.into_iter().zip(1..).map(corrupt).collect::<Result<Vec<_>>>()?;
        for name in names {
            mount.apply(unlink(&name)).await?;
            expected.remove(name.as_bytes());
        }
        check(&mount, expected).await
    });
}

#[test]
fn damage_is_repaired_whether_a_read_a_scrub_or_a_start_finds_it() {
    MDS_ONLY.run(async |stage| {
        let (mount, expected) = start_with_files(stage).await?;
        let [leader, scrubbed, restarted] = mount.servers.roles(mount.copyset).await;
        let name = corrupt_entry(&stage.records(leader), 1)?;
        corrupt_entry(&stage.records(scrubbed), 3)?;
        mount.cut_power(restarted).await;
        let table = largest_table(&stage.records(restarted))?;
        let keyspace = table.ancestors().nth(2).context("a keyspace")?;
        flip_bit(&keyspace.join("current"), 1)?;
        mount.servers.power_on(restarted).await;

        assert_eq!(mount.query(look_up(&name)).await?.errno, 0);
        check(&mount, expected).await
    });
}

/// Flips a bit of `name` in the records of a server that does not run. The checksums stay valid.
fn change_name(records: &Path, name: &str) -> Result<()> {
    unlock_records(records);
    let database = fjall::Database::builder(records).worker_threads_unchecked(0).open()?;
    for keyspace in database.list_keyspace_names() {
        let table = database.keyspace(&keyspace, fjall::KeyspaceCreateOptions::default)?;
        for found in table.prefix([1]) {
            let (key, record) = found.into_inner()?;
            if let Some(at) = record.windows(name.len()).position(|part| part == name.as_bytes()) {
                let mut record = record.to_vec();
                record[at] ^= 1;
                table.insert(key, record)?;
                return Ok(database.persist(fjall::PersistMode::SyncAll)?);
            }
        }
    }
    bail!("no record has the name")
}

#[test]
fn a_scrub_finds_the_replica_with_one_changed_bit() {
    const NAME: &str = "a name that one replica gets wrong";
    MDS_ONLY.run(async |stage| {
        let mount = Mount::start(stage).await?;
        mount.apply(make(NAME)).await?;
        assert_eq!(scrub(&mount).await?.comparison(), Comparison::Alike);

        let [intact, changed, replayed] = NAMES;
        // Without a checkpoint, a start discards the records and replays the log.
        mount.servers.checkpoint(changed).await?;
        mount.cut_power(changed).await;
        change_name(&stage.records(changed), NAME)?;
        mount.servers.power_on(changed).await;
        mount.cut_power(replayed).await;
        mount.servers.power_on(replayed).await;
        let scrub = scrub(&mount).await?;
        assert_eq!(scrub.comparison(), Comparison::Differ);
        assert_eq!(digest_of(&scrub, intact), digest_of(&scrub, replayed));
        assert_ne!(digest_of(&scrub, intact), digest_of(&scrub, changed));
        Ok(())
    });
}
