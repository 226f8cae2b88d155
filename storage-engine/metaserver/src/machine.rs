//! The Raft state machine of a metadata copyset: session fences and the partitions' records. It is
//! deterministic, so every replica computes the same reply.
//!
//! A mutation arrives as a chunk write, where the chunk is the partition and the data is an encoded
//! `Mutation`. The reply is an encoded `Response`.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use curve_api::feature_level::unknown_command;
use curve_api::file::MUTATION_WINDOW;
use curve_api::file::mutation::{Kind, Mutation, Response};
use curve_diskserver::CopysetState;
use curve_raft::{Answer, NotReady, SnapshotSink, SnapshotSource, StateMachine, block_in_place};
use curve_store::{Apply, ChunkView, Install, LogPosition};
use curve_types::{ChunkKey, CopysetId, Epoch, SessionId, VolumeId};
use curve_wire::chunk::{
    ChunkError, ChunkMessageError, ChunkReply, Command, DigestKind, Writer, encode_reply,
};

use crate::leader::leases::{Footprint, Item, ReadTracker};
use crate::replica::Replica;
use crate::table::{Effect, IncomingTable, Table, Tables};
use crate::{Outcome, execute_command};

/// One copyset's replica.
pub struct MetadataMachine {
    copyset: CopysetId,
    tables: Arc<Tables>,
    replica: Replica,
    /// The table's applied index at its last sync.
    synced: u64,
    /// The index of the last command since the replica was opened or restored, or 0.
    last_index: u64,
}

impl MetadataMachine {
    /// `blob` is the result of `state` at the last checkpoint. Without one the log is complete, so
    /// existing records are deleted: they are an earlier replica's, or will be replayed.
    pub fn open(copyset: CopysetId, tables: Arc<Tables>, blob: Option<Bytes>) -> io::Result<Self> {
        let blob = blob.filter(|blob| !blob.is_empty());
        let table = match blob {
            Some(_) => tables.open_table(copyset)?,
            None => tables.open_empty(copyset)?,
        };
        let (state, written) =
            blob.map(|blob| decode(blob, &table)).transpose()?.unwrap_or_default();
        let replica = Replica::new(state, table, written);
        replica.delegations.reset(written == 0);
        Ok(Self { copyset, tables, replica, synced: 0, last_index: 0 })
    }

    pub fn replica(&self) -> Replica {
        self.replica.clone()
    }

    fn change_state<T>(&self, change: impl FnOnce(&mut CopysetState) -> T) -> T {
        change(&mut self.replica.state.write())
    }

    /// Runs a log entry's `change`, unless the table must be repaired first. A change that fails on a
    /// damaged table has written nothing, and runs again later. Any other error stops the replica.
    fn change_table<T>(&self, change: impl FnOnce(&Table) -> io::Result<T>) -> io::Result<T> {
        let (_changing, table) = (self.replica.changing.lock(), self.replica.table());
        if !table.is_usable() || self.replica.repair.is_paused() {
            return Err(io::Error::other(NotReady));
        }
        let changed = change(&table);
        self.replica.note_written(&table);
        changed.map_err(|error| if table.is_damaged() { io::Error::other(NotReady) } else { error })
    }

    fn execute(&self, index: u64, command: Command) -> io::Result<ChunkReply> {
        self.change_table(|table| self.execute_on(table, index, command))
    }

