//! How operations read and write records: the `Records` trait, the write set, and `Abort`.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use curve_types::Ino;
use prost::Message;
use thiserror::Error;

use super::key::{Key, VersionKey};
use crate::Errno;

/// Why an operation was aborted. None of its writes take effect.
#[derive(Debug, Error)]
pub enum Abort {
    #[error("refused: {0:?}")]
    Refused(Errno),
    /// The operation needs records from other partitions.
    #[error("records {0:?} are in other partitions")]
    Remote(Vec<Key>),
    #[error("record is locked by intent {0}")]
    Locked(u64),
    #[error("the rest of the quota is reserved")]
    Reserved,
    #[error("inode {0} is delegated to another session")]
    Delegated(Ino),
    #[error("read a record")]
    Read(#[source] io::Error),
}

impl From<Errno> for Abort {
    fn from(errno: Errno) -> Self {
        Self::Refused(errno)
    }
}

/// Read access to a partition's stored records.
pub trait Records {
    fn get(&self, key: Key) -> Result<Option<Bytes>, Abort>;

    /// The partition that stores them.
    fn partition(&self) -> u16;

    /// The requesting session.
    fn session(&self) -> u64;

    /// Iterates over the records of one inode and kind from `from` on, with their key numbers.
    fn range(
        &self,
        from: Key,
    ) -> Box<dyn DoubleEndedIterator<Item = Result<(u64, Bytes), Abort>> + '_>;

    /// Iterates over the versions from `first` to `last`. Fails where records cannot be scanned.
    fn versions(&self, _first: VersionKey, _last: VersionKey) -> Versions<'_> {
        Box::new(std::iter::once(Err(Errno::EINVAL.into())))
    }

    /// Iterates over the inodes, extended attributes, entries and parts from `from` on, in the order
    /// of their encoded keys. Fails where records cannot be scanned.
    fn scan(&self, _from: Key) -> Scan<'_> {
        Box::new(std::iter::once(Err(Errno::EINVAL.into())))
    }
}

/// Records of several inodes and kinds.
pub type Scan<'a> = Box<dyn Iterator<Item = Result<(Key, Bytes), Abort>> + 'a>;

/// Versions of records, in the order of their keys.
pub type Versions<'a> = Box<dyn Iterator<Item = Result<(VersionKey, Bytes), Abort>> + 'a>;

pub(crate) fn decode<R: Message + Default>(key: Key, record: Bytes) -> Result<R, Abort> {
    R::decode(record).map_err(|error| malformed(key, &error))
}

pub(crate) fn malformed(key: Key, error: &prost::DecodeError) -> Abort {
    let what = format!("record {key:?} is corrupt: {error}");
    Abort::Read(io::Error::new(io::ErrorKind::InvalidData, what))
}

/// Buffered writes; `None` deletes the record.
pub type WriteSet = BTreeMap<Key, Option<Vec<u8>>>;
