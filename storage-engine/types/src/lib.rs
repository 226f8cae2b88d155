//! Ids, units, layout arithmetic, small parsers, back-off and the token bucket, shared by every
//! Curve process.
//!
//! Nothing here does I/O, knows a wire format or reads a clock.

mod backoff;
mod cron;
mod duration;
mod id;
mod iscsi;
mod layout;
mod limits;
mod mountinfo;
mod names;
mod payload;
mod size;
mod stripe;
mod text;
mod token_bucket;

pub mod ciphertext;
pub mod planted;

pub use backoff::Backoff;
pub use cron::Cron;
pub use duration::{
    DURATION_PATTERN, DURATION_UNITS, ParseDurationError, duration_text, parse_duration,
    parse_io_deadline,
};
pub use id::{ClusterId, CopysetId, DeviceId, Epoch, Ino, PoolId, SessionId, VolumeId};
pub use iscsi::{ChapSecrets, ChapUser, ISCSI_PORT, ISCSI_TARGET_PREFIX, IscsiName, Portal};
pub use layout::{
    BLOCK_SIZE, BLOCKS_PER_CHUNK, CHUNK_SIZE, ChunkIndex, ChunkKey, SHARDS_PER_POOL,
    SHARDS_PER_VOLUME, ShardId, ShardRange, chunk_shard,
};
pub use limits::{LimitError, LimitKind, LimitsChange, VolumeLimits};
pub use mountinfo::{MountInfo, parse_mountinfo};
pub use names::{
    ClusterName, HANDLE_VERSION, ParseNameError, VolumeHandle, is_dns_label, require_canonical,
};
pub use payload::{BlockSums, Payload, crc32c};
pub use size::{ByteSize, ParseSizeError};
pub use stripe::{ChunkSpan, STRIPE_WIDTH, StripeUnit, StripeUnitError};
pub use text::abbreviate;
pub use token_bucket::TokenBucket;

/// Fewest replicas a pool may have: with two, the loss of one leaves no majority.
pub const REPLICAS_MIN: u32 = 3;
/// With a local volume's id appended, the label of the Kubernetes nodes on which its pods may run.
/// A PersistentVolume's node affinity is immutable, but this label follows the volume.
pub const LOCAL_VOLUME_LABEL_PREFIX: &str = "volume.curve.io/";
/// The label of the nodes that can attach block volumes.
pub const LABEL_ATTACHABLE: &str = "block.csi.curve.io/attachable";
/// The pool that every cluster has.
pub const DEFAULT_POOL: &str = "default";
/// On a read-only file claim: NAMESPACE/NAME of another tenant's VolumeSnapshot.
pub const ANNOTATION_SHARED_SNAPSHOT: &str = "curve.io/shared-snapshot";
/// A parameter of a StorageClass, and an attribute of its volumes: a local one leaves a drained node.
pub const MOVE_ON_DRAIN: &str = "moveOnDrain";
/// The Kubernetes scheduler sets it on a claim whose class waits for the first consumer.
pub const ANNOTATION_SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// On the operator's staging claim, and an attribute of its volume: the CSI ID of the snapshot to clone.
pub const ANNOTATION_CLONE_OF: &str = "curve.io/clone-of";
/// The VolumeSnapshots of a namespace that have the same value are taken at one instant.
pub const LABEL_INSTANT: &str = "curve.io/instant";
/// On those VolumeSnapshots: how many they are.
pub const ANNOTATION_INSTANT_LEN: &str = "curve.io/instant-size";
/// On one of them: why each was taken by itself after all.
pub const ANNOTATION_INSTANT_MISSED: &str = "curve.io/instant-missed";
/// Device class of metaservers' devices, and of no others.
pub const METADATA_CLASS: &str = "metadata";
/// The zone that a server reports while it waits to be told its own. An empty zone means "the host"
/// in the protocol and in the MDS log. No Kubernetes label can have this value.
pub const ZONE_UNKNOWN: &str = "(unknown)";
/// Largest volume. Well below the range of a 32-bit chunk index, so that one message can describe
/// all of a volume's tables.
pub const VOLUME_SIZE_MAX: u64 = 64 << 40;
/// Minimum size of a separate log device for a data device of this size. Every quarter of the log
/// triggers a checkpoint of all tables.
pub fn log_device_size_min(device: ByteSize) -> ByteSize {
    ByteSize((device.0 / 256).clamp(8 << 20, 1 << 30))
}
