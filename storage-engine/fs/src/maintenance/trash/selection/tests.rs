use curve_api::proto::FileAttributes;
use curve_types::Ino;

use super::*;
use crate::metadata::paths::Entry;
use crate::metadata::trash::Batch;

const SECOND_NS: i64 = 1_000_000_000;

/// A path that ends with a slash is a directory. Times are in seconds.
fn entry(path: &str, cause: Cause, written: i64, deleted: i64) -> Trashed {
    let mode = if path.ends_with('/') { libc::S_IFDIR } else { libc::S_IFREG };
    let (born_ns, modified_ns) = (written * SECOND_NS, written * SECOND_NS);
    let changed_ns = deleted * SECOND_NS;
    let attributes =
        FileAttributes { mode, born_ns, modified_ns, changed_ns, ..Default::default() };
    Trashed {
        file: Entry { path: path.into(), attributes },
        original: path.into(),
        deleted_ns: changed_ns,
        batch: Batch { end_secs: deleted / 60 * 60 + 60, cause },
        trash: Ino::ROOT,
        relative: path.into(),
    }
}

/// The record of a directory that was created at `born`.
fn removed_directory(path: &str, born: i64, deleted: i64) -> Trashed {
    let mut copy = entry(path, Cause::Rmdir, deleted, deleted);
    (copy.file.attributes.modified_ns, copy.file.attributes.size) = (born * SECOND_NS, 1);
    copy
}

/// `born` is when the path was created, if it exists.
fn chosen(entries: &[Trashed], path: &str, born: Option<i64>, scope: Scope) -> String {
    let below = entries.iter().filter(|it| it.original.starts_with(path));
    let below = Vec::from_iter(below.cloned());
    let found = select(&below, Path::new(path), born.map(|at| at * SECOND_NS), scope);
    Vec::from_iter(found.iter().map(|it| it.original.to_str().unwrap())).join(" ")
}

#[test]
fn a_directory_gets_all_removals_since_a_long_pause_and_a_file_its_latest_version() {
    let entries = [
        entry("/p/aged", Cause::Expired, 0, 5),
        entry("/p/db", Cause::Unlink, 0, 9000),
        entry("/p/empty/", Cause::Rmdir, 9000, 9000),
        entry("/p/first", Cause::Unlink, 0, 5000),
        entry("/p/gone/", Cause::Rmdir, 19, 19),
        entry("/p/journal", Cause::Temporary, 8000, 8000),
        entry("/p/legacy", Cause::Unknown, 0, 2),
        entry("/p/old", Cause::Unlink, 0, 19),
        entry("/p/second", Cause::Unlink, 0, 7000),
    ];
    let latest = |path, born| chosen(&entries, path, born, Scope::LatestRemoval);
    assert_eq!(latest("/p", None), "/p/db /p/empty/ /p/first /p/second");
    assert_eq!(latest("/p", Some(0)), "/p/aged /p/db /p/empty/ /p/first /p/second");
    for path in ["/p/old", "/p/journal", "/p/legacy", "/p/gone/"] {
        assert_eq!(latest(path, None), path);
    }
    let since = chosen(&entries, "/p", None, Scope::Since(6000 * SECOND_NS));
    assert_eq!(since, "/p/db /p/empty/ /p/second");
    assert_eq!(chosen(&entries, "/p", None, Scope::All).split(' ').count(), 9);
}

#[test]
fn an_earlier_directory_of_the_same_name_stays_in_the_trash() {
    let entries = [
        removed_directory("/p/", 20, 31),
        entry("/p/new", Cause::Unlink, 21, 30),
        entry("/p/old", Cause::Unlink, 0, 10),
    ];
    // An interrupted restore has created the path again.
    for born in [None, Some(40)] {
        assert_eq!(chosen(&entries, "/p", born, Scope::LatestRemoval), "/p/ /p/new");
    }
    assert_eq!(chosen(&entries[1..], "/p", Some(20), Scope::LatestRemoval), "/p/new");
}

#[test]
fn a_second_restore_does_not_reach_an_earlier_removal() {
    let entries = [entry("/p/", Cause::Unlink, 9000, 9000), entry("/p/old", Cause::Unlink, 0, 19)];
    assert_eq!(chosen(&entries, "/p", Some(9001), Scope::LatestRemoval), "");
}

#[test]
fn temporary_files_return_only_if_they_went_with_their_directory() {
    let entries = [
        entry("/p/file", Cause::Temporary, 15, 21),
        entry("/p/other", Cause::Unlink, 15, 20),
        entry("/p/scratch", Cause::Temporary, 16, 17),
    ];
    assert_eq!(chosen(&entries, "/p", Some(0), Scope::LatestRemoval), "/p/other");
    assert_eq!(chosen(&entries, "/p", None, Scope::LatestRemoval), "/p/file /p/other");
    assert_eq!(chosen(&entries[..1], "/p", None, Scope::LatestRemoval), "/p/file");
}

#[test]
fn entries_of_version_0_2_0_return_without_fresh_journals() {
    let entries = [
        entry("/p/crashed-journal", Cause::Unknown, 1, 21),
        entry("/p/db", Cause::Unknown, 20, 22),
        entry("/p/db-journal", Cause::Unknown, 20, 20),
    ];
    assert_eq!(chosen(&entries, "/p", None, Scope::LatestRemoval), "/p/crashed-journal /p/db");
}
