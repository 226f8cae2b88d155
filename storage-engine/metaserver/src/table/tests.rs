//! Tests of tables on a real disk.

mod damage;
mod faults;
mod full;
mod reuse;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use curve_raft::SnapshotSource;
use curve_types::CopysetId;

use super::transfer::{PART_LEN_MAX, SnapshotParts};
use super::tree::MEMTABLE_BYTES_MAX;
use super::*;
use crate::record::BlockCounter;
use crate::record::key::NameHash;
use crate::space::Space;

pub const COPYSET: CopysetId = CopysetId(3);
const HANG_TIMEOUT: Duration = Duration::from_secs(300);

pub fn open(dir: &Path) -> io::Result<Tables> {
    Tables::open(dir, 1 << 20, Arc::new(Space::of(dir.into())))
}

/// Without background threads, which hold handles at times.
pub fn open_idle(dir: &Path) -> io::Result<Tables> {
    Tables::open_idle(dir, 1 << 20, Arc::new(Space::of(dir.into())))
}

/// The parts of a whole copy.
fn parts_of(table: &Table) -> io::Result<SnapshotParts> {
    let mut parts = table.parts();
    parts.begin(None, Bytes::new())?;
    Ok(parts)
}

pub fn files(dir: &Path) -> BTreeSet<PathBuf> {
    match std::fs::read_dir(dir) {
        Ok(entries) => entries.flatten().flat_map(|entry| files(&entry.path())).collect(),
        Err(_) => [dir.into()].into(),
    }
}

/// Copies the files as they are, which is what a kill leaves.
pub fn after_kill(dir: &Path) -> io::Result<tempfile::TempDir> {
    let copy = tempfile::tempdir()?;
    let status = Command::new("cp").arg("-a").arg(dir.join(".")).arg(copy.path()).status()?;
    assert!(status.success());
    Ok(copy)
}

pub fn write(table: &Table, index: u64, volume: VolumeId, name: &str) -> io::Result<Ino> {
    let next_ino = table.partition(volume, 2).next_inode()?;
    let written = WriteSet::from([
        (Key::Inode(next_ino), Some(vec![7; 50_000])),
        (Key::Entries(Ino::new(2, 1), NameHash::of(name.as_bytes())), Some(name.into())),
    ]);
    let writer = Writer { session: SessionId(1), epoch: Epoch(1), seq: index, floor: index };
    let reply = Bytes::copy_from_slice(name.as_bytes());
    table.write(
        index,
        volume,
        &writer,
        Effect { inode: Some(next_ino), written, reply, ends_session: false },
    )?;
    assert_eq!(table.reply(volume, &writer)?.as_deref(), Some(name.as_bytes()));
    Ok(next_ino)
}

/// Applies a command that writes only these records.
pub fn put(table: &Table, index: u64, volume: VolumeId, written: WriteSet) -> io::Result<()> {
    let writer = Writer { session: SessionId(1), epoch: Epoch(1), seq: index, floor: index };
    let effect = Effect { inode: None, written, reply: Bytes::new(), ends_session: false };
    table.write(index, volume, &writer, effect)
}

pub fn contents(table: &Table) -> Vec<(Bytes, Bytes)> {
    let found = table.records.iter().map(|found| found.into_inner().expect("read"));
    found.map(|(key, record)| (key.into(), record.into())).collect()
}

