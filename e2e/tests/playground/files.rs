//! The commands that create, check, repair and delete a file system, and a kernel whose mount hangs.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use anyhow::{Result, ensure};
use curve_api::file::mutation;
use curve_api::proto::{RemoveFile, RepairInode};
use curve_client::Files;
use curve_e2e::mount::{Mount, attach};
use curve_e2e::playground::{Directory, Frozen, Playground};
use curve_types::Ino;
use tokio::runtime::Runtime;

const ROOT: Ino = Ino::ROOT;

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

#[test]
fn a_file_system_is_repaired_deleted_and_shared_by_two_kernels() -> Result<()> {
    let directory = Directory::create("files")?;
    let playground = Playground::start_with_files(&directory)?;
    directory.bash(
        r#"$CURVE fs create models
        refused 'file system "models" exists' $CURVE fs create models
        # The hidden volume of a file system has no name for users.
        refused error $CURVE volume delete fs/models"#,
    )?;
    let mount = |at: &str| Mount::new(&playground, "models", directory.path.join(at));
    let first = mount("first")?;
    directory.bash("touch first/kept first/orphan; $CURVE fs check models")?;
    Runtime::new()?.block_on(async {
        let mds = playground.mds()?;
        let files = attach(&mds, "models", "damages").await?;
        damage(&files, "orphan").await?;
        anyhow::Ok(mds.detach(files.session().id, files.session().volume).await?)
    })?;
    directory.bash(
        r#"refused '2 inconsistencies found in models' $CURVE fs check models
        $CURVE fs check models --repair
        test "$(echo $(ls first))" = 'kept lost+found'
        refused 'is mounted on' $CURVE fs delete models"#,
    )?;
    first.unmount()?;
    directory.bash("$CURVE fs delete models; $CURVE fs create models")?;
    let second = mount("second")?;
    ensure!(fs::read_dir(&second.at)?.count() == 0, "the new file system is not empty");
    let third = mount("third")?;
    change_behind_a_hung_mount(&second, &third)?;
    directory.bash(
        "mkdir second/q; $CURVE fs quota models /q --size 1Mi; head -c 1M /dev/zero >third/q/full
        (echo line >>second/q/full) 2>&1 | grep -i quota; echo line 1<>second/q/full",
    )?;
    [second, third].into_iter().try_for_each(Mount::unmount)?;
    playground.stop()
}

/// The kernel's cached attributes expire with the lease of its mount.
fn change_behind_a_hung_mount(hung: &Mount, writer: &Mount) -> Result<()> {
    fs::write(writer.at.join("cached"), "")?;
    let mode = || fs::metadata(hung.at.join("cached")).map(|it| it.permissions().mode() & 0o777);
    // The first calls only start the lease.
    for _ in 0..100 {
        mode()?;
    }
    let frozen = Frozen::new(hung.pid())?;
    fs::set_permissions(writer.at.join("cached"), Permissions::from_mode(0o601))?;
    drop(frozen);
    ensure!(mode()? == 0o601, "the kernel has kept the old mode");
    Ok(())
}
