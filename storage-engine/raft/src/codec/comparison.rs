//! The request and the reply of `message::COMPARE_LOG`.

use bytes::{BufMut, Bytes, BytesMut};
use curve_types::DeviceId;

use super::message::reply;
use super::{Malformed, Reader, put_optional_log_id, put_vote};
use crate::types::{LogId, Vote};

/// The most entries whose checksums one reply has.
pub(crate) const CHECKSUMS_MAX: u8 = 32;

/// Asks a member for its `LogSummary`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CompareLog {
    /// The end of the sender's log, if the sender is waiting to be elected.
    pub last: Option<LogId>,
    /// The index of the sender's first unapplied entry.
    pub unapplied: u64,
    /// The end of the entries that the sender has proposed and wants to compare.
    pub own_tail: Option<LogId>,
}

impl CompareLog {
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(64);
        put_optional_log_id(&mut out, self.last.as_ref());
        out.put_u64_le(self.unapplied);
        put_optional_log_id(&mut out, self.own_tail.as_ref());
        out.freeze()
    }

    pub fn decode(body: Bytes) -> Result<Self, Malformed> {
        let mut reader = Reader::new(body);
        let last = reader.optional_log_id("last position")?;
        let unapplied = reader.u64("first unapplied index")?;
        let own_tail = reader.optional_log_id("last own entry")?;
        reader.end()?;
        Ok(Self { last, unapplied, own_tail })
    }
}

/// The `CompareLog::last` that a peer has sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Announcement {
    pub peer: DeviceId,
    pub last: LogId,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct LogSummary {
    pub vote: Vote,
    pub last: Option<LogId>,
    /// Whether the member is a voter whose log has lost no entry to corruption.
    pub may_campaign: bool,
    /// The latest entry up to `CompareLog::own_tail` that has the same term.
    pub common: Option<LogId>,
    /// Those of `common` and of the entries before it, the latest first.
    pub checksums: Vec<u32>,
    /// The latest log that was announced to the member since it last heard from a leader.
    pub announced: Option<Announcement>,
}

impl LogSummary {
    pub fn encode(&self) -> Bytes {
        let mut out = reply();
        put_vote(&mut out, &self.vote);
        put_optional_log_id(&mut out, self.last.as_ref());
        out.put_u8(u8::from(self.may_campaign));
        put_optional_log_id(&mut out, self.common.as_ref());
        out.put_u8(self.checksums.len() as u8);
        self.checksums.iter().for_each(|checksum| out.put_u32_le(*checksum));
        put_optional_log_id(&mut out, self.announced.as_ref().map(|it| &it.last));
        if let Some(Announcement { peer, .. }) = self.announced {
            out.put_slice(&peer.to_bytes());
        }
        out.freeze()
    }

    pub fn decode(mut reader: Reader) -> Result<Self, Malformed> {
        let vote = reader.vote("member's vote")?;
        let last = reader.optional_log_id("last position")?;
        let may_campaign = reader.flag("may campaign")?;
        let common = reader.optional_log_id("common entry")?;
        let count = reader.u8("number of checksums")?;
        let checksums = (0..count).map(|_| reader.u32("checksum")).collect::<Result<_, _>>()?;
        let announced = match reader.optional_log_id("announced position")? {
            Some(last) => Some(Announcement { peer: reader.device("announcing peer")?, last }),
            None => None,
        };
        reader.end()?;
        Ok(Self { vote, last, may_campaign, common, checksums, announced })
    }
}