#[test]
fn full_memtables_are_flushed_in_the_background() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let tables = open(dir.path())?;
    let (table, began) = (tables.open_table(COPYSET)?, Instant::now());
    let record = |number| (Key::Inode(Ino::new(0, number)), Some(vec![7; 10_000]));
    put(&table, 1, VolumeId::random(), (0..=MEMTABLE_BYTES_MAX / 10_000).map(record).collect())?;
    while table.records.unflushed_bytes() > 0 {
        assert!(began.elapsed() < HANG_TIMEOUT, "they are never flushed");
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

/// The cache has four shards per CPU and keeps nothing larger than a shard. A tiny cache here
/// mimics a machine with many CPUs.
#[test]
fn a_lookup_reads_little_where_the_cache_has_small_shards() -> io::Result<()> {
    const FLUSHES: u64 = 8;
    const RECORDS: u64 = 200_000;
    const LOOKUPS: u64 = 1000;
    let dir = tempfile::tempdir()?;
    let tables = Tables::open(dir.path(), 256 << 10, Arc::new(Space::of(dir.path().into())))?;
    let table = tables.open_table(COPYSET)?;
    let (volume, began) = (VolumeId::random(), Instant::now());
    let inode = |number| Key::Inode(Ino::new(0, number));
    for index in 1..=FLUSHES {
        let numbers = (index..=RECORDS).step_by(FLUSHES as usize);
        put(&table, index, volume, numbers.map(|n| (inode(n), Some(vec![7]))).collect())?;
        table.sync()?;
    }
    while table.records.l0_table_count() >= 4 {
        assert!(began.elapsed() < HANG_TIMEOUT, "they are never compacted");
        std::thread::sleep(Duration::from_millis(10));
    }
    let (partition, before) = (table.partition(volume, 0), table.records.metrics().block_io());
    for number in (1..=RECORDS).step_by(199).take(LOOKUPS as usize) {
        assert!(partition.get(inode(number)).expect("read").is_some());
    }
    let read = (table.records.metrics().block_io() - before) / LOOKUPS;
    assert!(read < 20 << 10, "{read} bytes for each");
    Ok(())
}

#[test]
fn a_snapshot_is_consistent_with_its_applied_index() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let table = open(dir.path())?.open_table(COPYSET)?;
    let volume = VolumeId::random();
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let reading = scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                let partition = table.partition(volume, 0);
                let index = partition.applied()?;
                let found = partition.get(Key::Inode(Ino::ROOT)).expect("read");
                assert_eq!(found.map_or(0, |raw| number(&raw).expect("an index")), index);
            }
            io::Result::Ok(())
        });
        // Flushes end while a later batch is being written.
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                table.sync().expect("flush");
            }
        });
        // Many records, so that each batch takes long to write.
        let garbage = |block| (Key::Garbage(Ino::new(0, 0), block), Some(Vec::new()));
        for index in 1..=50u64 {
            let root = (Key::Inode(Ino::ROOT), Some(index.to_be_bytes().to_vec()));
            put(&table, index, volume, (0..2000).map(garbage).chain([root]).collect())?;
        }
        is_over.store(true, Ordering::Relaxed);
        reading.join().expect("no panic")
    })
}

#[test]
fn a_session_is_deleted_once_its_last_epoch_is_fenced() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let table = open(dir.path())?.open_table(COPYSET)?;
    let (volume, all) = (VolumeId::random(), of_partition(2));
    for (index, session, epoch) in [(1, 1, 1), (2, 2, 1), (3, 2, 2)] {
        let writer =
            Writer { session: SessionId(session), epoch: Epoch(epoch), seq: index, floor: 1 };
        let known = [Key::WriteBackProgress(all, session), Key::Locker(all, session)];
        let written = known.into_iter().map(|key| (key, Some(vec![7]))).collect();
        let (inode, reply) = (Some(Ino::new(2, index)), Bytes::new());
        let effect = Effect { inode, written, reply, ends_session: false };
        table.write(index, volume, &writer, effect)?;
    }
    let left = || {
        let partition = table.partition(volume, 2);
        let known = [1, 2].map(|id| [Key::WriteBackProgress(all, id), Key::Locker(all, id)]);
        known.map(|known| known.map(|key| partition.get(key).expect("read").is_some()))
    };
    table.forget_sessions(4, volume, None, |_, epoch| epoch == Epoch(1))?;
    assert_eq!(left(), [[false; 2], [true; 2]]);
    assert!(!table.has_session(volume, SessionId(1)) && table.has_session(volume, SessionId(2)));
    table.forget_sessions(5, volume, Some(SessionId(2)), |_, _| true)?;
    assert_eq!((left(), table.applied()?), ([[false; 2]; 2], 5));
    Ok(())
}

