//! A copyset's state machine: applies commands to the fencing state and to the chunks in the store.
//! It is deterministic, so every replica returns the same reply. `snapshot` encodes Raft snapshots.

mod snapshot;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use curve_api::feature_level::unknown_command;
use curve_diskserver::CopysetState;
use curve_raft::{Answer, SnapshotSink, SnapshotSource, Split, StateMachine, block_in_place};
use curve_store::{Apply, ChunkView, CopyKind, LogPosition, StoreError};
use curve_types::planted::{self, Bug};
use curve_types::{ChunkKey, CopysetId, ShardRange, chunk_shard};
use curve_wire::chunk::{ChunkRange, ChunkReply, Command, encode_status};
use parking_lot::RwLock;

use self::snapshot::{Receiver, Sender};
use crate::digest::{Captured, DigestSlot, PendingDigest};
use crate::repair::SnapshotRepairer;

/// Read by the service and written by the state machine. Never locked across store calls.
pub(crate) type SharedState = Arc<RwLock<CopysetState>>;

/// One copyset's replica.
pub(crate) struct BlockMachine {
    state: SharedState,
    digest: DigestSlot,
    repairer: SnapshotRepairer,
    /// Shared by the receivers of Raft snapshots.
    needs_survey: Arc<AtomicBool>,
}

impl BlockMachine {
    /// `blob` is what `state` returned at the last checkpoint.
    pub fn open(
        state: SharedState,
        digest: DigestSlot,
        repairer: SnapshotRepairer,
        blob: Option<Bytes>,
    ) -> io::Result<Self> {
        let machine = Self { state, digest, repairer, needs_survey: Arc::default() };
        if let Some(blob) = blob.filter(|blob| !blob.is_empty()) {
            machine.replace(&blob)?;
        }
        Ok(machine)
    }

    fn replace(&self, blob: &[u8]) -> io::Result<()> {
        let decoded = CopysetState::decode(blob)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        *self.state.write() = decoded;
        Ok(())
    }

    fn change_state<T>(&self, change: impl FnOnce(&mut CopysetState) -> T) -> T {
        change(&mut self.state.write())
    }

    /// `Err` is a store failure and stops the replica. A rejected command is `Ok` with an error
    /// reply.
    fn execute(
        &self,
        chunks: &Apply<'_>,
        position: LogPosition,
        command: Command,
    ) -> Result<Answer, StoreError> {
        let admit = |range: &ChunkRange, writer| {
            self.change_state(|state| {
                state.check_moved(range.key)?;
                state.admit(range.key.volume, writer)
            })
        };
        // `Err` rejects the command; `Ok(true)` means that it also operates on the chunks.
        let decided = match &command {
            Command::Write { range, writer, .. }
            | Command::WriteZeroes { range, writer }
            | Command::Discard { range, writer } => admit(range, writer).map(|()| true),
            Command::Fence { volume, min_epoch } => {
                self.change_state(|state| state.fence(*volume, *min_epoch)).map(|()| false)
            }
            Command::Revoke { volume, session, min_epoch } => self
                .change_state(|state| state.revoke(*volume, *session, *min_epoch))
                .map(|()| false),
            Command::DeleteVolume { volume } => {
                let forgets = planted::has(Bug::ForgetDeletions) && rand::random();
                if !forgets {
                    self.change_state(|state| state.delete(*volume));
                }
                Ok(true)
            }
            Command::Snapshot { volume, snapshot } => {
                self.change_state(|state| state.snapshot(*volume, *snapshot))
            }
            Command::Thaw { volume, snapshot } => {
                self.change_state(|state| state.thaw(*volume, *snapshot));
                Ok(false)
            }
            Command::Restore { volume, snapshot, epoch } => {
                self.change_state(|state| state.restore(*volume, *snapshot, *epoch))
            }
            Command::Seal { volume, seal } => {
                self.change_state(|state| state.seal(*volume, *seal)).map(|()| false)
            }
            Command::Digest { .. } => Ok(true),
            Command::Split { to, shards } => return Ok(self.split(*to, *shards)),
        };
        match decided {
            Ok(true) => {}
            Ok(false) => return Ok(answer(&Ok(Bytes::new()))),
            Err(error) => return Ok(answer(&Err(error))),
        }
        // Uncached chunk tables are read from disk, which must not block other tasks.
        let is_cached = match &command {
            Command::Write { range, .. }
            | Command::WriteZeroes { range, .. }
            | Command::Discard { range, .. } => chunks.is_table_cached(range.key),
            _ => false,
        };
        let change = || self.change_chunks(chunks, position, command);
        if is_cached {
            change()?
        } else {
            block_in_place(change)?
        }
        Ok(answer(&Ok(Bytes::new())))
    }

