//! The process that owns the attachments of a node: opens sessions, makes device nodes, and takes
//! them away. `attachment` is one of them, `resume` has them outlive an agent, `files` mounts file systems,
//! `record` is what the state directory remembers, `connection` how a cluster is reached, `service` the
//! gRPC edge.

mod attachment;
mod connection;
mod error;
mod files;
mod handle;
pub mod holder;
mod memory;
mod record;
mod registry;
mod resume;
mod service;
mod slots;

pub use connection::{Connection, ConnectionDir, ConnectionSource, SourceError};
pub use error::AgentError;
pub use handle::{ClusterName, ParseNameError, VolumeHandle};
pub use memory::serve_own_node;
pub use record::StateError;
pub use registry::{Agent, AgentOptions};
pub use service::AgentService;

/// Does what would hold up the runtime.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("does not panic and is not cancelled")
}
