//! Decides what a mount downloads from a bucket before it is read. Does no I/O.
//!
//! A training job reads small files in a random order, so the next file cannot be predicted. But it
//! will read all of them, and files that were created or imported together have neighbouring inode
//! numbers. Each miss therefore also downloads the rest of an aligned group of numbers into the
//! caches. The groups stay small until the job has read a good part of those files, so one that reads
//! a hundredth of a data set downloads about four hundredths.

use std::collections::HashMap;
use std::num::NonZero;
use std::ops::Range;
use std::time::Duration;

use curve_api::file::SMALL_FILES_MAX;
use curve_types::Ino;
use lru::LruCache;
use tokio::sync::watch;

/// Reads of small files after which a mount takes them for a job.
const READS_MIN: u64 = 16;
/// The files per group at first. At 20 ms per request, 8 readers then fill a link of 1 Gbit/s.
const GROUP_MIN: u64 = 4;
/// Groups get their full size once one in this many of the downloaded files has been read.
const USED_ONE_IN: u64 = 8;
/// A job has ended after this long without a read. Its unread files then leave the budget.
const IDLE_MAX: Duration = Duration::from_secs(300);
/// Concurrent downloads, each of at most 1 MiB outside of the shared cache's own limit.
const RUNNING_MAX: usize = 64;
/// Bounds the memory for the unread files to about 32 MiB.
const UNREAD_MAX: usize = 1 << 20;
/// How far ahead of a sequential reader's last request a large file is downloaded.
const PARTS_AHEAD: u64 = 3;
const STREAMS_MAX: NonZero<usize> = NonZero::new(256).expect("not zero");

pub struct ReadAhead {
    job: Job,
    /// By block. Each channel closes when its download has ended.
    running: HashMap<u64, watch::Receiver<()>>,
    /// The part of each large file that was read last, and how many had preceded it in order.
    streams: LruCache<Ino, (u64, u64)>,
}

/// The reads of small files since the mount was last idle.
#[derive(Default)]
struct Job {
    reads: u64,
    last_read_at: Duration,
    /// The blocks that were downloaded ahead and not read since, with their lengths.
    unread: HashMap<u64, u32>,
    unread_bytes: u64,
    used: u64,
}

impl Default for ReadAhead {
    fn default() -> Self {
        Self { job: Job::default(), running: HashMap::new(), streams: LruCache::new(STREAMS_MAX) }
    }
}

impl ReadAhead {
    pub fn reads_many(&self, now: Duration) -> bool {
        self.job.reads >= READS_MIN && now < self.job.last_read_at + IDLE_MAX
    }

    /// Returns the download that the reader must wait for, if one is running.
    pub fn on_small_read(&mut self, now: Duration, block: u64) -> Option<watch::Receiver<()>> {
        if now >= self.job.last_read_at + IDLE_MAX {
            self.job = Job::default();
        }
        let job = &mut self.job;
        job.reads += 1;
        job.last_read_at = now;
        if let Some(len) = job.unread.remove(&block) {
            job.unread_bytes -= u64::from(len);
            job.used += 1;
        }
        self.running.get(&block).cloned()
    }

    /// The files to download along with one that no cache has. Unread ones may fill three quarters
    /// of the cache; more would evict each other before their use.
    pub fn neighbours(&self, ino: Ino, cache_size: u64) -> impl Iterator<Item = Ino> + use<> {
        let Job { reads, ref unread, unread_bytes, used, .. } = self.job;
        let has_room = unread_bytes < cache_size / 4 * 3 && unread.len() < UNREAD_MAX;
        let len = match () {
            () if reads < READS_MIN || !has_room => 1,
            () if used < READS_MIN || used * USED_ONE_IN < used + unread.len() as u64 => GROUP_MIN,
            () => SMALL_FILES_MAX,
        };
        let first = ino.0 - ino.0 % len;
        (first..first + len).map(Ino).filter(move |other| *other != ino)
    }

