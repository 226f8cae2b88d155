//! Routes queries and mutations to partitions. Keeps each partition's cache coherent with them,
//! orders them after pending write-back, and retries them after conflicts.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use curve_api::file::PARTITIONS_MAX;
use curve_api::file::mutation::{self, Failure, Mutation, Operation, Response};
use curve_api::file::query::{self, Query, ReadOnly};
use curve_api::proto;
use curve_client::{Files, MdsClient};
use curve_types::Ino;
use futures::future::try_join_all;
use parking_lot::Mutex;

use super::batch::{self, Batcher};
use super::clock::ServerClock;
use super::placement::Placement;
use super::two_phase::{self, ConflictRetry};
use super::uploads::Uploads;
use super::writeback::WritebackQueue;
use crate::attachment::{Attachment, partition_count};
use crate::cache::{ANY, Cache};
use crate::error::FsError;
use crate::kernel_cache::KernelCache;
use crate::memory::MemoryBudget;
use crate::metrics::AttachmentMetrics;
use crate::request::Request;
use crate::tasks::Tasks;

/// How long a mutation waits for other mounts to return quota: over twice their period.
const RESERVED_POLLS: u32 = 25;
const RESERVED_POLL: Duration = Duration::from_millis(100);

/// Starts the periodic tasks of a partition. Runs while the partition is being initialized, so it
/// must not call [`MetadataSession::partition`] itself.
pub type OnFirstUse = Box<dyn Fn(u16, &Arc<Cache>) + Send + Sync>;

/// One client's session with the partitions of a file system.
pub struct MetadataSession {
    mds: MdsClient,
    pub files: Files,
    pub placement: Placement,
    pub server_clock: ServerClock,
    /// Initialized on first use.
    partitions: Vec<OnceLock<Box<Partition>>>,
    pub uploads: Arc<Uploads>,
    pub kernel_cache: Arc<KernelCache>,
    pub memory: Arc<MemoryBudget>,
    pub metrics: Arc<AttachmentMetrics>,
    prior_replies: PriorReplies,
    /// Once set, no lease is renewed and no delegation is requested.
    are_leases_stopped: AtomicBool,
    pub tasks: Tasks,
    on_first_use: OnFirstUse,
}

/// Each partition has its own lease and queues, so an unavailable one does not block the others.
pub struct Partition {
    pub cache: Arc<Cache>,
    pub writeback: WritebackQueue,
    batcher: Arc<Batcher>,
}

/// The latest replies that the partitions gave to the previous process, by request id.
#[derive(Default)]
pub struct PriorReplies(Mutex<HashMap<u64, VecDeque<Response>>>);

impl PriorReplies {
    pub fn new(replies: Vec<Response>) -> Self {
        let mut all: HashMap<_, VecDeque<_>> = HashMap::new();
        // Space may have been freed since, so these mutations are executed again.
        let was_over_quota = |reply: &Response| reply.errno() == Some(libc::EDQUOT);
        for reply in replies.into_iter().filter(|reply| !was_over_quota(reply)) {
            if let Some(id) = reply.request_id {
                all.entry(id).or_default().push_back(reply);
            }
        }
        Self(Mutex::new(all))
    }

    /// Returns each reply once and in order, because a request may consist of several mutations.
    fn take(&self, id: u64) -> Option<Response> {
        self.0.lock().get_mut(&id)?.pop_front()
    }

    fn contains(&self, id: u64) -> bool {
        self.0.lock().get(&id).is_some_and(|replies| !replies.is_empty())
    }
}

