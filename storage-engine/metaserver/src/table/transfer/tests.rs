//! Transfers between tables on a real disk.

use curve_types::{Ino, VolumeId};
use tempfile::TempDir;

use super::*;
use crate::record::key::Key;
use crate::table::tests::{COPYSET, after_kill, contents, files, open_idle, put};

const VOLUME: VolumeId = VolumeId::from_bytes([1; 16]);
/// Their records fill about ten parts.
const INODES: u64 = 40_000;

struct Replica {
    table: Table,
    tables: Arc<Tables>,
    dir: TempDir,
}

impl Replica {
    fn new() -> io::Result<Self> {
        Self::open(tempfile::tempdir()?)
    }

    fn open(dir: TempDir) -> io::Result<Self> {
        let tables = Arc::new(open_idle(dir.path())?);
        Ok(Self { table: tables.open_table(COPYSET)?, tables, dir })
    }

    /// With `INODES` records, as of log index 40.
    fn filled() -> io::Result<Self> {
        let replica = Self::new()?;
        (0..40).try_for_each(|nth| replica.set(nth + 1, nth * 1000..(nth + 1) * 1000, Some(0)))?;
        Ok(replica)
    }

    /// Loses the writes since the last flush.
    fn crashed(self) -> io::Result<Self> {
        let Self { table, tables, dir } = self;
        drop((table, tables));
        Self::open(dir)
    }

    fn set(&self, index: u64, inodes: std::ops::Range<u64>, byte: Option<u8>) -> io::Result<()> {
        let record = |number| (Key::Inode(Ino::new(0, number)), byte.map(|byte| vec![byte; 200]));
        put(&self.table, index, VOLUME, inodes.map(record).collect())
    }

    fn incoming(&self) -> IncomingTable {
        IncomingTable::new(self.tables.clone(), COPYSET)
    }

    /// Receives up to `parts_max` parts, and returns their bytes.
    fn receive(
        &self,
        (from, since): (&Self, Option<u64>),
        incoming: &mut IncomingTable,
        parts_max: usize,
    ) -> io::Result<usize> {
        let mut parts = from.table.parts();
        parts.begin(since, incoming.progress()?)?;
        let mut bytes = 0;
        for part in std::iter::from_fn(|| parts.next().transpose()).take(parts_max) {
            let part = part?;
            assert!(part.len() <= PART_LEN_MAX);
            bytes += part.len();
            incoming.put(&self.table, part)?;
        }
        Ok(bytes)
    }

    fn install(&mut self, mut incoming: IncomingTable) -> io::Result<()> {
        if let Some(delta) = incoming.take_delta()? {
            self.tables.apply_delta(&self.table, delta)?;
        }
        drop(incoming);
        self.table = self.tables.open_table(COPYSET)?;
        assert_eq!(self.tables.of(COPYSET)?.len(), 1);
        Ok(())
    }
}

/// A replica at log index 40, and one that has gone on to 43.
fn diverged() -> io::Result<(Replica, Replica)> {
    let (away, leader) = (Replica::filled()?, Replica::filled()?);
    leader.table.records.track_changes(Some(40));
    leader.set(41, 100..200, None)?;
    leader.set(42, 30_000..30_100, Some(1))?;
    leader.set(43, INODES..INODES + 100, Some(2))?;
    Ok((away, leader))
}

#[test]
fn a_lagging_table_gets_only_the_changed_ranges() -> io::Result<()> {
    let (mut away, leader) = diverged()?;
    let mut incoming = away.incoming();
    let bytes = away.receive((&leader, Some(40)), &mut incoming, usize::MAX)?;
    assert!((40_000..100_000).contains(&bytes), "{bytes} bytes");
    away.install(incoming)?;
    assert_eq!(contents(&away.table), contents(&leader.table));
    assert_eq!(contents(&away.crashed()?.table), contents(&leader.table));
    Ok(())
}

#[test]
fn deltas_and_copies_leave_no_files_behind() -> io::Result<()> {
    let (mut away, leader) = (Replica::new()?, Replica::new()?);
    let mut counts = Vec::new();
    for copy in (1..40).step_by(2) {
        for (index, since) in [(copy, None), (copy + 1, Some(copy))] {
            leader.set(index, index..index + 1, Some(1))?;
            let mut incoming = away.incoming();
            away.receive((&leader, since), &mut incoming, usize::MAX)?;
            assert_eq!(incoming.progress.is_none(), since.is_some());
            away.install(incoming)?;
            assert_eq!(contents(&away.table), contents(&leader.table));
        }
        away.tables.forest.flush_due()?;
        counts.push(files(away.dir.path()).len());
    }
    assert!(counts.iter().all(|count| *count == counts[0]), "{counts:?}");
    Ok(())
}

#[test]
fn a_deleted_delta_that_a_kill_brings_back_is_not_applied_again() -> io::Result<()> {
    let (away, leader) = diverged()?;
    let mut incoming = away.incoming();
    away.receive((&leader, Some(40)), &mut incoming, usize::MAX)?;
    let delta = incoming.take_delta()?.expect("a delta");
    away.tables.apply_delta(&away.table, delta.clone())?;
    away.set(44, 100..200, Some(3))?;
    away.table.sync()?;
    let killed = Replica::open(after_kill(away.dir.path())?)?;
    assert_eq!(contents(&killed.table), contents(&away.table));
    Ok(())
}

#[test]
fn a_sender_that_has_not_seen_all_changes_sends_a_copy() -> io::Result<()> {
    let (mut away, leader) = diverged()?;
    leader.table.sync()?;
    let (leader, mut incoming) = (leader.crashed()?, away.incoming());
    assert!(away.receive((&leader, Some(40)), &mut incoming, usize::MAX)? > 8_000_000);
    away.install(incoming)?;
    assert_eq!(contents(&away.table), contents(&leader.table));
    Ok(())
}