    /// The outer error is a storage failure. Repeating a command's change of the state has no effect.
    fn execute_on(&self, table: &Table, index: u64, command: Command) -> io::Result<ChunkReply> {
        // After a crash, a snapshot or a repair, the records may reflect the command.
        let is_replay = index <= table.applied()?;
        let decided = match &command {
            Command::Write { range, writer, .. } => {
                self.change_state(|state| state.admit(range.key.volume, writer))
            }
            Command::Fence { volume, min_epoch } => {
                self.change_state(|state| state.fence(*volume, *min_epoch))
            }
            Command::Revoke { volume, session, min_epoch } => {
                self.change_state(|state| state.revoke(*volume, *session, *min_epoch))
            }
            Command::DeleteVolume { volume } => {
                self.change_state(|state| state.delete(*volume));
                Ok(())
            }
            Command::Digest { kind: DigestKind::Flat, .. } => Ok(()),
            _ => Err(ChunkError::BadRequest),
        };
        if is_replay && matches!(command, Command::Write { .. }) {
            // A client that is still waiting retries, and gets the cached reply.
            return Ok(Err(ChunkError::Unavailable));
        }
        if decided.is_err() || is_replay {
            return Ok(decided.map(|()| Bytes::new()));
        }
        match command {
            Command::Write { range, writer, data } => {
                return apply_mutation(table, &self.replica, index, range.key, &writer, data);
            }
            Command::Fence { volume, .. } => self.forget_sessions(table, index, volume, None)?,
            Command::Revoke { volume, session, .. } => {
                self.forget_sessions(table, index, volume, Some(session))?;
            }
            Command::DeleteVolume { volume } => {
                self.replica.delegations.on_delete(volume);
                block_in_place(|| table.delete(index, volume))?;
            }
            // Not reached in a replay, in which the records are ahead of this index.
            Command::Digest { scrub, .. } => {
                let scan = table.begin_digest(self.replica.state.read().deleted());
                self.replica.digest.lock().begin(scrub, index, scan);
            }
            _ => {}
        }
        Ok(Ok(Bytes::new()))
    }

    /// Deletes the cached replies of sessions that were just fenced.
    fn forget_sessions(
        &self,
        table: &Table,
        index: u64,
        volume: VolumeId,
        session: Option<SessionId>,
    ) -> io::Result<()> {
        let state = self.replica.state.read();
        // Keep them if a later incarnation of the session could still ask for them.
        let is_fenced = |session, epoch: Epoch| {
            state.check_read(volume, session, epoch.last_incarnation()).is_err()
        };
        block_in_place(|| table.forget_sessions(index, volume, session, is_fenced))
    }
}

/// Decodes a checkpoint: the index of the last command that wrote records (8 bytes), then the
/// `CopysetState`. Marks a table that has lost that command. Also returns `Replica::written`.
fn decode(blob: Bytes, table: &Table) -> io::Result<(CopysetState, u64)> {
    let invalid = |what: String| io::Error::new(io::ErrorKind::InvalidData, what);
    let (written, state) = blob
        .split_first_chunk()
        .ok_or_else(|| invalid("copyset checkpoint is truncated".into()))?;
    let state = CopysetState::decode(state).map_err(|error| invalid(error.to_string()))?;
    let (written, applied) = (u64::from_be_bytes(*written), table.highest_applied()?);
    if applied >= written {
        return Ok((state, table.applied()?));
    }
    let what =
        format!("the records end at command {applied}, but the checkpoint requires {written}");
    table.mark_unusable(&invalid(what));
    Ok((state, written))
}

/// Executes an admitted mutation, or returns the cached reply of a duplicate.
fn apply_mutation(
    table: &Table,
    replica: &Replica,
    index: u64,
    ChunkKey { volume, index: partition }: ChunkKey,
    writer: &Writer,
    data: Bytes,
) -> io::Result<ChunkReply> {
    let Ok(partition) = u16::try_from(partition.0) else { return Ok(Err(ChunkError::BadRequest)) };
    if writer.seq - writer.floor >= MUTATION_WINDOW {
        return Ok(Err(ChunkError::BadRequest));
    }
    let mutation = Mutation::decode_exact(data).map_err(|error| unknown_command(index, error))?;
    if matches!(mutation.kind, Kind::Noop) {
        // Only announces a new incarnation of the session. Keep the previous one's cached replies.
        return Ok(Ok(Bytes::new()));
    }
    if let Some(reply) = table.reply(volume, writer)? {
        return Ok(Ok(reply));
    }
    let records = table.partition(volume, partition).for_session(writer.session);
    let next_ino = records.next_inode()?;
    // Keep the cached replies while other mutations are in flight: duplicates may still arrive.
    let ends_session = matches!(mutation.kind, Kind::EndSession) && writer.floor == writer.seq;
    let tracker = ReadTracker::new(&records);
    let Outcome { response, written, last_allocated } =
        execute_command(&tracker, mutation, next_ino)?;
    debug_assert!(
        written.keys().all(|key| key.ino().partition() == partition),
        "command {index} writes a record of another partition"
    );
    debug_assert!(
        last_allocated.is_none_or(|last| last >= next_ino),
        "command {index} moves the inode counter back from {next_ino}"
    );
    let reply = Response { index, ..response }.encode();
    let footprint = Footprint::new(tracker.into_items(), &written, Item::reply_to(writer));
    replica.leases.invalidate(volume, writer.session, index, &footprint);
    replica.delegations.on_write(volume, &written);
    let effect = Effect { inode: last_allocated, written, reply: reply.clone(), ends_session };
    table.write(index, volume, writer, effect)?;
    debug_assert_eq!(table.applied()?, index, "the table is not at the command that it wrote");
    Ok(Ok(reply))
}

