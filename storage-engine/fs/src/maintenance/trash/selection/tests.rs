use curve_types::Ino;
use curve_wire::proto::FileAttributes;

use super::*;
use crate::metadata::paths::Entry;
use crate::metadata::trash::Batch;

const SECOND_NS: i64 = 1_000_000_000;

/// A path that ends with a slash is a directory. Times are in seconds.
fn entry(path: &str, cause: Cause, written: i64, deleted: i64) -> Trashed {
    let mode = if path.ends_with('/') { libc::S_IFDIR } else { libc::S_IFREG };
    let (born_ns, modified_ns) = (written * SECOND_NS, written * SECOND_NS);
    let attributes = FileAttributes { mode, born_ns, modified_ns, ..FileAttributes::default() };
    Trashed {
        file: Entry { path: path.into(), attributes },
        original: path.into(),
        deleted_ns: deleted * SECOND_NS,
        batch: Batch { end_secs: 60, cause },
        trash: Ino::ROOT,
        relative: path.into(),
    }
}

fn id(seconds: i64) -> RemovalId {
    RemovalId(seconds * 1_000_000)
}

fn chosen(entries: &[Trashed], path: &str, exists: bool, scope: Scope) -> String {
    let below = entries.iter().filter(|it| it.original.starts_with(path));
    let below = Vec::from_iter(below.cloned());
    let found = select(&below, Path::new(path), exists, scope);
    Vec::from_iter(found.iter().map(|it| it.original.to_str().unwrap())).join(" ")
}

#[test]
fn a_directory_gets_its_latest_removal_and_a_file_its_latest_version() {
    let entries = [
        entry("/p/", Cause::Unlink(id(20)), 20, 20),
        entry("/p/aged", Cause::Expired, 0, 5),
        entry("/p/db", Cause::Unlink(id(20)), 0, 20),
        entry("/p/empty/", Cause::Rmdir(id(20)), 20, 20),
        entry("/p/gone/", Cause::Rmdir(id(19)), 19, 19),
        entry("/p/journal", Cause::Temporary, 20, 20),
        entry("/p/legacy", Cause::Unknown, 0, 2),
        entry("/p/old", Cause::Unlink(id(19)), 0, 19),
    ];
    let latest = |path, exists| chosen(&entries, path, exists, Scope::LatestRemoval);
    assert_eq!(latest("/p", false), "/p/db /p/empty/");
    assert_eq!(latest("/p", true), "/p/aged /p/db /p/empty/");
    for path in ["/p/old", "/p/journal", "/p/legacy", "/p/gone/"] {
        assert_eq!(latest(path, false), path);
    }
    let since = chosen(&entries, "/p", false, Scope::Since(10 * SECOND_NS));
    assert_eq!(since, "/p/db /p/empty/ /p/gone/ /p/old");
    assert_eq!(chosen(&entries, "/p", false, Scope::All).split(' ').count(), 7);
}

#[test]
fn a_second_restore_does_not_reach_an_earlier_removal() {
    let entries = [
        entry("/p/", Cause::Unlink(id(20)), 20, 20),
        entry("/p/old", Cause::Unlink(id(19)), 0, 19),
    ];
    assert_eq!(chosen(&entries, "/p", true, Scope::LatestRemoval), "");
}

#[test]
fn temporary_files_return_only_to_a_directory_that_is_gone() {
    let entries = [entry("/p/file", Cause::Temporary, 20, 20)];
    assert_eq!(chosen(&entries, "/p", true, Scope::LatestRemoval), "");
    assert_eq!(chosen(&entries, "/p", false, Scope::LatestRemoval), "/p/file");
}

#[test]
fn entries_of_version_0_2_0_are_grouped_by_time_without_fresh_journals() {
    let entries = [
        entry("/p/crashed-journal", Cause::Unknown, 1, 21),
        entry("/p/db", Cause::Unknown, 20, 22),
        entry("/p/db-journal", Cause::Unknown, 20, 20),
        entry("/p/old", Cause::Unknown, 0, 10),
        entry("/p/replaced", Cause::Unknown, 0, 19),
    ];
    assert_eq!(chosen(&entries, "/p", false, Scope::LatestRemoval), "/p/crashed-journal /p/db");
}
