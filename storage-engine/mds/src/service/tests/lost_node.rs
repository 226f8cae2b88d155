//! Fencing all sessions of a node.

use super::*;

#[test]
fn a_node_is_fenced_only_if_all_its_sessions_are_silent() {
    with_pool(async |mds, _chunkservers| {
        let (mut admin, mut sessions) = (volumes(&mds, Role::Admin, "me"), Vec::new());
        for (name, node) in [("a", "node1"), ("b", "node1"), ("c", "node2")] {
            create(&mut admin, name).await;
            sessions.push(admin.attach(attach(name, node)).await.expect("attach").into_inner());
        }
        let fence = async |role, node: &str, if_silent_ms| {
            let request = proto::FenceNodeRequest { node: node.to_owned(), if_silent_ms };
            let reply = MdsAdminClient::new(mds.channel(role, "me")).fence_node(request).await;
            reply
                .map(|reply| reply.into_inner().silent_ms.is_some())
                .map_err(|status| status.code())
        };
        assert_eq!(fence(Role::Agent, "node1", Some(0)).await, Err(Code::PermissionDenied));
        assert_eq!(fence(Role::Operator, "", Some(0)).await, Err(Code::InvalidArgument));
        assert_eq!(
            fence(Role::Operator, "node1", Some(600_000)).await,
            Err(Code::FailedPrecondition)
        );
        assert_eq!(fence(Role::Operator, "node1", None).await, Ok(true));
        assert_eq!(fence(Role::Operator, "node1", Some(0)).await, Ok(true));
        assert!(mds.node.state.read().volumes.values().all(|volume| !volume.needs_fence()));
        assert_eq!(fence(Role::Operator, "node1", Some(0)).await, Ok(false));
        for session in sessions {
            assert_eq!(
                admin.renew_session(renewal(&session)).await.is_ok(),
                session.node == "node2"
            );
        }
    });
}
