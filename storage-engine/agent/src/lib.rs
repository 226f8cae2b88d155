//! The node agent, which attaches volumes and mounts file systems on one node, and the holder,
//! which keeps their descriptors open across agent restarts. The protocols are in `curve-attach`.
//!
//! `service` is the gRPC interface and `registry` dispatches its calls. `attachment` is one
//! attached volume and `files` has the file system mounts. `resume` takes both over from the
//! previous agent through the `holder` and `nbd_state`. `record` is the state directory.
//! `connection` locates clusters, and `clusters` has their MDS clients. `host` makes the node's
//! shutdown wait for `shutdown`, which releases everything.

mod access;
mod attachment;
mod clusters;
mod connection;
mod deleted_cluster;
mod device;
mod error;
mod files;
pub mod holder;
mod host;
mod losses;
mod nbd_state;
mod reclaim;
mod record;
mod registry;
mod restart;
mod resume;
mod service;
mod shutdown;
mod slots;
mod transport;
mod write_cache;

pub use connection::{Connection, ConnectionDir, ConnectionSource, SourceError};
pub use curve_types::{ClusterName, ParseNameError, VolumeHandle};
pub use error::AgentError;
pub use host::Host;
pub use nbd_state::has_nbd_state;
pub use reclaim::protect_from_reclaim;
pub use record::StateError;
pub use registry::{Agent, AgentOptions};
pub use restart::{check_replaceable, hostname};
pub use service::AgentService;
pub use transport::Transport;

/// Runs blocking work outside the runtime's worker threads.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("does not panic and is not cancelled")
}