impl MetadataSession {
    pub(super) fn new(
        attachment: &Attachment,
        info: &proto::FileSystem,
        prior_replies: PriorReplies,
        tasks: Tasks,
        on_first_use: OnFirstUse,
    ) -> Self {
        let memory = info.mount_defaults.as_ref().map_or(0, |defaults| defaults.memory);
        let name = match &attachment.snapshot {
            Some(snapshot) => format!("{}@{}", info.name, snapshot.name),
            None => info.name.clone(),
        };
        Self {
            mds: attachment.mds.clone(),
            files: attachment.files.clone(),
            placement: Placement::new(info, attachment.files.session().id),
            server_clock: ServerClock::default(),
            partitions: (0..PARTITIONS_MAX).map(|_| OnceLock::new()).collect(),
            uploads: Arc::default(),
            kernel_cache: Arc::default(),
            memory: Arc::new(MemoryBudget::new(memory)),
            metrics: AttachmentMetrics::new(
                attachment.files.session().volume,
                &name,
                attachment.blocks.bucket_metrics.clone(),
            ),
            prior_replies,
            are_leases_stopped: AtomicBool::new(false),
            tasks,
            on_first_use,
        }
    }

    /// The state of a partition. The first call starts its lease and its periodic tasks.
    pub fn partition(&self, number: u16) -> &Partition {
        // Only a corrupt record has a number out of range, and `Files` rejects mutations for it.
        let number = number % PARTITIONS_MAX;
        self.partitions[usize::from(number)].get_or_init(|| {
            let incarnation = self.files.session().epoch.incarnation();
            let (kernel_cache, memory) = (self.kernel_cache.clone(), self.memory.clone());
            let cache = Arc::new(Cache::new(number, incarnation, kernel_cache, memory));
            (self.on_first_use)(number, &cache);
            Box::new(Partition {
                cache,
                writeback: WritebackQueue::new(incarnation),
                batcher: Arc::new(Batcher::new(self.files.clone(), number, self.tasks.clone())),
            })
        })
    }

    /// The partitions that this session has used so far.
    pub fn used_partitions(&self) -> impl Iterator<Item = u16> {
        (0..PARTITIONS_MAX).filter(|number| self.partitions[usize::from(*number)].get().is_some())
    }

    /// The cache of an inode's partition.
    pub fn cache(&self, ino: Ino) -> &Arc<Cache> {
        &self.partition(ino.partition()).cache
    }

    /// The write-back queue of an inode's partition.
    pub fn writeback(&self, ino: Ino) -> &WritebackQueue {
        &self.partition(ino.partition()).writeback
    }

    pub(super) fn stop_leases(&self) {
        self.are_leases_stopped.store(true, Ordering::SeqCst);
    }

    pub(super) fn are_leases_stopped(&self) -> bool {
        self.are_leases_stopped.load(Ordering::SeqCst)
    }

    pub async fn fetch_info(&self) -> Result<proto::FileSystem, FsError> {
        Ok(self.mds.get_file_system(self.files.session().volume).await?)
    }

    /// Updates `placement` from the MDS and returns the current number of partitions.
    pub async fn refresh_placement(&self) -> Result<u16, FsError> {
        Ok(partition_count(&self.refresh_info().await?))
    }

    /// Like [`Self::fetch_info`], and updates `placement`.
    pub async fn refresh_info(&self) -> Result<proto::FileSystem, FsError> {
        let info = self.fetch_info().await?;
        self.placement.update(info.clone());
        Ok(info)
    }

    /// Waits for all mutations that are queued for write-back now, in every partition.
    pub async fn flush_writeback(&self) -> Result<(), FsError> {
        let used = self.used_partitions();
        try_join_all(used.map(|used| self.partition(used).writeback.flush(&[ANY]))).await.map(drop)
    }

    /// Queries the partition of an inode.
    pub async fn query<Q: Query>(
        &self,
        request: Request,
        ino: Ino,
        query: Q,
    ) -> Result<Q::Reply, FsError> {
        Ok(self.run_query(request, ino, query.into()).await?.into_reply::<Q>()?)
    }

    /// Retries after conflicts, and caches the response.
    async fn run_query(
        &self,
        request: Request,
        ino: Ino,
        kind: query::Kind,
    ) -> Result<query::Response, FsError> {
        let mut retry = ConflictRetry::default();
        loop {
            // Read before the flush: only under this lease can the cache tell that a mutation
            // queued from now on is newer than the reply.
            let lease = self.lease(request, ino);
            self.flush_before(ino, &kind).await?;
            let mut response = self.files.send_query(ino.partition(), lease, &kind).await?;
            match &mut response.result {
                Err(query::Failure::Conflict(conflict)) => {
                    Box::pin(retry.wait(&self.files, ino.partition(), *conflict)).await?;
                    continue;
                }
                Ok(query::Reply::List(page)) => unshare_contents(page),
                _ => {}
            }
            self.cache(ino).insert_response(lease, &kind, &response);
            return Ok(response);
        }
    }

