//! Deletions and rollbacks of storage that Kubernetes refers to.

use curve_api::proto::mds_monitoring_client::MdsMonitoringClient;

use super::*;

fn deletion(name: &str, accept_data_loss: bool) -> proto::DeleteVolumeRequest {
    proto::DeleteVolumeRequest { volume: by_name(name), request_id: request_id(), accept_data_loss }
}

#[test]
fn what_kubernetes_refers_to_is_deleted_only_with_consent() {
    with_pool(async |mds, _chunkservers| {
        let mut admin = volumes(&mds, Role::Admin, "me");
        let mut operator = MdsMonitoringClient::new(mds.channel(Role::Operator, "operator"));
        let (bound, retained) =
            (create(&mut admin, "bound").await, create(&mut admin, "retained").await);
        create(&mut admin, "free").await;

        // As after a restart of an MDS that an operator manages.
        mds.node.manifests.save("uid", Vec::new(), 0, |_| false).expect("save");
        expect_refusal(admin.delete(deletion("bound", false)).await, Code::Unavailable, "operator");

        let (namespace, name) = ("shop".into(), "db".into());
        let claims =
            vec![proto::VolumeClaim { volume_id: bound.id, namespace, name, ..Default::default() }];
        let object = "PersistentVolume pv-1".to_owned();
        let all = vec![proto::Reference { volume_id: retained.id, object, ..Default::default() }];
        let references = Some(proto::References { all });
        let report = proto::VolumeClaims { claims, references, ..Default::default() };
        operator.set_claims(report.clone()).await.expect("report");
        operator
            .set_claims(proto::VolumeClaims { references: None, ..report })
            .await
            .expect("claims");
        for (name, object) in [("bound", "Claim shop/db"), ("retained", "PersistentVolume pv-1")] {
            expect_refusal(
                admin.delete(deletion(name, false)).await,
                Code::FailedPrecondition,
                object,
            );
            let rollback = proto::RollbackRequest { volume: by_name(name), ..Default::default() };
            expect_refusal(admin.rollback(rollback).await, Code::FailedPrecondition, object);
        }
        assert_eq!(mds.node.claims.is_stale(mds.node.now() + Duration::from_secs(61)), Some(true));
        admin.delete(deletion("free", false)).await.expect("nothing refers to it");
        admin.delete(deletion("retained", true)).await.expect("with consent");
        volumes(&mds, Role::Csi, "csi")
            .delete(deletion("bound", false))
            .await
            .expect("by the driver");
        assert_eq!(mds.node.state.read().volumes.blocks_after("").count(), 0);
    });
}