    /// Applies an admitted command to the chunks.
    fn change_chunks(
        &self,
        chunks: &Apply<'_>,
        position: LogPosition,
        command: Command,
    ) -> Result<(), StoreError> {
        match command {
            Command::Write { range, data, .. } => {
                chunks.write_payload(position, range.key, range.offset, data)?;
            }
            Command::WriteZeroes { range, .. } => {
                chunks.write_zeroes(range.key, range.offset, range.len)?;
            }
            Command::Discard { range, .. } => chunks.discard(range.key, range.offset, range.len)?,
            Command::Fence { .. }
            | Command::Revoke { .. }
            | Command::Thaw { .. }
            | Command::Seal { .. }
            | Command::Split { .. } => {}
            Command::DeleteVolume { volume } => chunks.delete_volume(volume)?,
            Command::Snapshot { .. } if planted::has(Bug::EmptySnapshot) => {}
            Command::Snapshot { volume, snapshot } => {
                chunks.copy_volume(volume, snapshot, CopyKind::Snapshot)?;
            }
            Command::Restore { volume, snapshot, .. } => {
                chunks.copy_volume(snapshot, volume, CopyKind::Clone)?;
            }
            Command::Digest { scrub, kind } => {
                let captured = Captured::new(kind, chunks, position, self.state());
                self.digest.put(PendingDigest { scrub, index: position.index, captured });
            }
        }
        Ok(())
    }

    fn split(&self, to: CopysetId, shards: ShardRange) -> Answer {
        match self.change_state(|state| state.split(to, shards)) {
            Err(error) => answer(&Err(error)),
            Ok(child) => {
                let split = child.map(|state| describe_split(to, shards, &state));
                Answer { split, ..answer(&Ok(Bytes::new())) }
            }
        }
    }
}

fn answer(reply: &ChunkReply) -> Answer {
    encode_status(reply).into()
}

/// Describes the new copyset of a split, which takes `shards` and starts with `state`.
fn describe_split(to: CopysetId, shards: ShardRange, state: &CopysetState) -> Split {
    let moves = Box::new(move |key: &ChunkKey| shards.contains(chunk_shard(*key)));
    Split { id: to, state: state.encode(), moves }
}

impl StateMachine for BlockMachine {
    fn apply(
        &mut self,
        apply: &Apply<'_>,
        position: LogPosition,
        header: Bytes,
        payload: Bytes,
    ) -> io::Result<Answer> {
        let command = Command::decode_parts(&header, payload)
            .map_err(|error| unknown_command(position.index, error))?;
        self.needs_survey.store(false, Ordering::Relaxed);
        self.execute(apply, position, command).map_err(io::Error::other)
    }

    /// Writes pass their payload straight to the store, and no other command has a payload as large
    /// as a block.
    fn reads_payloads(&self) -> bool {
        false
    }

    fn state(&self) -> Bytes {
        self.state.read().encode()
    }

    fn restore(&mut self, state: Bytes) -> io::Result<()> {
        self.needs_survey.store(false, Ordering::Relaxed);
        self.replace(&state)
    }

    fn snapshot(&self, view: ChunkView) -> Box<dyn SnapshotSource> {
        Box::new(Sender::new(view, self.repairer.clone()))
    }

    fn begin_install(&self) -> Box<dyn SnapshotSink> {
        Box::new(Receiver::new(self.needs_survey.clone()))
    }
}
