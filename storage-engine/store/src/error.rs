//! Errors of a store.

use std::io;
use std::sync::Arc;

use curve_types::{ByteSize, ChunkKey, CopysetId};

/// Cloneable because one failed sync is reported to every waiting caller.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StoreError {
    /// A disk operation failed, which fails the store. Nothing is retried, because the disk's
    /// content is unknown after a failed sync. The cause is part of the message rather than a
    /// `source`, so that every log line shows the errno.
    #[error("failed to {step} at byte {offset} of the device: {cause}")]
    Io { step: &'static str, offset: u64, cause: Arc<io::Error> },
    /// An earlier error failed the store; every later call returns this.
    #[error("the store has failed: {reason}")]
    Failed { reason: Arc<str> },
    /// Data that was acknowledged, or that a durable root refers to, is corrupt. Nothing is
    /// truncated: the replica must be repaired from its peers.
    #[error("device is corrupt: {what}")]
    Corrupt { what: String },
    /// The device is consistent, but lacks batches that it had synced. Its replicas may have
    /// forgotten votes and acknowledged entries.
    #[error(
        "device was reverted to an older copy, or has lost synced writes: its WAL ends at batch \
         {last}, but had reached batch {known}"
    )]
    Reverted { last: u64, known: u64 },
    /// The checksums are valid, but this build does not understand the content. This is not
    /// corruption, and the device must be left unchanged.
    #[error("{what}: a newer version of Curve wrote it; run that version (nothing was changed)")]
    NewerFormat { what: String },
    /// The device cannot be opened as it is: blank, foreign or truncated.
    #[error("device cannot be used: {what}")]
    Unusable { what: String },
    /// A block does not match its checksum. Only this block is affected; the store keeps running.
    #[error(
        "block {block} of chunk {key} does not match its checksum (device block {device_block})"
    )]
    BadBlock { key: ChunkKey, block: u32, device_block: u32 },
    /// The block was corrupt before a partial write, or on the replica that sent it. Only this
    /// block is affected, and only other replicas have its data.
    #[error(
        "block {block} of chunk {key} is lost on this replica: it was corrupt before a partial \
         write, or on the replica that sent it"
    )]
    LostBlock { key: ChunkKey, block: u32 },
    /// The WAL is full, and neither a checkpoint nor the pressure callback freed space in time. The
    /// rejected call had no effect.
    #[error("write-ahead log is full: {used} of {total} used")]
    WalFull { used: ByteSize, total: ByteSize },
    /// Chunk data or tables do not fit, because admission control let too much through. Fatal for
    /// the replica, since skipping the write would make it diverge. From `Install::put` it only
    /// means that the snapshot is too large, and the store keeps running.
    #[error("no space on the device: {what}")]
    NoSpace { what: String },
    /// The caller broke a rule of this interface; nothing was changed.
    #[error("invalid store request: {what}")]
    Invalid { what: String },
    /// The group's state provider was dropped, and the tables may be ahead of the position that it
    /// last reported, so they cannot be checkpointed. Recovery replays the difference from the log.
    #[error("the state machine of copyset {0} has stopped")]
    HostGone(CopysetId),
    /// The group does not exist here, or was removed.
    #[error("no copyset {0} on this device")]
    NoGroup(CopysetId),
}

impl StoreError {
    /// The block that needs repair, if this error is about one.
    pub fn unreadable_block(&self) -> Option<(ChunkKey, u32)> {
        match self {
            Self::BadBlock { key, block, .. } | Self::LostBlock { key, block } => {
                Some((*key, *block))
            }
            _ => None,
        }
    }

    pub(crate) fn io(step: &'static str, offset: u64, source: io::Error) -> Self {
        Self::Io { step, offset, cause: Arc::new(source) }
    }

    pub(crate) fn corrupt(what: impl Into<String>) -> Self {
        Self::Corrupt { what: what.into() }
    }

    pub(crate) fn newer_format(what: impl Into<String>) -> Self {
        Self::NewerFormat { what: what.into() }
    }

    pub(crate) fn invalid(what: impl Into<String>) -> Self {
        Self::Invalid { what: what.into() }
    }
}
