//! Fails each system call that changes the records directory, one after another. fjall has no
//! interface for that, so a child process runs the workload under `strace`, which injects the error.

use std::fs::File;
use std::io::Write;
use std::process::Stdio;

use super::*;

const VOLUME: VolumeId = VolumeId::from_bytes([1; 16]);
/// Set in the child: the directory of its tables.
const CHILD_DIR: &str = "CURVE_TEST_RECORDS_DIR";
/// The child exits with this plus the last index that it synced.
const SYNCED_BASE: i32 = 20;
/// `strace` counts per thread, and the test harness makes fewer writes than this.
const WRITES_SKIPPED: usize = 16;
const LAST: u64 = 4;

fn apply(table: &Table, index: u64) -> io::Result<()> {
    let record = |number| (Key::Inode(Ino::new(0, number)), (number == index).then(|| vec![7]));
    put(table, index, VOLUME, (index - 1..=index).map(record).collect())
}

/// Creates the database, flushes, compacts, restarts, and installs two Raft snapshots. The second
/// one reuses the first table's keyspace.
fn workload(dir: &Path, synced: &mut u64) -> io::Result<()> {
    let open = || open_idle(dir);
    {
        let table = open()?.open_table(COPYSET)?;
        for index in 1..LAST - 1 {
            apply(&table, index)?;
            // A second attempt must not succeed unless it really has made the records durable.
            table.sync().or_else(|_| table.sync())?;
            *synced = index;
        }
        table.records.reclaim()?;
    }
    let tables = Arc::new(open()?);
    for index in LAST - 1..=LAST {
        let table = tables.open_table(COPYSET)?;
        apply(&table, index)?;
        let (mut parts, mut copy) =
            (parts_of(&table)?, IncomingTable::new(tables.clone(), COPYSET));
        while let Some(part) = parts.next()? {
            copy.put(&table, part)?;
        }
        *synced = index;
        tables.delete(table)?;
    }
    Ok(())
}

fn run_child(dir: &Path) -> ! {
    let mut synced = 0;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut null = File::create("/dev/null")?;
            (0..WRITES_SKIPPED).try_for_each(|_| null.write_all(b"-"))?;
            workload(dir, &mut synced)
        });
    });
    std::process::exit(SYNCED_BASE + synced as i32)
}

/// Returns whether the workload made as many calls as `when` names.
fn survives(test: &str, calls: &str, error: &str, when: &str) -> io::Result<bool> {
    let dir = tempfile::tempdir()?;
    let (records, trace) = (dir.path().join("records"), dir.path().join("trace"));
    let status = Command::new("strace")
        .args(["-f", "--seccomp-bpf", "-e", &format!("trace={calls}")])
        .args(["-e", &format!("inject={calls}:error={error}:when={when}"), "-o"])
        .args([&trace, &std::env::current_exe()?])
        .args(["--include-ignored", "--exact", &format!("table::tests::faults::{test}")])
        .env(CHILD_DIR, &records)
        .stdout(Stdio::null())
        .status()
        .expect("strace is installed");
    let case = format!("{error} at call {when} of {calls}");
    let synced = status.code().and_then(|code| u64::try_from(code - SYNCED_BASE).ok());
    let synced = synced.filter(|synced| *synced <= LAST);
    let synced = synced.unwrap_or_else(|| panic!("{case}: the child ended with {status}"));

    let table = open_idle(&records).and_then(|tables| tables.open_table(COPYSET));
    let table = table.unwrap_or_else(|error| panic!("{case}: no restart: {error:?}"));
    let applied = table.applied()?;
    assert!(applied >= synced, "{case}: {synced} was synced, but the records end at {applied}");
    let inodes = table.partition(VOLUME, 0).inodes(Ino(0), 10).expect("read");
    assert_eq!(inodes, Vec::from_iter((applied > 0).then(|| Ino::new(0, applied))), "{case}");
    apply(&table, applied + 1)?;
    table.sync()?;
    let is_injected = std::fs::read_to_string(trace)?.contains("(INJECTED)");
    assert!(is_injected || synced == LAST, "{case}: the workload fails without a fault");
    Ok(is_injected)
}

/// With the `suffix` "+", all later calls of the same kind fail too. `step` is the distance
/// between the calls that are tried.
fn fail_each_call(test: &str, error: &str, suffix: &str, step: usize) -> io::Result<()> {
    if let Some(dir) = std::env::var_os(CHILD_DIR) {
        run_child(Path::new(&dir));
    }
    for calls in ["write", "fsync", "ftruncate", "/^rename", "/^mkdir", "/^unlink"] {
        let first = if calls == "write" { WRITES_SKIPPED + 1 } else { 1 };
        let mut number = first;
        while survives(test, calls, error, &format!("{number}{suffix}"))? {
            number += step;
        }
        assert!(number > first, "the workload never calls {calls}");
    }
    Ok(())
}

#[test]
fn synced_records_survive_a_sample_of_io_errors() -> io::Result<()> {
    let test = "synced_records_survive_a_sample_of_io_errors";
    fail_each_call(test, "ENOSPC", "+", 11)?;
    fail_each_call(test, "EIO", "", 13)
}

#[test]
#[ignore = "starts hundreds of processes"]
fn synced_records_survive_an_io_error_at_any_call() -> io::Result<()> {
    let test = "synced_records_survive_an_io_error_at_any_call";
    fail_each_call(test, "ENOSPC", "+", 1)?;
    fail_each_call(test, "EIO", "", 1)
}
