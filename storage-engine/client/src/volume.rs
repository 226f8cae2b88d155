//! A volume as a block device. Rate-limits IO, splits it at chunk boundaries, numbers writes,
//! serializes overlapping writes, and sends each piece to its copyset's leader (`submit`).

mod changes;
mod connections;
mod directories;
mod encryption;
mod files;
mod follower_reads;
mod leader_cache;
mod lease;
mod metrics;
mod qos;
mod range_lock;
mod sequence;
mod site;
mod space_wait;
mod stalls;
mod submit;
mod tenant_throttle;
mod termination;
mod write;
mod write_tracker;

pub use directories::DirectoryMeter;
pub use files::Files;
pub use metrics::VolumeMetrics;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use curve_crypto::SectorCipher;
use curve_types::{BLOCK_SIZE, CHUNK_SIZE, ChunkIndex, ChunkKey, ShardRange, chunk_shard};
use curve_wire::chunk::{ChunkRange, Command, KIND_PROPOSE, KIND_READ, Read, Writer};
use futures::future::join_all;
use parking_lot::RwLock;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing::Instrument;

use self::metrics::{OneVolume, OpMetrics};
use self::qos::{Admission, Direction, Throttle};
use self::range_lock::RangeLock;
use self::sequence::Ticket;
use self::site::Site;
use self::space_wait::SpaceWait;
use self::submit::{Outcome, Outgoing};
use self::tenant_throttle::TenantThrottle;
use self::termination::Termination;
use self::write::Change;
use crate::{BlockDevice, BlockError, MdsClient, Session};

/// Maximum data per request: half of the largest log entry, which leaves room for the header, and
/// small enough that a large IO keeps several replication streams busy.
const PIECE_LEN_MAX: u64 = 1 << 20;
/// Concurrent pieces per operation. Discards carry no data, so nothing else bounds the requests of
/// a multi-terabyte one.
const PIECES_IN_FLIGHT: usize = 64;
/// Upper bound on the timeout for opening a volume, however long its IO deadline is.
const OPEN_TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// Length of the discard that fences earlier incarnations.
const BARRIER_LEN: u32 = 512;

/// Settings of an open volume.
#[derive(Clone, Debug)]
pub struct VolumeOptions {
    /// How long an operation may wait for its copyset before it fails. Long enough that a restart
    /// of every process pauses IO instead of failing it. See also `NO_DEADLINE`.
    pub io_deadline: Duration,
    /// In a full pool, writes wait up to `io_deadline` instead of failing with `NoSpace`, and may
    /// use the reserve. Later writes to the same range can overtake a waiting one.
    pub waits_for_space: bool,
    /// Limit on the data of in-flight operations; further operations wait.
    pub in_flight_bytes_max: u64,
    pub metrics: VolumeMetrics,
    pub on_failed_write: Option<FailureHook>,
}

/// Called for each write or write-zeroes that fails, before its caller learns of that.
#[derive(Clone)]
pub struct FailureHook(pub Arc<dyn Fn() + Send + Sync>);

impl std::fmt::Debug for FailureHook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FailureHook")
    }
}

impl VolumeOptions {
    /// The `io_deadline` with which IO waits until the volume is fenced, deleted or closed.
    pub const NO_DEADLINE: Duration = Duration::from_secs(100 * 365 * 24 * 3600);
}

impl Default for VolumeOptions {
    fn default() -> Self {
        Self {
            io_deadline: Duration::from_secs(60),
            waits_for_space: false,
            in_flight_bytes_max: 64 << 20,
            metrics: VolumeMetrics::default(),
            on_failed_write: None,
        }
    }
}

/// An open volume. Clones share it; when the last is dropped the session is no longer renewed.
#[derive(Clone)]
pub struct Volume {
    shared: Arc<Shared>,
    /// Shared by all clones; dropping the last one stops lease renewal.
    _lease: Arc<LeaseTask>,
}

struct LeaseTask(JoinHandle<()>);

impl Drop for LeaseTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

