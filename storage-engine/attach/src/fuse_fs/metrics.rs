//! Counts FUSE requests in their file system's metrics.

use std::time::Instant;

use curve_fs::{AttachmentMetrics, Op};
use nix::errno::Errno;

use crate::fuse::{Operation, Reply};

pub fn classify(operation: &Operation) -> Op {
    use Operation::*;
    match operation {
        Lookup { .. } => Op::Lookup,
        Getattr { .. } | Statx => Op::Getattr,
        Setattr(_) => Op::Setattr,
        Create { .. } | Mkdir { .. } | Mknod { .. } | Symlink { .. } | Link { .. } => Op::Create,
        Unlink { .. } | Rmdir { .. } => Op::Remove,
        Rename { .. } => Op::Rename,
        Readdir { .. } => Op::Readdir,
        Open(_) | Opendir => Op::Open,
        Flush(_) => Op::Close,
        Read(_) => Op::Read,
        Write { .. } => Op::Write,
        Fsync(_) | Fsyncdir | Syncfs => Op::Fsync,
        Getlk(_) | Setlk { .. } => Op::Lock,
        Getxattr { .. } | Setxattr { .. } | Listxattr { .. } | Removexattr { .. } => Op::Xattr,
        _ => Op::Other,
    }
}

pub fn record(metrics: &AttachmentMetrics, op: Op, began: Instant, reply: &Result<Reply, Errno>) {
    metrics.of(op).record(began, matches!(reply, Err(Errno::EIO | Errno::ENOSPC | Errno::EDQUOT)));
    match (op, reply) {
        (Op::Read, Ok(Reply::Data(data))) => _ = metrics.read_bytes.inc_by(data.len() as u64),
        (Op::Write, Ok(Reply::Written(len))) => _ = metrics.written_bytes.inc_by((*len).into()),
        _ => {}
    }
}
