//! Replicas that applied one log with different releases must have the same records, or a scrub
//! would report them after an upgrade.

use std::path::Path;
use std::process::Command as Process;

use anyhow::{Result, ensure};
use curve_store::{FileDisk, RecoveredGroup, Store, StoreOptions};

use super::*;
use crate::table::tests::open;

/// The `kind` of a log entry that has a command.
const COMMAND: u8 = 1;

#[test]
fn the_logs_of_the_releases_yield_the_records_that_those_wrote() -> Result<()> {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../e2e/fixtures");
    // The cluster of 0.3.0 crashed before it had flushed any records, so it has none to compare.
    for release in ["c2460e7", "b8e2a5f9"] {
        let (archive, dir) = (fixtures.join(release).join("cluster.tar.xz"), tempfile::tempdir()?);
        let mut tar = Process::new("tar");
        tar.arg("-xf").arg(&archive).arg("-C").arg(dir.path());
        ensure!(tar.args(["--strip-components=2", "playground/metaserver-1"]).status()?.success());
        let disk = Arc::new(FileDisk::open(&dir.path().join("device"))?);
        let options = StoreOptions { prezero: false, ..StoreOptions::default() };
        let (_store, groups) = Store::open(disk, options)?;
        let released = open(&dir.path().join("records"))?;
        std::fs::create_dir(dir.path().join("replayed"))?;
        let replayed = Arc::new(open(&dir.path().join("replayed"))?);
        let mut commands = 0;
        for group in groups.iter().filter(|it| it.group.id() != CopysetId::MDS) {
            commands += compare(group, &released.open_table(group.group.id())?, &replayed)?;
        }
        ensure!(commands > 100, "{} has only {commands} commands", archive.display());
    }
    Ok(())
}

/// Applies the log as far as the release has. Returns the number of commands.
fn compare(recovered: &RecoveredGroup, released: &Table, tables: &Arc<Tables>) -> Result<usize> {
    let copyset = recovered.group.id();
    ensure!(recovered.log_state.last_purged.is_none(), "the log of {copyset} is incomplete");
    let machine = MetadataMachine::open(copyset, tables.clone(), None)?;
    let mut entries = recovered.group.entries(0..released.applied()? + 1, usize::MAX)?;
    entries.retain(|entry| entry.kind == COMMAND);
    for entry in &entries {
        let command = Command::decode_parts(&entry.header, Bytes::copy_from_slice(&entry.payload))?;
        // A refusal is part of the history too.
        let _reply = machine.execute(entry.position.index, command)?;
    }
    let digest =
        |table: &Table| table.begin_digest(machine.replica.state.read().deleted()).finish();
    ensure!(digest(released)? == digest(&machine.replica.table())?, "{copyset} differs");
    Ok(entries.len())
}
