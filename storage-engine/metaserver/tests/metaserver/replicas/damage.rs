//! Flipped bits in the tables of running replicas. No request may fail, and all end up equal.

use std::fs;
use std::path::{Path, PathBuf};

use super::scrub::scrub;
use super::*;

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

/// Starts replicas whose records are in files, and not in the caches.
async fn start_with_files() -> Result<(Rig, BTreeMap<Bytes, u64>)> {
    let mut rig = Rig::start().await?;
    ensure!(rig.change(mutation::Kind::MakeRoot(0o755)).await?.errno == 0);
    let mutations = (0..FILES).map(|number| make(&name(number)).into()).collect::<Vec<_>>();
    for mutations in mutations.chunks(50) {
        rig.change(mutation::Kind::Batch(Mutations { mutations: mutations.to_vec() })).await?;
    }
    let expected = rig.list().await?;
    ensure!(expected.len() as u64 == FILES);
    // This waits until all have applied the mutations.
    scrub(&mut rig, 1).await?;
    for node in &rig.nodes {
        let (done, checkpointed) = tokio::sync::oneshot::channel();
        node.server()?.store().checkpoint(Box::new(|result| drop(done.send(result))));
        checkpointed.await??;
    }
    Ok((rig, expected))
}

/// Flips a bit of the directory entry of a file.
fn flip(node: &Node, number: u64) -> Result<()> {
    let (name, mut count) = (name(number), 0);
    for file in files_below(&node.records.path().join("keyspaces")) {
        let Ok(mut bytes) = fs::read(&file) else { continue };
        if let Some(at) = bytes.windows(name.len()).position(|it| it == name.as_bytes()) {
            bytes[at] ^= 1;
            let file = fs::File::options().write(true).open(file)?;
            std::os::unix::fs::FileExt::write_all_at(&file, &bytes[at..=at], at as u64)?;
            count += 1;
        }
    }
    ensure!(count > 0, "no file has the name");
    Ok(())
}

/// Files whose entries are far apart in the table.
fn spread(node: &Node) -> Result<[u64; 3]> {
    let files = files_below(&node.records.path().join("keyspaces"));
    let bytes = files.iter().filter_map(|file| fs::read(file).ok()).max_by_key(Vec::len);
    let text = String::from_utf8_lossy(&bytes.context("no files")?).into_owned();
    let mut places = Vec::from_iter((0..FILES).filter_map(|n| Some((text.find(&name(n))?, n))));
    places.sort_unstable();
    Ok([1, 2, 3].map(|quarter| places[quarter * places.len() / 4].1))
}

/// Expects equal replicas, with the `expected` names and those that `scrub` makes.
async fn check(rig: &mut Rig, expected: BTreeMap<Bytes, u64>) -> Result<()> {
    let [first, second, third] = scrub(rig, 2).await?;
    ensure!(first == second && second == third, "the replicas differ");
    for node in &rig.nodes {
        ensure!(!node.server()?.is_damaged(COPYSET));
    }
    let mut found = rig.list().await?;
    found.retain(|name, _| name.len() > 20);
    ensure!(found == expected);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_that_all_have_other_corrupt_records_rebuild_each_other() -> Result<()> {
    curve_wire::telemetry::init_logging();
    let (mut rig, mut expected) = start_with_files().await?;
    let numbers = spread(&rig.nodes[0])?;
    for (node, number) in rig.nodes.iter().zip(numbers) {
        flip(node, number)?;
    }
    for number in numbers {
        let (parent, name) = (Ino::ROOT.0, Bytes::from(name(number)));
        expected.remove(&name);
        let removed = rig.change(mutation::Kind::Unlink(RemoveFile { parent, name })).await?;
        ensure!(removed.errno == 0, "{removed:?}");
    }
    check(&mut rig, expected).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_is_repaired_whether_a_read_a_scrub_or_a_start_finds_it() -> Result<()> {
    curve_wire::telemetry::init_logging();
    let (mut rig, expected) = start_with_files().await?;
    let leader = rig.leader().await?;
    let (scrubbed, restarted) = ((leader + 1) % 3, (leader + 2) % 3);
    let [first, _, last] = spread(&rig.nodes[leader])?;
    flip(&rig.nodes[leader], first)?;
    flip(&rig.nodes[scrubbed], last)?;
    rig.power_off(restarted).await?;
    let current = rig.nodes[restarted].records.path().join("keyspaces/1/current");
    let mut bytes = fs::read(&current)?;
    bytes[1] ^= 1;
    fs::write(current, bytes)?;
    rig.power_on(restarted).await?;

    let name = Bytes::from(name(first));
    let found = rig.query(query::Kind::LookUp(FileName { ino: Ino::ROOT.0, name })).await?;
    ensure!(found.errno == 0, "{found:?}");
    check(&mut rig, expected).await
}