struct Shared {
    mds: MdsClient,
    session: Session,
    site: RwLock<Arc<Site>>,
    /// Ends the wait for the next renewal of the lease.
    renew_now: Arc<Notify>,
    /// Of an encrypted block volume, unless the session is a background one.
    cipher: Option<SectorCipher>,
    options: VolumeOptions,
    /// Bytes; only grows.
    size: AtomicU64,
    termination: Termination,
    throttle: Throttle,
    tenant_throttle: TenantThrottle,
    writes: RangeLock,
    space_wait: SpaceWait,
    /// The reads and uploads of a file system's blocks that hang.
    stalled_blocks: stalls::Waiters,
    /// As of the last renewal.
    is_pool_filling: AtomicBool,
    /// In units of blocks, since a semaphore counts in 32 bits on some machines.
    in_flight: Semaphore,
    in_flight_blocks_max: u32,
    metrics: Arc<OneVolume>,
    /// The mounts of a file system's session.
    directories: directories::Meters,
}

impl Volume {
    /// Opens a volume with default settings.
    pub async fn open(mds: MdsClient, session: Session) -> Result<Self, BlockError> {
        Self::open_with(mds, session, VolumeOptions::default()).await
    }

    /// Opens a volume. A session may be opened only once; a restarted client opens
    /// `session.next_incarnation()`, which fences the previous incarnation's in-flight IO.
    pub async fn open_with(
        mds: MdsClient,
        session: Session,
        options: VolumeOptions,
    ) -> Result<Self, BlockError> {
        let cipher = match session.key_ticket().is_some_and(|ticket| !ticket.is_empty()) {
            true => Some(SectorCipher::new(&mds.data_key(&session).await?.key)),
            false => None,
        };
        let volume = Self::connect(mds, session, cipher, options).await?;
        // A discard of less than a block does nothing.
        let barrier = |key, writer| {
            let range = ChunkRange { key, offset: 0, len: BARRIER_LEN };
            Command::Discard { range, writer }
        };
        volume.shared.fence_earlier_incarnations(barrier).await?;
        Ok(volume)
    }

    /// As `open_with`, but earlier incarnations are not fenced yet.
    async fn connect(
        mds: MdsClient,
        session: Session,
        cipher: Option<SectorCipher>,
        options: VolumeOptions,
    ) -> Result<Self, BlockError> {
        let refused = |error: crate::SessionError| BlockError::Refused { why: error.to_string() };
        let metrics = options.metrics.of(session.volume, "");
        metrics.set_claim(session.claim.as_deref());
        let renew_now = Arc::<Notify>::default();
        let site = Site::new(&mds, &session, metrics.retries.clone(), renew_now.clone());
        let site = site.map_err(refused)?;
        site.followers.lock().near = *session.near.clone();
        let blocks = (options.in_flight_bytes_max / BLOCK_SIZE).clamp(1, u64::from(u32::MAX) >> 4);
        let shared = Arc::new(Shared {
            size: AtomicU64::new(session.size),
            termination: Termination::new(),
            throttle: Throttle::new(session.limits, metrics.throttled.clone()),
            tenant_throttle: TenantThrottle::new(&mds, session.volume, metrics.throttled.clone()),
            site: RwLock::new(site),
            renew_now,
            writes: RangeLock::default(),
            directories: directories::Meters::default(),
            space_wait: SpaceWait::new(session.volume, metrics.waiting_for_space.clone()),
            stalled_blocks: stalls::Waiters::default(),
            is_pool_filling: AtomicBool::new(false),
            in_flight: Semaphore::new(blocks as usize),
            in_flight_blocks_max: blocks as u32,
            mds,
            session,
            cipher,
            options,
            metrics,
        });
        shared.tenant_throttle.set(shared.session.tenant_rates.as_deref().copied());
        let Session { volume, id, .. } = shared.session;
        let span = tracing::warn_span!(parent: None, "session", %volume, session = %id);
        let task = tokio::spawn(lease::keep_alive(Arc::downgrade(&shared)).instrument(span));
        // The lease comes first, because the pool of a resumed session may be gone.
        let (lease, deadline) = (Arc::new(LeaseTask(task)), Instant::now() + shared.open_timeout());
        shared.at_site(|site| async move { site.submitter.ready(deadline).await }).await?;
        Ok(Self { shared, _lease: lease })
    }

