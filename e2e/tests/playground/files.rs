//! Namespace operations on real metaservers, through the metadata client that mounts use.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use curve_client::Files;
use curve_e2e::mount::attach;
use curve_e2e::playground::{Directory, Playground};
use curve_types::Ino;
use curve_wire::file::{mutation, query};
use curve_wire::proto::{ListDirectory, MakeFile, RemoveFile, RepairInode};

const ROOT: Ino = Ino::ROOT;
const ROUNDS: usize = 3;
const FILES_PER_ROUND: usize = 100;

async fn make_file(files: &Files, name: &str) -> Result<()> {
    let (parent, name) = (ROOT.0, name.as_bytes().to_vec().into());
    let make = MakeFile { parent, name, mode: 0o100_644, ..Default::default() };
    let made = files.mutate(ROOT.partition(), mutation::Make(make)).await?;
    ensure!(made.is_ok(), "{made:?}");
    Ok(())
}

/// Corrupts the metadata: orphans a file and gives the root a wrong entry count. This works because
/// metaservers trust the values in a repair request.
async fn damage(files: &Files, name: &'static str) -> Result<()> {
    let removed = RemoveFile { parent: ROOT.0, name: name.into() };
    let unlink = mutation::Mutation::new(mutation::Unlink(removed));
    let removed = files.send_mutation(ROOT.partition(), unlink).await?;
    for (inode, entries) in removed.changed.iter().zip([0, 7]) {
        let (ino, changed_ns) = (inode.ino, inode.changed_ns);
        let found = RepairInode { ino, changed_ns, names: 1, entries, directories: 0, parent: 0 };
        let repaired = files.mutate(ROOT.partition(), mutation::RepairInode(found)).await?;
        ensure!(repaired.is_ok(), "{repaired:?}");
    }
    Ok(())
}

async fn names(files: &Files) -> Result<BTreeSet<String>> {
    let (mut found, mut cookie) = (BTreeSet::new(), 0);
    loop {
        let args = ListDirectory {
            ino: ROOT.0,
            cookie,
            count_max: 1000,
            with_attributes: false,
            with_contents: false,
        };
        let page = files.query(ROOT.partition(), query::List(args)).await?;
        let page = page.map_err(|failure| anyhow::anyhow!("{failure:?}"))?;
        let Some(last) = page.entries.last() else { return Ok(found) };
        cookie = last.cookie;
        found.extend(page.entries.iter().map(|e| String::from_utf8_lossy(&e.name).into_owned()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_mounts_see_the_same_files_while_metaservers_are_killed() -> Result<()> {
    let directory = Directory::create("files")?;
    let playground = Playground::start_with_files(&directory)?;
    playground.curve(&["fs", "create", "models"])?;
    let exists = playground.curve(&["fs", "create", "models"]).expect_err("it exists");
    ensure!(format!("{exists:#}").contains("file system \"models\" exists"), "{exists:#}");
    ensure!(
        playground.curve(&["volume", "delete", "fs/models"]).is_err(),
        "the hidden volume of a file system has no name for users"
    );

    let mds = playground.mds()?;
    let mounts = [attach(&mds, "models", "a").await?, attach(&mds, "models", "b").await?];
    let mut made = BTreeSet::new();
    for round in 0..ROUNDS {
        for number in 0..FILES_PER_ROUND {
            if number == FILES_PER_ROUND / 4 {
                playground.kill_child(&format!("metaserver-{round}"))?;
            }
            let name = format!("{round}-{number}");
            make_file(&mounts[number % 2], &name).await?;
            made.insert(name);
        }
        for mount in &mounts {
            ensure!(names(mount).await? == made, "round {round}");
        }
    }

    playground.curve(&["fs", "check", "models"])?;
    damage(&mounts[0], "0-0").await?;
    let damaged = playground.curve(&["fs", "check", "models"]).expect_err("it is damaged");
    ensure!(format!("{damaged:#}").contains("2 inconsistencies found in models"), "{damaged:#}");
    playground.curve(&["fs", "check", "models", "--repair"])?;
    ensure!(made.remove("0-0") && made.insert("lost+found".to_owned()));
    ensure!(names(&mounts[1]).await? == made, "wrong entries after the repair");
    let mounted = playground.curve(&["fs", "delete", "models"]).expect_err("it is mounted");
    ensure!(format!("{mounted:#}").contains("is mounted on"), "{mounted:#}");
    for mount in mounts {
        mds.detach(mount.session().id, mount.session().volume).await?;
    }
    playground.curve(&["fs", "delete", "models"])?;
    playground.curve(&["fs", "create", "models"])?;
    ensure!(
        names(&attach(&mds, "models", "a").await?).await?.is_empty(),
        "the new file system is not empty"
    );
    playground.stop()
}
