//! Bug injection, to show that tests detect these bugs. Without the `planted` feature, `has` is
//! constant `false` and the checks compile away.

/// One bug, and what it breaks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bug {
    /// The store acknowledges writes before syncing them.
    AcknowledgeBeforeSync,
    /// The store acknowledges a vote that is not synced.
    SkipVoteSync,
    /// The store reuses blocks that the last checkpoint still references.
    ReuseBlockBeforeCheckpoint,
    /// The store treats the last batch of the log as torn and truncates it.
    TruncateAcknowledged,
    /// A copyset executes the writes of a fenced attachment.
    IgnoreEpoch,
    /// A copyset acknowledges a snapshot without capturing any data.
    EmptySnapshot,
    /// Some replicas of a copyset do not remember that a volume was deleted.
    ForgetDeletions,
    /// The store never frees overwritten or deleted blocks.
    LeakBlocks,
    /// A follower serves a read before it has applied the client's writes.
    IgnoreReadIndex,
    /// Followers serve a fenced client for as long as it asks.
    EndlessFollowerReads,
    /// A leader purges the log entries that the receiver of a snapshot needs next.
    PurgeBehindSnapshot,
    /// The target of a local volume's move replays configurations in which it was the only voter.
    KeepOldConfigurations,
    /// A copyset serves a volume that has switched to another pool.
    IgnoreSeal,
    /// An unmount succeeds without committing the queued changes.
    UnmountBeforeWriteBack,
    /// A mount gives up an upload in an outage.
    DiscardWritesInOutage,
    /// An agent repeats an append that its predecessor had buffered.
    RepeatResentAppend,
    /// A mount does not report the unlinked files that it has open.
    ForgetOpenOrphans,
    /// A metaserver does not invalidate the caches of other mounts.
    SkipInvalidation,
    /// A copy shares blocks without counting the new reference.
    CopyWithoutRefcount,
    /// The blocks that a write replaces never become garbage.
    LeakFileBlocks,
    /// The growth of an unlinked file is charged to its quota for ever.
    KeepOrphanQuota,
    /// A step of a metaserver's clock breaks the locks of live mounts.
    BreakLocksByWallClock,
    /// A mount returns a delegation while a file that it has closed is still being uploaded.
    ReturnBeforeUpload,
}

impl Bug {
    /// The bugs of block volumes, and of everything below them.
    pub const OF_BLOCKS: [(&str, Self); 13] = [
        ("acknowledge-before-sync", Self::AcknowledgeBeforeSync),
        ("skip-vote-sync", Self::SkipVoteSync),
        ("reuse-block-before-checkpoint", Self::ReuseBlockBeforeCheckpoint),
        ("truncate-acknowledged", Self::TruncateAcknowledged),
        ("ignore-epoch", Self::IgnoreEpoch),
        ("ignore-seal", Self::IgnoreSeal),
        ("empty-snapshot", Self::EmptySnapshot),
        ("forget-deletions", Self::ForgetDeletions),
        ("leak-blocks", Self::LeakBlocks),
        ("ignore-read-index", Self::IgnoreReadIndex),
        ("endless-follower-reads", Self::EndlessFollowerReads),
        ("purge-behind-snapshot", Self::PurgeBehindSnapshot),
        ("keep-old-configurations", Self::KeepOldConfigurations),
    ];

    pub const OF_FILES: [(&str, Self); 10] = [
        ("unmount-before-write-back", Self::UnmountBeforeWriteBack),
        ("discard-writes-in-outage", Self::DiscardWritesInOutage),
        ("repeat-resent-append", Self::RepeatResentAppend),
        ("forget-open-orphans", Self::ForgetOpenOrphans),
        ("skip-invalidation", Self::SkipInvalidation),
        ("copy-without-refcount", Self::CopyWithoutRefcount),
        ("leak-file-blocks", Self::LeakFileBlocks),
        ("keep-orphan-quota", Self::KeepOrphanQuota),
        ("break-locks-by-wall-clock", Self::BreakLocksByWallClock),
        ("return-before-upload", Self::ReturnBeforeUpload),
    ];
}

/// One of `Bug`, or `NONE`.
#[cfg(feature = "planted")]
static PLANTED: std::sync::atomic::AtomicU8 = std::sync::atomic::AtomicU8::new(NONE);
#[cfg(feature = "planted")]
const NONE: u8 = u8::MAX;

/// Injects `bug` into this process, replacing any earlier one.
#[cfg(feature = "planted")]
pub fn plant(bug: Option<Bug>) {
    let planted = bug.map_or(NONE, |bug| bug as u8);
    PLANTED.store(planted, std::sync::atomic::Ordering::Relaxed);
}

#[cfg(feature = "planted")]
pub fn has(bug: Bug) -> bool {
    PLANTED.load(std::sync::atomic::Ordering::Relaxed) == bug as u8
}

#[cfg(not(feature = "planted"))]
#[inline(always)]
pub fn has(_: Bug) -> bool {
    false
}