    /// Waits for the queued mutations that a query must reflect.
    async fn flush_before(&self, ino: Ino, kind: &query::Kind) -> Result<(), FsError> {
        // A name with a queued mutation is always cached, so an uncached one needs no flush.
        let is_unchanged = match kind {
            query::Kind::ReadOnly(ReadOnly::LookUp(_, name)) => {
                self.cache(ino).lacks_name(ino, name)
            }
            _ => false,
        };
        if !is_unchanged {
            self.writeback(ino).flush(&[ino]).await?;
        }
        if matches!(kind, query::Kind::ReadOnly(ReadOnly::LookUp(..) | ReadOnly::List(_))) {
            self.writeback(ino).flush_delegated_inodes().await?;
        }
        Ok(())
    }

    /// Executes a mutation in the partition of an inode. It must be safe to repeat after a crash.
    pub fn mutate<O: Operation>(
        &self,
        request: Request,
        ino: Ino,
        operation: O,
    ) -> impl Future<Output = Result<O::Reply, FsError>> {
        self.mutate_with_id(request, ino, operation, None)
    }

    /// Executes the mutation of a request, or returns the reply that a previous process got for it.
    pub async fn mutate_once<O: Operation>(
        &self,
        request: Request,
        ino: Ino,
        operation: O,
    ) -> Result<O::Reply, FsError> {
        let prior = if request.is_resent { self.prior_replies.take(request.id) } else { None };
        match prior {
            Some(response) => Ok(response.into_reply::<O>()?),
            None => self.mutate_with_id(request, ino, operation, request.kernel_id()).await,
        }
    }

    /// Whether a previous process has executed the mutation of a request.
    pub fn was_executed(&self, request: Request) -> bool {
        request.is_resent && self.prior_replies.contains(request.id)
    }

    /// Executes a mutation. The partition records the response under `request_id` for a successor
    /// of this process.
    pub async fn mutate_with_id<O: Operation>(
        &self,
        request: Request,
        ino: Ino,
        operation: O,
        request_id: Option<u64>,
    ) -> Result<O::Reply, FsError> {
        let partitions = self.placement.partition_count().into();
        let mutation = Mutation { request_id, partitions, ..Mutation::new(operation) };
        Ok(self.run_mutation(request, ino, mutation).await?.into_reply::<O>()?)
    }

    /// The metaservers would apply the mutation of a snapshot's mount to the current files.
    pub(super) fn check_writable(&self, kind: &mutation::Kind) -> Result<(), FsError> {
        let is_refused = (self.files.snapshot().is_some() && !leaves_files_alone(kind))
            || (changes_files(kind) && self.placement.is_read_only());
        if is_refused { Err(FsError::Refused(libc::EROFS)) } else { Ok(()) }
    }

    /// Runs a two-phase commit if necessary, and retries for as long as a failure is transient.
    async fn run_mutation(
        &self,
        request: Request,
        ino: Ino,
        mutation: Mutation,
    ) -> Result<Response, FsError> {
        self.check_writable(&mutation.kind)?;
        let mut has_unflushed =
            self.used_partitions().any(|used| self.partition(used).writeback.has_unflushed());
        let mut retry = ConflictRetry::default();
        let mut polls = 0..RESERVED_POLLS;
        loop {
            let response = self.send(request, ino, mutation.clone()).await?;
            let (from, response) = match response.result {
                Err(Failure::NeedsRemote { intent, .. }) => {
                    let send = |request, ino, mutation| self.send(request, ino, mutation);
                    let mutation = mutation.clone();
                    Box::pin(two_phase::run(
                        &self.files,
                        request,
                        ino,
                        mutation,
                        intent,
                        response,
                        send,
                    ))
                    .await?
                }
                _ => (ino.partition(), response),
            };
            match response.result {
                Err(Failure::Conflict(conflict)) => {
                    Box::pin(retry.wait(&self.files, from, conflict)).await?
                }
                // Queued removals may free enough quota.
                Err(Failure::Refused(libc::EDQUOT) | Failure::QuotaReserved) if has_unflushed => {
                    has_unflushed = false;
                    self.flush_writeback().await?;
                }
                Err(Failure::QuotaReserved) if polls.next().is_some() => {
                    tokio::time::sleep(RESERVED_POLL).await
                }
                _ => return Ok(response),
            }
        }
    }

