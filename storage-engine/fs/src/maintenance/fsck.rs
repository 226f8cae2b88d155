//! Online fsck: cross-checks all inodes against the directory entries, and repairs inconsistencies.
//!
//! A `scan` turns inodes and entries into `facts`, `sort` orders them by inode in bounded memory,
//! and `suspects` compares them. Most suspects stem from concurrent mutations, and a recheck of
//! their records dismisses them at once. Only if any remain does a second scan follow, which keeps
//! just their facts. Memory therefore grows with the faults, but not with the number of files.

mod facts;
mod fault;
mod scan;
mod sort;
mod suspects;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use curve_api::file::mutation;
use curve_types::Ino;
use futures::TryFutureExt;
use thiserror::Error;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use self::facts::Fact;
pub use self::fault::Fault;
use self::scan::{Facts, Recheck, Source};
use self::sort::{Limits, Sorted, Sorter};
use crate::error::FsError;
use crate::metadata::MetadataSession;
use crate::request::Request;

/// The pause between the two scans. Apparent faults from concurrent mutations are gone by then.
const PAUSE: Duration = Duration::from_secs(1);
/// 64 MiB. A file has two facts, so about a million files need no temporary file. The list of
/// directories gets another eighth.
const FACTS_IN_MEMORY: usize = 1 << 21;
/// Pages of facts, or suspects, that wait for the next stage: 3 MiB at most.
const QUEUE_LEN: usize = 64;

/// Why a check could not be completed.
#[derive(Debug, Error)]
pub enum CheckError {
    #[error(transparent)]
    Read(#[from] FsError),
    #[error(
        "cannot use a temporary file in {directory:?}: set TMPDIR to a writable directory with 64 \
         bytes free per file, and 128 per directory"
    )]
    Spill { directory: PathBuf, source: io::Error },
}

/// Returns the faults that two scans agree on, and the number of inodes. The file system may be in
/// use.
pub async fn check(session: &MetadataSession) -> Result<(Vec<Fault>, usize), CheckError> {
    let limits = Limits { rows_max: FACTS_IN_MEMORY, directory: std::env::temp_dir() };
    check_within(session, &limits).await
}

async fn check_within(
    source: &impl Source,
    limits: &Limits,
) -> Result<(Vec<Fault>, usize), CheckError> {
    let (sorted, count) = collect_facts(source, limits, |_| true).await?;
    let first = find_faults(source, limits, sorted).await?;
    if first.is_empty() {
        return Ok((first, count));
    }
    tokio::time::sleep(PAUSE).await;
    // An unfinished two-phase commit is not a fault. Its age would depend on wall clocks.
    for partition in 0..source.partition_count().await? {
        source.resolve_intents(partition).await?;
    }
    // Only a scan finds all names of an inode: the first can miss one in a new directory.
    let suspects: BTreeSet<Ino> = first.iter().map(|fault| fault.problem.subject()).collect();
    let (sorted, _) = collect_facts(source, limits, move |ino| suspects.contains(&ino)).await?;
    let mut second = find_faults(source, limits, sorted).await?;
    let first: BTreeMap<_, _> =
        first.into_iter().map(|fault| (fault.problem, fault.repair)).collect();
    // The repair includes the ctime, so the inode was unchanged throughout the second scan.
    second.retain(|fault| first.get(&fault.problem) == Some(&fault.repair));
    // Linking an inode into lost+found and repairing an entry modify directories, whose own faults
    // must be repaired first. The faults of one inode stay adjacent.
    second.sort_by_key(|fault| match &fault.repair {
        mutation::Kind::RepairInode(args) => u8::from(args.names == 0),
        _ => 2,
    });
    Ok((second, count))
}

/// Scans the file system. Returns the facts about the wanted inodes, and the number of all inodes.
async fn collect_facts(
    source: &impl Source,
    limits: &Limits,
    is_wanted: impl Fn(Ino) -> bool + Send + 'static,
) -> Result<(Sorted, usize), CheckError> {
    let (sink, sorted) = sort_facts(limits, is_wanted);
    // All inodes come first. Otherwise each file that is created during the scan could lack its
    // entry, and no recheck of the inode would dismiss it.
    let read = async move {
        let fewer = Limits { rows_max: limits.rows_max.div_ceil(8), ..limits.clone() };
        let (sender, directories) = sort_facts(&fewer, |_| true);
        let inodes = scan::read_inodes(source, &sink, sender).err_into();
        let (directories, count) = tokio::try_join!(directories, inodes)?;
        let (sender, receiver) = mpsc::channel(QUEUE_LEN);
        let feed = produce(limits, directories, sender, |sorted, emit| {
            sorted.try_for_each(|row| emit(Fact::decode(row).0))
        });
        tokio::try_join!(feed, scan::read_entries(source, &sink, receiver).err_into())?;
        Ok(count)
    };
    tokio::try_join!(sorted, read)
}

