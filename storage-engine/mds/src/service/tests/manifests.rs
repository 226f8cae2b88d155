//! Copies of PersistentVolumes.

use curve_wire::proto::mds_monitoring_client::MdsMonitoringClient;

use super::*;

#[tokio::test]
async fn copies_are_saved_from_level_2_and_listed_while_their_volume_exists() {
    let mds = TestMds::start(OUT_AFTER).await;
    let _chunkservers = formed_pool(&mds).await;
    let volume = create(&mut volumes(&mds, Role::Admin, "me"), "kept").await;
    let manifests = [("kept", volume.id), ("deleted", request_id())].map(|(name, volume_id)| {
        proto::Manifest { name: name.into(), volume_id, ..Default::default() }
    });
    let request =
        proto::SaveManifestsRequest { publisher: "uid".into(), manifests: manifests.into() };
    let client = |role| MdsMonitoringClient::new(mds.channel(role, "me"));
    let save = async |role, level| {
        mds.node.state.write().feature_level = level;
        client(role).save_manifests(request.clone()).await.map(drop).map_err(|status| status.code())
    };
    assert_eq!(save(Role::Operator, 1).await, Err(Code::FailedPrecondition));
    assert_eq!(save(Role::Agent, 2).await, Err(Code::PermissionDenied));
    assert_eq!(save(Role::Operator, 2).await, Ok(()));
    let listed = client(Role::Admin).list_manifests(proto::ListManifestsRequest {}).await;
    let listed = listed.expect("list").into_inner().manifests;
    assert_eq!(Vec::from_iter(listed.iter().map(|manifest| &manifest.name)), ["kept"]);
}
