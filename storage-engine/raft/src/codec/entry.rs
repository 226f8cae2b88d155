//! Encoding of log entries, membership configurations and the checkpoint blob.

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes, BytesMut};
use curve_store::LogEntry;
use openraft::EntryPayload;

use super::history::{put_history, read_history};
use super::{Malformed, Reader, put_optional_log_id};
use crate::types::history::{History, Nonce};
use crate::types::{Entry, Membership, NodeId, Proposal, StoredMembership, log_id, position};

const KIND_BLANK: u8 = 0;
const KIND_COMMAND: u8 = 1;
const KIND_MEMBERSHIP: u8 = 2;
/// Set in the kind if the header begins with a nonce.
const HAS_NONCE: u8 = 0x80;
/// Maximum members per group. A copyset has a handful; the bound limits what a malformed message
/// can allocate.
const MEMBERS_MAX: usize = 64;
/// A joint configuration has two voter sets, the old and the new.
const CONFIGS_MAX: u8 = 2;
/// The first byte of a checkpoint blob. No release has written format 1.
const BLOB_FORMAT: u8 = 2;
/// Versions up to 0.3.0 can write this format, which has no history.
const BLOB_FORMAT_0: u8 = 0;

pub(crate) fn to_log(entry: Entry) -> LogEntry {
    let (mut kind, mut header, payload) = match entry.payload {
        EntryPayload::Blank => (KIND_BLANK, Bytes::new(), Bytes::new().into()),
        EntryPayload::Normal(Proposal { header, payload }) => (KIND_COMMAND, header, payload),
        EntryPayload::Membership(membership) => {
            let mut out = BytesMut::new();
            put_membership(&mut out, &membership);
            (KIND_MEMBERSHIP, out.freeze(), Bytes::new().into())
        }
    };
    if let Some(Nonce(nonce)) = entry.nonce {
        kind |= HAS_NONCE;
        header = [&nonce.to_le_bytes(), &header[..]].concat().into();
    }
    LogEntry { position: position(&entry.log_id), kind, header, payload }
}

pub(crate) fn from_log(entry: LogEntry) -> Result<Entry, Malformed> {
    let LogEntry { position, kind, header, payload } = entry;
    let mut reader = Reader::new(header);
    let nonce = (kind & HAS_NONCE != 0).then(|| reader.u32("nonce")).transpose()?.map(Nonce);
    let header = reader.rest();
    let payload = match kind & !HAS_NONCE {
        KIND_BLANK if header.is_empty() && payload.is_empty() => EntryPayload::Blank,
        KIND_BLANK => return Err(Malformed::Rule("a blank entry has content")),
        KIND_COMMAND => EntryPayload::Normal(Proposal { header, payload }),
        KIND_MEMBERSHIP => {
            let mut reader = Reader::new(header);
            let membership = read_membership(&mut reader)?;
            reader.end()?;
            EntryPayload::Membership(membership)
        }
        found => {
            let (what, expected) = ("entry kind", "0 to 2");
            return Err(Malformed::Value { what, found: found.into(), expected });
        }
    };
    Ok(Entry { log_id: log_id(position), payload, nonce })
}

fn put_ids<'a>(out: &mut BytesMut, ids: impl ExactSizeIterator<Item = &'a NodeId>) {
    out.put_u16_le(ids.len() as u16);
    ids.for_each(|id| out.put_slice(&id.0.to_bytes()));
}

fn read_ids(reader: &mut Reader) -> Result<BTreeSet<NodeId>, Malformed> {
    let count = usize::from(reader.u16("number of members")?);
    if count > MEMBERS_MAX {
        let (what, expected) = ("number of members", "at most 64");
        return Err(Malformed::Value { what, found: count as u64, expected });
    }
    (0..count).map(|_| reader.device("member").map(NodeId)).collect()
}

fn put_membership(out: &mut BytesMut, membership: &Membership) {
    let configs = membership.get_joint_config();
    out.put_u8(configs.len() as u8);
    configs.iter().for_each(|voters| put_ids(out, voters.iter()));
    let learners: Vec<NodeId> = membership.non_write_voter_ids().collect();
    put_ids(out, learners.iter());
}

/// A membership is either empty (the replica has not received one yet) or has voters in every set.
fn read_membership(reader: &mut Reader) -> Result<Membership, Malformed> {
    let count = reader.u8("number of configurations")?;
    if count > CONFIGS_MAX {
        let (what, expected) = ("number of configurations", "at most 2");
        return Err(Malformed::Value { what, found: count.into(), expected });
    }
    let configs = (0..count).map(|_| read_ids(reader)).collect::<Result<Vec<_>, _>>()?;
    if configs.iter().any(BTreeSet::is_empty) {
        return Err(Malformed::Rule("a configuration has no voters"));
    }
    let learners = read_ids(reader)?;
    Ok(Membership::new_with_defaults(configs, learners))
}

pub(crate) fn put_stored_membership(out: &mut BytesMut, stored: &StoredMembership) {
    put_optional_log_id(out, stored.log_id().as_ref());
    put_membership(out, stored.membership());
}

pub(crate) fn read_stored_membership(reader: &mut Reader) -> Result<StoredMembership, Malformed> {
    let id = reader.optional_log_id("configuration position")?;
    Ok(StoredMembership::new(id, read_membership(reader)?))
}

/// A group's state in a checkpoint.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct Blob {
    /// The last applied membership.
    pub membership: StoredMembership,
    pub history: History,
    /// The state machine's state.
    pub state: Bytes,
}

