//! Chooses the entries of the trash that a restore brings back. Does no IO.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::Trashed;
use crate::metadata::trash::Cause;

/// Only a pause this long separates two removals, whichever processes and mounts made the calls.
const PAUSE_SECS: i64 = 3600;
/// A file that is removed this soon after its last write may be a journal in use.
const FRESH_NS: i64 = 2_000_000_000;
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
/// has one entry per path. `born_ns` is the birth time of `path`, if it exists now.
pub fn select<'a>(
    entries: &'a [Trashed],
    path: &Path,
    born_ns: Option<i64>,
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
        Scope::LatestRemoval => all.filter(latest_removal(entries, path, born_ns)).collect(),
    };
    chosen.dedup_by(|older, newer| older.original == newer.original);
    chosen
}

/// The database that a journal belongs to. Next to any other version of it, the journal does harm.
pub fn database_of(entry: &Trashed) -> Option<&Path> {
    let path = entry.is_file().then(|| entry.original.as_os_str().as_bytes())?;
    let stem = JOURNAL_SUFFIXES.iter().find_map(|suffix| path.strip_suffix(suffix.as_bytes()))?;
    Some(Path::new(OsStr::from_bytes(stem)))
}

/// The entries of the latest removal: all since the last long pause, except those of an earlier
/// directory with the same path.
fn latest_removal(
    entries: &[Trashed],
    path: &Path,
    born_ns: Option<i64>,
) -> impl Fn(&&Trashed) -> bool + use<> {
    // The copies of directories outlast a restore, so a second one does not reach further back.
    let removed =
        entries.iter().filter(|it| matches!(it.batch.cause, Cause::Unlink | Cause::Unknown));
    let minutes = BTreeSet::from_iter(removed.clone().map(|it| it.batch.end_secs));
    let join =
        |first: i64, earlier: i64| if first - earlier <= PAUSE_SECS { earlier } else { first };
    let first_secs = minutes.into_iter().rev().reduce(join).unwrap_or(i64::MIN);

    let time = |it: &Trashed| if it.is_file() { it.deleted_ns } else { it.file.attributes.born_ns };
    let last_ns = removed.clone().map(time).max();
    let own = entries.iter().filter(|it| it.original == path);
    let births = own.filter_map(Trashed::original_born_ns).chain(born_ns);
    // Nothing was removed from a directory that a program or a restore has created since.
    let since_ns = births.filter(|at| last_ns.is_none_or(|last_ns| *at <= last_ns)).max();
    let since_ns = since_ns.unwrap_or(i64::MIN);

    // The program that wrote a tree may have removed a part of it, name by name.
    let files = entries.iter().filter(|it| it.is_file());
    let complete_ns = files.map(|it| it.file.attributes.born_ns).max().unwrap_or(0);
    let final_removals = removed.filter(|it| it.is_file() && it.deleted_ns >= complete_ns);
    let final_ns = final_removals.map(|it| it.deleted_ns).min().unwrap_or(complete_ns);

    let exists = born_ns.is_some();
    move |it| {
        let is_latest = it.batch.end_secs >= first_secs
            && since_ns <= it.deleted_ns.max(it.file.attributes.born_ns);
        match it.batch.cause {
            Cause::Unlink | Cause::Rmdir => is_latest,
            Cause::Unknown => is_latest && !looks_temporary(it),
            Cause::Temporary => !exists && it.deleted_ns >= final_ns && !looks_temporary(it),
            // They were no longer in the directory when it was removed.
            Cause::Expired => exists || last_ns.is_none(),
        }
    }
}

/// A journal that a crash left behind is older, and has to return with its database.
fn looks_temporary(entry: &Trashed) -> bool {
    let name = entry.file.name();
    TEMPORARY_SUFFIXES.iter().any(|suffix| name.ends_with(suffix.as_bytes()))
        && entry.deleted_ns.saturating_sub(entry.file.attributes.modified_ns) < FRESH_NS
}

#[cfg(test)]
mod tests;
