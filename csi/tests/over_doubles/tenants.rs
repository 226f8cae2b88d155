//! A static PersistentVolume that names the storage of another tenant.

use std::convert::Infallible;
use std::sync::Arc;

use csi_proto::csi::v1::volume_capability::access_mode::Mode;
use csi_proto::csi::v1::{
    CapacityRange, ControllerExpandVolumeRequest, ControllerModifyVolumeRequest,
    CreateSnapshotRequest, CreateVolumeGroupSnapshotRequest, DeleteVolumeRequest,
};
use http::{Request, Response};
use kube::client::Body;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::doubles::{CLUSTER, Driver, FILE_SYSTEM, MIB, create_request, mount};

/// An API server that lists these PersistentVolumes, one on each page. The claim `greedy` asks for
/// more space and another class than its volume has.
fn start(volumes: Arc<Mutex<Vec<Value>>>) -> Driver {
    let api = tower::service_fn(move |request: Request<Body>| {
        let token = request.uri().query().and_then(|query| query.split("continue=").nth(1));
        let at = token.map_or(0, |token| token[..1].parse().expect("a digit"));
        let volumes = volumes.lock();
        let next = (at + 1 < volumes.len()).then(|| (at + 1).to_string());
        let page = json!({"metadata": {"continue": next}, "items": volumes.get(at).as_slice()});
        let claim = |size: &str, class: Option<&str>| {
            let resources = json!({"requests": {"storage": size}});
            json!({"spec": {"resources": resources, "volumeAttributesClassName": class}})
        };
        let reply = match request.uri().path().rsplit('/').next() {
            Some("greedy") => claim("512Mi", Some("fast")),
            Some("content") => claim("64Mi", None),
            Some("broken") => {
                let ready = json!({"type": "Ready", "status": "False", "message": "no master key"});
                let spec = json!({"cluster": CLUSTER.rsplit('/').next()});
                json!({"metadata": {}, "spec": spec, "status": {"conditions": [ready]}})
            }
            _ => page,
        };
        let response = Response::new(Body::from(serde_json::to_vec(&reply).expect("JSON")));
        std::future::ready(Ok::<_, Infallible>(response))
    });
    let driver = Driver::start_on_kubernetes(kube::Client::new(api, "default"));
    *driver.mds.tenants.lock() = [("red-ns".into(), "red".into())].into();
    driver
}

/// Unless it `asks` for changes, it is kept when it is released, and its claim wants nothing more.
fn bound(name: &str, handle: &str, namespace: &str, asks: bool) -> Value {
    let spec = json!({
        "csi": {"driver": "", "volumeHandle": handle},
        "capacity": {"storage": "64Mi"},
        "claimRef": {"namespace": namespace, "name": if asks { "greedy" } else { "content" }},
        "persistentVolumeReclaimPolicy": if asks { "Delete" } else { "Retain" },
    });
    json!({"metadata": {"name": name}, "spec": spec, "status": {"phase": "Released"}})
}

/// Takes a snapshot of each volume and a group snapshot, on behalf of `namespace` if there is one.
async fn snapshot_all(
    driver: &mut Driver,
    (block, files): (&str, &str),
    namespace: Option<&str>,
) -> [Result<(), Status>; 3] {
    let parameters = |kind: &str| {
        let key = format!("csi.storage.k8s.io/{kind}/namespace");
        namespace.map(|namespace| (key, namespace.to_owned())).into_iter().collect()
    };
    let snapshot = |id: &str| CreateSnapshotRequest {
        name: "snapshot".to_owned(),
        source_volume_id: id.into(),
        parameters: parameters("volumesnapshot"),
        ..Default::default()
    };
    let group = CreateVolumeGroupSnapshotRequest {
        name: "group".to_owned(),
        source_volume_ids: vec![block.to_owned()],
        parameters: parameters("volumegroupsnapshot"),
        ..Default::default()
    };
    [
        driver.controller.create_snapshot(snapshot(block)).await.map(drop),
        driver.file_controller.create_snapshot(snapshot(files)).await.map(drop),
        driver.groups.create_volume_group_snapshot(group).await.map(drop),
    ]
}

