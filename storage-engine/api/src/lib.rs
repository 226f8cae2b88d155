//! The messages between Curve's processes, and their validation: the gRPC services of the control
//! plane (`proto`), and the file operations of the data plane (`file`).
//!
//! Connections, frames and authentication are in `curve-wire`, which Raft can use without this crate.

pub mod claims;
pub mod feature_level;
pub mod file;
pub mod fill;
mod limits;
pub mod policy;
mod pool_move;
mod rates;

/// Generated from `proto/curve/*.proto`.
pub mod proto {
    #![expect(
        clippy::all,
        clippy::allow_attributes_without_reason,
        reason = "generated code is not ours to style"
    )]
    pub use curve_wire::proto::*;
    tonic::include_proto!("curve.v1");
}

/// Header of every MDS response: `HOST:PORT` of all members, separated by commas.
pub const MDS_MEMBERS_HEADER: &str = "curve-mds-members";
