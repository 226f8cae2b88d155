//! The sidecar for CSI SnapshotMetadata, with the flags and permissions of its pinned version.

use serde_json::{Value, json};

use super::{SNAPSHOT_API, allows, containers, find, render_for, render_with_snapshots};

const ENABLED: &str = "snapshotMetadata.enabled=true";
const SECRET: &str = "curve-snapshot-metadata-tls";

fn render(values: &[&str]) -> super::Rendered {
    let apis = [&SNAPSHOT_API[..], &["--api-versions", "cbt.storage.k8s.io/v1beta1"]].concat();
    render_for(&apis, values)
}

fn mounted_secret(objects: &[Value]) -> &Value {
    let pod = &find(objects, "Deployment", "curve-csi-controller")["spec"]["template"]["spec"];
    let mut volumes = pod["volumes"].as_array().expect("volumes").iter();
    let volume = volumes.find(|volume| volume["name"] == "metadata-tls").expect("a certificate");
    &volume["secret"]["secretName"]
}

#[test]
fn snapshot_metadata_is_off_by_default_and_needs_its_crd() {
    let text = json!(render(&[]).expect("renders")).to_string();
    assert!(!text.contains("snapshot-metadata") && !text.contains("tokenreviews"));
    let refused = render_with_snapshots(&[ENABLED]).expect_err("no CRD");
    assert!(refused.contains("lacks the API cbt.storage.k8s.io/v1beta1"), "{refused}");
}

#[test]
fn backup_tools_are_told_the_sidecars_port_audience_and_authority() {
    let objects = render(&[ENABLED, "networkPolicies.enabled=true"]).expect("renders");
    let told = &find(&objects, "SnapshotMetadataService", "block.csi.curve.io")["spec"];
    assert_eq!(told["address"], "curve-snapshot-metadata.curve-system.svc:7500");
    assert_eq!(told["caCert"], find(&objects, "Secret", SECRET)["data"]["ca.crt"]);
    assert_eq!(told["audience"], "block.csi.curve.io");
    assert_eq!(mounted_secret(&objects), SECRET);
    let policy = find(&objects, "NetworkPolicy", "curve-snapshot-metadata");
    assert_eq!(policy["spec"]["ingress"], json!([{"ports": [{"port": 7500}]}]));

    let all = containers(&objects);
    let (_, sidecar) = all.iter().find(|(name, _)| name.ends_with("/metadata")).expect("a sidecar");
    let version = sidecar["image"].as_str().and_then(|image| image.rsplit(':').next());
    let pinned = format!("external-snapshot-metadata {}", version.expect("a tag"));
    assert!(include_str!("../../../../e2e/tools/snapshot-metadata/go.mod").contains(&pinned));

    // These are the calls in the sidecar's `pkg/internal`. Version 1.0 ignores `--audience`.
    let role = find(&objects, "ClusterRole", "curve-csi-controller");
    for (verb, resource) in [
        ("get", "cbt.storage.k8s.io/snapshotmetadataservices"),
        ("create", "authentication.k8s.io/tokenreviews"),
        ("create", "authorization.k8s.io/subjectaccessreviews"),
        ("get", "snapshot.storage.k8s.io/volumesnapshots"),
        ("get", "snapshot.storage.k8s.io/volumesnapshotcontents"),
        ("get", "snapshot.storage.k8s.io/volumesnapshotclasses"),
        ("list", "snapshot.storage.k8s.io/volumesnapshotclasses"),
    ] {
        assert!(allows(role, verb, resource), "{verb} {resource}");
    }
}

#[test]
fn a_certificate_of_the_user_replaces_the_generated_one() {
    let own = [ENABLED, "snapshotMetadata.tlsSecret=own", "snapshotMetadata.caCert=PEM"];
    let objects = render(&own).expect("renders");
    assert!(objects.iter().all(|object| object["kind"] != "Secret"));
    assert_eq!(mounted_secret(&objects), "own");
    let told = &find(&objects, "SnapshotMetadataService", "block.csi.curve.io")["spec"];
    assert_eq!(told["caCert"], "UEVN");
    assert!(render(&own[..2]).expect_err("no CA").contains("set both"));
}
