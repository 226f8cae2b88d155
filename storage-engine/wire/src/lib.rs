//! Connections and authentication between Curve processes.
//!
//! Control plane: mutual TLS for tonic (`tls`, `pki`); `curve-api` has its messages. Data plane: frames
//! over TCP (`frame`, `chunk`) on connections authenticated by a key handshake (`auth`, `rpc`),
//! optionally inside TLS (`encryption`). Both run over `net`. `telemetry` serves metrics and sets up
//! logs, the same for every process, and so are `https`, `input`, `private` and `terminal`.
//! No storage, no placement, no retry policy lives here.

pub mod auth;
mod causes;
pub mod chunk;
pub mod descriptors;
pub mod encryption;
pub mod follower_read;
pub mod frame;
pub mod https;
pub mod input;
pub mod net;
pub mod nodes;
pub mod pki;
pub mod private;
pub mod rpc;
pub mod staging_lock;
pub mod telemetry;
pub mod terminal;
pub mod tls;

pub use causes::with_causes;

/// Generated from `proto/curve/transport.proto`.
pub mod proto {
    #![expect(clippy::all, reason = "generated code is not ours to style")]
    tonic::include_proto!("curve.v1");
}
