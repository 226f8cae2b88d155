//! Flipped bits in the files of the records directory.

use std::fs;

use super::*;

const VOLUME: VolumeId = VolumeId::from_bytes([1; 16]);
const OTHER: CopysetId = CopysetId(4);

fn flip(path: &Path, at: usize, bit: usize) -> io::Result<()> {
    let mut bytes = fs::read(path)?;
    bytes[at] ^= 1 << bit;
    fs::write(path, bytes)
}

fn read_all(table: &Table) -> io::Result<Vec<(Bytes, Bytes)>> {
    let mut all = Vec::new();
    for found in table.records.iter() {
        let key = found.key().map_err(|error| table.records.read_failed(error))?;
        let record = table.records.get(&key).map_err(|error| table.records.read_failed(error))?;
        all.push((key.into(), record.expect("a key has a record").into()));
    }
    Ok(all)
}

/// Flips one bit of every `step`th byte in turn. The tables must open, and each must be intact,
/// empty or known to be damaged. Only the catalog is shared.
fn flip_in_each_file(step: usize) -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let tables = open_idle(dir.path())?;
    let mut expected = Vec::new();
    for copyset in [COPYSET, OTHER] {
        let table = tables.open_table(copyset)?;
        for index in 1..=2 {
            put(&table, index, VOLUME, [(Key::Inode(Ino::new(2, index)), Some(vec![7]))].into())?;
            table.records.reclaim()?;
        }
        expected.push(contents(&table));
    }
    drop(tables);
    drop(open_idle(dir.path())?);
    for file in files(dir.path()) {
        let name = file.strip_prefix(dir.path()).expect("it is below");
        if name.starts_with("keyspaces/2") || name.starts_with("ballast") {
            continue;
        }
        // Files end with offsets and counts.
        for at in (0..fs::read(&file)?.len()).rev().step_by(step) {
            let (copy, case) = (after_kill(dir.path())?, format!("{name:?} at {at}"));
            flip(&copy.path().join(name), at, at % 8)?;
            let tables = open_idle(copy.path()).unwrap_or_else(|error| panic!("{case}: {error:?}"));
            let table =
                tables.open_table(COPYSET).unwrap_or_else(|error| panic!("{case}: {error:?}"));
            match read_all(&table) {
                Ok(found) => assert!(found.is_empty() || found == expected[0], "{case}"),
                Err(_) => assert!(table.is_damaged(), "{case}"),
            }
            let other = contents(&tables.open_table(OTHER)?);
            assert!(
                other == expected[1] || other.is_empty() && name.starts_with("keyspaces/0"),
                "{case}"
            );
        }
    }
    Ok(())
}

#[test]
fn a_sample_of_flipped_bits_costs_only_their_tables() -> io::Result<()> {
    flip_in_each_file(211)
}

#[test]
#[ignore = "opens thousands of databases"]
fn a_flipped_bit_in_any_byte_costs_only_its_table() -> io::Result<()> {
    flip_in_each_file(1)
}

#[test]
fn a_huge_count_of_sections_is_found_before_it_is_allocated() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let table = open_idle(dir.path())?.open_table(COPYSET)?;
    write(&table, 1, VOLUME, "file")?;
    table.sync()?;
    drop(table);
    let copy = after_kill(dir.path())?;
    let file = copy.path().join("keyspaces/1/tables/0");
    let toc = fs::read(&file)?.windows(4).rposition(|bytes| bytes == b"TOC!").expect("it has one");
    flip(&file, toc + 7, 7)?;
    assert_eq!(open_idle(copy.path())?.open_table(COPYSET)?.applied()?, 0);
    Ok(())
}

#[test]
fn a_compaction_that_meets_a_corrupt_file_fails_only_its_table() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let tables = open_idle(dir.path())?;
    let table = tables.open_table(COPYSET)?;
    (1..=20).try_for_each(|index| write(&table, index, VOLUME, "file").map(drop))?;
    table.sync()?;
    let file = dir.path().join("keyspaces/1/tables/0");
    flip(&file, fs::read(&file)?.len() / 2, 0)?;
    table.records.reclaim()?;
    assert!(table.is_damaged() && table.is_usable());
    assert_eq!(table.applied()?, 20);
    let other = tables.open_table(OTHER)?;
    write(&other, 1, VOLUME, "file")?;
    other.sync()
}

#[test]
fn a_newer_database_is_refused_and_not_taken_for_corrupt() -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    open_idle(dir.path())?.open_table(COPYSET)?;
    let copy = after_kill(dir.path())?;
    fs::write(copy.path().join("version"), b"FJL\x04")?;
    fs::write(copy.path().join("keyspaces/1/current"), b"another layout")?;
    let before = files(copy.path());
    assert!(open_idle(copy.path()).is_err());
    assert_eq!(files(copy.path()), before);
    Ok(())
}
