//! What a group replicates: the deterministic state machine that its owner implements.

use std::io;
use std::pin::Pin;

use bytes::Bytes;
use curve_store::{Apply, ChunkView, Install, LogPosition};
use curve_types::{ChunkKey, CopysetId, DeviceId};

/// What became of a command.
pub struct Answer {
    /// For whoever proposed it.
    pub reply: Bytes,
    /// Set if it divides the group.
    pub division: Option<Division>,
}

impl From<Bytes> for Answer {
    fn from(reply: Bytes) -> Self {
        Self { reply, division: None }
    }
}

/// Some of a group's chunks are another's from a command on. That has the same members, and its log
/// goes on where the command was.
pub struct Division {
    pub id: CopysetId,
    /// The new group's own, as `StateMachine::state` would return it.
    pub state: Bytes,
    /// Which chunks it gets.
    pub moves: Box<dyn Fn(&ChunkKey) -> bool + Send>,
}

/// One per group. Called by one task, never concurrently.
///
/// A command is applied under the store's apply lock, so that a checkpoint sees whole commands.
/// Use the given `Apply` for every change of chunks; never call `Group::begin_apply`,
/// `Group::view` or `Group::begin_install` from inside these methods.
pub trait StateMachine: Send + 'static {
    /// Carries out a committed command and returns the answer for whoever proposed it. Every
    /// replica must come to the same state and answer: no clock, no randomness, no local settings.
    /// `header` and `payload` are what `GroupHandle::propose` was given.
    ///
    /// An error stops this replica for good (it would differ from its peers otherwise); a command
    /// that is merely refused is an answer.
    fn apply(
        &mut self,
        apply: &Apply<'_>,
        position: LogPosition,
        header: Bytes,
        payload: Bytes,
    ) -> io::Result<Answer>;

    /// Called in the place of `apply`: the group goes on from one replica that was left alone. What only the others
    /// had is lost, and what the log had from this index on, which may have been applied. The default does nothing.
    fn recovered(&mut self, position: LogPosition) -> io::Result<()> {
        let _ = position;
        Ok(())
    }

    /// Whether `apply` looks at payloads. For one that only hands them to `Apply::write_payload`, those
    /// which are on the device are not read back, and zeroes of the same length stand for them: after
    /// a start that saves one read for each write that was under way.
    fn reads_payloads(&self) -> bool {
        true
    }

    /// Everything but the chunks, as a blob: it goes into checkpoints and snapshots, and `restore`
    /// of another replica (perhaps of a later version) reads it. At most 64 MiB.
    fn state(&self) -> Bytes;

    /// Replaces the state by one that `state` returned. The chunks are already switched.
    fn restore(&mut self, state: Bytes) -> io::Result<()>;

    /// The chunks of a snapshot, as parts. The default has none.
    fn snapshot(&self, view: ChunkView) -> Box<dyn SnapshotSource> {
        drop(view);
        Box::new(NoParts)
    }

    /// Takes in what a peer's `snapshot` gave. The default expects no part.
    fn begin_install(&self) -> Box<dyn SnapshotSink> {
        Box::new(NoParts)
    }
}

/// Parts of a pinned state, in order. May block on the disk.
pub trait SnapshotSource: Send + 'static {
    /// Called before the first part, if the receiver has the state as the entry at `index` left it:
    /// what has not changed since may be named instead of sent.
    fn since(&mut self, index: u64) {
        let _ = index;
    }

    /// The next part, at most 1 MiB; `None` after the last.
    fn next(&mut self) -> io::Result<Option<Bytes>>;

    /// Called with the error of `next`; `Ok` if that is to be called again and gets further.
    /// `receiver` waits 30 s for a part.
    fn mend(&mut self, error: io::Error, receiver: DeviceId) -> Mending<'_> {
        let _ = receiver;
        Box::pin(std::future::ready(Err(error)))
    }

    /// Like `next`, but the part may leave blocks to another replica: filled in, it has 1 MiB at most.
    /// The default leaves none.
    fn next_outline(&mut self) -> io::Result<Option<Part>> {
        Ok(self.next()?.map(Part::Whole))
    }

    /// Has the next parts bring what `SnapshotSink::put_filled` missed.
    fn again(&mut self, missing: Bytes) -> io::Result<()> {
        let _ = missing;
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Called at the other replica, of a state that is not before that of the snapshot, whose last
    /// entry was at `index`: fills in an outline, but for what has changed since.
    fn fill(&mut self, outline: Bytes, index: u64) -> io::Result<Bytes> {
        let _ = (outline, index);
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// A part of a snapshot.
#[derive(Debug)]
pub enum Part {
    Whole(Bytes),
    /// It only names some blocks, which another replica is to put in: so all replicas fill a new one
    /// at once. What that one does not have any more as it was comes from the sender.
    Outline(Bytes),
}

/// What `SnapshotSource::mend` does.
pub type Mending<'a> = Pin<Box<dyn Future<Output = io::Result<()>> + Send + 'a>>;

/// Receives the parts in order. May block on the disk.
pub trait SnapshotSink: Send + 'static {
    /// Validates a part and puts its chunks into `install`, whose switch the host makes. An error
    /// of kind `InvalidData` makes the next snapshot a whole one.
    fn put(&mut self, install: &Install, part: Bytes) -> io::Result<()>;

    /// The same of an outline and what another replica made of it, if it answered. Returns what is
    /// still missing, for `SnapshotSource::again`.
    fn put_filled(
        &mut self,
        install: &Install,
        outline: Bytes,
        filled: Option<Bytes>,
    ) -> io::Result<Bytes> {
        let _ = (install, outline, filled);
        Err(io::Error::new(io::ErrorKind::InvalidData, "an outline where none is expected"))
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
        Err(io::Error::new(io::ErrorKind::InvalidData, "snapshot part where none is expected"))
    }
}
