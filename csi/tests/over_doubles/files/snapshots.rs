//! Snapshots of file volumes, and the volumes that are created from them.

use std::sync::Arc;

use csi_proto::csi::v1::volume_content_source::{SnapshotSource, Type};
use csi_proto::csi::v1::{CreateSnapshotRequest, VolumeContentSource};
use parking_lot::Mutex;
use serde_json::json;

use super::*;

fn restoring(name: &str, snapshot_id: &str, mode: Mode) -> CreateVolumeRequest {
    let source = Type::Snapshot(SnapshotSource { snapshot_id: snapshot_id.to_owned() });
    let volume_content_source = Some(VolumeContentSource { r#type: Some(source) });
    CreateVolumeRequest { name: name.to_owned(), volume_content_source, ..request(8 * MIB, mode) }
}

#[tokio::test]
async fn a_read_only_claim_mounts_the_snapshot_and_a_writable_one_gets_a_directory() {
    let mut driver = Driver::start();
    let controller = &mut driver.file_controller;
    let made = controller.create_volume(request(8 * MIB, Mode::MultiNodeMultiWriter)).await;
    let source_volume_id = made.expect("made").into_inner().volume.expect("volume").volume_id;
    let asked =
        CreateSnapshotRequest { name: "s".repeat(128), source_volume_id, ..Default::default() };
    let taken = controller.create_snapshot(asked).await.expect("taken").into_inner();
    let id = taken.snapshot.expect("snapshot").snapshot_id;
    assert_eq!(id.len(), 128, "the longest that CSI takes");
    for (name, mode, directory, snapshot) in [
        ("view", Mode::MultiNodeReaderOnly, "/", Some("csi-view-view")),
        ("clone", Mode::MultiNodeMultiWriter, "/volumes/clone", None),
    ] {
        let made = controller.create_volume(restoring(name, &id, mode)).await.expect(name);
        let Volume { volume_context, content_source, .. } = made.into_inner().volume.expect(name);
        assert_eq!(volume_context["directory"], directory);
        assert_eq!(volume_context.get("snapshot").map(String::as_str), snapshot);
        assert!(content_source.is_some());
    }
    let elsewhere = id.replace("07070707-", "08080808-");
    let refused =
        controller.create_volume(restoring("far", &elsewhere, Mode::SingleNodeWriter)).await;
    let error = refused.expect_err("it is in another file system");
    assert!(
        error.code() == Code::InvalidArgument && error.message().contains("file system"),
        "{error}"
    );
}

#[tokio::test]
async fn a_retry_returns_a_shared_claim_although_the_offer_has_ended() {
    let offer = Arc::new(Mutex::new(None::<String>));
    let handle = offer.clone();
    let mut driver = Driver::start_with_objects(move |name| {
        let metadata = |key: &str, value: &str| json!({"uid": "1", "annotations": {key: value}});
        let handle = handle.lock().clone();
        match name {
            "reader" => {
                Some(json!({"metadata": metadata("curve.io/shared-snapshot", "red/daily")}))
            }
            "daily" => Some(
                json!({"metadata": metadata("curve.io/shared-with", "default"), "status": {"boundVolumeSnapshotContentName": "content"}}),
            ),
            "content" => Some(
                json!({"metadata": {}, "spec": {"volumeSnapshotRef": {"uid": "1"}}, "status": {"snapshotHandle": handle?}}),
            ),
            _ => None,
        }
    });
    let controller = &mut driver.file_controller;
    let made = controller.create_volume(request(8 * MIB, Mode::MultiNodeMultiWriter)).await;
    let source_volume_id = made.expect("made").into_inner().volume.expect("volume").volume_id;
    let asked =
        CreateSnapshotRequest { name: "s".to_owned(), source_volume_id, ..Default::default() };
    let taken = controller.create_snapshot(asked).await.expect("taken").into_inner().snapshot;
    let mut shared = CreateVolumeRequest {
        name: "view".to_owned(),
        ..request(8 * MIB, Mode::MultiNodeReaderOnly)
    };
    for (key, value) in [("namespace", "shop"), ("name", "reader")] {
        shared.parameters.insert(format!("csi.storage.k8s.io/pvc/{key}"), value.to_owned());
    }
    for (offered, is_made) in [(None, false), (taken.map(|it| it.snapshot_id), true), (None, true)]
    {
        *offer.lock() = offered;
        let made = controller.create_volume(shared.clone()).await;
        let is_view = made.as_ref().is_ok_and(|it| {
            it.get_ref().volume.iter().any(|it| it.volume_context.contains_key("snapshot"))
        });
        assert_eq!(is_view, is_made, "{made:?}");
    }
}
