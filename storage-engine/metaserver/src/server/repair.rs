//! Rebuilds damaged tables from the records that any replica can still read.
//!
//! The replica stays in its Raft group and keeps its log and its vote, so damage costs no quorum.
//! It gives up leadership, and applies commands until one needs a corrupt record.
//! Dropping it for a Raft snapshot would be simpler, but needs a leader without any damage, and
//! destroys records of which it may have the last intact copy.
//!
//! An attempt fills a new table with pieces, each from the first replica that can read it. It then
//! pauses the commands, and fetches the changes since the oldest piece from one replica that is at
//! least as far as this one and as the newest piece.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use curve_api::file::KIND_PEER_RECORDS;
use curve_raft::{GroupHandle, RaftHost, in_thread};
use curve_types::{CopysetId, DeviceId};
use curve_wire::chunk::{ChunkError, ChunkReply, decode_reply};
use curve_wire::rpc::Connection;
use parking_lot::Mutex;
use prost::Message;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use crate::replica::repair::{FETCH_TIMEOUT, Fetch};
use crate::replica::{Replica, Replicas};
use crate::table::{IncomingTable, Table, Tables};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Leadership moves no more often, even if the successors are damaged too.
const RESIGN_INTERVAL: Duration = Duration::from_secs(5);
/// A member that takes longer to connect is left out of an attempt.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a failed attempt doubles from `POLL_INTERVAL` up to this.
const RETRY_MAX: Duration = Duration::from_secs(16);
/// How often each replica is asked for the last changes. A follower learns that the leader's last
/// entry is committed with the next heartbeat.
const CATCH_UP_ROUNDS: usize = 4;

/// Repairs the replicas of one device.
#[derive(Clone)]
pub struct Repairer {
    pub device: DeviceId,
    pub host: RaftHost,
    pub replicas: Replicas,
    pub tables: Arc<Tables>,
}

impl Repairer {
    /// Runs until dropped.
    pub async fn run(&self) {
        let mut tasks = JoinSet::new();
        let mut running: BTreeMap<CopysetId, AbortHandle> = BTreeMap::new();
        let mut resigned: BTreeMap<CopysetId, Instant> = BTreeMap::new();
        loop {
            sleep(POLL_INTERVAL).await;
            while tasks.try_join_next().is_some() {}
            running.retain(|_, task| !task.is_finished());
            resigned.retain(|_, at| at.elapsed() < RESIGN_INTERVAL);
            // Sorted, so that a simulation replays.
            for (id, replica) in BTreeMap::from_iter(self.replicas.all()) {
                replica.repair.expire();
                let Some(group) = self.host.group(id).filter(|_| replica.table().is_damaged())
                else {
                    continue;
                };
                running.entry(id).or_insert_with(|| tasks.spawn(self.clone().repair(id)));
                let is_hopeless = replica.repair.is_hopeless.load(Ordering::Relaxed);
                if group.leader() == Some(self.device)
                    && !is_hopeless
                    && !resigned.contains_key(&id)
                {
                    resigned.insert(id, Instant::now());
                    tasks.spawn(resign(group));
                }
            }
        }
    }

    /// Returns once the replica is intact or gone.
    async fn repair(self, copyset: CopysetId) {
        let mut pause = POLL_INTERVAL;
        for number in 0.. {
            let Ok((group, replica)) = self.replicas.lookup(&self.host, copyset) else { return };
            let (damaged, repair) = (replica.table(), replica.repair.clone());
            if !damaged.is_damaged() {
                return repair.is_hopeless.store(false, Ordering::Relaxed);
            }
            let mut sources = self.connect(&group).await;
            // Local records come first, unless they have proved too old to be brought up to date.
            let first = number % sources.len();
            sources.rotate_left(first);
            let incoming = Arc::new(Mutex::new(IncomingTable::new(self.tables.clone(), copyset)));
            let attempt = Attempt { repairer: &self, group, replica, damaged, sources, incoming };
            let began = Instant::now();
            match attempt.run().await {
                Ok(()) => tracing::warn!(%copyset, "rebuilt a table that had corrupt records"),
                Err(error) => {
                    tracing::error!(%copyset, %error, "failed to rebuild a corrupt table; retrying");
                    // Copying a large table again and again must not keep the disk busy.
                    sleep(pause.max(began.elapsed())).await;
                    pause = RETRY_MAX.min(2 * pause);
                }
            }
        }
    }

    /// This replica, and then the members that can be reached.
    async fn connect(&self, group: &GroupHandle) -> Vec<Source> {
        let mut sources = vec![Source::Local];
        for peer in group.members().into_iter().filter(|peer| *peer != self.device) {
            if let Ok(Ok(connection)) = timeout(DIAL_TIMEOUT, group.dial(peer)).await {
                sources.push(Source::Peer(connection));
            }
        }
        sources
    }
}

