//! Fuzzing entry point for peer messages. Checks that any body that decodes also survives an
//! encode/decode round trip.

use bytes::Bytes;
use curve_types::BlockSums;

use crate::codec::message::{
    PartHead, Probe, SnapshotHead, decode_append, decode_append_reply, decode_transfer,
    decode_vote, decode_vote_reply, encode_append, encode_append_reply, encode_transfer,
    encode_vote, encode_vote_reply, read_reply,
};
use crate::codec::{Malformed, Reader};
use crate::revert::messages::{CompareLog, Excerpt, HistoryRequest, LogSummary};
use crate::types::AppendRequest;

/// Decodes `body` as the message type that `kind` selects.
pub fn message(kind: u8, body: Bytes) {
    match kind {
        0 => stable(body, append, |append| {
            let (head, payload) = encode_append(append);
            [head, payload.into()].concat().into()
        }),
        1 => stable(body, reply(decode_append_reply), |reply| encode_append_reply(&reply)),
        2 => stable(body, decode_vote, |vote| encode_vote(&vote)),
        3 => stable(body, reply(decode_vote_reply), |reply| encode_vote_reply(&reply)),
        4 => stable(body, decode_transfer, |transfer| encode_transfer(&transfer)),
        5 => stable(body, Probe::decode, |probe| probe.encode()),
        6 => stable(body, SnapshotHead::decode, |head| head.encode()),
        7 => stable(body, PartHead::decode, |(head, part)| [head.encode(), part].concat().into()),
        10 => stable(body, CompareLog::decode, |request| request.encode()),
        11 => stable(body, reply(LogSummary::decode), |summary| summary.encode()),
        12 => stable(body, HistoryRequest::decode, |request| request.encode()),
        13 => stable(body, reply(Excerpt::decode), |excerpt| excerpt.encode()),
        _ => {}
    }
}

fn append(body: Bytes) -> Result<AppendRequest, Malformed> {
    decode_append(body, &BlockSums::default())
}

/// Wraps `decode` to read a reply; a refusal counts as an error.
fn reply<T>(
    decode: impl Fn(Reader) -> Result<T, Malformed>,
) -> impl Fn(Bytes) -> Result<T, Malformed> {
    move |body| match read_reply(body)? {
        Ok(reader) => decode(reader),
        Err(_) => Err(Malformed::Rule("refused")),
    }
}

fn stable<T>(
    body: Bytes,
    decode: impl Fn(Bytes) -> Result<T, Malformed>,
    encode: impl Fn(T) -> Bytes,
) {
    let Ok(message) = decode(body) else { return };
    let encoded = encode(message);
    assert_eq!(decode(encoded.clone()).map(encode), Ok(encoded));
}
