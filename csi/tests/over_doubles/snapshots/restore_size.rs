//! The size that a snapshot reports, which Kubernetes keeps as its `restoreSize`.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;

use csi_proto::csi::v1::volume_capability::access_mode::Mode;
use csi_proto::csi::v1::{
    CreateVolumeGroupSnapshotRequest, GetSnapshotRequest, ListSnapshotsRequest,
};
use http::{Request, Response};
use kube::client::Body;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tonic::Code;

use super::{create, list, made_from, origin, snapshot, snapshot_request, take, volume};
use crate::doubles::{Driver, MIB, create_request, mount};

const VOLUMES: &str = "/api/v1/persistentvolumes";
const CLAIMS: &str = "/api/v1/namespaces/apps/persistentvolumeclaims";

/// An API server: its objects by path.
#[derive(Clone, Default)]
struct Kubernetes(Arc<Mutex<HashMap<String, Value>>>);

fn failure(code: u16, reason: &str) -> Value {
    json!({"status": "Failure", "message": "as told", "reason": reason, "code": code})
}

impl Kubernetes {
    fn start() -> (Self, Driver) {
        let this = Self::default();
        let objects = this.0.clone();
        let api = tower::service_fn(move |request: Request<Body>| {
            let found = objects.lock().get(request.uri().path()).cloned();
            let found = found.unwrap_or_else(|| failure(404, "NotFound"));
            let code = found["code"].as_u64().unwrap_or(200) as u16;
            let body = Body::from(serde_json::to_vec(&found).expect("JSON"));
            let response = Response::builder().status(code).body(body).expect("a response");
            std::future::ready(Ok::<_, Infallible>(response))
        });
        (this, Driver::start_on_kubernetes(kube::Client::new(api, "default")))
    }

    fn put(&self, collection: &str, name: &str, object: Value) {
        self.0.lock().insert(format!("{collection}/{name}"), object);
    }

    /// Adds the PersistentVolume `name` and its claim `of-NAME`.
    fn bind(&self, name: &str, handle: &str, request: &str) {
        let claim = format!("of-{name}");
        let metadata = json!({"namespace": "apps", "name": claim, "uid": "1"});
        let csi = json!({"driver": curve_csi::BLOCK_DRIVER, "volumeHandle": handle});
        self.put(VOLUMES, name, json!({"spec": {"csi": csi, "claimRef": metadata}}));
        let spec = json!({"resources": {"requests": {"storage": request}}});
        self.put(CLAIMS, &claim, json!({"metadata": metadata, "spec": spec}));
    }
}

#[tokio::test]
async fn the_request_of_the_source_is_reported_and_restores_all_of_it() {
    for (fs_type, text, request, size) in [
        ("ext4", "1Gi", 1024 * MIB, 1024 * MIB),
        ("ext4", "200M", 200_000_000, 191 * MIB),
        ("xfs", "100Mi", 100 * MIB, 300 * MIB),
    ] {
        let (kubernetes, mut driver) = Kubernetes::start();
        let capability = mount(fs_type, Mode::SingleNodeWriter);
        let mut id = driver.create(create_request("pvc-0", request, capability)).await;
        // The second round takes a snapshot of the restored claim.
        for round in 0..2 {
            kubernetes.bind(&format!("pvc-{round}"), &id, text);
            let taken = take(&mut driver, &id, &format!("s-{round}")).await;
            assert_eq!(taken.size_bytes as u64, request, "{text}");
            let clone = made_from(&format!("clone-{round}"), request, origin(&id));
            assert_eq!(create(&mut driver, clone).await.expect("cloned") as u64, size);
            let name = format!("pvc-{}", round + 1);
            let restore = made_from(&name, request, snapshot(&taken.snapshot_id));
            assert_eq!(create(&mut driver, restore.clone()).await.expect("restored") as u64, size);
            id = driver.create(restore).await;
            // A pre-provisioned VolumeSnapshot learns its size from one of these two calls.
            let snapshot_id = taken.snapshot_id.clone();
            let one = ListSnapshotsRequest { snapshot_id, ..Default::default() };
            assert_eq!(list(&mut driver, one).await[0].size_bytes as u64, request);
            let get = GetSnapshotRequest { snapshot_id: taken.snapshot_id, ..Default::default() };
            let got = driver.controller.get_snapshot(get).await.expect("there").into_inner();
            assert_eq!(got.snapshot.expect("snapshot").size_bytes as u64, request);
        }
        let listed = list(&mut driver, ListSnapshotsRequest::default()).await;
        assert!(listed.iter().map(|snapshot| snapshot.size_bytes as u64).eq([size, size]));
    }
}