/// The future sorts the wanted facts, and ends after the sender is dropped.
fn sort_facts(
    limits: &Limits,
    is_wanted: impl Fn(Ino) -> bool + Send + 'static,
) -> (mpsc::Sender<Facts>, impl Future<Output = Result<Sorted, CheckError>>) {
    let (sender, mut receiver) = mpsc::channel::<Facts>(QUEUE_LEN);
    let limits = limits.clone();
    let sorted = async move {
        let mut sorter = Sorter::new(limits.clone());
        while let Some(mut facts) = receiver.recv().await {
            facts.retain(|(ino, _)| is_wanted(*ino));
            let is_brief = sorter.has_room_for(facts.len());
            let push = move || {
                facts.into_iter().try_for_each(|(ino, fact)| sorter.push(fact.encode(ino)))?;
                Ok(sorter)
            };
            sorter = run_blocking(&limits, is_brief, push).await?;
        }
        run_blocking(&limits, sorter.is_small(), move || sorter.finish()).await
    };
    (sender, sorted)
}

/// The suspects of a scan whose records have not changed since.
async fn find_faults(
    source: &impl Source,
    limits: &Limits,
    sorted: Sorted,
) -> Result<Vec<Fault>, CheckError> {
    let mut recheck = Recheck::new(source).await?;
    let (sender, mut receiver) = mpsc::channel(QUEUE_LEN);
    let merge = produce(limits, sorted, sender, |sorted, emit| suspects::find(sorted, emit));
    let mut faults = Vec::new();
    let confirm = async {
        while let Some(suspect) = receiver.recv().await {
            faults.extend(recheck.confirm(suspect).await?);
        }
        Ok(())
    };
    tokio::try_join!(merge, confirm)?;
    Ok(faults)
}

type Emit<'a, T> = &'a mut dyn FnMut(T) -> io::Result<()>;

/// Sends what `visit` finds in the rows.
async fn produce<T: Send + 'static>(
    limits: &Limits,
    sorted: Sorted,
    sender: mpsc::Sender<T>,
    visit: fn(&Sorted, Emit<'_, T>) -> io::Result<()>,
) -> Result<(), CheckError> {
    if !sorted.is_small() {
        // A send fails only to end a thread whose check has failed already.
        let mut emit =
            move |item| sender.blocking_send(item).map_err(|_| io::ErrorKind::BrokenPipe.into());
        return run_blocking(limits, false, move || visit(&sorted, &mut emit)).await;
    }
    let collect = move || {
        let mut items = Vec::new();
        visit(&sorted, &mut |item| {
            items.push(item);
            Ok(())
        })?;
        Ok(items)
    };
    for item in run_blocking(limits, true, collect).await? {
        // The receiver ends early only with an error, which ends the check.
        let _ = sender.send(item).await;
    }
    Ok(())
}

/// Runs work that may use a temporary file. Brief work needs no thread, so the check of a small file
/// system is deterministic in the simulator.
async fn run_blocking<T: Send + 'static>(
    limits: &Limits,
    is_brief: bool,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, CheckError> {
    let done = match is_brief {
        true => work(),
        false => spawn_blocking(work).await.expect("sorting does not panic"),
    };
    done.map_err(|source| CheckError::Spill { directory: limits.directory.clone(), source })
}

/// Repairs faults, except in inodes that have changed since the check. Returns one line per fault.
pub async fn repair(session: &MetadataSession, faults: &[Fault]) -> Vec<String> {
    let mut lines = Vec::new();
    for same in faults.chunk_by(|one, next| one.repair == next.repair) {
        let (ino, repair) = (same[0].problem.ino(), same[0].repair.clone());
        let failure = match session.mutate(Request::INTERNAL, ino, repair).await {
            Ok(()) => None,
            Err(FsError::Refused(libc::EAGAIN | libc::ESTALE)) => {
                Some("skipped, because it has changed since the check".to_owned())
            }
            Err(error) => Some(error.to_string()),
        };
        lines.extend(same.iter().map(|fault| {
            let outcome = failure.clone().unwrap_or_else(|| fault.problem.repaired());
            format!("{fault}: {outcome}")
        }));
    }
    lines
}

#[cfg(test)]
mod tests;