    pub fn session(&self) -> &Session {
        &self.shared.session
    }

    /// Renews the lease now to refresh size and rate limits, and returns the size.
    pub async fn refresh_size(&self) -> Result<u64, BlockError> {
        let renewed = lease::renew(&self.shared, self.shared.open_timeout()).await;
        self.shared.termination.check()?;
        match renewed {
            Some(_) => Ok(self.size()),
            None => Err(BlockError::Unavailable { last: "the MDS did not answer".into() }),
        }
    }

    /// Whether the volume is fenced, deleted or closed, so that all IO fails permanently.
    pub fn is_ended(&self) -> bool {
        self.shared.termination.check().is_err()
    }

    /// Resolves with the reason once all IO fails permanently.
    pub async fn ended(&self) -> BlockError {
        self.shared.termination.ended().await
    }

    pub fn writes_waiting_for_space(&self) -> u64 {
        self.shared.space_wait.waiting()
    }

    /// Whether a device of the pool is 75 % full.
    pub fn is_pool_filling(&self) -> bool {
        self.shared.is_pool_filling.load(Ordering::Relaxed)
    }

    /// Whether any operation waits for a copyset or for space.
    pub fn is_stalled(&self) -> bool {
        self.shared.site().submitter.is_retrying() || self.writes_waiting_for_space() > 0
    }

    /// Whether any operation is in flight or waits for space.
    pub fn is_busy(&self) -> bool {
        self.shared.metrics.in_flight_bytes.get() > 0 || self.writes_waiting_for_space() > 0
    }

    /// The number of writes and write-zeroes that have failed since the volume was opened.
    pub fn failed_writes(&self) -> u64 {
        self.shared.metrics.write.errors() + self.shared.metrics.write_zeroes.errors()
    }

    /// Closes the device: in-flight and later operations fail. The session stays open at the MDS
    /// until it is detached.
    pub fn close(&self) {
        self.shared.end(BlockError::Closed);
    }
}

#[async_trait]
impl BlockDevice for Volume {
    fn size(&self) -> u64 {
        self.shared.size.load(Ordering::Relaxed)
    }

    fn read_only(&self) -> bool {
        self.shared.session.read_only
    }

    async fn read(&self, offset: u64, len: u32) -> Result<Bytes, BlockError> {
        let shared = &self.shared;
        let read = shared.read(offset, u64::from(len));
        shared.measured(&shared.metrics.read, u64::from(len), read).await
    }

    async fn write(&self, offset: u64, data: Bytes) -> Result<(), BlockError> {
        let (shared, len) = (&self.shared, data.len() as u64);
        let write = shared.change(offset, len, Change::Write(data));
        shared
            .measured(&shared.metrics.write, len, write)
            .await
            .inspect_err(|_| shared.on_failed_write())
    }

    async fn flush(&self) -> Result<(), BlockError> {
        // Every write that was acknowledged is on a majority of disks.
        self.shared.termination.check()
    }

    async fn discard(&self, offset: u64, len: u64) -> Result<(), BlockError> {
        let shared = &self.shared;
        let discard = shared.change(offset, len, Change::Discard);
        shared.measured(&shared.metrics.discard, len, discard).await
    }

    async fn write_zeroes(&self, offset: u64, len: u64) -> Result<(), BlockError> {
        let shared = &self.shared;
        let write_zeroes = shared.change(offset, len, Change::Zero);
        let zeroed = shared.measured(&shared.metrics.write_zeroes, len, write_zeroes).await;
        zeroed.inspect_err(|_| shared.on_failed_write())
    }

    async fn allocated(&self, offset: u64, len: u64) -> Result<Vec<Range<u64>>, BlockError> {
        self.changes_in(self.shared.check_range(offset, len)?, None).await
    }
}

/// The part of an operation that one request carries.
#[derive(Clone, Copy)]
struct Piece {
    index: ChunkIndex,
    /// Bytes from the start of the chunk.
    offset: u32,
    len: u32,
    /// Byte offset within the operation.
    at: usize,
}

impl Piece {
    fn range(&self, site: &Site) -> ChunkRange {
        ChunkRange { key: site.key(self.index), offset: self.offset, len: self.len }
    }
}