/// Log replay could not finish a partial cleanup: `Locker` records are found via cached replies.
#[test]
fn sessions_are_forgotten_all_at_once() -> io::Result<()> {
    const SESSIONS: u64 = 3;
    let dir = tempfile::tempdir()?;
    let table = open(dir.path())?.open_table(COPYSET)?;
    let (volume, locker) = (VolumeId::random(), |id| Key::Locker(of_partition(2), id));
    for id in 1..=SESSIONS {
        let writer = Writer { session: SessionId(id), epoch: Epoch(1), seq: 1, floor: 1 };
        let written = WriteSet::from([(locker(id), Some(vec![7]))]);
        let (inode, reply) = (Some(Ino::new(2, id)), Bytes::new());
        table.write(id, volume, &writer, Effect { inode, written, reply, ends_session: false })?;
    }
    // Called for each session: nothing may be deleted before the last one has been checked.
    let is_whole = |_, _| table.has_session(volume, SessionId(1));
    table.forget_sessions(SESSIONS + 1, volume, None, is_whole)?;
    let partition = table.partition(volume, 2);
    assert!((1..=SESSIONS).all(|id| partition.get(locker(id)).expect("read").is_none()));
    Ok(())
}

#[test]
fn a_deleted_file_system_is_purged_in_batches() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let table = open(dir.path())?.open_table(COPYSET)?;
    let (volume, other) = (VolumeId::random(), VolumeId::random());
    write(&table, 1, other, "stays")?;
    let before = contents(&table);
    let writer = Writer { session: SessionId(1), epoch: Epoch(1), seq: 2, floor: 2 };
    let garbage = |block| (Key::Garbage(Ino::new(0, 0), block), Some(Vec::new()));
    let written = (0..2 * PURGE_BATCH as u64).map(garbage).collect();
    let (inode, reply) = (Some(Ino::new(0, 9)), Bytes::new());
    let effect = Effect { inode, written, reply, ends_session: false };
    table.write(2, volume, &writer, effect)?;
    table.delete(1, volume)?;
    assert_eq!(table.partitions()?, [(other, 2)]);

    let (mut next, mut steps) = (table.pending_purges()?.pop(), 0);
    while let Some(purge) = next {
        assert_eq!(table.pending_purges()?.len(), 1, "the purge must stay resumable");
        next = purge.remove_batch()?;
        steps += 1;
    }
    assert_eq!((steps, contents(&table)), (4, before));
    assert!(table.pending_purges()?.is_empty());
    Ok(())
}

#[test]
fn a_snapshot_replaces_the_table_once_it_is_complete() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let (from, to) = (dir.path().join("from"), dir.path().join("to"));
    let (from, tables) = (open(&from)?, Arc::new(open(&to)?));
    let (volume, other) = (VolumeId::random(), VolumeId::random());
    let old = tables.open_table(COPYSET)?;
    write(&old, 1, volume, "old")?;
    let table = from.open_table(COPYSET)?;
    let made: Vec<Ino> = (1..=100)
        .map(|index| write(&table, index, volume, &format!("file {index}")))
        .collect::<io::Result<_>>()?;
    assert!(made.is_sorted() && made[0] != Ino::new(2, 1));
    write(&table, 101, other, "of another file system")?;
    let partition = table.partition(volume, 2);
    let inodes = |from, count_max| partition.inodes(from, count_max).expect("read");
    assert_eq!((inodes(Ino(0), 1000), inodes(made[7], 2)), (made.clone(), made[7..9].to_vec()));
    let partitions = BTreeSet::from_iter(table.partitions()?);
    assert_eq!(partitions, [(volume, 2), (other, 2)].into());
    table.delete(102, other)?;
    assert_eq!(table.partitions()?, [(volume, 2)]);
    let (mut parts, copied) = (parts_of(&table)?, contents(&table));
    write(&table, 103, volume, "later")?;
    let [mut copy, mut interrupted] = [(); 2].map(|()| IncomingTable::new(tables.clone(), COPYSET));
    let mut count = 0;
    while let Some(part) = parts.next()? {
        assert!(part.len() <= PART_LEN_MAX);
        assert!(copy.take_delta().is_err(), "more comes");
        copy.put(&old, part)?;
        count += 1;
    }
    assert!(count > 3);
    assert!(copy.put(&old, "nonsense".into()).is_err());
    interrupted.put(&old, parts_of(&table)?.next()?.expect("some"))?;
    drop((old, copy, interrupted, tables));
    let tables = open(&to)?;
    assert_eq!(contents(&tables.open_table(COPYSET)?), copied);
    assert_eq!(tables.of(COPYSET)?.len(), 1, "the others are gone");
    tables.delete_all(COPYSET)?;
    assert_eq!(tables.open_table(COPYSET)?.applied()?, 0);
    Ok(())
}

