//! The protocols through which applications on a node reach Curve. A `BlockDevice` is served over
//! NBD (`nbd`) or as a loop device over a FUSE file (`fuse_loop`). A file system is served as a
//! FUSE mount (`fuse_fs`). `fuse` implements the kernel protocol for both.
//!
//! A `write_cache` can stand between such a device and its volume.
//!
//! Nothing here knows about copysets or Raft. `curve-agent` manages a node's attachments.

mod errno;
mod error;
pub mod fuse;
pub mod fuse_fs;
pub mod fuse_loop;
pub mod nbd;
pub mod private_socket;
pub mod write_cache;

pub use error::DeviceError;

#[cfg(any(test, feature = "testing"))]
pub mod memory;
