//! Encoding of a `History`, and the request and the reply of `message::HISTORY`.

use bytes::{BufMut, Bytes, BytesMut};
use curve_store::LogPosition;
use curve_types::DeviceId;
use prost::encoding::encode_varint;

use super::message::reply;
use super::{Malformed, Reader, put_log_id, put_optional_log_id};
use crate::history::{ERAS_MAX, Era, History};
use crate::nonce::Nonce;
use crate::types::{LogId, log_id, position};

const INVALID: Malformed = Malformed::Rule("the eras are too many or out of order");

/// The number of eras, and for each: the increase of the term, the number of its leader, the
/// increase of the index, and the optional nonce. Leaders are numbered in the order of their first
/// appearance, at which the id follows the number. All counts and increases are varints.
pub(super) fn put_history(out: &mut BytesMut, history: &History) {
    encode_varint(history.eras().len() as u64, out);
    let mut leaders: Vec<DeviceId> = Vec::new();
    let mut before = LogPosition::default();
    for era in history.eras() {
        let first = position(&era.first);
        encode_varint(first.term - before.term, out);
        let known = leaders.iter().position(|leader| *leader == first.node);
        encode_varint(known.unwrap_or(leaders.len()) as u64, out);
        if known.is_none() {
            out.put_slice(&first.node.to_bytes());
            leaders.push(first.node);
        }
        encode_varint(first.index - before.index, out);
        out.put_u8(u8::from(era.nonce.is_some()));
        if let Some(Nonce(nonce)) = era.nonce {
            out.put_u32_le(nonce);
        }
        before = first;
    }
}

pub(super) fn read_history(reader: &mut Reader) -> Result<History, Malformed> {
    let count = reader.varint("number of eras")?;
    if count > ERAS_MAX as u64 {
        return Err(INVALID);
    }
    let mut eras = Vec::new();
    let mut leaders: Vec<DeviceId> = Vec::new();
    let mut before = LogPosition::default();
    for _ in 0..count {
        let term = before.term.checked_add(reader.varint("term of an era")?).ok_or(INVALID)?;
        let number = usize::try_from(reader.varint("leader of an era")?).map_err(|_| INVALID)?;
        if number == leaders.len() {
            leaders.push(reader.device("leader of an era")?);
        }
        let node = *leaders.get(number).ok_or(Malformed::Rule("an era has an unknown leader"))?;
        let index = before.index.checked_add(reader.varint("start of an era")?).ok_or(INVALID)?;
        let nonce = reader.flag("nonce present")?.then(|| reader.u32("nonce")).transpose()?;
        before = LogPosition { term, node, index };
        eras.push(Era { first: log_id(before), nonce: nonce.map(Nonce) });
    }
    History::new(eras).ok_or(INVALID)
}

/// The history in Raft state 1, which has only the first entries of terms.
pub(super) fn read_terms(reader: &mut Reader) -> Result<History, Malformed> {
    let count = reader.u8("number of terms")?;
    let eras =
        (0..count).map(|_| Ok(Era { first: reader.log_id("start of a term")?, nonce: None }));
    History::new(eras.collect::<Result<_, _>>()?).ok_or(INVALID)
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
