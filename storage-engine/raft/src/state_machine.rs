//! The deterministic state machine that a group replicates, and its snapshot interfaces.
//!
//! Callers implement the traits here. `replica` applies committed entries and snapshots to them, and
//! registers the groups that splits create in `children`. `replay` has the rules for old entries.

pub(crate) mod children;
pub(crate) mod install_gate;
mod replay;
pub(crate) mod replica;

use std::io;
use std::pin::Pin;

use bytes::Bytes;
use curve_store::{Apply, ChunkView, Install, LogPosition};
use curve_types::{ChunkKey, CopysetId, DeviceId};

/// Result of applying a command.
pub struct Answer {
    /// Returned to the proposer.
    pub reply: Bytes,
    /// Set if the command splits the group.
    pub split: Option<Split>,
}

impl From<Bytes> for Answer {
    fn from(reply: Bytes) -> Self {
        Self { reply, split: None }
    }
}

/// The error of a state machine that cannot apply an entry yet. The replica offers the same entry
/// again and again, and meanwhile keeps its log and its vote.
#[derive(Debug, thiserror::Error)]
#[error("the state machine is not ready")]
pub struct NotReady;

impl NotReady {
    pub fn is(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|inner| inner.is::<Self>())
    }
}

/// Moves some of a group's chunks to a new group. The new group has the same members, and its log
/// continues from the position of the split command.
pub struct Split {
    pub id: CopysetId,
    /// The new group's initial state, in the format of `StateMachine::state`.
    pub state: Bytes,
    /// Selects the chunks that move to the new group.
    pub moves: Box<dyn Fn(&ChunkKey) -> bool + Send>,
}

/// One per group. Called by one task, never concurrently.
///
/// A command is applied under the store's apply lock, so that a checkpoint sees whole commands.
/// Use the given `Apply` for every change of chunks; never call `Group::begin_apply`,
/// `Group::view` or `Group::begin_install` from inside these methods.
pub trait StateMachine: Send + 'static {
    /// Applies a committed command and returns the reply for its proposer. Must be deterministic:
    /// every replica has to reach the same state and reply, so no clocks, randomness or local
    /// settings. `header` and `payload` are the arguments of `GroupHandle::propose`.
    ///
    /// An error other than `NotReady` stops this replica permanently, since it would otherwise
    /// diverge from its peers. Report a rejected command in the reply instead.
    fn apply(
        &mut self,
        apply: &Apply<'_>,
        position: LogPosition,
        header: Bytes,
        payload: Bytes,
    ) -> io::Result<Answer>;

    /// Called instead of `apply` for the entry of a forced recovery (`RaftHost::force_recover`).
    /// Entries that only other replicas had are lost. So are the old log's entries from this index
    /// on, which may already have been applied. The default does nothing.
    fn recovered(&mut self, position: LogPosition) -> io::Result<()> {
        let _ = position;
        Ok(())
    }

    /// Whether `apply` reads payloads. If it only passes them to `Apply::write_payload`, payloads
    /// already on the device are not read back, and zeroes of the same length take their place.
    /// After a restart this saves one read per replayed write.
    fn reads_payloads(&self) -> bool {
        true
    }

    /// Makes durable what the machine keeps outside the store. Called before each `state`. After an
    /// error, checkpoints and snapshots repeat the last state, and the log that follows it is kept.
    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// Serializes all state except the chunks, for checkpoints and snapshots. `restore` reads it,
    /// possibly on another replica with a later version. At most 64 MiB.
    fn state(&self) -> Bytes;

    /// Replaces the state with one returned by `state`. The chunks have already been replaced.
    fn restore(&mut self, state: Bytes) -> io::Result<()>;

    /// Returns the chunks of a snapshot as a sequence of parts. The default has none.
    fn snapshot(&self, view: ChunkView) -> Box<dyn SnapshotSource> {
        drop(view);
        Box::new(NoParts)
    }

    /// Returns a sink for the parts of a peer's `snapshot`. The default accepts no parts.
    fn begin_install(&self) -> Box<dyn SnapshotSink> {
        Box::new(NoParts)
    }
}

/// Produces the parts of a pinned state, in order. May block on disk IO.
pub trait SnapshotSource: Send + 'static {
    /// Called before the first part. If the receiver has applied the log up to `since`, data unchanged
    /// since then may be referenced instead of sent. `progress` is from its `SnapshotSink::resume`.
    fn begin(&mut self, since: Option<u64>, progress: Bytes) -> io::Result<()> {
        let _ = (since, progress);
        Ok(())
    }

    /// The next part, at most 1 MiB; `None` after the last.
    fn next(&mut self) -> io::Result<Option<Bytes>>;

    /// Tries to repair the cause of an error from `next`. After `Ok`, `next` is called again and
    /// must make progress. `receiver` times out after 30 s without a part.
    fn repair(&mut self, error: io::Error, receiver: DeviceId) -> RepairFuture<'_> {
        let _ = receiver;
        Box::pin(std::future::ready(Err(error)))
    }
}

/// Future returned by `SnapshotSource::repair`.
pub type RepairFuture<'a> = Pin<Box<dyn Future<Output = io::Result<()>> + Send + 'a>>;

/// Consumes the parts of a snapshot, in order. May block on disk IO.
pub trait SnapshotSink: Send + 'static {
    /// Called before the first part of a snapshot at `index`. If that transfer is
    /// interrupted, it is called again for one at the same or a later index, possibly from another
    /// leader. Returns what the sink has received so far, for `SnapshotSource::begin`.
    fn resume(&mut self, install: &Install, index: u64) -> io::Result<Bytes> {
        let _ = index;
        install.rewind().map_err(io::Error::other)?;
        Ok(Bytes::new())
    }

    /// Validates a part and writes its chunks to `install`, which the host later commits. After an
    /// `InvalidData` error, the next snapshot is a full one.
    fn put(&mut self, install: &Install, part: Bytes) -> io::Result<()>;

    /// Like `put`, for a part that lists its blocks instead of containing them. Only versions up to
    /// 0.3.0 send such a manifest. Returns the list, and the sender adds those blocks to later parts.
    fn put_manifest(&mut self, install: &Install, manifest: Bytes) -> io::Result<Bytes> {
        let _ = (install, manifest);
        Err(io::Error::new(io::ErrorKind::InvalidData, "unexpected snapshot part manifest"))
    }

    /// Called after the last part. The host may still decline to install the snapshot.
    fn finish(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// For state machines that keep nothing in chunks.
#[derive(Clone, Copy, Debug)]
pub struct NoParts;

impl SnapshotSource for NoParts {
    fn next(&mut self) -> io::Result<Option<Bytes>> {
        Ok(None)
    }
}

impl SnapshotSink for NoParts {
    fn put(&mut self, _install: &Install, _part: Bytes) -> io::Result<()> {
        Err(io::Error::new(io::ErrorKind::InvalidData, "unexpected snapshot part"))
    }
}
