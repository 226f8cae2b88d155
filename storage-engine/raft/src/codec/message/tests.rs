//! Messages round-trip; truncated, extended or inconsistent input is rejected.

use openraft::EntryPayload;

use super::*;
use crate::revert::messages::{CompareLog, LogSummary};
use crate::types::history::{Era, Nonce};
use crate::types::{Entry, NodeId, Proposal, StoredMembership};

fn id(term: u64, index: u64) -> LogId {
    let node_id = NodeId::from(1);
    LogId { leader_id: LeaderId { term, node_id }, index }
}

fn command(term: u64, index: u64, payload: &'static [u8]) -> Entry {
    let payload = Bytes::from_static(payload).into();
    let payload = Proposal { header: Bytes::from_static(b"hh"), payload };
    Entry { log_id: id(term, index), payload: EntryPayload::Normal(payload), nonce: None }
}

fn append() -> AppendRequest {
    AppendRequest {
        vote: Vote::new_committed(4, NodeId::from(1)),
        prev_log_id: Some(id(2, 6)),
        entries: vec![
            command(3, 7, b"seven"),
            Entry { log_id: id(4, 8), payload: EntryPayload::Blank, nonce: Some(Nonce(7)) },
            command(4, 9, b"nine"),
        ],
        leader_commit: Some(id(2, 6)),
    }
}

fn body(request: AppendRequest) -> Bytes {
    let (head, payload) = encode_append(request);
    [head, payload.into()].concat().into()
}

fn decode(body: Bytes) -> Result<AppendRequest, Malformed> {
    let (sums, _) = BlockSums::compute(&body);
    decode_append(body, &sums)
}

#[test]
fn an_append_round_trips() {
    let after = decode(body(append())).expect("decodes");
    let before = append();
    assert_eq!((after.vote, after.prev_log_id), (before.vote, before.prev_log_id));
    assert_eq!(after.leader_commit, before.leader_commit);
    let payloads = |request: AppendRequest| {
        request.entries.into_iter().map(|e| (e.log_id, e.payload)).collect::<Vec<_>>()
    };
    assert_eq!(payloads(after), payloads(before));
}

#[test]
fn frame_checksums_are_reused_only_for_the_final_payload() {
    let blocks = vec![7; 8192];
    for end in [&b""[..], b"short"] {
        let mut request = append();
        request.entries = [blocks.as_slice(), end]
            .into_iter()
            .zip(7..)
            .map(|(bytes, index)| {
                let payload = Bytes::copy_from_slice(bytes).into();
                let payload = EntryPayload::Normal(Proposal { header: Bytes::new(), payload });
                Entry { log_id: id(4, index), payload, nonce: None }
            })
            .collect();
        let after = decode(body(request)).expect("decodes");
        let EntryPayload::Normal(command) = &after.entries[0].payload else { panic!("a command") };
        assert_eq!(command.payload.block_sum(1), curve_types::crc32c(&[&blocks[4096..]]));
    }
}

#[test]
fn a_truncated_or_padded_append_is_refused() {
    let whole = body(append());
    for len in 0..whole.len() {
        assert!(decode(whole.slice(..len)).is_err(), "{len} bytes");
    }
    assert!(matches!(
        decode([whole, Bytes::from_static(b"x")].concat().into()),
        Err(Malformed::Trailing(1))
    ));
}

#[test]
fn no_garbage_makes_the_decoders_panic() {
    use rand::{RngExt, SeedableRng};
    let mut rng = rand::rngs::StdRng::seed_from_u64(7);
    let whole = body(append());
    for _ in 0..20_000 {
        let mut bytes = whole.to_vec();
        for _ in 0..rng.random_range(1..4) {
            let at = rng.random_range(0..bytes.len());
            bytes[at] = rng.random();
        }
        let bytes = Bytes::from(bytes);
        let _ = decode(bytes.clone());
        let _ = decode_vote(bytes.clone());
        let _ = decode_transfer(bytes.clone());
        let _ = Probe::decode(bytes.clone());
        let _ = CompareLog::decode(bytes.clone());
        let _ = LogSummary::decode(Reader::new(bytes.clone()));
        let _ = SnapshotHead::decode(bytes.clone());
        let _ = PartHead::decode(bytes.clone());
        let _ = read_reply(bytes).map(|reply| reply.map(decode_append_reply));
    }
}

#[test]
fn entries_that_violate_raft_invariants_are_refused() {
    let broken: [fn(&mut AppendRequest); 5] = [
        |a| a.entries[1].log_id.index = 9,
        |a| a.prev_log_id = Some(id(2, 5)),
        |a| a.entries[1].log_id.leader_id.term = 2,
        |a| a.vote = Vote::new_committed(3, NodeId::from(1)),
        |a| a.vote = Vote::new(4, NodeId::from(1)),
    ];
    for (number, change) in broken.iter().enumerate() {
        let mut request = append();
        change(&mut request);
        assert!(matches!(decode(body(request)), Err(Malformed::Rule(_))), "{number}");
    }
}

#[test]
fn replies_round_trip() {
    for before in [
        AppendReply::Success,
        AppendReply::Conflict,
        AppendReply::HigherVote(Vote::new(9, NodeId::from(2))),
    ] {
        let reader = read_reply(encode_append_reply(&before)).expect("decodes").ok();
        assert_eq!(decode_append_reply(reader.expect("accepted")), Ok(before));
    }
    for refusal in Refusal::ALL {
        assert!(matches!(read_reply(refusal.encode()), Ok(Err(found)) if found == refusal));
    }
}

#[test]
fn votes_and_snapshot_heads_round_trip() {
    let vote =
        Candidacy { vote: Vote::new(5, NodeId::from(3)), last: Some(id(4, 9)), is_transfer: true };
    assert_eq!(decode_vote(encode_vote(&vote)), Ok(vote));
    let transfer =
        TransferRequest::new(Vote::new_committed(5, NodeId::from(3)), NodeId::from(2), None);
    assert_eq!(decode_transfer(encode_transfer(&transfer)), Ok(transfer));
    let head = SnapshotHead {
        transfer: 3,
        vote: Vote::new_committed(5, NodeId::from(3)),
        meta: SnapshotMeta {
            last_log_id: Some(id(4, 9)),
            last_membership: StoredMembership::default(),
        },
        state_len: 12,
        history: History::default(),
    };
    let with = |starts: Vec<LogId>| {
        let eras = starts.into_iter().map(|first| Era { first, nonce: None });
        SnapshotHead { history: History::new(eras.collect()).expect("ordered"), ..head.clone() }
    };
    assert!(SnapshotHead::decode(with(vec![id(4, 10)]).encode()).is_err());
    let encoded = head.encode();
    let without_history = encoded.slice(..encoded.len() - 1);
    assert_eq!(SnapshotHead::decode(without_history).as_ref(), Ok(&head), "as 0.3.0 can send it");
    for head in [with(vec![id(2, 1), id(4, 7)]), head] {
        assert_eq!(SnapshotHead::decode(head.encode()), Ok(head));
    }
    let rest = Bytes::from_static(b"rest");
    for content in [Content::Chunks, Content::State, Content::Manifest(DeviceId::random())] {
        let head = PartHead { transfer: 3, seq: 4, content };
        let body = [head.encode(), rest.clone()].concat().into();
        assert_eq!(PartHead::decode(body), Ok((head, rest.clone())));
    }
}

#[test]
fn the_reply_to_a_manifest_has_the_encoding_of_0_3_0() {
    // Accepted; the third replica has not responded; the missing blocks.
    assert_eq!(encode_missing(b"blocks"), b"\0\0blocks"[..]);
}
