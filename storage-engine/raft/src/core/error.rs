//! The error of operations on whole replicas, which the host and the groups share.

use curve_store::StoreError;
use curve_types::CopysetId;
use thiserror::Error;

/// Why a group could not be started, created or dropped.
#[derive(Debug, Error)]
pub enum HostError {
    #[error("copyset {0} already exists on this device")]
    Exists(CopysetId),
    #[error("copyset {0} does not exist on this device")]
    NoGroup(CopysetId),
    #[error("copyset {0} already has another log and cannot be initialized")]
    Initialized(CopysetId),
    #[error("this device is not among the voters of copyset {0}")]
    NotAVoter(CopysetId),
    #[error("cannot recover copyset {0}: its membership has changed or this replica has no log")]
    Outdated(CopysetId),
    #[error("open the state machine of copyset {id}")]
    StateMachine { id: CopysetId, source: std::io::Error },
    #[error("start Raft for copyset {id}: {reason}")]
    Raft { id: CopysetId, reason: String },
    #[error("access the metadata records")]
    Records(#[source] std::io::Error),
    #[error("access the store")]
    Store(#[from] StoreError),
    #[error("invalid Raft timing: {0}")]
    Timing(String),
    #[error("the host is shutting down")]
    ShuttingDown,
}