#[test]
fn a_start_completes_a_delta_that_was_half_applied() -> io::Result<()> {
    let (away, leader) = diverged()?;
    let mut incoming = away.incoming();
    away.receive((&leader, Some(40)), &mut incoming, usize::MAX)?;
    drop((incoming.take_delta()?, incoming));
    away.set(40, 100..150, None)?;
    away.table.sync()?;
    let away = away.crashed()?;
    assert_eq!(contents(&away.table), contents(&leader.table));
    assert_eq!(away.tables.of(COPYSET)?.len(), 1);
    Ok(())
}

#[test]
fn a_delta_is_ignored_by_a_table_that_has_lost_its_base() -> io::Result<()> {
    let (away, leader) = diverged()?;
    let mut incoming = away.incoming();
    away.receive((&leader, Some(40)), &mut incoming, usize::MAX)?;
    drop((incoming.take_delta()?, incoming));
    away.tables.delete(away.table.clone())?;
    assert_eq!(contents(&away.crashed()?.table), []);
    Ok(())
}

#[test]
fn an_interrupted_copy_continues_with_the_changes_since() -> io::Result<()> {
    let (mut new, leader) = (Replica::new()?, Replica::filled()?);
    leader.table.records.track_changes(Some(40));
    let (mut incoming, mut bytes) = (new.incoming(), 0);
    for round in 0..4 {
        bytes += new.receive((&leader, None), &mut incoming, 2)?;
        assert!(incoming.take_delta().is_err(), "the copy is incomplete");
        leader.set(41 + 2 * round, round * 50..round * 50 + 20, None)?;
        leader.set(42 + 2 * round, 5000..5020, Some(round as u8 + 1))?;
    }
    let older = Replica::filled()?;
    assert!(older.table.parts().begin(None, incoming.progress()?).is_err());
    bytes += new.receive((&leader, None), &mut incoming, usize::MAX)?;
    assert!(bytes < 11_000_000, "{bytes} bytes");
    new.install(incoming)?;
    assert_eq!(contents(&new.table), contents(&leader.table));
    Ok(())
}

#[test]
fn a_start_discards_an_interrupted_copy() -> io::Result<()> {
    let (new, leader) = (Replica::new()?, Replica::filled()?);
    let mut incoming = new.incoming();
    new.receive((&leader, None), &mut incoming, 2)?;
    // A crash runs no destructor.
    incoming.table.take().expect("a partial copy").sync()?;
    drop(incoming);
    assert_eq!(contents(&new.crashed()?.table), []);
    Ok(())
}

#[test]
fn the_encoding_is_stable_and_malformed_parts_are_refused() -> io::Result<()> {
    let part =
        b"\x08\x00\x10\x09\x1a\x10\x0a\x01\x01\x12\x01\x07\x1a\x08\x0a\x02\x01k\x12\x02ab\x20\x01";
    let mut new = Replica::new()?;
    let receive = |part: Vec<u8>| {
        let mut incoming = new.incoming();
        incoming.progress()?;
        incoming.put(&new.table, part.into()).map(|()| incoming)
    };
    // Another kind, a range that includes the applied index, and a key outside the range.
    for (at, byte) in [(1, 1), (1, 9), (8, 0), (16, 8)] {
        let mut changed = part.to_vec();
        changed[at] = byte;
        let kind = receive(changed).err().map(|error| error.kind());
        assert_eq!(kind, Some(io::ErrorKind::InvalidData), "byte {at}");
    }
    let incoming = receive(part.to_vec())?;
    new.install(incoming)?;
    assert_eq!(new.table.applied()?, 9);
    assert_eq!(contents(&new.table)[1..], [(Bytes::from("\x01k"), Bytes::from("ab"))]);
    Ok(())
}

#[test]
fn a_delta_from_before_a_forced_recovery_is_not_applied() -> io::Result<()> {
    let (away, leader) = diverged()?;
    let mut incoming = away.incoming();
    away.receive((&leader, Some(40)), &mut incoming, usize::MAX)?;
    drop((incoming.take_delta()?, incoming));
    away.table.leave_gaps(7, 41)?;
    away.table.sync()?;
    let recovered = contents(&away.table);
    assert_eq!(contents(&away.crashed()?.table), recovered);
    Ok(())
}

#[test]
fn a_complete_copy_that_was_not_installed_is_updated() -> io::Result<()> {
    let (mut new, leader) = (Replica::new()?, Replica::filled()?);
    leader.table.records.track_changes(Some(40));
    let mut incoming = new.incoming();
    new.receive((&leader, None), &mut incoming, usize::MAX)?;
    leader.set(41, 10..20, None)?;
    assert!(new.receive((&leader, None), &mut incoming, usize::MAX)? < 10_000);
    new.install(incoming)?;
    assert_eq!(contents(&new.table), contents(&leader.table));
    Ok(())
}

#[test]
fn a_failed_rebuild_spares_a_copy_that_has_become_current() -> io::Result<()> {
    let (replica, leader) = (Replica::new()?, Replica::new()?);
    leader.set(1, 0..10, Some(0))?;
    for is_current in [false, true] {
        let mut incoming = replica.incoming();
        replica.receive((&leader, None), &mut incoming, usize::MAX)?;
        let copy = incoming.complete_copy().expect("it is complete");
        let current =
            if is_current { replica.tables.open_table(COPYSET)? } else { replica.table.clone() };
        incoming.discard_unless_current(&current)?;
        assert_eq!(copy.is_deleted(), !is_current);
    }
    Ok(())
}
