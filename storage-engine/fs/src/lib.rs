//! A file system as a mount sees it, without kernel types: names and attributes from the metaservers,
//! bytes from blocks, and what was written but not yet uploaded.
//!
//! `tree` is what may be done to names and attributes, `content` to what files hold, `locks` keeps
//! mounts from doing so at once. `ahead` does some of that before the cluster knows, `together` sends small changes
//! as one. `open` is what a file that is being written has and the cluster has not, `spool` where that lies,
//! `resume` how another process goes on with it. `cache` is what need not be asked for again, `loans` what of that
//! the kernel need not ask for. `blocks` is where bytes are kept, `compact` makes one of many, `collect` deletes what
//! nobody needs, `unneeded` says what that is, `check` looks for what is wrong. `partitions` has much of this once for
//! each, `across` makes changes of several. `accessed` is when files were read, `memory` how much all of it may take.
//! `quota` is how much room there is in the file system.

mod accessed;
mod across;
mod ahead;
mod blocks;
mod cache;
mod check;
mod collect;
mod compact;
mod content;
mod loans;
mod locks;
mod losses;
mod memory;
mod open;
mod partitions;
mod quota;
mod resume;
mod spool;
mod together;
mod tree;
mod unneeded;

pub use loans::Forget;
pub use memory::RequestMemory;
pub use quota::Space;
pub use resume::Sessions;
pub use unneeded::Unneeded;

use std::collections::{BTreeSet, hash_map};
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use curve_bucket::BucketError;
pub use curve_bucket::{DiskCache, DiskCacheOptions};
use curve_client::{
    AttachOptions, BlockError, Files, MdsClient, MdsError, Session, VolumeBy, VolumeOptions,
};
use curve_types::{Ino, VolumeId};
use curve_wire::proto::{self, EndSession, FileAttributes, mutation};
use futures::future::join_all;
use thiserror::Error;
use tokio::sync::Notify;
use tokio::time::timeout;

use self::accessed::Accessed;
use self::blocks::Blocks;
use self::loans::Loans;
use self::locks::Turns;
use self::losses::Losses;
use self::memory::Memory;
use self::open::{OpenFile, Opened};
use self::partitions::Partitions;
use self::resume::{Answered, Taken};
use self::spool::{Entry, Kind, Spool};

/// For how long an attachment that ends tries to say so.
const SAID_WITHIN: Duration = Duration::from_secs(2);

/// Why an operation failed.
#[derive(Debug, Error)]
pub enum FsError {
    /// The file system refuses it, with this error number of Linux.
    #[error("refused: {}", std::io::Error::from_raw_os_error(*.0))]
    Refused(i32),
    #[error(transparent)]
    Block(#[from] BlockError),
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error(transparent)]
    Mds(#[from] MdsError),
    #[error(
        "acknowledged changes were lost: {names} creates, renames or removals, and writes to \
         {files} files"
    )]
    Lost { names: u64, files: u64 },
}

impl FsError {
    /// As far as Linux has a number for it.
    fn errno(&self) -> i32 {
        match self {
            Self::Refused(errno) => *errno,
            Self::Block(BlockError::NoSpace) => libc::ENOSPC,
            Self::Block(_) | Self::Bucket(_) | Self::Mds(_) | Self::Lost { .. } => libc::EIO,
        }
    }
}

/// What the mount's own files lie in has failed.
impl From<io::Error> for FsError {
    fn from(error: io::Error) -> Self {
        tracing::warn!(%error, "spool write failed");
        Self::Refused(error.raw_os_error().unwrap_or(libc::EIO))
    }
}

/// An attached file system. Clones share it.
#[derive(Clone)]
pub struct FileSystem {
    shared: Arc<Shared>,
    /// The request that is being carried out; 0 if nobody can ask again.
    asked: u64,
    /// Whether an earlier process may have done so.
    is_again: bool,
}

struct Shared {
    mds: MdsClient,
    id: VolumeId,
    files: Files,
    blocks: Blocks,
    partitions: Partitions,
    loans: Arc<Loans>,
    memory: Arc<Memory>,
    accessed: Accessed,
    spool: Spool,
    open: Mutex<Opened>,
    answered: Answered,
    turns: Turns,
    /// Partitions in which an earlier process had files open.
    resumed_in: BTreeSet<u16>,
    /// Set by `detach` before its final flush.
    is_detaching: AtomicBool,
    losses: Losses,
}

