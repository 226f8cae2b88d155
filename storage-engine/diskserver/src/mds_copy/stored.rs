//! Merges the MDS's updates into a copy of its state, without interpreting the pieces. Pure.

use std::collections::BTreeMap;

use bytes::Bytes;
use curve_api::proto::{MdsCopy, MdsCopyPiece, MdsCopyStamp};

#[derive(Clone, Default)]
pub struct StoredCopy {
    /// Version 0 if the device has no copy.
    stamp: MdsCopyStamp,
    /// The copy as an MDS below feature level 2 sent it. It is kept until pieces replace it.
    whole: Bytes,
    pieces: BTreeMap<u32, Bytes>,
    /// The newest copy that the MDS has announced, which it may have sent to other devices only.
    newest: Option<MdsCopyStamp>,
}

impl StoredCopy {
    pub fn version(&self) -> u64 {
        self.stamp.version
    }

    pub fn newest_version(&self) -> u64 {
        self.newest.unwrap_or_default().version
    }

    pub fn is_changed_by(&self, update: &MdsCopy) -> bool {
        self.accepts_content(update) || self.accepts_stamp(update)
    }

    fn accepts_content(&self, update: &MdsCopy) -> bool {
        update.version > self.version() && [0, self.version()].contains(&update.base_version)
    }

    fn accepts_stamp(&self, update: &MdsCopy) -> bool {
        update.newest.map(|stamp| stamp.version) > self.newest.map(|stamp| stamp.version)
    }

    pub fn apply(&mut self, update: MdsCopy) {
        if self.accepts_stamp(&update) {
            self.newest = update.newest;
        }
        if !self.accepts_content(&update) {
            return;
        }
        if update.base_version == 0 {
            self.pieces.clear();
        }
        self.stamp = MdsCopyStamp { version: update.version, made_unix_ms: update.made_unix_ms };
        self.whole = update.state;
        for MdsCopyPiece { number, data } in update.pieces {
            if data.is_empty() {
                self.pieces.remove(&number);
            } else {
                // A slice would keep the buffer of the whole update allocated.
                self.pieces.insert(number, Bytes::copy_from_slice(&data));
            }
        }
    }

    /// The update that creates this copy from nothing.
    pub fn to_message(&self) -> MdsCopy {
        let piece =
            |(number, data): (&u32, &Bytes)| MdsCopyPiece { number: *number, data: data.clone() };
        MdsCopy {
            version: self.stamp.version,
            made_unix_ms: self.stamp.made_unix_ms,
            state: self.whole.clone(),
            pieces: self.pieces.iter().map(piece).collect(),
            base_version: 0,
            newest: self.newest,
        }
    }

    /// The message for an MDS that may have lost its state, unless it would be empty.
    pub fn offer(&self) -> Option<MdsCopy> {
        (self.version() > 0 || self.newest.is_some()).then(|| self.to_message())
    }
}