/// As when a metaserver is drained, restarted, put back into service and restarted again.
#[test]
fn tables_that_replace_deleted_ones_survive_restarts() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let (volume, copysets) = (VolumeId::random(), || (1..=8).map(CopysetId));
    let open = || self::open(dir.path());
    {
        let tables = open()?;
        let all = copysets().map(|id| tables.open_table(id)).collect::<io::Result<Vec<_>>>()?;
        (1..=1000).try_for_each(|index| put(&all[0], index, volume, WriteSet::new()))?;
        drop(all);
        copysets().try_for_each(|id| tables.delete_all(id))?;
    }
    {
        let tables = open()?;
        for id in copysets() {
            let table = tables.open_table(id)?;
            put(&table, 1, volume, WriteSet::new())?;
            table.sync()?;
        }
    }
    let tables = open()?;
    let applied = copysets().map(|id| tables.open_table(id)?.applied());
    assert_eq!(applied.collect::<io::Result<Vec<_>>>()?, [1; 8]);
    Ok(())
}

#[test]
fn a_table_of_a_newer_format_is_refused_and_kept() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let refusal = |result: io::Result<()>| result.expect_err("refused").to_string();
    {
        let tables = open(dir.path())?;
        let table = tables.open_table(COPYSET)?;
        write(&table, 1, VolumeId::random(), "file")?;
        let mut batch = Batch::default();
        batch.insert([FORMAT], 1u64.to_be_bytes());
        table.records.commit(batch)?;
        assert!(refusal(tables.delete_all(COPYSET)).contains("table 3-0 has record format 1"));
        table.sync()?;
    }
    for _ in 0..2 {
        let opened = open(dir.path()).map(drop);
        assert!(refusal(opened).contains("table 3-0 has record format 1"));
    }
    Ok(())
}

#[test]
fn numbers_from_lost_commands_are_not_reused() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let table = open(dir.path())?.open_table(COPYSET)?;
    let volume = VolumeId::random();
    let made = write(&table, 1, volume, "file")?;
    let counter = |table: &Table| -> BlockCounter {
        let stored = table.partition(volume, 2).get(Key::BlockCounter(of_partition(2)));
        prost::Message::decode(stored.expect("read").expect("there")).expect("a counter")
    };
    table.leave_gaps(5, 2)?;
    let (next, blocks) = (table.partition(volume, 2).next_inode()?, counter(&table).next);
    assert!(next.number() > made.number() + 1_000_000 && next.partition() == 2);
    assert!(blocks > 1_000_000 && blocks.is_multiple_of(64), "{blocks}");
    table.leave_gaps(5, 2)?;
    assert_eq!(counter(&table).next, blocks, "the command comes again after a crash");
    // The records contain a command that the log has lost.
    write(&table, 9, volume, "lost")?;
    table.leave_gaps(7, 2)?;
    assert_eq!((counter(&table).next, table.applied()?), (2 * blocks, 2));
    assert_eq!(table.highest_applied()?, 9, "or the last checkpoint would not open");
    // A partition whose records were all lost.
    let unknown = table.partition(VolumeId::random(), 2);
    assert!(unknown.next_inode()?.number() > 2_000_000);
    let stored = unknown.get(Key::BlockCounter(of_partition(2))).expect("read");
    let first: BlockCounter = prost::Message::decode(stored.expect("there")).expect("valid");
    assert_eq!(first.next, 2 * blocks);
    Ok(())
}
