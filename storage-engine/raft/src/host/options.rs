//! The arguments with which a host starts.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use curve_store::{Group, RecoveredGroup, Store};
use curve_types::{CopysetId, DeviceId};
use curve_wire::auth::SharedKey;
use curve_wire::encryption::Encryption;

use crate::{ReadPolicy, Resolve, StateMachine, Timing};

/// Creates a group's state machine from its last checkpoint's blob, or empty if there is none.
pub type Factory = Arc<
    dyn Fn(CopysetId, &Group, Option<Bytes>) -> io::Result<Box<dyn StateMachine>> + Send + Sync,
>;

/// Arguments of `RaftHost::start`.
#[derive(Clone)]
pub struct HostOptions {
    /// The local device, which is the Raft node id and the identity presented to peers.
    pub device: DeviceId,
    pub store: Store,
    /// The groups returned by `Store::open`.
    pub recovered: Vec<RecoveredGroup>,
    /// Groups that take no part in Raft until `RaftHost::resume`. To peers and clients they do not
    /// exist, but they are reported, their logs are purged, and they can be dropped.
    pub suspended: BTreeSet<CopysetId>,
    /// Shared key that authenticates peers.
    pub peer_key: SharedKey,
    pub encryption: Encryption,
    pub resolver: Arc<dyn Resolve>,
    pub timing: Timing,
    pub read_policy: ReadPolicy,
}