impl Shared {
    fn deadline(&self) -> Instant {
        Instant::now() + self.options.io_deadline.min(VolumeOptions::NO_DEADLINE)
    }

    fn open_timeout(&self) -> Duration {
        self.options.io_deadline.min(OPEN_TIMEOUT_MAX)
    }

    fn on_failed_write(&self) {
        self.options.on_failed_write.iter().for_each(|FailureHook(hook)| hook());
    }

    /// Fails all IO permanently.
    fn end(&self, error: BlockError) {
        if self.termination.set(error.clone()) {
            self.metrics.fenced.set(i64::from(error == BlockError::Fenced));
            if error != BlockError::Closed {
                tracing::error!(
                    volume = %self.session.volume, session = ?self.session, %error,
                    "attachment failed permanently; all further IO will fail"
                );
            }
        }
    }

    fn grow(&self, size: u64) {
        self.size.fetch_max(size, Ordering::Relaxed);
    }

    async fn measured<T>(
        &self,
        metrics: &OpMetrics,
        bytes: u64,
        operation: impl Future<Output = Result<T, BlockError>>,
    ) -> Result<T, BlockError> {
        let began = Instant::now();
        let result = operation.await;
        metrics.record(result.is_ok(), bytes, began.elapsed());
        if let Err(error @ (BlockError::Fenced | BlockError::Deleted)) = &result {
            self.end(error.clone());
        }
        result
    }

    fn check_range(&self, offset: u64, len: u64) -> Result<Range<u64>, BlockError> {
        self.termination.check()?;
        let size = self.size.load(Ordering::Relaxed);
        match offset.checked_add(len) {
            Some(end) if end <= size => Ok(offset..end),
            _ => Err(BlockError::OutOfRange { offset, len, size }),
        }
    }

    /// Splits `range` into requests, in order. A request with data stays within one stripe unit;
    /// one without covers a chunk's whole share of the range.
    fn pieces(&self, range: &Range<u64>, has_data: bool) -> Vec<Piece> {
        let stripe_unit = self.session.stripe_unit;
        let piece_len_max =
            if has_data { PIECE_LEN_MAX.min(stripe_unit.bytes()) } else { CHUNK_SIZE };
        let mut pieces = Vec::new();
        for span in stripe_unit.split(range.clone()) {
            let end = span.offset + span.len;
            let mut offset = span.offset;
            while offset < end {
                // Cut at multiples, so that no block is split between two requests.
                let stop = (u64::from(offset) / piece_len_max + 1) * piece_len_max;
                let stop = stop.min(u64::from(end)) as u32;
                let at = stripe_unit.volume_offset(span.index, offset) - range.start;
                let len = stop - offset;
                pieces.push(Piece { index: span.index, offset, len, at: at as usize });
                offset = stop;
            }
        }
        pieces.sort_unstable_by_key(|piece| piece.at);
        pieces
    }

