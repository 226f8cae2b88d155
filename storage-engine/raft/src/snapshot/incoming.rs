//! The receiver's state of one snapshot transfer, and what remains of an interrupted one. The
//! methods may block on disk IO.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::codec::message::{self, Content, PartHead, SnapshotHead};
use crate::state_machine::replica::Destination;

/// After a broken connection or a leader change, a transfer can resume for this long, unless the
/// receiver restarts. The received parts keep their disk space meanwhile, and are freed afterwards.
const RESUMABLE_FOR: Duration = Duration::from_secs(3600);

pub(super) struct Interrupted {
    pub destination: Destination,
    /// The transfer did not reuse the replica's own state.
    pub is_full: bool,
    /// The index of its snapshot. Only a snapshot at this or a later index can resume it.
    pub index: u64,
    at: Instant,
}

impl Interrupted {
    /// `applied` is the replica's applied index. Once that advances, what the transfer has kept of
    /// the replica's state is outdated.
    pub fn is_resumable(&self, applied: Option<u64>) -> bool {
        self.destination.base == applied && self.at.elapsed() < RESUMABLE_FOR
    }
}

pub(super) struct Incoming {
    pub head: SnapshotHead,
    pub destination: Destination,
    pub is_full: bool,
    pub state: Vec<u8>,
    seq: u64,
}

impl Incoming {
    pub fn new(head: SnapshotHead, destination: Destination, is_full: bool) -> Self {
        Self {
            state: Vec::with_capacity(head.state_len as usize),
            head,
            destination,
            is_full,
            seq: 0,
        }
    }

    /// See `SnapshotSink::resume`.
    pub fn resume(&mut self) -> io::Result<Bytes> {
        self.destination.sink.resume(&self.destination.install, self.head.index())
    }

    pub fn interrupt(self) -> Interrupted {
        let Self { head, destination, is_full, .. } = self;
        Interrupted { destination, is_full, index: head.index(), at: Instant::now() }
    }

    /// Stores a part and returns its length and the reply.
    pub fn put(&mut self, body: Bytes) -> io::Result<(usize, Bytes)> {
        let (head, part) = PartHead::decode(body).map_err(io::Error::other)?;
        if head.transfer != self.head.transfer || head.seq != self.seq {
            let what = format!("part {} is out of order or belongs to another transfer", head.seq);
            return Err(io::Error::other(what));
        }
        self.seq += 1;
        let len = part.len();
        let Destination { sink, install, .. } = &mut self.destination;
        match head.content {
            Content::State if self.state.len() + len > self.head.state_len as usize => {
                return Err(io::Error::other("the state is longer than announced"));
            }
            Content::State => self.state.extend_from_slice(&part),
            Content::Chunks => sink.put(install, part)?,
            Content::Manifest(_) => {
                return Ok((len, message::encode_missing(&sink.put_manifest(install, part)?)));
            }
        }
        Ok((len, message::encode_done()))
    }

    /// Checks that all parts have arrived, and completes the chunks.
    pub fn finish(&mut self, body: Bytes) -> io::Result<()> {
        let (head, rest) = PartHead::decode(body).map_err(io::Error::other)?;
        let whole = head.transfer == self.head.transfer
            && head.seq == self.seq
            && rest.is_empty()
            && self.state.len() as u64 == self.head.state_len;
        if !whole {
            return Err(io::Error::other("the finish does not match the received parts"));
        }
        self.destination.sink.finish()?;
        self.destination.install.finish().map_err(io::Error::other)
    }
}