impl StateMachine for MetadataMachine {
    fn apply(
        &mut self,
        _apply: &Apply<'_>,
        position: LogPosition,
        header: Bytes,
        payload: Bytes,
    ) -> io::Result<Answer> {
        let last_index = self.last_index;
        assert!(last_index < position.index, "command {} follows {last_index}", position.index);
        let reply = match Command::decode_parts(&header, payload) {
            Ok(command) => self.execute(position.index, command)?,
            // The leader lengthens a change after validating it, so a client can get this logged.
            Err(ChunkMessageError::Range { .. }) => Err(ChunkError::BadRequest),
            Err(error) => return Err(unknown_command(position.index, error)),
        };
        self.last_index = position.index;
        let (head, data) = encode_reply(&reply);
        Ok(Bytes::from([head, data].concat()).into())
    }

    fn recovered(&mut self, position: LogPosition) -> io::Result<()> {
        self.change_table(|table| {
            self.tables.commit_deletions(self.copyset)?;
            table.leave_gaps(position.term, position.index)
        })
    }

    /// The log may be truncated up to the state that follows, so the records must be durable.
    fn sync(&mut self) -> io::Result<()> {
        let written = self.replica.written();
        self.replica.table().sync()?;
        self.synced = written;
        Ok(())
    }

    fn state(&self) -> Bytes {
        let state = self.replica.state.read().encode();
        [&self.synced.to_be_bytes()[..], &state].concat().into()
    }

    fn restore(&mut self, state: Bytes) -> io::Result<()> {
        let _changing = self.replica.changing.lock();
        let table = self.tables.open_table(self.copyset)?;
        let (state, written) = decode(state, &table)?;
        self.replica.set_table(table, written);
        self.last_index = 0;
        self.change_state(|present| *present = state);
        Ok(())
    }

    /// The records may be ahead of the accompanying state, as they can be after a crash.
    fn snapshot(&self, _view: ChunkView) -> Box<dyn SnapshotSource> {
        Box::new(self.replica.table().parts())
    }

    fn begin_install(&self) -> Box<dyn SnapshotSink> {
        Box::new(SnapshotReceiver {
            incoming: IncomingTable::new(self.tables.clone(), self.copyset),
            tables: self.tables.clone(),
            replica: self.replica.clone(),
        })
    }
}

struct SnapshotReceiver {
    incoming: IncomingTable,
    tables: Arc<Tables>,
    replica: Replica,
}

impl SnapshotSink for SnapshotReceiver {
    fn resume(&mut self, _install: &Install, _index: u64) -> io::Result<Bytes> {
        // The sender would take a delta's base for present.
        if !self.replica.table().is_usable() {
            return Err(io::Error::other(NotReady));
        }
        self.incoming.progress()
    }

    fn put(&mut self, _install: &Install, part: Bytes) -> io::Result<()> {
        self.incoming.put(&self.replica.table(), part)
    }

    /// Applies a delta here rather than in `restore`, for which the whole store waits. The records
    /// are then ahead of the state, as they can be after a crash.
    fn finish(&mut self) -> io::Result<()> {
        let Some(delta) = self.incoming.take_delta()? else { return Ok(()) };
        let (_changing, table) = (self.replica.changing.lock(), self.replica.table());
        self.tables.apply_delta(&table, delta)?;
        self.replica.note_written(&table);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
