//! The reads of fsck: the scan of a whole file system, and the recheck of single suspects.

use curve_api::file::query::{self, Page, Query};
use curve_api::file::{ENTRIES_MAX, mutation};
use curve_api::proto::{DirectoryEntry, FileAttributes, FileName, ListDirectory};
use curve_types::Ino;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::mpsc;

use super::facts::{Fact, Inode, Listed};
use super::fault::{Fault, Flaw, Problem};
use super::suspects::Suspect;
use crate::error::FsError;
use crate::inode::is_directory;
use crate::metadata::{MetadataSession, two_phase};
use crate::request::Request;

/// Partitions whose inodes are read concurrently.
const PARTITION_CONCURRENCY: usize = 4;
/// Directories that are listed concurrently.
const LIST_CONCURRENCY: usize = 32;

/// The metaservers, as fsck uses them.
pub trait Source {
    /// The current number, which can grow.
    async fn partition_count(&self) -> Result<u16, FsError>;

    async fn read<Q: Query>(&self, ino: Ino, query: Q) -> Result<Q::Reply, FsError>;

    /// Completes or aborts all two-phase commits of a partition.
    async fn resolve_intents(&self, partition: u16) -> Result<(), FsError>;
}

impl Source for MetadataSession {
    async fn partition_count(&self) -> Result<u16, FsError> {
        self.refresh_placement().await
    }

    async fn read<Q: Query>(&self, ino: Ino, query: Q) -> Result<Q::Reply, FsError> {
        self.query(Request::INTERNAL, ino, query).await
    }

    async fn resolve_intents(&self, partition: u16) -> Result<(), FsError> {
        two_phase::resolve_all(&self.files, partition, 0).await
    }
}

/// The facts from one reply.
pub type Facts = Vec<(Ino, Fact)>;

async fn send(sink: &mpsc::Sender<Facts>, facts: Facts) {
    // The receiver ends early only with an error, which ends the scan too.
    let _ = sink.send(facts).await;
}

/// Sends the facts of all inodes and orphans, and those of directories to `directories` as well.
/// Returns the number of inodes.
pub async fn read_inodes(
    source: &impl Source,
    sink: &mpsc::Sender<Facts>,
    directories: mpsc::Sender<Facts>,
) -> Result<usize, FsError> {
    let partitions = stream::iter(0..source.partition_count().await?);
    let counts = partitions.map(|it| read_partition(source, it, sink, &directories));
    let counts = counts.buffer_unordered(PARTITION_CONCURRENCY);
    counts.try_fold(0, async |sum, count| Ok(sum + count)).await
}

async fn read_partition(
    source: &impl Source,
    partition: u16,
    sink: &mpsc::Sender<Facts>,
    directories: &mpsc::Sender<Facts>,
) -> Result<usize, FsError> {
    let fact = |&FileAttributes { ino, mode, links, size, changed_ns, .. }: &_| {
        (Ino(ino), Fact::Inode(Inode { kind: mode & libc::S_IFMT, links, size, changed_ns }))
    };
    let (target, mut from, mut count) = (Ino::new(partition, 0), 0, 0);
    loop {
        let page = source.read(target, query::Inodes(Ino(from))).await?;
        let Some(last) = page.last() else { break };
        from = last.ino + 1;
        count += page.len();
        send(sink, page.iter().map(fact).collect()).await;
        send(directories, page.iter().filter(|it| is_directory(it.mode)).map(fact).collect()).await;
    }
    from = 0;
    loop {
        let page = source.read(target, query::Orphans(from)).await?.orphans;
        let Some(last) = page.last() else { return Ok(count) };
        from = Ino(last.ino).number() + 1;
        send(sink, page.iter().map(|orphan| (Ino(orphan.ino), Fact::Orphan)).collect()).await;
    }
}

/// Sends the facts of all entries in `directories`.
pub async fn read_entries(
    source: &impl Source,
    sink: &mpsc::Sender<Facts>,
    mut directories: mpsc::Receiver<Ino>,
) -> Result<(), FsError> {
    let directories = stream::poll_fn(|context| directories.poll_recv(context)).map(Ok);
    directories.try_for_each_concurrent(LIST_CONCURRENCY, |it| list(source, it, sink)).await
}

