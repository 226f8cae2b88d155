//! Lets one mount at a time use an SQLite database in WAL mode.
//!
//! SQLite's processes share the index of the WAL through a mapping of the file `NAME-shm`, and read
//! it without a lock. Each mount has its own pages, so two mounts would overwrite each other's
//! commits. FUSE does not report mappings, but SQLite tests one byte of that file with `F_GETLK`
//! before it maps it. That request takes a lock for the whole mount, which lasts until the mount has
//! released the file.

use std::num::NonZero;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use curve_api::proto::LockFile;
use curve_client::clock::now;
use curve_types::Ino;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::locks::Locks;
use crate::error::FsError;
use crate::request::{Request, root_handle};

const SUFFIX: &[u8] = b"-shm";
/// `UNIX_SHM_DMS` in SQLite's `os_unix.c`: the byte that shows whether the index has users.
const PROBED_BYTE: u64 = 128;
/// Far from the bytes that SQLite locks.
const LOCKED_BYTE: u64 = i64::MAX as u64;
/// Lets short jobs on several nodes take turns.
const WAIT: Duration = Duration::from_secs(30);
/// A file must be remembered only from its lookup until the probe.
const FILES_MAX: NonZero<usize> = NonZero::new(4096).expect("not zero");

#[derive(Default)]
struct Index {
    /// The directory and the name of its database, unless a previous process has served its lookup.
    database: Option<(Ino, Bytes)>,
    /// Its last probe has failed.
    has_failed: bool,
}

pub struct WalIndexes {
    /// The files that were recently found under the name of an index.
    files: Mutex<LruCache<Ino, Index>>,
    /// Until then a probe counts for any file, because a previous process may have served its lookup.
    resumed_until: Duration,
}

impl WalIndexes {
    pub fn new(is_resumed: bool) -> Self {
        let resumed_until = if is_resumed { now() + WAIT } else { Duration::ZERO };
        Self { files: Mutex::new(LruCache::new(FILES_MAX)), resumed_until }
    }

    pub fn on_name(&self, parent: Ino, name: &[u8], ino: Ino) {
        if let Some(database) = name.strip_suffix(SUFFIX) {
            let database = Some((parent, Bytes::copy_from_slice(database)));
            self.files.lock().get_or_insert_mut(ino, Index::default).database = database;
        }
    }

    /// The directory of an index, and the names of its database and its WAL.
    pub fn database_of(&self, ino: Ino) -> Option<(Ino, [Bytes; 2])> {
        let (parent, name) = self.files.lock().get(&ino)?.database.clone()?;
        let wal = [&name[..], b"-wal"].concat();
        Some((parent, [name, wal.into()]))
    }

    /// If `probe` is SQLite's, waits until no other mount uses the index, and returns true. After
    /// one wait in vain the next probes fail at once, because programs repeat their statements.
    pub async fn claim(
        &self,
        locks: &Locks,
        request: Request,
        handle: u64,
        probe: &LockFile,
    ) -> Result<bool, FsError> {
        let ino = Ino(probe.ino);
        let is_probe = probe.exclusive && [probe.first, probe.last] == [PROBED_BYTE; 2];
        let unnamed = (now() < self.resumed_until).then_some(false);
        let found = || self.files.lock().get(&ino).map(|index| index.has_failed).or(unnamed);
        let Some(has_failed) = is_probe.then(found).flatten() else { return Ok(false) };
        let owner = root_handle(request.mount());
        let lock = LockFile { owner, first: LOCKED_BYTE, last: LOCKED_BYTE, pid: 0, ..*probe };
        locks.register_owner(handle, &lock)?;
        let overdue = CancellationToken::new();
        let mut locking = pin!(locks.set_blocking(request, lock, async { Ok(()) }, &overdue));
        let wait = if has_failed { Duration::ZERO } else { WAIT };
        let locked = match timeout(wait, &mut locking).await {
            Ok(locked) => locked,
            Err(_) => {
                overdue.cancel();
                locking.await
            }
        };
        let is_free = match locked {
            // A program that opened the index under 0.3.0 holds only SQLite's own lock.
            Ok(()) => !locks.is_held_by_other_session(request, *probe).await?,
            Err(FsError::Refused(libc::EINTR)) => false,
            Err(error) => return Err(error),
        };
        self.files.lock().get_or_insert_mut(ino, Index::default).has_failed = !is_free;
        if is_free {
            return Ok(true);
        }
        if !has_failed {
            tracing::warn!(%ino, "refused an SQLite database in WAL mode that another mount has open");
        }
        Err(FsError::Refused(libc::ENOLCK))
    }
}