impl Blob {
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(2048 + self.state.len());
        out.put_u8(BLOB_FORMAT);
        put_stored_membership(&mut out, &self.membership);
        put_history(&mut out, &self.history);
        out.put_slice(&self.state);
        out.freeze()
    }

    /// A new replica has an empty blob, which decodes to `None`.
    pub fn decode(blob: Bytes) -> Result<Option<Self>, Malformed> {
        if blob.is_empty() {
            return Ok(None);
        }
        let mut reader = Reader::new(blob);
        let format = reader.u8("blob version")?;
        if ![BLOB_FORMAT_0, BLOB_FORMAT].contains(&format) {
            let (what, expected) =
                ("Raft state format", "0 or 2; a newer version of Curve wrote it");
            return Err(Malformed::Value { what, found: format.into(), expected });
        }
        let membership = read_stored_membership(&mut reader)?;
        let history = match format {
            BLOB_FORMAT_0 => History::default(),
            _ => read_history(&mut reader)?,
        };
        Ok(Some(Self { membership, history, state: reader.rest() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::LogId;
    use crate::types::history::Era;

    fn ids(numbers: &[u64]) -> BTreeSet<NodeId> {
        numbers.iter().map(|n| NodeId::from(*n)).collect()
    }

    fn entry(payload: EntryPayload<Proposal, Membership>) -> Entry {
        let position = curve_store::LogPosition { term: 3, node: NodeId::from(7).0, index: 9 };
        Entry { log_id: log_id(position), payload, nonce: None }
    }

    #[test]
    fn entries_round_trip() {
        let membership =
            Membership::new_with_defaults(vec![ids(&[1, 2, 3]), ids(&[2, 3, 4])], ids(&[5]));
        let proposal = Proposal {
            header: Bytes::from_static(b"h"),
            payload: Bytes::from_static(b"pp").into(),
        };
        for payload in [
            EntryPayload::Blank,
            EntryPayload::Normal(proposal),
            EntryPayload::Membership(membership),
        ] {
            for nonce in [None, Some(Nonce(0))] {
                let before = Entry { nonce, ..entry(payload.clone()) };
                assert_eq!(from_log(to_log(before.clone())), Ok(before));
            }
        }
    }

    /// Never change these bytes.
    #[test]
    fn an_entry_with_a_nonce_keeps_its_bytes() {
        let proposal = Proposal { header: "h".into(), payload: Bytes::from("pp").into() };
        let nonce = Some(Nonce(0x0403_0201));
        let stored = to_log(Entry { nonce, ..entry(EntryPayload::Normal(proposal)) });
        assert_eq!((stored.kind, &stored.header[..]), (0x81, &b"\x01\x02\x03\x04h"[..]));
        assert_eq!(&stored.payload[..], b"pp");
        let truncated = LogEntry { header: stored.header.slice(..3), ..stored };
        assert_eq!(from_log(truncated), Err(Malformed::Short("nonce")));
    }

    #[test]
    fn a_truncated_configuration_is_refused() {
        let membership = Membership::new_with_defaults(vec![ids(&[1, 2, 3])], ids(&[5]));
        let whole = to_log(entry(EntryPayload::Membership(membership)));
        for len in 0..whole.header.len() {
            let truncated = LogEntry { header: whole.header.slice(..len), ..whole.clone() };
            assert!(from_log(truncated).is_err(), "{len} bytes");
        }
    }

    #[test]
    fn a_configuration_without_voters_is_refused() {
        let header = Bytes::from_static(&[1, 0, 0, 0, 0]);
        let bad = LogEntry { kind: KIND_MEMBERSHIP, header, ..to_log(entry(EntryPayload::Blank)) };
        assert!(matches!(from_log(bad), Err(Malformed::Rule(_))));
    }

    /// Never change these bytes.
    #[test]
    fn checkpoint_blobs_of_all_formats_keep_their_bytes() {
        const NODE: &[u8] = b"\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x07";
        let id = [b"\x03\0\0\0\0\0\0\0", NODE, b"\x09\0\0\0\0\0\0\0"].concat();
        let members = [b"\x01", &id[..], b"\x01\x01\0", NODE, b"\0\0"].concat();
        let format_0 = [b"\0", &members[..], b"state"].concat();
        let eras = [b"\x02\x03\0", NODE, b"\x09\0", b"\0\0\xac\x02\x01\x05\0\0\0"].concat();
        let format_2 = [b"\x02", &members[..], &eras, b"state"].concat();

        let id = entry(EntryPayload::Blank).log_id;
        let voters = Membership::new_with_defaults(vec![ids(&[7])], []);
        let membership = StoredMembership::new(Some(id), voters);
        let term = Era { first: id, nonce: None };
        let later = Era { first: LogId { index: 309, ..id }, nonce: Some(Nonce(5)) };
        for (bytes, history, is_written) in [
            (format_0, History::default(), false),
            (format_2, History::new(vec![term, later]).expect("ordered"), true),
        ] {
            let blob = Blob { membership: membership.clone(), history, state: "state".into() };
            assert_eq!(blob.encode() == bytes, is_written);
            assert_eq!(Blob::decode(bytes.into()), Ok(Some(blob)));
        }
        assert_eq!(Blob::decode(Bytes::new()), Ok(None));
        let newer = Blob::decode(Bytes::from_static(b"\x03")).expect_err("a newer format");
        assert!(newer.to_string().contains("a newer version"), "{newer}");
    }
}