/// Modifies, expands and finally deletes the two volumes.
async fn change_all(driver: &mut Driver, (block, files): (&str, &str)) -> [Result<(), Status>; 5] {
    let mutable_parameters = [("iops".to_owned(), "100".to_owned())].into();
    let modify = ControllerModifyVolumeRequest {
        volume_id: block.into(),
        mutable_parameters,
        ..Default::default()
    };
    let expand = |id: &str| ControllerExpandVolumeRequest {
        volume_id: id.into(),
        capacity_range: Some(CapacityRange { required_bytes: 512 << 20, limit_bytes: 0 }),
        ..Default::default()
    };
    let delete = |id: &str| DeleteVolumeRequest { volume_id: id.into(), ..Default::default() };
    [
        driver.controller.controller_modify_volume(modify).await.map(drop),
        driver.controller.controller_expand_volume(expand(block)).await.map(drop),
        driver.file_controller.controller_expand_volume(expand(files)).await.map(drop),
        driver.controller.delete_volume(delete(block)).await.map(drop),
        driver.file_controller.delete_volume(delete(files)).await.map(drop),
    ]
}

fn assert_refused(results: &[Result<(), Status>], words: &str) {
    for result in results {
        let refusal = result.as_ref().expect_err("refused");
        assert_eq!(refusal.code(), Code::FailedPrecondition, "{refusal}");
        assert!(refusal.message().contains(words), "{refusal}");
    }
}

#[tokio::test]
async fn a_persistent_volume_of_another_tenant_neither_changes_storage_nor_blocks_its_owner() {
    let volumes = Arc::<Mutex<Vec<Value>>>::default();
    let mut driver = start(volumes.clone());
    let request = || create_request("pvc-1", 64 * MIB, mount("", Mode::SingleNodeWriter));
    let (block, mut files) = (driver.create(request()).await, request());
    files.parameters.insert("fileSystem".to_owned(), FILE_SYSTEM.to_owned());
    let files = driver.file_controller.create_volume(files).await.expect("created").into_inner();
    let files = files.volume.expect("a volume").volume_id;
    let all = |foreigner_asks| {
        vec![
            bound("own-block", &block, "red-ns", true),
            bound("own-files", &files, "red-ns", true),
            bound("unrelated", "another handle", "other", true),
            bound("static-block", &block, "other", foreigner_asks),
            bound("static-files", &files, "other", foreigner_asks),
        ]
    };
    let both = (block.as_str(), files.as_str());
    *volumes.lock() = all(true);
    assert_refused(&snapshot_all(&mut driver, both, Some("other")).await, "namespace other");
    assert_refused(&snapshot_all(&mut driver, both, None).await, "PersistentVolume static-");
    assert_refused(&change_all(&mut driver, both).await, "PersistentVolume static-");
    assert!(driver.mds.snapshot_names().is_empty());
    let snapshots = snapshot_all(&mut driver, both, Some("red-ns")).await;
    *volumes.lock() = all(false);
    // The volumes of failed restores are released in the cluster's namespace.
    for handle in [&block, &files] {
        let mut staging = bound("staging", handle, "curve", true);
        staging["spec"]["claimRef"]["name"] = json!("curve-restore-1");
        volumes.lock().push(staging);
    }
    for result in snapshots.into_iter().chain(change_all(&mut driver, both).await) {
        result.expect("the owner may");
    }
}

#[tokio::test]
async fn a_claim_is_told_why_its_file_system_is_not_ready() {
    let mut driver = start(Arc::default());
    let mut request = create_request("data", 64 * MIB, mount("", Mode::MultiNodeMultiWriter));
    request.parameters.insert("fileSystem".to_owned(), "broken".to_owned());
    let refusal = driver.file_controller.create_volume(request).await.expect_err("refused");
    assert_eq!(refusal.code(), Code::FailedPrecondition);
    assert!(refusal.message().ends_with("broken is not ready: no master key"), "{refusal}");
}
