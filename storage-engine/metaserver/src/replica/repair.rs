//! What a replica does for the rebuild of a damaged table, its own or a peer's: it serves records,
//! holds back commands, and switches to the new table.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use curve_raft::SnapshotSource;
use curve_types::{CopysetId, DeviceId};
use curve_wire::chunk::{ChunkError, ChunkReply};
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;

use super::Replica;
use crate::table::{SnapshotParts, Table, Tables};

/// A request for records gets its reply within this time, and the next request follows within it.
pub const FETCH_TIMEOUT: Duration = Duration::from_secs(30);

/// A request for one part of a replica's records; see `table::transfer`.
#[derive(Clone, PartialEq, Message)]
pub struct Fetch {
    /// Unless it is empty: asks for the piece that begins at this key.
    #[prost(bytes = "bytes", tag = "1")]
    pub piece: Bytes,
    /// Otherwise asks for the next part of the continuation with this random id.
    #[prost(uint64, tag = "2")]
    pub continuation: u64,
    /// Only in the first request of a continuation.
    #[prost(bytes = "bytes", tag = "3")]
    pub progress: Bytes,
}

#[derive(Default)]
pub struct Repair {
    /// No command may run, so that the new table can catch up with the damaged one.
    is_paused: AtomicBool,
    /// The last attempt has found records that no replica can read.
    pub is_hopeless: AtomicBool,
    /// The continuation that each member is fetching.
    sending: Mutex<BTreeMap<DeviceId, Sending>>,
}

struct Sending {
    id: u64,
    parts: SnapshotParts,
    asked_at: Instant,
}

/// Holds back commands until it is dropped.
pub struct Paused(Arc<Repair>);

impl Drop for Paused {
    fn drop(&mut self) {
        self.0.is_paused.store(false, Ordering::Release);
    }
}

impl Repair {
    pub fn is_paused(&self) -> bool {
        self.is_paused.load(Ordering::Acquire)
    }

    /// Drops the continuations that their receivers have abandoned. Each keeps replaced files.
    pub fn expire(&self) {
        self.sending.lock().retain(|_, sending| sending.asked_at.elapsed() < FETCH_TIMEOUT);
    }
}

impl Replica {
    /// Replies with the part that `member` asks for. May block.
    pub fn serve_records(&self, member: DeviceId, fetch: Fetch) -> ChunkReply {
        self.read_part(member, fetch).map_err(|error| {
            tracing::debug!(%member, %error, "cannot supply records for a rebuild");
            if self.table().is_damaged() { ChunkError::Damaged } else { ChunkError::Unavailable }
        })
    }

    fn read_part(&self, member: DeviceId, fetch: Fetch) -> io::Result<Bytes> {
        let Fetch { piece, continuation: id, progress } = fetch;
        let new_parts = || {
            // A follower may be in the middle of a delta.
            let _changing = self.changing.lock();
            self.table().parts()
        };
        if !piece.is_empty() {
            return new_parts().piece(piece);
        }
        let mut parts = if progress.is_empty() {
            let known = self.repair.sending.lock().remove(&member).filter(|it| it.id == id);
            known.ok_or_else(|| io::Error::other("there is no such continuation"))?.parts
        } else {
            let mut parts = new_parts();
            parts.begin_continuation(progress)?;
            parts
        };
        let part = parts.next()?.unwrap_or_default();
        if !parts.is_finished() {
            let sending = Sending { id, parts, asked_at: Instant::now() };
            self.repair.sending.lock().insert(member, sending);
        }
        Ok(part)
    }

    /// Waits for the command that is running, and holds back later ones. May block.
    pub fn pause(&self) -> Paused {
        let _changing = self.changing.lock();
        self.repair.is_paused.store(true, Ordering::Release);
        Paused(self.repair.clone())
    }

    /// Replaces the table `damaged`, unless a Raft snapshot has intervened. The new records may be
    /// ahead of the state, as they can be after a crash. May block.
    pub fn switch_table(
        &self,
        (copyset, tables): (CopysetId, &Tables),
        damaged: Table,
        new: Table,
    ) -> io::Result<()> {
        let _changing = self.changing.lock();
        let applied = new.applied()?;
        if damaged.is_deleted() || new.is_deleted() || applied < self.written() {
            return Err(io::Error::other("the replica has changed meanwhile"));
        }
        tables.replace(copyset, damaged, &new)?;
        self.leases.restart(applied);
        self.set_table(new, applied);
        Ok(())
    }
}
