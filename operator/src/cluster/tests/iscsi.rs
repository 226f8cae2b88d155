//! The iSCSI gateways of a running cluster.

use super::*;

const TARGET: &str = "/apis/curve.io/v1alpha1/namespaces/curve/curveiscsitargets/vms";
const GATEWAY: &str = "/apis/apps/v1/namespaces/curve/deployments/vms-iscsi-1";

/// Returns the phase and the condition's message.
async fn reconcile_target(harness: &Harness) -> String {
    let target = serde_json::from_value(harness.server.get(TARGET).unwrap()).unwrap();
    crate::storage::iscsi::reconcile(&target, &harness.context).await.expect("reconciles");
    let status = &harness.server.get(TARGET).unwrap()["status"];
    format!("{} {}", status["phase"], status["conditions"][0]["message"]).replace('"', "")
}

async fn with_target() -> Harness {
    let harness = Harness::running().await;
    let target = json!({
        "apiVersion": "curve.io/v1alpha1", "kind": "CurveIscsiTarget",
        "metadata": {"name": "vms", "namespace": "curve", "uid": "1"},
        "spec": {
            "cluster": "demo", "noAuth": true, "service": {"type": "LoadBalancer"},
            "volumes": [{"claim": "apps/late"}, {"volume": "Disk_1"}],
        },
    });
    harness.server.put(TARGET, target);
    harness
}

#[tokio::test]
async fn gateways_get_their_addresses_and_outlast_an_mds_outage() {
    let harness = with_target().await;
    assert_eq!(reconcile_target(&harness).await, "Pending Service vms-iscsi has no address yet");
    for (number, path) in harness.server.paths("/services/vms-iscsi").iter().enumerate() {
        let status = json!({"loadBalancer": {"ingress": [{"ip": format!("192.0.2.{number}")}]}});
        harness.edit(path, |service| service["status"] = status);
    }
    assert!(reconcile_target(&harness).await.ends_with("claim apps/late does not exist"));
    let gateway = harness.server.get(GATEWAY).expect("serves the other volume");
    for argument in ["--portal=192.0.2.0:3260", "--advertise=192.0.2.2:3260", "0101=Disk_1"] {
        assert!(gateway.to_string().contains(argument), "{argument}: {gateway}");
    }
    let targets = &harness.server.get(TARGET).unwrap()["status"]["targets"];
    assert_eq!(*targets, json!(["iqn.2026-12.io.curve:curve.vms:disk-1"]));

    *harness.service.status.lock() = None;
    assert!(reconcile_target(&harness).await.starts_with("Pending CurveCluster demo"));
    assert_eq!(harness.server.get(GATEWAY), Some(gateway));

    harness.serve(engine());
    harness.edit(TARGET, |target| target["spec"]["gateways"] = json!(1));
    reconcile_target(&harness).await;
    assert!(harness.server.paths("vms-iscsi-1").is_empty());
}

#[tokio::test]
async fn a_foreign_service_and_a_bad_initiator_are_named() {
    let harness = with_target().await;
    let foreign = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "vms-iscsi"}});
    harness.server.put("/api/v1/namespaces/curve/services/vms-iscsi", foreign);
    assert!(reconcile_target(&harness).await.starts_with("Failed Service vms-iscsi exists"));
    harness.edit(TARGET, |target| target["spec"]["initiators"] = json!(["iqn.a,iqn.b"]));
    assert!(reconcile_target(&harness).await.starts_with("Failed spec.initiators"));
}

#[tokio::test]
async fn a_deleted_cluster_waits_for_its_targets() {
    let harness = with_target().await;
    harness.edit(CLUSTER, |cluster| {
        cluster["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z")
    });
    harness.reconcile().await;
    assert!(harness.status().to_string().contains("CurveIscsiTarget vms"), "{}", harness.status());
}

#[tokio::test]
async fn gateways_get_a_certificate_for_only_their_volumes() {
    const SECRET: &str = "/api/v1/namespaces/curve/secrets/vms-iscsi-tls";
    let harness = with_target().await;
    reconcile_target(&harness).await;
    for path in harness.server.paths("/services/vms-iscsi") {
        let status = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
        harness.edit(&path, |service| service["status"] = status);
    }
    let listed = || {
        let secret = serde_json::from_value(harness.server.get(SECRET).unwrap()).unwrap();
        let pem = crate::pki::certificates::identity_in(&secret).unwrap().cert_pem;
        let base64: String = pem.lines().filter(|line| !line.starts_with('-')).collect();
        let der: k8s_openapi::ByteString = serde_json::from_value(json!(base64)).unwrap();
        assert_eq!(curve_wire::pki::peer_identity(&der.0).unwrap().0.as_str(), "gateway");
        curve_wire::pki::peer_volumes(&der.0).unwrap()
    };
    reconcile_target(&harness).await;
    let pod = &harness.server.get(GATEWAY).unwrap()["spec"]["template"]["spec"];
    assert_eq!(pod["volumes"][0]["secret"]["secretName"], "vms-iscsi-tls");
    assert_eq!(listed(), [curve_types::VolumeId::from_bytes([1; 16])]);
    let before = harness.server.get(SECRET);
    reconcile_target(&harness).await;
    assert_eq!(harness.server.get(SECRET), before);
    harness.edit(TARGET, |target| target["spec"]["volumes"] = json!([{"volume": "gone"}]));
    reconcile_target(&harness).await;
    assert_eq!(listed(), []);
}
