//! Recognizes the files that a program writes and then removes by name, such as journals and lock
//! files. A restore of their directory leaves them in the trash. Does no IO.

use std::num::NonZero;

use curve_types::Ino;
use lru::LruCache;

use crate::metadata::paths::Entry;

/// A process id. `None` stands for every process in another PID namespace, such as that of a pod.
pub type Process = Option<NonZero<u32>>;

/// Without a process id, only a file that has changed this recently is temporary.
const FRESH_NS: i64 = 2_000_000_000;
/// Per table.
const ENTRIES_MAX: NonZero<usize> = NonZero::new(4096).expect("not zero");

pub struct TemporaryFiles {
    /// When a process last listed a directory from its start.
    listings: LruCache<(Process, Ino), i64>,
    /// When a process last created an inode or opened it for writing.
    writers: LruCache<(Process, Ino), i64>,
}

impl Default for TemporaryFiles {
    fn default() -> Self {
        Self { listings: LruCache::new(ENTRIES_MAX), writers: LruCache::new(ENTRIES_MAX) }
    }
}

impl TemporaryFiles {
    pub fn on_list(&mut self, now_ns: i64, process: Process, directory: Ino) {
        self.listings.put((process, directory), now_ns);
    }

    pub fn on_write(&mut self, now_ns: i64, process: Process, file: Ino) {
        self.writers.put((process, file), now_ns);
    }

    /// Whether the process wrote the file itself, and did not find it in a listing.
    pub fn includes(&mut self, now_ns: i64, process: Process, file: &Entry, parent: Ino) -> bool {
        let Some(&opened_ns) = self.writers.peek(&(process, file.ino())) else { return false };
        let is_listed = self.listings.get(&(process, parent)).is_some_and(|at| *at > opened_ns);
        let written_ns = opened_ns.max(file.attributes.changed_ns);
        !is_listed && (process.is_some() || now_ns - written_ns < FRESH_NS)
    }
}

#[cfg(test)]
mod tests {
    use curve_api::proto::FileAttributes;

    use super::*;

    #[test]
    fn only_its_writer_removes_a_temporary_file_and_without_a_listing() {
        let attributes = FileAttributes { ino: 7, ..FileAttributes::default() };
        let (file, writer) = (Entry { path: "/file".into(), attributes }, NonZero::new(1));
        let mut files = TemporaryFiles::default();
        files.on_write(1, writer, file.ino());
        files.on_write(1, None, file.ino());
        let mut ask = |now_ns, process| files.includes(now_ns, process, &file, Ino::ROOT);
        assert_eq!([ask(2 * FRESH_NS, writer), ask(2, NonZero::new(2))], [true, false]);
        assert_eq!([ask(2, None), ask(2 * FRESH_NS, None)], [true, false]);
        files.on_list(2, writer, Ino::ROOT);
        assert!(!files.includes(3, writer, &file, Ino::ROOT));
    }
}