#[tokio::test]
async fn the_real_size_is_reported_unless_the_volumes_own_claim_asks_for_less() {
    let (kubernetes, mut driver) = Kubernetes::start();
    let id = volume(&mut driver, "pvc-1", 8 * MIB).await;
    let mut size = async || take(&mut driver, &id, "s").await.size_bytes as u64;
    assert_eq!(size().await, 8 * MIB, "no PersistentVolume");
    kubernetes.bind("pvc-1", "another", "8M");
    assert_eq!(size().await, 8 * MIB, "the PersistentVolume of another volume");
    kubernetes.bind("pvc-1", &id, "1Gi");
    assert_eq!(size().await, 8 * MIB, "an unfinished expansion");
    let spec = json!({"resources": {"requests": {"storage": "8M"}}});
    kubernetes.put(CLAIMS, "of-pvc-1", json!({"metadata": {"uid": "2"}, "spec": spec}));
    assert_eq!(size().await, 8 * MIB, "another claim of the same name");
    kubernetes.put(CLAIMS, "of-pvc-1", failure(404, "NotFound"));
    assert_eq!(size().await, 8 * MIB, "no claim");
}

#[tokio::test]
async fn an_imported_snapshot_fits_the_old_request_of_an_expanded_or_deleted_claim() {
    let (kubernetes, mut driver) = Kubernetes::start();
    let id = volume(&mut driver, "pvc-1", 8_000_000).await;
    kubernetes.bind("pvc-1", &id, "8M");
    let snapshot_id = take(&mut driver, &id, "s").await.snapshot_id;
    let one = ListSnapshotsRequest { snapshot_id: snapshot_id.clone(), ..Default::default() };
    kubernetes.bind("pvc-1", &id, "1Gi");
    assert_eq!(list(&mut driver, one.clone()).await[0].size_bytes as u64, 7 * MIB + 1);
    kubernetes.put(VOLUMES, "pvc-1", failure(404, "NotFound"));
    assert_eq!(list(&mut driver, one).await[0].size_bytes as u64, 7 * MIB + 1);
    let got =
        driver.controller.get_snapshot(GetSnapshotRequest { snapshot_id, ..Default::default() });
    let got = got.await.expect("there").into_inner().snapshot.expect("snapshot");
    assert_eq!(got.size_bytes as u64, 7 * MIB + 1);
}

#[tokio::test]
async fn a_failure_of_the_api_server_is_retryable() {
    let (kubernetes, mut driver) = Kubernetes::start();
    let id = volume(&mut driver, "pvc-1", 8_000_000).await;
    for (collection, name) in [(VOLUMES, "pvc-1"), (CLAIMS, "of-pvc-1")] {
        kubernetes.put(collection, name, failure(500, "InternalError"));
        let failed = driver.controller.create_snapshot(snapshot_request(&id, "s")).await;
        let error = failed.expect_err("no size");
        assert!(error.code() == Code::Unavailable && error.message().contains(name), "{error}");
        kubernetes.bind("pvc-1", &id, "8M");
    }
    assert_eq!(take(&mut driver, &id, "s").await.size_bytes, 8_000_000);
    assert_eq!(driver.mds.snapshot_names(), ["pvc-1@s"]);
}

#[tokio::test]
async fn each_member_of_a_group_reports_the_request_of_its_own_claim() {
    let (kubernetes, mut driver) = Kubernetes::start();
    let mut expected = HashMap::new();
    for (name, request) in [("pvc-1", 8_000_000), ("pvc-2", 3_000_000)] {
        let id = volume(&mut driver, name, request).await;
        kubernetes.bind(name, &id, &request.to_string());
        expected.insert(id, request);
    }
    let request = CreateVolumeGroupSnapshotRequest {
        name: "g".to_owned(),
        source_volume_ids: expected.keys().cloned().collect(),
        ..Default::default()
    };
    let taken = driver.groups.create_volume_group_snapshot(request).await.expect("taken");
    let members = taken.into_inner().group_snapshot.expect("group").snapshots.into_iter();
    let sizes = members.map(|member| (member.source_volume_id, member.size_bytes as u64));
    assert_eq!(sizes.collect::<HashMap<_, _>>(), expected);
}
