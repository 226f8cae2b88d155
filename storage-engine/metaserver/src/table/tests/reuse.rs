//! Deleted tables and the reuse of their keyspaces.

use curve_raft::StateMachine;
use curve_store::LogPosition;

use super::*;
use crate::machine::MetadataMachine;

const VOLUME: VolumeId = VolumeId::from_bytes([1; 16]);

/// Writes and syncs the inode `index`, as the command `index`.
fn set(table: &Table, index: u64) -> io::Result<()> {
    put(table, index, VOLUME, [(Key::Inode(Ino::new(0, index)), Some(vec![7]))].into())?;
    table.sync()
}

fn inodes(table: &Table) -> Vec<u64> {
    let found = table.partition(VOLUME, 0).inodes(Ino(0), 1000).expect("read");
    found.into_iter().map(Ino::number).collect()
}

/// The number of descriptors for files in `dir`, including deleted files.
fn descriptors(dir: &Path) -> io::Result<usize> {
    let dir = dir.canonicalize()?;
    let all = std::fs::read_dir("/proc/self/fd")?;
    let targets = all.filter_map(|entry| entry.ok()?.path().read_link().ok());
    Ok(targets.filter(|target| target.starts_with(&dir)).count())
}

#[test]
fn snapshots_and_moves_of_a_replica_leave_no_files_or_descriptors_behind() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let tables = open_idle(dir.path())?;
    let mut counts = BTreeSet::new();
    for index in (1..=60).step_by(2) {
        let mut table = tables.open_empty(COPYSET)?;
        assert_eq!(contents(&table), []);
        set(&table, index)?;
        set(&tables.begin_table(COPYSET)?, index + 1)?;
        table = tables.open_table(COPYSET)?;
        assert_eq!(inodes(&table), [index + 1]);
        drop(table);
        tables.delete_all(COPYSET)?;
        counts.insert((files(dir.path()).len(), descriptors(dir.path())?));
    }
    assert_eq!(counts.len(), 1, "the numbers of files and descriptors have changed: {counts:?}");
    drop(tables);
    assert_eq!(contents(&open_idle(dir.path())?.open_table(COPYSET)?), []);
    Ok(())
}

#[test]
fn a_replica_that_is_removed_during_a_compaction_pass_keeps_its_keyspace() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let tables = open_idle(dir.path())?;
    set(&tables.open_table(COPYSET)?, 1)?;
    let pass = tables.forest.one_by_one();
    tables.delete_all(COPYSET)?;
    assert_eq!(pass.count(), 0);
    assert_eq!(tables.forest.shared.database.list_keyspace_names().len(), 1);
    Ok(())
}

#[test]
fn a_deleted_table_is_not_reused_while_it_has_a_handle() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let tables = open_idle(dir.path())?;
    let old = tables.open_table(COPYSET)?;
    set(&old, 1)?;
    for index in 2..6 {
        set(&tables.begin_table(COPYSET)?, index)?;
        assert_eq!(inodes(&tables.open_table(COPYSET)?), [index]);
        assert_eq!(inodes(&old), [1]);
    }
    let killed = after_kill(dir.path())?;
    assert_eq!(inodes(&open_idle(killed.path())?.open_table(COPYSET)?), [5]);
    Ok(())
}

#[test]
fn the_table_of_an_earlier_replica_stays_deleted_after_a_kill() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let tables = open_idle(dir.path())?;
    let old = tables.open_table(COPYSET)?;
    set(&old, 100)?;
    let new = tables.open_empty(COPYSET)?;
    set(&new, 1)?;
    let killed = after_kill(dir.path())?;
    assert_eq!(inodes(&open_idle(killed.path())?.open_table(COPYSET)?), [1]);
    // The new table has the old one's name.
    tables.delete(old)?;
    assert_eq!(inodes(&tables.open_table(COPYSET)?), [1]);
    Ok(())
}

#[test]
fn a_deleted_table_does_not_outrank_a_recovered_one_after_a_kill() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let tables = Arc::new(open_idle(dir.path())?);
    let mut machine = MetadataMachine::open(COPYSET, tables.clone(), None)?;
    let old = machine.replica().table();
    set(&old, 90)?;
    set(&tables.begin_table(COPYSET)?, 100)?;
    machine.restore(machine.state())?;
    machine.recovered(LogPosition { term: 5, index: 80, ..LogPosition::default() })?;
    set(&machine.replica().table(), 81)?;
    let killed = after_kill(dir.path())?;
    assert_eq!(inodes(&open_idle(killed.path())?.open_table(COPYSET)?), [81, 100]);
    Ok(())
}

#[test]
fn a_deleted_table_keeps_its_files_after_an_io_error() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let tables = open_idle(dir.path())?;
    let table = tables.open_table(COPYSET)?;
    set(&table, 1)?;
    let before = files(dir.path());
    table.records.fail(&io::Error::other("a sync has failed"));
    tables.delete(table)?;
    assert_eq!(files(dir.path()), before);
    Ok(())
}

#[test]
fn a_synced_table_wins_a_tie_whatever_its_name() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let tables = open_idle(dir.path())?;
    for index in 1..5 {
        put(&tables.open_table(COPYSET)?, index, VOLUME, WriteSet::new())?;
        set(&tables.begin_table(COPYSET)?, index)?;
        assert_eq!(inodes(&tables.open_table(COPYSET)?), [index]);
    }
    Ok(())
}
