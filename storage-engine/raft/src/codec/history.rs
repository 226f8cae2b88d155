//! Encoding of a `History`, in checkpoints, snapshots and replies.

use bytes::{BufMut, BytesMut};
use curve_store::LogPosition;
use curve_types::DeviceId;
use prost::encoding::encode_varint;

use super::{Malformed, Reader};
use crate::types::history::{ERAS_MAX, Era, History, Nonce};
use crate::types::{log_id, position};

const INVALID: Malformed = Malformed::Rule("the eras are too many or out of order");

/// The number of eras, and for each: the increase of the term, the number of its leader, the
/// increase of the index, and the optional nonce. Leaders are numbered in the order of their first
/// appearance, at which the id follows the number. All counts and increases are varints.
pub(crate) fn put_history(out: &mut BytesMut, history: &History) {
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

pub(crate) fn read_history(reader: &mut Reader) -> Result<History, Malformed> {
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