    /// Waits for the volume's rate limits. This comes first, so that a throttled request holds no
    /// memory, range lock or sequence number.
    async fn admit(&self, direction: Direction, bytes: u64) -> Result<Admission<'_>, BlockError> {
        let both = async {
            let admission = self.throttle.admit(direction, bytes).await;
            self.tenant_throttle.admit(1, bytes).await;
            admission
        };
        tokio::select! {
            biased;
            admission = both => Ok(admission),
            error = self.termination.ended() => Err(error),
        }
    }

    async fn reserve(&self, bytes: u64) -> Reservation<'_> {
        let blocks = bytes.div_ceil(BLOCK_SIZE).clamp(1, u64::from(self.in_flight_blocks_max));
        let blocks = blocks as u32;
        let permit = self.in_flight.acquire_many(blocks).await.expect("never closed");
        self.metrics.in_flight_bytes.inc_by(i64::from(blocks) * BLOCK_SIZE as i64);
        Reservation { _permit: permit, shared: self, blocks }
    }

    async fn read(&self, offset: u64, len: u64) -> Result<Bytes, BlockError> {
        let range = self.check_range(offset, len)?;
        if len == 0 {
            return Ok(Bytes::new());
        }
        drop(self.admit(Direction::Read, len).await?);
        let _reservation = self.reserve(len).await;
        match self.cipher()? {
            Some(cipher) => self.read_decrypted(cipher, &range).await,
            None => self.read_stored(&range).await,
        }
    }

    /// Reads the bytes that the chunkservers have.
    async fn read_stored(&self, range: &Range<u64>) -> Result<Bytes, BlockError> {
        let deadline = self.deadline();
        let pieces = self.pieces(range, true);
        if let [piece] = &pieces[..] {
            return self.read_piece(piece, deadline).await;
        }
        let parts = join_all(pieces.iter().map(|piece| self.read_piece(piece, deadline))).await;
        let mut data = BytesMut::with_capacity((range.end - range.start) as usize);
        for part in parts {
            data.extend_from_slice(&part?);
        }
        Ok(data.freeze())
    }

    async fn read_piece(&self, piece: &Piece, deadline: Instant) -> Result<Bytes, BlockError> {
        let Session { id: session, epoch, .. } = self.session;
        let read = |site: Arc<Site>| async move {
            let range = piece.range(&site);
            let head = Read { range, session, epoch }.encode();
            let request = Outgoing { kind: KIND_READ, key: range.key, head, payload: Bytes::new() };
            self.read_from_nearest(&site, &request, deadline).await
        };
        let data = self.at_site(read).await?;
        if data.len() != piece.len as usize {
            let why = format!("read returned {} bytes, expected {}", data.len(), piece.len);
            return Err(BlockError::Refused { why });
        }
        Ok(data)
    }

    fn writer(&self, ticket: &Ticket<'_>) -> Writer {
        let Session { id: session, epoch, .. } = self.session;
        Writer { session, epoch, seq: ticket.seq, floor: ticket.floor }
    }

    async fn propose(
        &self,
        site: &Site,
        command: &Command,
        key: ChunkKey,
        deadline: Instant,
    ) -> Outcome {
        let (head, payload) = command.encode();
        let request = Outgoing { kind: KIND_PROPOSE, key, head, payload };
        site.submitter.submit(&request, deadline, &self.termination).await
    }

    /// Sends `barrier`, a no-op write, to every copyset of the volume, so that each learns this
    /// incarnation and rejects earlier ones.
    async fn fence_earlier_incarnations(
        &self,
        barrier: impl Fn(ChunkKey, Writer) -> Command,
    ) -> Result<(), BlockError> {
        if self.session.epoch.incarnation() == 0 || self.session.read_only {
            return Ok(());
        }
        let (barrier, deadline) = (&barrier, Instant::now() + self.open_timeout());
        self.at_site(|site| async move { self.send_barrier(&site, barrier, deadline).await }).await
    }

    async fn send_barrier(
        &self,
        site: &Site,
        barrier: &impl Fn(ChunkKey, Writer) -> Command,
        deadline: Instant,
    ) -> Result<(), BlockError> {
        let keys = (0..curve_types::SHARDS_PER_VOLUME).map(ChunkIndex);
        let keys = Vec::from_iter(keys.map(|index| site.key(index)));
        let fence = |key| async move {
            let ticket = site.sequence.begin(chunk_shard(key), ShardRange::ALL);
            self.propose(site, &barrier(key, self.writer(&ticket)), key, deadline).await.answer
        };
        let mut fenced = BTreeMap::new();
        loop {
            site.submitter.ready(deadline).await?;
            let copysets = site.submitter.one_per_copyset(keys.iter().copied());
            if copysets == fenced {
                return Ok(());
            }
            let fences = join_all(copysets.values().map(|key| fence(*key))).await;
            fences.into_iter().collect::<Result<Vec<_>, BlockError>>()?;
            // Repeat if a copyset was split meanwhile: the barrier may have reached only one half.
            fenced = copysets;
        }
    }
}

/// In-flight bytes of one operation.
struct Reservation<'a> {
    _permit: SemaphorePermit<'a>,
    shared: &'a Shared,
    blocks: u32,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.shared.metrics.in_flight_bytes.dec_by(i64::from(self.blocks) * BLOCK_SIZE as i64);
    }
}
