//! Counts FUSE requests in the metrics of their file system and of their claim.

use std::time::Instant;

use curve_client::DirectoryMeter;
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

pub fn record(
    metrics: &AttachmentMetrics,
    meter: &DirectoryMeter,
    op: Op,
    began: Instant,
    reply: &Result<Reply, Errno>,
) {
    let has_failed = matches!(reply, Err(Errno::EIO | Errno::ENOSPC | Errno::EDQUOT));
    metrics.of(op).record(began, has_failed);
    let (total, is_write) = match op {
        Op::Read => (&metrics.read_bytes, false),
        Op::Write => (&metrics.written_bytes, true),
        _ => return,
    };
    let bytes = match reply {
        Ok(Reply::Data(data)) => data.len() as u64,
        Ok(Reply::Written(len)) => (*len).into(),
        _ => 0,
    };
    total.inc_by(bytes);
    meter.record(is_write, (!has_failed).then_some(bytes), began.elapsed());
}
