//! The agents of deleted nodes, and the size of requests.

use std::time::SystemTime;

use curve_api::feature_level::Feature;
use curve_api::proto::mds_file_system_client::MdsFileSystemClient;
use curve_wire::pki::Validity;

use super::*;
use crate::state::State;

async fn list(mds: &TestMds, at: u64, nodes: &[(&str, u64)]) -> Result<(), Code> {
    let listed = |&(name, valid_from_unix_secs): &(&str, u64)| proto::ListedNode {
        name: name.to_owned(),
        valid_from_unix_secs,
    };
    let nodes = proto::Nodes { nodes: nodes.iter().map(listed).collect(), listed_unix_secs: at };
    let reply = MdsAdminClient::new(mds.channel(Role::Operator, "me")).set_nodes(nodes).await;
    reply.map(drop).map_err(|status| status.code())
}

/// A connection of an agent whose certificate was issued at this Unix time.
fn agent(mds: &TestMds, node: &str, issued: u64) -> Channel {
    let issued = SystemTime::UNIX_EPOCH + Duration::from_secs(issued);
    let validity = Some(Validity { issued, lifetime: Duration::from_secs(1 << 33) });
    channel(mds.host, &mds.authority.issue_for(Role::Agent, node, validity).expect("issue"))
}

#[test]
fn a_deleted_node_loses_its_sessions_and_its_certificate() {
    with_mds(async |mds| {
        mds.node.hold.store(Some(FLOOR)).expect("hold");
        let servers = formed_pool(&mds).await;
        let both = [("node2", 0), ("node1", 0)];
        assert_eq!(list(&mds, 20_000, &both).await, Err(Code::FailedPrecondition));
        mds.node.hold.store(None).expect("release");
        soon("the level rises", || mds.node.state.read().has_feature(Feature::NodeList)).await;
        let (mut admin, mut attached) = (volumes(&mds, Role::Admin, "me"), Vec::new());
        for node in ["node1", "node2"] {
            create(&mut admin, node).await;
            admin.publish(publish(node, node)).await.expect("publish");
            let mut client = MdsVolumeClient::new(agent(&mds, node, 10_000));
            let session = client.attach(attach(node, node)).await.expect("attach").into_inner();
            attached.push((client, renewal(&session)));
        }
        assert_eq!(list(&mds, 20_000, &[]).await, Err(Code::InvalidArgument));
        for at in [20_000, 21_000] {
            list(&mds, at, &both).await.expect("listed");
        }
        let changes = mds.logged().into_iter().filter(|kind| matches!(kind, Kind::ChangeNodes(_)));
        assert_eq!(changes.count(), 1, "an equal list is not logged");

        list(&mds, 30_000, &both[..1]).await.expect("listed");
        let [(deleted, ended), (kept, open)] = &mut attached[..] else { panic!("two nodes") };
        expect_refusal(deleted.renew_session(ended.clone()).await, Code::NotFound, "deleted node");
        expect_refusal(
            deleted.attach(attach("node1", "node1")).await,
            Code::Unauthenticated,
            "node1",
        );
        let s3_keys = MdsFileSystemClient::new(agent(&mds, "node1", 10_000))
            .get(proto::FileSystemRef::default())
            .await;
        expect_refusal(s3_keys, Code::Unauthenticated, "deleted node");
        kept.renew_session(open.clone()).await.expect("the other node goes on");
        let mut devices = MdsDeviceClient::new(mds.channel(Role::Chunkserver, "*"));
        for (known_nodes, is_sent) in [(20_000, true), (30_000, false)] {
            let beat = proto::HeartbeatRequest { known_nodes, ..servers[0].empty_heartbeat() };
            let reply = devices.heartbeat(beat).await.expect("heartbeat").into_inner();
            assert_eq!(reply.nodes.is_some(), is_sent);
        }

        let mut returned = MdsVolumeClient::new(agent(&mds, "node1", 40_000));
        returned.get(by_name("node1").expect("a name")).await.expect("it waits for no list");
        list(&mds, 50_000, &[("node1", 40_000), ("node2", 0)]).await.expect("listed");
        list(&mds, 35_000, &both[..1]).await.expect("a stale list deletes nothing");
        returned.attach(attach("node1", "node1")).await.expect("attach");
        expect_refusal(
            deleted.attach(attach("node1", "node1")).await,
            Code::Unauthenticated,
            "node1",
        );
        let state = mds.node.state.read();
        assert_eq!(State::decode(&state.encode()).expect("its own bytes").nodes, state.nodes);
        assert!(State::decode(&state.to_copy()).expect("its own bytes").nodes.nodes.is_empty());
    });
}

#[test]
fn the_stored_and_the_logged_list_keep_their_encoding() {
    let nodes = b"\x0a\x05\x0a\x01a\x10\x07\x10\x09";
    let stored = State::decode(&[b"\x08\x02\xda\x0a\x09", &nodes[..]].concat()).expect("valid");
    assert_eq!((stored.nodes.valid_from("a"), stored.nodes.listed_unix_secs), (Some(7), 9));
    let command = [b"\xe2\x0a\x0e\x0a\x09", &nodes[..], b"\x12\x01b"].concat();
    let mut state = State::default();
    state.nodes.nodes.push(proto::ListedNode { name: "b".into(), valid_from_unix_secs: 0 });
    state.apply(prost::Message::decode(&command[..]).expect("valid"));
    assert_eq!(state.nodes, stored.nodes);
}

#[test]
fn only_roles_that_need_large_requests_get_them_decoded() {
    with_mds(async |mds| {
        let file = vec![0; 8 << 20].into();
        let request = proto::RestoreClusterFromFileRequest { file, options: None };
        for role in [Role::Viewer, Role::Metrics, Role::Tenant, Role::Agent, Role::Admin] {
            let mut client = MdsAdminClient::new(mds.channel(role, "me"));
            let refusal =
                client.restore_cluster_from_file(request.clone()).await.expect_err("junk");
            let is_unread = refusal.message().contains("may not send a request of more than 1 MiB");
            assert_eq!(is_unread, role != Role::Admin, "{refusal}");
        }
    });
}
