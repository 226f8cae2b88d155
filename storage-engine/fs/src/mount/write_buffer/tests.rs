//! Buffering, and the recovery of buffers from the spool.

use super::*;
use crate::request::request_id;

const INO: Ino = Ino(2);

fn written(batch: &Batch, spool: &Spool) -> io::Result<Vec<(u64, Bytes)>> {
    let pieces = batch.written().into_iter();
    pieces.map(|(run, piece)| Ok((piece.start, spool.read_range(run, piece)?))).collect()
}

#[test]
fn later_writes_replace_earlier_ones_and_do_not_mix_with_appends() -> io::Result<()> {
    let (spool, mut buffer) = (Spool::new()?, WriteBuffer::default());
    for (at, data) in [(10, "abc"), (13, "de"), (100, "x")] {
        buffer.add(&spool, INO, at, data.as_bytes())?;
    }
    for (at, data) in [(12, "Z"), (8, "123"), (99, "456")] {
        buffer.add(&spool, INO, at, data.as_bytes())?;
    }
    assert_eq!(buffer.read(&spool, 9..13)?, [(10, "3bZ".into()), (9, "2".into())]);
    assert!(!buffer.has_room(1, true));
    let batch = buffer.take();
    assert_eq!(
        written(&batch, &spool)?,
        [(8, "12".into()), (10, "3bZde".into()), (99, "4".into()), (100, "56".into())]
    );
    buffer.append(&spool, INO, b"a", 1)?;
    buffer.append(&spool, INO, b"b", 2)?;
    assert!(!buffer.has_room(1, false));
    let batch = buffer.take();
    assert_eq!((batch.appended(&spool)?, written(&batch, &spool)?), ("ab".into(), vec![]));
    Ok(())
}

/// The state that a successor would recover from `before`, if `batches` were committed.
fn next(before: &Spool, batches: &[u64]) -> io::Result<(Spool, WriteBuffer)> {
    let (spool, found) = Spool::resume(before.descriptor(), 1)?;
    let mut buffer = WriteBuffer::default();
    for found in found {
        let is_committed = batches.contains(&found.entry.batch);
        buffer.resume(&spool, found, is_committed)?;
    }
    Ok((spool, buffer))
}

#[test]
fn the_next_process_commits_buffered_appends_exactly_once() -> io::Result<()> {
    let (spool, mut buffer) = (Spool::new()?, WriteBuffer::default());
    let other_mount = request_id(1, 2);
    buffer.append(&spool, INO, b"a", 1)?;
    buffer.append(&spool, INO, b"b", other_mount)?;
    let (spool, mut resumed) = next(&spool, &[])?;
    assert!(resumed.was_appended(1) && resumed.was_appended(other_mount));
    assert!(!resumed.was_appended(1) && !resumed.was_appended(3));
    assert_eq!(resumed.batch.appended(&spool)?, "ab");
    resumed.append(&spool, INO, b"c", 3)?;
    // The process dies after the commit, before it receives the reply.
    let number = resumed.take().number;
    let (spool, mut resumed) = next(&spool, &[number])?;
    assert!(resumed.batch.is_empty() && resumed.was_appended(other_mount));
    assert!(resumed.was_appended(3));
    // Requests before the last batch have been answered.
    resumed.append(&spool, INO, b"d", 4)?;
    let batch = resumed.take();
    resumed.finish(&spool, INO, batch, Some(Failure::Lost(libc::ENOSPC)))?;
    let (spool, mut resumed) = next(&spool, &[])?;
    assert!(resumed.batch.is_empty() && resumed.was_appended(4) && !resumed.was_appended(3));
    assert!(resumed.markers.iter().any(|marker| marker.entry.id == libc::ENOSPC as u64));
    resumed.close(&spool)?;
    assert!(next(&spool, &[])?.1.markers.is_empty());
    Ok(())
}

#[test]
fn an_append_keeps_the_markers_of_other_mounts() -> io::Result<()> {
    let (spool, mut buffer) = (Spool::new()?, WriteBuffer::default());
    for id in [1, request_id(1, 2)] {
        buffer.append(&spool, INO, b"a", id)?;
        let batch = buffer.take();
        buffer.finish(&spool, INO, batch, None)?;
    }
    let (_, mut resumed) = next(&spool, &[])?;
    assert!(resumed.was_appended(1) && resumed.was_appended(request_id(1, 2)));
    Ok(())
}

#[tokio::test]
async fn no_write_joins_a_cancelled_commit() -> Result<(), FsError> {
    let (spool, mut buffer) = (Spool::new()?, WriteBuffer::default());
    buffer.append(&spool, INO, b"a", 1)?;
    let committing = buffer.split_off();
    buffer.leave_in_background(0, tokio::spawn(async { (committing, Ok(())) }));
    assert!(!buffer.is_idle() && !buffer.has_room(1, false) && !buffer.has_room(1, true));
    buffer.wait_for_upload().await?;
    assert!(buffer.is_idle() && buffer.has_room(1, false));
    Ok(())
}

#[test]
fn the_number_of_runs_in_a_batch_is_limited() -> io::Result<()> {
    let (spool, mut buffer) = (Spool::new()?, WriteBuffer::default());
    let mut added = 0;
    while buffer.has_room(1, false) {
        buffer.add(&spool, INO, added * 2, b"x")?;
        added += 1;
    }
    assert_eq!(added, RUNS_MAX as u64);
    Ok(())
}

#[test]
fn runs_are_split_at_part_boundaries() -> io::Result<()> {
    let (spool, mut buffer) = (Spool::new()?, WriteBuffer::default());
    let whole = Bytes::from(vec![7; BLOCK_LEN_MAX as usize]);
    buffer.add(&spool, INO, BLOCK_LEN_MAX - 1, &[b"a", &whole[..], b"z"].concat())?;
    let expected =
        [(BLOCK_LEN_MAX - 1, "a".into()), (BLOCK_LEN_MAX, whole), (2 * BLOCK_LEN_MAX, "z".into())];
    assert!(written(&buffer.take(), &spool)? == expected);
    Ok(())
}

#[test]
fn a_seal_survives_a_resume_and_keeps_a_later_mtime() {
    let (spool, mut buffer) = (Spool::new().unwrap(), WriteBuffer::default());
    buffer.add(&spool, Ino(5), 0, b"data").unwrap();
    buffer.seal(&spool, Seal::KeepsMtime).unwrap();
    assert!(!buffer.has_room(1, false) && !buffer.has_seal(Seal::Closed));
    buffer.seal(&spool, Seal::Closed).unwrap();

    let (spool, entries) = Spool::resume(spool.descriptor(), 1).unwrap();
    let mut buffer = WriteBuffer::default();
    for entry in entries {
        buffer.resume(&spool, entry, false).unwrap();
    }
    assert!(buffer.has_seal(Seal::Closed));
    let mut file = FileAttributes { modified_ns: 70, changed_ns: 90, ..FileAttributes::default() };
    buffer.overlay(&mut file);
    assert_eq!((file.size, file.modified_ns), (4, 70));
}