/// From here on, mounts of one attachment are numbered like the first again.
pub const MOUNTS_MAX: u16 = 1 << 15;

impl FileSystem {
    /// For an attachment that ends soon; several of the same `who` do not fence each other.
    pub async fn attach_briefly(
        mds: &MdsClient,
        by: impl Into<VolumeBy>,
        who: &str,
    ) -> Result<Self, FsError> {
        Self::attach(mds, by, &format!("{who}.{}", VolumeId::random())).await
    }

    /// Whoever attaches it again as the same `node` fences this attachment.
    pub async fn attach(
        mds: &MdsClient,
        by: impl Into<VolumeBy>,
        node: &str,
    ) -> Result<Self, FsError> {
        Self::attach_found(mds, &mds.get_file_system(by).await?, node).await
    }

    /// The same for one that the MDS were asked for. It keeps to the memory that `found` has for mounts.
    pub async fn attach_found(
        mds: &MdsClient,
        found: &proto::FileSystem,
        node: &str,
    ) -> Result<Self, FsError> {
        let taken = Taken::nothing()?;
        let options =
            AttachOptions { node: node.to_owned(), shared: true, ..AttachOptions::default() };
        let blocks = Blocks::attach(mds, found, &options).await?;
        match Self::attach_files(mds, volume_id(&found.id)?, &options).await {
            Ok(files) => Ok(Self::new(mds.clone(), found, files, blocks, taken)),
            Err(error) => {
                blocks.detach(mds).await;
                Err(error)
            }
        }
    }

    async fn attach_files(
        mds: &MdsClient,
        id: VolumeId,
        options: &AttachOptions,
    ) -> Result<Files, FsError> {
        let session = mds.attach(id, options).await?;
        match Files::open(mds.clone(), session.clone(), VolumeOptions::default()).await {
            Ok(files) => Ok(files),
            Err(error) => {
                end(mds, &session).await;
                Err(error.into())
            }
        }
    }

    fn new(
        mds: MdsClient,
        found: &proto::FileSystem,
        files: Files,
        blocks: Blocks,
        taken: Taken,
    ) -> Self {
        let Taken { spool, open, answered, waiting } = taken;
        let memory = Memory::new(found.mount_defaults.as_ref().map_or(0, |all| all.memory));
        memory.add_waiting(waiting);
        let this = Self::of(Arc::new(Shared {
            mds,
            id: files.session().volume,
            partitions: Partitions::new(found, files.session().id),
            files,
            blocks,
            loans: Arc::default(),
            memory: Arc::new(memory),
            accessed: Accessed::default(),
            spool,
            turns: Turns::default(),
            resumed_in: open.files.keys().map(|ino| ino.partition()).collect(),
            open: Mutex::new(open),
            answered,
            is_detaching: AtomicBool::new(false),
            losses: Losses::default(),
        }));
        // They have to hear of this mount, also if it asks them nothing.
        for number in &this.shared.resumed_in {
            this.partition(*number);
        }
        tokio::spawn(partitions::follow(Arc::downgrade(&this.shared)));
        tokio::spawn(collect::write_old(Arc::downgrade(&this.shared)));
        this
    }

    fn of(shared: Arc<Shared>) -> Self {
        Self { shared, asked: 0, is_again: false }
    }

    /// Keeps what is read from its bucket on a disk of this machine. False if it has none.
    pub fn use_disk_cache(&self, cache: Arc<DiskCache>) -> bool {
        self.shared.blocks.use_cache(cache)
    }

    /// Whom to ask to forget attributes, of one of the mounts that share the attachment.
    pub fn add_kernel(&self, mount: u16, forget: Arc<Forget>) {
        self.shared.loans.add_kernel(mount, forget);
    }

    /// The kernel names the inode by its number.
    pub fn hold(&self, ino: Ino) {
        self.shared.loans.hold(mount_of(self.asked), ino);
    }

