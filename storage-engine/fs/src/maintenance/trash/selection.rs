//! Chooses the entries of the trash that a restore brings back. Does no IO.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::Trashed;
use crate::metadata::trash::{Cause, RemovalId};

/// Entries without a removal id count as one removal unless there is a pause this long.
const PAUSE_NS: i64 = 2_000_000_000;
/// A stale file with such a name rolls a database back or blocks a program.
const TEMPORARY_SUFFIXES: [&str; 4] = ["-journal", "-wal", "-shm", ".lock"];
const JOURNAL_SUFFIXES: [&str; 3] = ["-journal", "-wal", "-shm"];

/// Which files a restore of a directory brings back.
#[derive(Clone, Copy)]
pub enum Scope {
    LatestRemoval,
    /// All but temporary files, from this time on, in Unix nanoseconds.
    Since(i64),
    All,
}

/// `entries` are those at or below `path`, by path and then newest first, and so is the result. It
/// has one entry per path. `exists` says whether `path` exists now.
pub fn select<'a>(
    entries: &'a [Trashed],
    path: &Path,
    exists: bool,
    scope: Scope,
) -> Vec<&'a Trashed> {
    let files = entries.iter().filter(|it| it.is_file());
    // The path may have been a file at one time and a directory at another.
    let below_ns = files.clone().filter(|it| it.original != path).map(|it| it.deleted_ns).max();
    if let Some(own) = files.clone().find(|it| it.original == path)
        && Some(own.deleted_ns) > below_ns
    {
        return vec![own];
    }
    let all = entries.iter().filter(|it| it.is_file() || it.is_removed_directory());
    let mut chosen: Vec<&Trashed> = match scope {
        Scope::All => all.collect(),
        Scope::Since(since_ns) => all
            .filter(|it| it.deleted_ns >= since_ns && it.batch.cause != Cause::Temporary)
            .filter(|it| it.batch.cause != Cause::Unknown || !looks_temporary(it))
            .collect(),
        Scope::LatestRemoval => {
            let latest = Latest::of(entries, exists);
            all.filter(|it| latest.includes(it, exists)).collect()
        }
    };
    chosen.dedup_by(|older, newer| older.original == newer.original);
    chosen
}

/// The database that a journal belongs to. Next to any other version of it, the journal does harm.
pub fn database_of(entry: &Trashed) -> Option<&Path> {
    let path = Some(entry.original.as_os_str().as_bytes()).filter(|_| entry.is_file())?;
    let stem = JOURNAL_SUFFIXES.iter().find_map(|suffix| path.strip_suffix(suffix.as_bytes()))?;
    Some(Path::new(OsStr::from_bytes(stem)))
}

/// The last removal of files below a path.
#[derive(Clone, Copy)]
enum Latest {
    Removal(RemovalId),
    /// Estimated from the times of the entries with this cause.
    Estimate {
        cause: Cause,
        start_ns: i64,
    },
    None,
}

impl Latest {
    fn of(entries: &[Trashed], exists: bool) -> Self {
        // The copies of directories outlast a restore, so a second one does not reach further back.
        let removals = entries.iter().filter_map(|it| match it.batch.cause {
            Cause::Unlink(id) => Some((it.batch.end_secs, id)),
            _ => None,
        });
        let has_expired = entries.iter().any(|it| it.is_file() && it.batch.cause == Cause::Expired);
        match (removals.max(), last_run(entries, Cause::Unknown)) {
            (Some((_, id)), run) if run.is_none_or(|(_, end_ns)| end_ns / 1000 < id.0) => {
                Self::Removal(id)
            }
            (_, Some((start_ns, _))) => Self::Estimate { cause: Cause::Unknown, start_ns },
            // A program wrote the whole directory, and removed it name by name.
            _ => match last_run(entries, Cause::Temporary).filter(|_| !exists && !has_expired) {
                Some((start_ns, _)) => Self::Estimate { cause: Cause::Temporary, start_ns },
                None => Self::None,
            },
        }
    }

    fn includes(self, entry: &Trashed, exists: bool) -> bool {
        match (self, entry.batch.cause) {
            (Self::Removal(latest), Cause::Unlink(id)) => id == latest,
            // Another command may have removed the directories that the removal left empty.
            (Self::Removal(latest), Cause::Rmdir(id)) => id == latest || id > latest && !exists,
            (Self::Estimate { start_ns, .. }, Cause::Rmdir(_)) => {
                !exists && entry.deleted_ns >= start_ns
            }
            (Self::None, Cause::Rmdir(_)) => true,
            // They were no longer in the directory when it was removed.
            (Self::Removal(_), Cause::Expired) => exists,
            (_, Cause::Expired) => true,
            (Self::Estimate { cause, start_ns }, found) => {
                found == cause && entry.deleted_ns >= start_ns && !looks_temporary(entry)
            }
            _ => false,
        }
    }
}

/// When the last series of removals without a pause began and ended, among files with this cause.
fn last_run(entries: &[Trashed], cause: Cause) -> Option<(i64, i64)> {
    let mut files =
        Vec::from_iter(entries.iter().filter(|it| it.is_file() && it.batch.cause == cause));
    files.sort_by_key(|it| std::cmp::Reverse(it.deleted_ns));
    let end_ns = files.first()?.deleted_ns;
    let (mut start_ns, mut born_ns) = (end_ns, 0);
    for file in files {
        // A tree is removed only after its last file was created.
        if start_ns - file.deleted_ns >= PAUSE_NS || file.deleted_ns < born_ns {
            break;
        }
        start_ns = file.deleted_ns;
        if !looks_temporary(file) {
            born_ns = born_ns.max(file.file.attributes.born_ns);
        }
    }
    Some((start_ns, end_ns))
}

/// A journal that a crash left behind is older, and has to return with its database.
fn looks_temporary(entry: &Trashed) -> bool {
    let name = entry.file.name();
    TEMPORARY_SUFFIXES.iter().any(|suffix| name.ends_with(suffix.as_bytes()))
        && entry.deleted_ns.saturating_sub(entry.file.attributes.modified_ns) < PAUSE_NS
}

#[cfg(test)]
mod tests;
