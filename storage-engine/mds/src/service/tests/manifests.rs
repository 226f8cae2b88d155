//! Copies of PersistentVolumes.

use curve_api::proto::mds_monitoring_client::MdsMonitoringClient;

use super::*;

#[test]
fn copies_are_saved_once_there_are_devices_and_listed_while_their_volume_exists() {
    with_mds(async |mds| {
        let mut operator = MdsMonitoringClient::new(mds.channel(Role::Operator, "me"));
        let early = operator.save_manifests(proto::SaveManifestsRequest::default()).await;
        expect_refusal(early, Code::FailedPrecondition, "no chunkserver");
        let _chunkservers = formed_pool(&mds).await;
        let volume = create(&mut volumes(&mds, Role::Admin, "me"), "kept").await;
        let manifests =
            [("kept", volume.id), ("deleted", request_id())].map(|(name, volume_id)| {
                proto::Manifest { name: name.into(), volume_id, ..Default::default() }
            });
        let request =
            proto::SaveManifestsRequest { publisher: "uid".into(), manifests: manifests.into() };
        let client = |role| MdsMonitoringClient::new(mds.channel(role, "me"));
        let save = async |role| {
            client(role)
                .save_manifests(request.clone())
                .await
                .map(drop)
                .map_err(|status| status.code())
        };
        assert_eq!(save(Role::Agent).await, Err(Code::PermissionDenied));
        assert_eq!(save(Role::Operator).await, Ok(()));
        let listed = client(Role::Admin).list_manifests(proto::ListManifestsRequest {}).await;
        let listed = listed.expect("list").into_inner().manifests;
        assert_eq!(Vec::from_iter(listed.iter().map(|manifest| &manifest.name)), ["kept"]);
    });
}