    /// For how long the kernel may use attributes that it is about to be told.
    pub fn lend(&self, attributes: &FileAttributes) -> Duration {
        self.cache(Ino(attributes.ino)).lend(mount_of(self.asked), attributes)
    }

    /// Has the kernel ask again for an inode's attributes, for however long it was given them.
    pub fn recall(&self, ino: Ino) {
        self.shared.loans.recall_from(mount_of(self.asked), ino);
    }

    /// Whether the kernel may keep what it has read of a file that it opens: nothing has changed since it dropped
    /// that last. If not, it has to drop it now.
    pub async fn may_keep_pages(&self, ino: Ino) -> Result<bool, FsError> {
        let changed_ns = self.attributes(ino).await?.changed_ns;
        Ok(self.failure(ino).is_none() && self.shared.loans.open(self.asked, ino, changed_ns))
    }

    /// For requests of all its kernels.
    pub fn request_memory(&self) -> RequestMemory {
        self.shared.memory.requests.clone()
    }

    /// To carry out a request of the kernel. `request` is its number in one of the mounts that share the
    /// attachment. If it comes again to whoever has gone on with this one's sessions, it is answered, not
    /// repeated.
    pub fn asked(&self, mount: u16, request: u64, is_again: bool) -> Self {
        Self { shared: self.shared.clone(), asked: request_of(mount, request), is_again }
    }

    /// Resolves with the reason once everything fails for good.
    pub async fn ended(&self) -> BlockError {
        tokio::select! {
            error = self.shared.files.ended() => error,
            error = self.shared.blocks.ended() => error,
        }
    }

    /// Whether everything fails for good.
    pub fn is_ended(&self) -> bool {
        self.shared.files.is_ended() || self.shared.blocks.is_ended()
    }

    /// Refuses a change that would be acknowledged before it is committed, once `detach` has begun:
    /// processes can still use a lazily unmounted file system. Callers hold the lock of the buffer
    /// that they add to, so `detach` either flushes the change or the change is refused.
    fn check_may_buffer(&self) -> io::Result<()> {
        match self.shared.is_detaching.load(Ordering::SeqCst) {
            true => Err(io::Error::from_raw_os_error(libc::ENOTCONN)),
            false => Ok(()),
        }
    }

    /// Commits all name changes, and the buffered writes to files that one mount has open.
    pub async fn sync_mount(&self, mount: u16) -> Result<(), FsError> {
        self.sync_names().await?;
        let inos: BTreeSet<Ino> = {
            let open = self.open();
            let own = open.handles.iter().filter(|(handle, _)| mount_of(**handle) == mount);
            own.map(|(_, held)| held.entry.ino).collect()
        };
        for ino in inos {
            self.settle(ino).await;
        }
        Ok(())
    }

    /// Commits all buffered changes and ends the attachment. Fails if an acknowledged change was
    /// lost, now or earlier.
    pub async fn detach(&self) -> Result<(), FsError> {
        self.shared.is_detaching.store(true, Ordering::SeqCst);
        let known = self.sync_names().await;
        if known.is_err() {
            // Else they would be told for ever, and be waited for with each file.
            self.shared.files.fence();
        }
        let flushed = self.flush_all().await;
        let told = self.shared.partitions.used().map(|number| self.tell_accessed(number));
        let _ = timeout(SAID_WITHIN, join_all(told)).await;
        self.end_last_lease().await;
        join_all(self.shared.partitions.used().map(|number| self.leave(number))).await;
        end(&self.shared.mds, self.shared.files.session()).await;
        self.shared.blocks.detach(&self.shared.mds).await;
        self.shared.losses.check().and(flushed).and(known)
    }

    /// Tells a partition that the attachment ends. If it is away, so be it.
    async fn leave(&self, partition: u16) {
        let cache = &self.partition(partition).cache;
        let _ = timeout(SAID_WITHIN, cache.idle()).await;
        let _ = timeout(SAID_WITHIN, self.give_back(&cache.unused_delegations(usize::MAX))).await;
        // Without it, metaservers keep for long what its changes were answered.
        let last = mutation::Kind::EndSession(EndSession {});
        let _ = timeout(SAID_WITHIN, self.change(Ino::new(partition, 0), last)).await;
    }

