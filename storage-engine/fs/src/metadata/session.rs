//! Routes queries and mutations to partitions. Keeps each partition's cache coherent with them,
//! orders them after pending write-back, and retries them after conflicts.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use curve_client::{Files, MdsClient};
use curve_types::Ino;
use curve_wire::file::PARTITIONS_MAX;
use curve_wire::proto::{self, Mutation, MutationReply, Query, QueryReply, mutation, query};
use futures::future::try_join_all;
use parking_lot::Mutex;

use super::batch::{self, Batcher};
use super::placement::Placement;
use super::two_phase::{self, ConflictRetry};
use super::writeback::WritebackQueue;
use crate::attachment::{Attachment, partition_count};
use crate::cache::{ANY, Cache};
use crate::error::{FsError, check_errno, malformed};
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
    /// Initialized on first use.
    partitions: Vec<OnceLock<Box<Partition>>>,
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
pub struct PriorReplies(Mutex<HashMap<u64, VecDeque<MutationReply>>>);

impl PriorReplies {
    pub fn new(replies: Vec<MutationReply>) -> Self {
        let mut all: HashMap<_, VecDeque<_>> = HashMap::new();
        // Space may have been freed since, so these mutations are executed again.
        let was_over_quota = |reply: &MutationReply| reply.errno == libc::EDQUOT as u32;
        for reply in replies.into_iter().filter(|reply| !was_over_quota(reply)) {
            all.entry(reply.asked).or_default().push_back(reply);
        }
        Self(Mutex::new(all))
    }

