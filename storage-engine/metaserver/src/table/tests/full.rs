//! Tables on a disk that fills up. The tests run the steps of the background threads themselves.

use std::os::unix::fs::MetadataExt;
use std::sync::atomic::AtomicU64;

use curve_api::proto::RecordsFill;
use tempfile::TempDir;

use super::*;
use crate::space::Disk;
use crate::table::tables::options;

const SIZE: u64 = 12 << 20;
const VOLUME: VolumeId = VolumeId::from_bytes([1; 16]);

/// A directory that stands for a disk of `SIZE` bytes.
struct SmallDisk {
    dir: TempDir,
    /// Used by another program.
    foreign: Arc<AtomicU64>,
}

fn used(path: PathBuf) -> u64 {
    match std::fs::read_dir(&path) {
        Ok(entries) => entries.flatten().map(|entry| used(entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |found| found.blocks() * 512),
    }
}

impl SmallDisk {
    fn new() -> io::Result<Self> {
        Ok(Self { dir: tempfile::tempdir()?, foreign: Arc::default() })
    }

    fn used(&self) -> u64 {
        used(self.dir.path().into())
    }

    fn open(&self) -> io::Result<Tables> {
        let (dir, foreign) = (self.dir.path().to_owned(), self.foreign.clone());
        let space = Space::new(move || {
            let own = used(dir.clone());
            assert!(own <= SIZE, "the disk has overflowed");
            // The other program takes nothing that the tables free.
            let available = SIZE.saturating_sub(own + foreign.load(Ordering::Relaxed));
            Ok(Disk { size: SIZE, available })
        });
        Tables::open_idle(self.dir.path(), 1 << 20, Arc::new(space))
    }

    fn leave_free(&self, bytes: u64) {
        self.foreign.store(SIZE - self.used() - bytes, Ordering::Relaxed);
    }
}

fn set(table: &Table, number: u64, is_present: bool) -> io::Result<()> {
    let record = is_present.then(|| (0..7500).flat_map(|_| rand::random::<[u8; 8]>()).collect());
    put(table, table.applied()? + 1, VOLUME, [(Key::Xattrs(Ino::new(0, number)), record)].into())
}

fn maintain(tables: &Tables) -> io::Result<RecordsFill> {
    tables.forest.flush_due()?;
    while tables.forest.compact_due()? {}
    tables.forest.reclaim_due()?;
    tables.forest.measure()?;
    Ok(tables.forest.shared.space.fill())
}

/// Adds records for as long as a leader would, and returns their count.
fn fill(tables: &Tables, table: &Table) -> io::Result<u64> {
    let (mut count, mut was_warned) = (0, false);
    loop {
        match maintain(tables)? {
            RecordsFill::Ample => {}
            RecordsFill::Nearly => was_warned = true,
            RecordsFill::Full | RecordsFill::Exhausted => break,
        }
        for _ in 0..4 {
            count += 1;
            set(table, count, true)?;
        }
    }
    assert!(was_warned);
    Ok(count)
}

#[test]
fn removals_give_the_space_of_a_full_disk_back() -> io::Result<()> {
    let disk = SmallDisk::new()?;
    let tables = disk.open()?;
    let table = tables.open_table(COPYSET)?;
    for _ in 0..2 {
        let count = fill(&tables, &table)?;
        assert!(count * 60_000 > SIZE / 3, "only {count} records fit");
        for half in [1..=count / 2, count / 2 + 1..=count] {
            half.into_iter().try_for_each(|number| set(&table, number, false))?;
            assert_eq!(maintain(&tables)?, RecordsFill::Ample);
        }
        assert!(disk.used() < 1 << 20, "{} bytes remain", disk.used());
    }
    Ok(())
}

#[test]
fn removals_give_space_back_after_another_program_took_the_reserve() -> io::Result<()> {
    let disk = SmallDisk::new()?;
    let tables = disk.open()?;
    let table = tables.open_table(COPYSET)?;
    let count = fill(&tables, &table)?;
    disk.leave_free(600 << 10);
    assert_eq!(maintain(&tables)?, RecordsFill::Exhausted);
    (2..=count).try_for_each(|number| set(&table, number, false))?;
    assert!(maintain(&tables)? < RecordsFill::Full);
    Ok(())
}

#[test]
fn a_table_that_cannot_be_compacted_for_long_opens_again() -> io::Result<()> {
    let disk = SmallDisk::new()?;
    let tables = disk.open()?;
    let table = tables.open_table(COPYSET)?;
    fill(&tables, &table)?;
    disk.leave_free(2 << 20);
    let mut synced = 0;
    for _ in 0..300 {
        set(&table, u64::from(u32::MAX), false)?;
        maintain(&tables)?;
        match table.sync() {
            Ok(()) => synced = table.applied()?,
            Err(error) => assert_eq!(error.kind(), io::ErrorKind::StorageFull),
        }
    }
    drop((table, tables));
    assert_eq!(disk.open()?.open_table(COPYSET)?.applied()?, synced);
    Ok(())
}

#[test]
fn a_disk_without_a_free_byte_delays_syncs_and_opens_again() -> io::Result<()> {
    let disk = SmallDisk::new()?;
    let tables = Arc::new(disk.open()?);
    let table = tables.open_table(COPYSET)?;
    set(&table, 1, true)?;
    table.sync()?;
    disk.leave_free(0);
    set(&table, 2, true)?;
    assert_eq!(maintain(&tables)?, RecordsFill::Exhausted);
    assert_eq!(table.sync().map_err(|error| error.kind()), Err(io::ErrorKind::StorageFull));
    let part = parts_of(&table)?.next()?.expect("a part");
    assert!(IncomingTable::new(tables.clone(), COPYSET).put(&table, part).is_err());
    drop((table, tables));

    let tables = disk.open()?;
    let table = tables.open_table(COPYSET)?;
    assert_eq!(table.applied()?, 1);
    assert_eq!(tables.open_empty(CopysetId(9))?.applied()?, 0);
    set(&table, 2, true)?;
    disk.foreign.store(0, Ordering::Relaxed);
    table.sync()?;
    assert_eq!(maintain(&tables)?, RecordsFill::Ample);
    Ok(())
}

#[test]
fn a_table_from_before_a_restart_frees_its_space_when_it_is_deleted() -> io::Result<()> {
    let disk = SmallDisk::new()?;
    {
        let table = disk.open()?.open_table(COPYSET)?;
        (1..=40).try_for_each(|number| set(&table, number, true))?;
        table.sync()?;
    }
    let tables = disk.open()?;
    tables.delete_all(COPYSET)?;
    assert!(disk.used() < 1 << 20, "{} bytes remain", disk.used());
    Ok(())
}

#[test]
fn the_journal_of_an_earlier_version_is_flushed_and_emptied() -> io::Result<()> {
    let disk = SmallDisk::new()?;
    let earlier = |index: u64| {
        let database = fjall::Database::builder(disk.dir.path()).open().map_err(io_error)?;
        let records = database.keyspace("3-0", options).map_err(io_error)?;
        let before = records.get([APPLIED]).map_err(io_error)?;
        assert_eq!(before.map_or(Ok(0), |raw| number(&raw))?, index - 1);
        records.insert([APPLIED], index.to_be_bytes()).map_err(io_error)
    };
    // The second round is a rollback and another upgrade.
    for index in [1, 3] {
        earlier(index)?;
        let table = disk.open()?.open_table(COPYSET)?;
        assert_eq!(disk.dir.path().join("0.jnl").metadata()?.len(), 0);
        assert_eq!(table.applied()?, index);
        set(&table, 1, true)?;
        table.sync()?;
    }
    Ok(())
}

#[test]
fn a_journal_that_could_not_be_flushed_brings_no_deleted_records_back() -> io::Result<()> {
    let disk = SmallDisk::new()?;
    {
        let database = fjall::Database::builder(disk.dir.path()).open().map_err(io_error)?;
        let records = database.keyspace("3-0", options).map_err(io_error)?;
        records.insert([APPLIED], 100_u64.to_be_bytes()).map_err(io_error)?;
    }
    {
        disk.foreign.store(SIZE, Ordering::Relaxed);
        let tables = disk.open()?;
        assert!(disk.dir.path().join("0.jnl").metadata()?.len() > 0);
        disk.foreign.store(0, Ordering::Relaxed);
        assert_eq!(tables.open_empty(COPYSET)?.applied()?, 0);
    }
    assert_eq!(disk.open()?.open_table(COPYSET)?.applied()?, 0);
    Ok(())
}

#[test]
fn spare_keyspaces_need_no_space_at_a_start_or_for_their_next_table() -> io::Result<()> {
    let disk = SmallDisk::new()?;
    {
        let tables = disk.open()?;
        let table = tables.open_table(COPYSET)?;
        set(&table, 1, true)?;
        table.sync()?;
        tables.delete(tables.begin_table(COPYSET)?)?;
    }
    disk.foreign.store(SIZE, Ordering::Relaxed);
    let tables = disk.open()?;
    assert_eq!(tables.open_table(COPYSET)?.applied()?, 1);
    assert_eq!(tables.begin_table(COPYSET)?.applied()?, 0);
    Ok(())
}

#[test]
fn a_table_that_was_deleted_on_a_full_disk_is_emptied_once_there_is_room() -> io::Result<()> {
    let disk = SmallDisk::new()?;
    let tables = disk.open()?;
    let table = tables.open_table(COPYSET)?;
    (1..=40).try_for_each(|number| set(&table, number, true))?;
    table.sync()?;
    disk.foreign.store(SIZE, Ordering::Relaxed);
    tables.delete(table)?;
    maintain(&tables)?;
    assert!(disk.used() > 2 << 20);
    disk.leave_free(100 << 10);
    maintain(&tables)?;
    assert!(disk.used() < 1 << 20, "{} bytes remain", disk.used());
    Ok(())
}

#[test]
fn a_rebuild_is_refused_until_a_second_copy_fits() -> io::Result<()> {
    let disk = SmallDisk::new()?;
    let tables = disk.open()?;
    let table = tables.open_table(COPYSET)?;
    fill(&tables, &table)?;
    table.sync()?;
    maintain(&tables)?;
    disk.leave_free(2 << 20);
    let error = table.check_copy_fits().expect_err("the reserve is gone");
    assert!(error.to_string().ends_with("grow the disk"), "{error}");
    disk.foreign.store(0, Ordering::Relaxed);
    table.check_copy_fits()
}