    fn open(&self) -> MutexGuard<'_, Opened> {
        self.shared.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens a file or a directory, and answers with the handle.
    pub fn open_file(&self, ino: Ino) -> Result<u64, FsError> {
        // From now on it is told what is open here.
        self.partition(ino.partition());
        let mut open = self.open();
        let Opened { files, handles, .. } = &mut *open;
        if let hash_map::Entry::Vacant(new) = handles.entry(self.asked) {
            let entry = Entry::note(Kind::Handle, ino, self.asked);
            new.insert(self.shared.spool.put(entry, &[])?);
            files.entry(ino).or_default().add_handle();
        }
        Ok(self.asked)
    }

    /// What is not written yet is lost: call `flush` first.
    pub async fn close_file(&self, handle: u64) -> Result<(), FsError> {
        let closed = {
            let mut open = self.open();
            // Else an earlier process has done so.
            let Some(closed) = open.handles.remove(&handle) else { return Ok(()) };
            let ino = closed.entry.ino;
            let is_spoilt = open.files.get(&ino).is_some_and(|file| file.failure().is_some());
            self.shared.loans.close(handle, ino, is_spoilt);
            self.shared.spool.remove(closed)?;
            let is_last = open.files.get(&ino).is_some_and(|file| file.drop_handle());
            let closed = if is_last { open.files.remove(&ino) } else { None };
            // Under the lock, so that `detach` sees either the open file or the loss.
            if closed.as_ref().is_some_and(|file| file.has_unreported_failure()) {
                self.shared.losses.add_file();
            }
            closed
        };
        match closed {
            Some(file) => {
                let mut dirty = file.dirty.lock().await;
                self.shared.memory.drop_waiting(dirty.memory());
                Ok(dirty.close(&self.shared.spool)?)
            }
            None => Ok(()),
        }
    }

    /// Closes what others than these mounts have open: they did not go on.
    pub async fn close_all_but(&self, mounts: &[u16]) -> Result<(), FsError> {
        let is_open = |handle: &u64| mounts.contains(&mount_of(*handle));
        let left: Vec<_> = {
            let open = self.open();
            let handles = open.handles.iter().filter(|(handle, _)| !is_open(handle));
            handles.map(|(handle, held)| (*handle, held.entry.ino)).collect()
        };
        for (handle, ino) in left {
            self.settle(ino).await;
            // What cannot be released now is released later.
            let _ = self.release_description(handle).await;
            self.close_file(handle).await?;
        }
        Ok(())
    }

    fn all_opened(&self) -> Vec<(Ino, Arc<OpenFile>)> {
        self.open().files.iter().map(|(ino, file)| (*ino, file.clone())).collect()
    }

    fn opened(&self, ino: Ino) -> Option<Arc<OpenFile>> {
        self.open().files.get(&ino).cloned()
    }
}

/// Bits of a request's number that are the kernel's. The highest one is a batch's (`spool`).
const REQUEST_BITS: u32 = 48;

fn request_of(mount: u16, request: u64) -> u64 {
    u64::from(mount % MOUNTS_MAX) << REQUEST_BITS | request & ((1 << REQUEST_BITS) - 1)
}

fn mount_of(asked: u64) -> u16 {
    (asked >> REQUEST_BITS) as u16
}

/// Returns once something is so; whoever changes that says so by `changed`.
async fn wait_until(changed: &Notify, is_so: impl Fn() -> bool) {
    loop {
        let mut next = pin!(changed.notified());
        next.as_mut().enable();
        if is_so() {
            return;
        }
        next.await;
    }
}

fn volume_id(raw: &[u8]) -> Result<VolumeId, FsError> {
    let id = raw.try_into().map_err(|_| tree::malformed())?;
    Ok(VolumeId::from_bytes(id))
}

/// Best effort: a session that nobody renews runs out by itself.
async fn end(mds: &MdsClient, session: &Session) {
    if let Err(error) = mds.detach(session.id, session.volume).await {
        tracing::warn!(%error, session = %session.id, "cannot end a session");
    }
}