    /// Sends a mutation to the partition of an inode, without retrying on conflicts.
    async fn send(
        &self,
        request: Request,
        ino: Ino,
        mutation: Mutation,
    ) -> Result<Response, FsError> {
        // Access times are sent in the background, but must not evict the inode from the cache.
        let is_atime = matches!(mutation.kind, mutation::Kind::NoteAccess(_));
        let lease = if is_atime { self.cache(ino).lease() } else { self.lease(request, ino) };
        let guard = self.cache(ino).begin_mutation(ino, &mutation.kind);
        // The guard keeps further uploads and mutations of these inodes from being queued.
        if may_leave_directory(&mutation.kind) {
            self.uploads.wait_for(|upload| upload.is_among(guard.inos())).await;
        }
        self.writeback(ino).flush(guard.inos()).await?;
        let is_small = batch::is_small(&mutation.kind) && mutation.intent.is_none();
        let mutation = Mutation { lease, ..mutation };
        if is_small {
            return self.partition(ino.partition()).batcher.submit(mutation, guard).await;
        }
        let response = self.files.send_mutation(ino.partition(), mutation).await?;
        guard.complete(lease, &response);
        Ok(response)
    }

    /// The lease under which a reply may be cached. Internal requests are one-offs.
    fn lease(&self, request: Request, ino: Ino) -> Option<u64> {
        if request.is_internal() { None } else { self.cache(ino).lease() }
    }
}

/// Whether other mounts may reach a file afterwards without a recall of its directory.
fn may_leave_directory(kind: &mutation::Kind) -> bool {
    match kind {
        mutation::Kind::Rename(args) => args.parent != args.new_parent,
        mutation::Kind::LockRecords(..) => true,
        _ => false,
    }
}

/// The mutations that the mount of a snapshot needs. Any other would change the current files.
fn leaves_files_alone(kind: &mutation::Kind) -> bool {
    use mutation::Kind::{AdmitCached, EndSession, ForgetCached, KeepOrphans};
    matches!(kind, AdmitCached(_) | ForgetCached(_) | KeepOrphans(_) | EndSession)
}

/// The mutations that a read-only file system refuses. It needs the others to be loaded, to be
/// taken over and to serve locks.
fn changes_files(kind: &mutation::Kind) -> bool {
    use mutation::Kind;
    matches!(
        kind,
        Kind::Make(_)
            | Kind::Link(_)
            | Kind::Unlink(_)
            | Kind::Rmdir(_)
            | Kind::RemoveTree(_)
            | Kind::Rename(_)
            | Kind::SetAttributes(_)
            | Kind::NoteAccess(_)
            | Kind::SetXattr(_)
            | Kind::RemoveXattr(_)
            | Kind::ReserveBlocks(_)
            | Kind::Write(_)
            | Kind::Allocate(_)
            | Kind::CopyRange(_)
            | Kind::Delegate(_)
            | Kind::CloneFiles(_)
            | Kind::BeginImport(_)
            | Kind::ImportFiles(_)
    )
}

/// Copies the names and contents of a page with contents out of the reply's buffer. Otherwise one
/// cached name or file would keep the whole reply in memory.
fn unshare_contents(page: &mut query::Page) {
    if page.entries.iter().any(|entry| !entry.contents.is_empty()) {
        for entry in &mut page.entries {
            entry.name = entry.name.to_vec().into();
            entry.contents = entry.contents.to_vec().into();
        }
    }
}
