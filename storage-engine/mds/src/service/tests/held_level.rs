//! Version 0.2.0 stops at a log entry with a field of feature level 2, even one without an effect.

use super::*;
use crate::log::command::Kind;

#[tokio::test]
async fn a_scrub_request_asks_for_metadata_only_from_level_2_on() {
    let mds = TestMds::start(OUT_AFTER).await;
    let _servers = formed_pool(&mds).await;
    let mut admin = MdsAdminClient::new(mds.channel(Role::Admin, "me"));
    for level in [1, 2] {
        mds.node.command(Kind::RaiseFeatureLevel(level)).await.expect("raised");
        let request = proto::StartScrubRequest { volume: None, request_id: request_id() };
        admin.start_scrub(request).await.expect("started");
    }
    let with_metadata = |kind| match kind {
        Kind::RequestScrub(request) => Some(request.with_metadata),
        _ => None,
    };
    assert_eq!(Vec::from_iter(mds.logged().into_iter().filter_map(with_metadata)), [false, true]);
}

#[tokio::test]
async fn a_replicated_pool_is_logged_without_the_permission_for_one_replica() {
    let mds = TestMds::start(OUT_AFTER).await;
    let request = proto::CreatePoolRequest {
        name: "fast".to_owned(),
        replicas: 3,
        failure_domain: proto::FailureDomain::Host.into(),
        request_id: request_id(),
        allows_single_replica: true,
        ..Default::default()
    };
    MdsAdminClient::new(mds.channel(Role::Admin, "me")).create_pool(request).await.expect("create");
    let permission = |kind| match kind {
        Kind::CreatePool(create) if create.name == "fast" => Some(create.allows_single_replica),
        _ => None,
    };
    assert_eq!(mds.logged().into_iter().find_map(permission), Some(false));
}
