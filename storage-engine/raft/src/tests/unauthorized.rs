//! Unauthorized and malformed frames.

use bytes::Bytes;
use curve_testbed::script;
use curve_types::{CopysetId, DeviceId, Epoch, SessionId, VolumeId};
use curve_wire::auth::{Credentials, Principal, session_key};
use curve_wire::rpc::Connection;
use futures::FutureExt;

use super::cluster::{Cluster, GROUP};
use super::key_value::pairs;
use crate::codec::message::{self, Refusal, SnapshotHead, encode_append, encode_vote, read_reply};
use crate::types::history::History;
use crate::types::{AppendRequest, LogId, NodeId, SnapshotMeta, Vote, VoteRequest};

const KINDS: [u16; 13] = [
    message::APPEND,
    message::VOTE,
    message::PRE_VOTE,
    message::TRANSFER,
    message::PROBE,
    message::AWAIT_APPLIED,
    message::COMPARE_LOG,
    message::SNAPSHOT_BEGIN,
    message::SNAPSHOT_PART,
    message::SNAPSHOT_FINISH,
    0x0110,
    0x0113,
    0x01ff,
];

pub async fn refusal(connection: &Connection, kind: u16, group: CopysetId, body: Bytes) -> Refusal {
    let reply = connection.call(kind, group.0, body, Bytes::new()).await.expect("answer");
    read_reply(reply.body).expect("reply").err().expect("refused")
}

#[test]
fn only_peers_may_send_raft_frames() {
    script::run(async || {
        let cluster = Cluster::start(1).await;
        cluster.form(1).await;
        let session = Principal::Session {
            session: SessionId(1),
            volume: VolumeId::random(),
            epoch: Epoch(1),
            read_only: false,
        };
        let mds = Principal::Mds { device: DeviceId::random() };
        let strangers = [
            Credentials::session(session, session_key(&cluster.key, &session)),
            Credentials::peer(mds, &cluster.key),
        ];
        for credentials in strangers {
            let connection = cluster.connect(&credentials, 0).await;
            for kind in KINDS {
                assert_eq!(
                    refusal(&connection, kind, GROUP, Bytes::new()).await,
                    Refusal::Unauthorized
                );
            }
        }
    });
}

#[test]
fn garbage_is_refused_and_disturbs_nothing() {
    script::run(async || {
        let cluster = Cluster::start(1).await;
        cluster.form(1).await;
        cluster.put("key", "value").await;
        let connection = cluster.connect_as(DeviceId::random(), 0).await;
        for kind in KINDS {
            for body in [Bytes::new(), Bytes::from(vec![0xa5; 300]), Bytes::from(vec![0; 3 << 20])]
            {
                let refused = refusal(&connection, kind, GROUP, body).await;
                assert!(
                    matches!(
                        refused,
                        Refusal::Malformed | Refusal::Snapshot | Refusal::Unauthorized
                    ),
                    "{kind:#x}: {refused:?}"
                );
            }
            let refused = refusal(&connection, kind, CopysetId(999), Bytes::new()).await;
            assert_eq!(refused, Refusal::NoGroup);
        }
        cluster.put("key", "another").await;
        assert!(!connection.is_closed());
    });
}

#[test]
fn a_peer_cannot_impersonate_another() {
    script::run(async || {
        let cluster = Cluster::start(1).await;
        cluster.form(1).await;
        let connection = cluster.connect_as(DeviceId::random(), 0).await;
        let other = NodeId(DeviceId::random());
        let vote =
            encode_vote(&message::Candidacy::of(&VoteRequest::new(Vote::new(9, other), None)));
        assert_eq!(refusal(&connection, message::VOTE, GROUP, vote).await, Refusal::Unauthorized);
        let (append, _) = encode_append(AppendRequest {
            vote: Vote::new_committed(9, other),
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        });
        assert_eq!(
            refusal(&connection, message::APPEND, GROUP, append).await,
            Refusal::Unauthorized
        );
    });
}

/// A leader of 0.3.0 retries after any refusal, with the present kind once it knows the level.
#[test]
fn a_snapshot_that_cannot_resume_is_refused_and_its_retry_is_accepted() {
    script::run(async || {
        let cluster = Cluster::start(1).await;
        cluster.create_group(GROUP, 0).await;
        let leader = DeviceId::random();
        let connection = cluster.connect_as(leader, 0).await;
        let vote = Vote::new_committed(1, NodeId(leader));
        let last_log_id = Some(LogId { leader_id: vote.leader_id, index: 9 });
        let meta = SnapshotMeta { last_log_id, ..SnapshotMeta::default() };
        let head =
            SnapshotHead { transfer: 1, vote, meta, state_len: 0, history: History::default() };
        assert_eq!(refusal(&connection, 0x0110, GROUP, head.encode()).await, Refusal::Malformed);

        let reply =
            connection.call(0x0114, GROUP.0, head.encode(), Bytes::new()).await.expect("answer");
        assert!(read_reply(reply.body).expect("reply").is_ok());
        assert_eq!(cluster.host(0).failure().now_or_never(), None);
    });
}

/// As after a forced recovery, when the former leader has had more elections than the survivor.
#[test]
fn a_removed_leader_with_another_history_is_refused_and_fails_no_replica() {
    script::run(async || {
        let cluster = Cluster::start(3).await;
        cluster.form(3).await;
        cluster.put_pairs(0..5).await;
        cluster.agree(&[0, 1, 2], &pairs(0..5)).await;
        let device = DeviceId::random();
        let connection = cluster.connect_as(device, 0).await;
        let vote = Vote::new_committed(1000, NodeId(device));
        let prev_log_id = Some(LogId { leader_id: vote.leader_id, index: 1 });
        let (append, _) = encode_append(AppendRequest {
            vote,
            prev_log_id,
            entries: Vec::new(),
            leader_commit: None,
        });
        assert_eq!(refusal(&connection, message::APPEND, GROUP, append).await, Refusal::Stopped);
        assert_eq!(cluster.host(0).failure().now_or_never(), None);
        cluster.put_pairs(5..10).await;
        cluster.agree(&[0, 1, 2], &pairs(0..10)).await;
    });
}