    /// The parts of a large file to download now that this one is being read.
    pub fn next_parts(&mut self, ino: Ino, part: u64) -> Range<u64> {
        let (last, run) = self.streams.get_or_insert_mut(ino, || (part, 0));
        // The kernel's requests overtake each other.
        if (part..=part + 1).contains(last) {
            return 0..0;
        }
        *run = if part == *last + 1 { *run + 1 } else { 0 };
        *last = part;
        match *run {
            0 | 1 => 0..0,
            2 => part + 1..part + 1 + PARTS_AHEAD,
            _ => part + PARTS_AHEAD..part + 1 + PARTS_AHEAD,
        }
    }

    /// `None` if the block is downloaded or being downloaded, or if too many are.
    pub fn begin(&mut self, block: u64) -> Option<watch::Sender<()>> {
        let is_known = self.running.contains_key(&block) || self.job.unread.contains_key(&block);
        (!is_known && self.running.len() < RUNNING_MAX).then(|| {
            let (download, ended) = watch::channel(());
            self.running.insert(block, ended);
            download
        })
    }

    /// Charges a small file that no cache had.
    pub fn on_download(&mut self, block: u64, len: u32) {
        let old = self.job.unread.insert(block, len).unwrap_or(0);
        self.job.unread_bytes = self.job.unread_bytes + u64::from(len) - u64::from(old);
    }

    /// Call once the download has ended. A file whose reader is waiting for it counts as read.
    pub fn end(&mut self, block: u64, download: watch::Sender<()>) {
        self.running.remove(&block);
        if !download.is_closed()
            && let Some(len) = self.job.unread.remove(&block)
        {
            self.job.unread_bytes -= u64::from(len);
            self.job.used += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use rand::SeedableRng;
    use rand::rngs::StdRng;
    use rand::seq::SliceRandom;

    use super::*;

    const FILES: u64 = 20_000;

    /// Reads some files of one byte in a random order. Returns the misses and the downloads.
    fn epoch(reads: u64, cache_size: u64) -> (u64, u64) {
        let mut order = Vec::from_iter(0..FILES);
        order.shuffle(&mut StdRng::seed_from_u64(1));
        let (mut policy, mut cached, mut misses) = (ReadAhead::default(), HashSet::new(), 0);
        for file in order.into_iter().take(reads as usize) {
            policy.on_small_read(Duration::ZERO, file);
            if cached.insert(file) {
                misses += 1;
                for Ino(other) in policy.neighbours(Ino(file), cache_size) {
                    if cached.insert(other) {
                        policy.on_download(other, 1);
                    }
                }
            }
            assert!(policy.job.unread_bytes < cache_size / 4 * 3 + SMALL_FILES_MAX);
        }
        (misses, cached.len() as u64)
    }

    #[test]
    fn a_whole_epoch_seldom_misses_but_a_hundredth_of_one_downloads_little() {
        // Groups that stay small would miss exactly a quarter.
        assert!(epoch(FILES, 2 * FILES).0 < FILES / 4);
        assert!(epoch(FILES / 100, 2 * FILES).1 <= 4 * FILES / 100);
        assert_eq!(epoch(READS_MIN - 1, FILES), (READS_MIN - 1, READS_MIN - 1));
    }

    #[test]
    fn unread_files_stay_within_the_budget() {
        assert_eq!(epoch(FILES, 0).0, FILES);
        assert!(epoch(FILES, FILES / 10).0 > FILES / 2);
    }

    #[test]
    fn only_a_sequential_reader_gets_the_next_parts() {
        let mut policy = ReadAhead::default();
        let ahead = [0, 1, 1, 2, 1, 3, 9, 10, 4].map(|part| policy.next_parts(Ino(7), part));
        assert_eq!(ahead, [0..0, 0..0, 0..0, 3..6, 0..0, 6..7, 0..0, 0..0, 0..0]);
    }
}