    /// Returns each reply once and in order, because a request may consist of several mutations.
    fn take(&self, id: u64) -> Option<MutationReply> {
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
        Self {
            mds: attachment.mds.clone(),
            files: attachment.files.clone(),
            placement: Placement::new(info, attachment.files.session().id),
            partitions: (0..PARTITIONS_MAX).map(|_| OnceLock::new()).collect(),
            kernel_cache: Arc::default(),
            memory: Arc::new(MemoryBudget::new(memory)),
            metrics: AttachmentMetrics::new(
                attachment.files.session().volume,
                &info.name,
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
        let info = self.fetch_info().await?;
        let count = partition_count(&info);
        self.placement.update(info);
        Ok(count)
    }

    /// Waits for all mutations that are queued for write-back now, in every partition.
    pub async fn flush_writeback(&self) -> Result<(), FsError> {
        let used = self.used_partitions();
        try_join_all(used.map(|used| self.partition(used).writeback.flush(&[ANY]))).await.map(drop)
    }

    /// Queries the partition of an inode.
    pub async fn query(
        &self,
        request: Request,
        ino: Ino,
        kind: query::Kind,
    ) -> Result<QueryReply, FsError> {
        let mut retry = ConflictRetry::default();
        loop {
            // Read before the flush: only under this lease can the cache tell that a mutation
            // queued from now on is newer than the reply.
            let lease = self.lease(request, ino);
            // A name with a queued mutation is always cached, so an uncached one needs no flush.
            let is_unchanged = match &kind {
                query::Kind::LookUp(args) => self.cache(ino).lacks_name(ino, &args.name),
                _ => false,
            };
            if !is_unchanged {
                self.writeback(ino).flush(&[ino]).await?;
            }
            if matches!(kind, query::Kind::LookUp(_) | query::Kind::List(_)) {
                self.writeback(ino).flush_delegated_inodes().await?;
            }
            let query = Query { lease, kind: Some(kind.clone()) };
            let mut reply = self.files.query(ino.partition(), query).await?;
            // Or one cached name or file would keep the whole reply in memory.
            if reply.entries.iter().any(|entry| !entry.contents.is_empty()) {
                for entry in &mut reply.entries {
                    (entry.name, entry.contents) =
                        (entry.name.to_vec().into(), entry.contents.to_vec().into());
                }
            }
            if reply.delegated == 0 && reply.held_by == 0 {
                self.cache(ino).insert_reply(lease, &kind, &reply);
                return check_errno(reply.errno, reply);
            }
            let QueryReply { delegated, held_by, .. } = reply;
            Box::pin(retry.wait(&self.files, ino.partition(), delegated, held_by)).await?;
        }
    }

    /// Executes a mutation in the partition of an inode. It must be safe to repeat after a crash.
    pub fn mutate(
        &self,
        request: Request,
        ino: Ino,
        kind: mutation::Kind,
    ) -> impl Future<Output = Result<MutationReply, FsError>> {
        self.mutate_with_id(request, ino, kind, 0)
    }

    /// Executes the mutation of a request, or returns the reply that a previous process got for it.
    pub async fn mutate_once(
        &self,
        request: Request,
        ino: Ino,
        kind: mutation::Kind,
    ) -> Result<MutationReply, FsError> {
        let prior = if request.is_resent { self.prior_replies.take(request.id) } else { None };
        match prior {
            Some(reply) => check_errno(reply.errno, reply),
            None => self.mutate_with_id(request, ino, kind, request.id).await,
        }
    }

    /// Whether a previous process has executed the mutation of a request.
    pub fn was_executed(&self, request: Request) -> bool {
        request.is_resent && self.prior_replies.contains(request.id)
    }

    /// Executes a mutation. Unless `id` is 0, the partition records the reply under it for a
    /// successor of this process.
    pub async fn mutate_with_id(
        &self,
        request: Request,
        ino: Ino,
        kind: mutation::Kind,
        id: u64,
    ) -> Result<MutationReply, FsError> {
        let mut has_unflushed =
            self.used_partitions().any(|used| self.partition(used).writeback.has_unflushed());
        let partitions = self.placement.partition_count().into();
        let mutation = Mutation { asked: id, partitions, ..kind.into() };
        let (mut retry, mut polls) = (ConflictRetry::default(), 0..RESERVED_POLLS);
        loop {
            let (from, reply) = match self.send(request, ino, mutation.clone()).await? {
                reply if reply.intent == 0 => (ino.partition(), reply),
                reply => {
                    let send = |request, ino, mutation| self.send(request, ino, mutation);
                    let (files, mutation) = (&self.files, mutation.clone());
                    Box::pin(two_phase::run(files, request, ino, mutation, reply, send)).await?
                }
            };
            if reply.is_blocked() {
                Box::pin(retry.wait(&self.files, from, reply.delegated, reply.held_by)).await?;
            } else if reply.errno == libc::EDQUOT as u32 && std::mem::take(&mut has_unflushed) {
                // Queued removals may free enough quota.
                self.flush_writeback().await?;
            } else if reply.is_reserved && polls.next().is_some() {
                tokio::time::sleep(RESERVED_POLL).await;
            } else {
                return check_errno(reply.errno, reply);
            }
        }
    }

    /// Sends a mutation to the partition of an inode, without retrying on conflicts.
    async fn send(
        &self,
        request: Request,
        ino: Ino,
        mutation: Mutation,
    ) -> Result<MutationReply, FsError> {
        let kind = mutation.kind.as_ref().ok_or_else(malformed)?;
        // Access times are sent in the background, but must not evict the inode from the cache.
        let is_atime = matches!(kind, mutation::Kind::NoteAccess(_));
        let lease = if is_atime { self.cache(ino).lease() } else { self.lease(request, ino) };
        let guard = self.cache(ino).begin_mutation(ino, kind);
        // The guard keeps further mutations of these inodes out of the write-back queue.
        self.writeback(ino).flush(guard.inos()).await?;
        let is_small = batch::is_small(kind) && mutation.intent == 0;
        let mutation = Mutation { lease, ..mutation };
        if is_small {
            return self.partition(ino.partition()).batcher.submit(mutation, guard).await;
        }
        let reply = self.files.mutate(ino.partition(), mutation).await?;
        guard.complete(lease, &reply);
        Ok(reply)
    }

    /// The lease under which a reply may be cached, or 0. Internal requests are one-offs.
    fn lease(&self, request: Request, ino: Ino) -> u64 {
        if request.is_internal() { 0 } else { self.cache(ino).lease() }
    }
}
