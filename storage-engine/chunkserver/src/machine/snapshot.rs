//! The chunks of a Raft snapshot, as parts of at most 1 MiB. `records` has their encoding, and
//! `progress` the state from which an interrupted transfer resumes.

mod progress;
mod receive;
mod records;
mod send;

pub(super) use self::receive::Receiver;
#[cfg(test)]
pub(super) use self::records::{decode, to_manifest};
pub(super) use self::send::Sender;