async fn resign(group: GroupHandle) {
    if let Err(error) = group.resign().await {
        tracing::info!(copyset = %group.id(), %error, "a damaged replica failed to resign");
    }
}

enum Source {
    Local,
    Peer(Connection),
    /// A peer that has failed to reply, and must not delay every piece.
    Gone,
}

/// One attempt to rebuild the table `damaged`.
struct Attempt<'a> {
    repairer: &'a Repairer,
    group: GroupHandle,
    replica: Replica,
    damaged: Table,
    /// In the order of preference.
    sources: Vec<Source>,
    incoming: Arc<Mutex<IncomingTable>>,
}

impl Attempt<'_> {
    async fn run(mut self) -> io::Result<()> {
        let rebuilt = self.rebuild().await;
        if rebuilt.is_err() {
            // A Raft snapshot or a forced recovery opens the furthest table, which may be this one.
            let replica = self.repairer.replicas.get(self.group.id());
            let replica = replica.unwrap_or_else(|| self.replica.clone());
            self.with_incoming(move |incoming| {
                let _changing = replica.changing.lock();
                incoming.discard_unless_current(&replica.table())
            })
            .await?;
        }
        rebuilt
    }

    async fn rebuild(&mut self) -> io::Result<()> {
        let damaged = self.damaged.clone();
        in_thread(move || damaged.check_copy_fits()).await?;
        while let Some(from) = self.with_incoming(|incoming| incoming.next_piece()).await {
            let piece = self.fetch_piece(from).await?;
            self.with_incoming(move |incoming| incoming.put_piece(piece)).await?;
        }
        let replica = self.replica.clone();
        let _paused = in_thread(move || replica.pause()).await;
        self.incoming.lock().require(self.replica.written());
        let new = self.catch_up().await?;
        let (copyset, Repairer { replicas, tables, .. }) = (self.group.id(), self.repairer.clone());
        let (replica, damaged) = (self.replica.clone(), self.damaged.clone());
        // A forced recovery opens the same table for another state machine.
        if !replicas.get(copyset).is_some_and(|now| Arc::ptr_eq(&now.repair, &replica.repair)) {
            return Err(io::Error::other("the replica has stopped"));
        }
        in_thread(move || replica.switch_table((copyset, &tables), damaged, new)).await
    }

    async fn with_incoming<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut IncomingTable) -> T + Send + 'static,
    ) -> T {
        let incoming = self.incoming.clone();
        in_thread(move || work(&mut incoming.lock())).await
    }

    async fn fetch_piece(&mut self, piece: Bytes) -> io::Result<Bytes> {
        if self.damaged.is_deleted() {
            return Err(io::Error::other("the table has been replaced or dropped"));
        }
        let mut refusals = Vec::new();
        for source in 0..self.sources.len() {
            match self.fetch(source, Fetch { piece: piece.clone(), ..Fetch::default() }).await {
                Ok(piece) => return Ok(piece),
                Err(refusal) => refusals.push(refusal),
            }
        }
        let is_hopeless = refusals == vec![ChunkError::Damaged; self.group.members().len()];
        self.replica.repair.is_hopeless.store(is_hopeless, Ordering::Relaxed);
        Err(io::Error::other(format!("no replica has supplied the records: {refusals:?}")))
    }

    /// Brings all pieces to one log index, and returns the table.
    async fn catch_up(&mut self) -> io::Result<Table> {
        for _ in 0..CATCH_UP_ROUNDS {
            for source in 0..self.sources.len() {
                let mut progress = self.with_incoming(IncomingTable::progress).await?;
                let continuation = rand::random();
                loop {
                    let progress = std::mem::take(&mut progress);
                    let fetch = Fetch { continuation, progress, ..Fetch::default() };
                    let Ok(part) = self.fetch(source, fetch).await else { break };
                    let current = self.damaged.clone();
                    self.with_incoming(move |incoming| incoming.put(&current, part)).await?;
                    if let Some(table) = self.incoming.lock().complete_copy() {
                        return Ok(table);
                    }
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(io::Error::other("no replica has supplied the latest changes"))
    }

    async fn fetch(&mut self, source: usize, fetch: Fetch) -> ChunkReply {
        let connection = match &self.sources[source] {
            Source::Peer(connection) => connection,
            Source::Gone => return Err(ChunkError::Unavailable),
            Source::Local => {
                let (replica, device) = (self.replica.clone(), self.repairer.device);
                return in_thread(move || replica.serve_records(device, fetch)).await;
            }
        };
        let (copyset, request) = (self.group.id().0, fetch.encode_to_vec().into());
        let call = connection.call(KIND_PEER_RECORDS, copyset, request, Bytes::new());
        let frame = timeout(FETCH_TIMEOUT, call).await.ok().and_then(Result::ok);
        frame.and_then(|frame| decode_reply(&frame.body).ok()).unwrap_or_else(|| {
            self.sources[source] = Source::Gone;
            Err(ChunkError::Unavailable)
        })
    }
}