async fn list(
    source: &impl Source,
    directory: Ino,
    sink: &mpsc::Sender<Facts>,
) -> Result<(), FsError> {
    let fact = |&DirectoryEntry { ino, cookie, mode, .. }: &_| {
        (Ino(ino), Fact::Entry { directory, cookie, kind: mode & libc::S_IFMT })
    };
    let (mut listed, mut cookie) = (Listed::default(), 0);
    while let Some(page) = list_page(source, directory, cookie, ENTRIES_MAX).await? {
        let Page { parent, entries, .. } = page;
        listed.parent = parent.0;
        listed.entries += entries.len() as u64;
        listed.directories += entries.iter().filter(|it| is_directory(it.mode)).count() as u32;
        send(sink, entries.iter().map(fact).collect()).await;
        match entries.last() {
            Some(last) if entries.len() == ENTRIES_MAX => cookie = last.cookie,
            _ => break,
        }
    }
    send(sink, vec![(directory, Fact::Listed(listed))]).await;
    Ok(())
}

/// `None` if the directory has been deleted.
async fn list_page(
    source: &impl Source,
    directory: Ino,
    cookie: u64,
    count_max: usize,
) -> Result<Option<Page>, FsError> {
    let (ino, count_max) = (directory.0, count_max as u32);
    let args = ListDirectory { ino, cookie, count_max, ..ListDirectory::default() };
    match source.read(directory, query::List(args)).await {
        Err(FsError::Refused(libc::ESTALE)) => Ok(None),
        reply => reply.map(Some),
    }
}

/// Dismisses suspects whose records have changed since the scan. They must come in the order of
/// their inodes, so that one page of inodes serves all suspects in its range.
pub struct Recheck<'a, S> {
    source: &'a S,
    partition_count: u16,
    page: Vec<FileAttributes>,
    /// The last inode that `page` would include if it existed.
    page_end: Option<Ino>,
}

impl<'a, S: Source> Recheck<'a, S> {
    pub async fn new(source: &'a S) -> Result<Self, FsError> {
        let partition_count = source.partition_count().await?;
        Ok(Self { source, partition_count, page: Vec::new(), page_end: None })
    }

    /// `None` if the inode does not exist.
    async fn changed_ns(&mut self, ino: Ino) -> Result<Option<i64>, FsError> {
        // A corrupt entry can name any partition.
        if ino.partition() < self.partition_count && self.page_end < Some(ino) {
            self.page = self.source.read(ino, query::Inodes(ino)).await?;
            let partition_end = Ino::new(ino.partition(), Ino::NUMBER_MAX);
            self.page_end = Some(self.page.last().map_or(partition_end, |last| Ino(last.ino)));
        }
        let found = self.page.binary_search_by_key(&ino.0, |inode| inode.ino);
        Ok(found.ok().map(|at| self.page[at].changed_ns))
    }

    pub async fn confirm(&mut self, suspect: Suspect) -> Result<Option<Fault>, FsError> {
        let (directory, cookie, ino, flaw) = match suspect {
            Suspect::Inode(problem, args) => {
                // Every change to an inode's names or entries updates its ctime.
                let is_unchanged = self.changed_ns(Ino(args.ino)).await? == Some(args.changed_ns);
                let repair = mutation::Kind::RepairInode(args);
                return Ok(is_unchanged.then_some(Fault { problem, repair }));
            }
            Suspect::Entry { directory, cookie, ino, flaw } => (directory, cookie, ino, flaw),
        };
        let is_unchanged = match flaw {
            Flaw::NoInode => self.changed_ns(ino).await?.is_none(),
            Flaw::WrongType => true,
            Flaw::ExtraLink { changed_ns } => self.changed_ns(ino).await? == Some(changed_ns),
        };
        if !is_unchanged {
            return Ok(None);
        }
        // After the inode, because a deletion removes the entry first.
        let page = list_page(self.source, directory, cookie.saturating_sub(1), 1).await?;
        let mut entries = page.into_iter().flat_map(|page| page.entries);
        let entry = entries.find(|entry| entry.cookie == cookie && entry.ino == ino.0);
        Ok(entry.map(|DirectoryEntry { name, .. }| Fault {
            repair: mutation::Kind::RepairEntry(FileName { ino: directory.0, name: name.clone() }),
            problem: Problem::Entry { directory, name, ino, flaw },
        }))
    }
}
