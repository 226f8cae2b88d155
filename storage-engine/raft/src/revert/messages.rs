//! The requests and replies of `message::COMPARE_LOG` and `message::HISTORY`.

use bytes::{BufMut, Bytes, BytesMut};
use curve_types::DeviceId;

use crate::codec::history::{put_history, read_history};
use crate::codec::message::reply;
use crate::codec::{Malformed, Reader, put_log_id, put_optional_log_id, put_vote};
use crate::types::history::History;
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

/// Asks a leader for the `Excerpt` that covers a range of the sender's log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct HistoryRequest {
    /// The first index to cover. It must not be beyond the sender's last applied entry.
    pub from: u64,
    /// The end of the sender's log.
    pub last: LogId,
}

impl HistoryRequest {
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(40);
        out.put_u64_le(self.from);
        put_log_id(&mut out, &self.last);
        out.freeze()
    }

    pub fn decode(body: Bytes) -> Result<Self, Malformed> {
        let mut reader = Reader::new(body);
        let from = reader.u64("first index")?;
        let last = reader.log_id("last position")?;
        reader.end()?;
        Ok(Self { from, last })
    }
}

/// What a replica shows of its log, for another to compare.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Excerpt {
    pub history: History,
    /// An applied entry, up to which `history` lacks no later era.
    pub end: Option<LogId>,
    /// The latest entry up to `HistoryRequest::last` that the log still has, and its checksum.
    pub checksum: Option<(LogId, u32)>,
}

impl Excerpt {
    pub fn encode(&self) -> Bytes {
        let mut out = reply();
        put_history(&mut out, &self.history);
        put_optional_log_id(&mut out, self.end.as_ref());
        put_optional_log_id(&mut out, self.checksum.as_ref().map(|(entry, _)| entry));
        if let Some((_, checksum)) = self.checksum {
            out.put_u32_le(checksum);
        }
        out.freeze()
    }

    pub fn decode(mut reader: Reader) -> Result<Self, Malformed> {
        let history = read_history(&mut reader)?;
        let end = reader.optional_log_id("end of the history")?;
        let checksum = match reader.optional_log_id("entry with a checksum")? {
            Some(entry) => Some((entry, reader.u32("checksum")?)),
            None => None,
        };
        reader.end()?;
        Ok(Self { history, end, checksum })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::message::read_reply;
    use crate::types::history::{ERAS_MAX, Era, Nonce};
    use crate::types::{LeaderId, NodeId};

    #[test]
    fn a_full_history_is_small_and_round_trips() {
        let era = |term: u64| {
            let leader_id = LeaderId { term, node_id: NodeId::from(term % 3) };
            Era { first: LogId { leader_id, index: term * 1_000_000 }, nonce: Some(Nonce(!0)) }
        };
        let history = History::new((0..ERAS_MAX as u64).map(era).collect()).expect("ordered");
        let last = era(ERAS_MAX as u64).first;
        let excerpt = Excerpt { history, end: Some(last), checksum: Some((last, 5)) };
        let encoded = excerpt.encode();
        assert!(encoded.len() < 11 << 10, "{} bytes", encoded.len());
        let decode = |body| Excerpt::decode(read_reply(body)?.expect("not refused"));
        assert_eq!(decode(encoded.clone()), Ok(excerpt));
        (0..200).for_each(|len| assert!(decode(encoded.slice(..len)).is_err(), "{len} bytes"));
    }
}
