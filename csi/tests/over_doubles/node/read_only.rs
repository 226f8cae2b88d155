//! Read-only mounts, above all of copies whose journal holds data that was synced.

use std::fs::File;
use std::io::Write;
use std::path::Path;

use csi_proto::csi::v1::volume_capability::access_mode::Mode;
use csi_proto::csi::v1::volume_content_source::{Type, VolumeSource};
use csi_proto::csi::v1::{
    ControllerPublishVolumeRequest, NodeExpandVolumeRequest, VolumeContentSource,
};
use curve_csi::attachments::AttachService;
use curve_csi::capability::Sharing;
use curve_csi::volumes::VolumeError;
use tonic::Code;

use super::OnNode;
use crate::doubles::{CLUSTER, MIB, NODE, create_request, mount, require_root};

/// A larger clone of a mounted file system, published to both nodes if `mode` allows it.
async fn unclean_clone(fs_type: &str, mode: Mode, readonly: bool) -> OnNode {
    require_root();
    let mut volume = OnNode::published(320 * MIB, mount(fs_type, Mode::SingleNodeWriter)).await;
    volume.stage().await.expect("staged");
    let mut file = File::create(Path::new(&volume.staging).join("file")).expect("create");
    file.write_all(b"synced").and_then(|()| file.sync_all()).expect("write");
    drop(file);
    let mut request = create_request("pvc-2", 512 * MIB, mount(fs_type, mode));
    let of = Type::Volume(VolumeSource { volume_id: volume.id.clone() });
    request.volume_content_source = Some(VolumeContentSource { r#type: Some(of) });
    let clone = volume.driver.create(request).await;
    volume.unstage().await;
    (volume.id, volume.capability) = (clone, mount(fs_type, mode));
    for node in (mode == Mode::MultiNodeReaderOnly).then_some("node-2").into_iter().chain([NODE]) {
        let request = ControllerPublishVolumeRequest {
            volume_id: volume.id.clone(),
            node_id: node.to_owned(),
            volume_capability: Some(volume.capability.clone()),
            readonly,
            ..Default::default()
        };
        let published = volume.driver.controller.controller_publish_volume(request).await;
        volume.publish_context = published.expect("published").into_inner().publish_context;
    }
    volume
}

/// Stages and publishes the volume, checks what a pod sees, and unstages it.
async fn check_readable(volume: &mut OnNode) {
    let target = volume.target.clone();
    for _ in 0..2 {
        volume.stage().await.expect("staged");
        volume.publish(&target, false).await.expect("published");
    }
    let file = Path::new(&target).join("file");
    assert_eq!(std::fs::read_to_string(&file).expect("read"), "synced");
    assert!(std::fs::write(&file, "x").is_err());
    assert!(!volume.condition(&target).await.abnormal);
    volume.unpublish(&target).await;
    volume.unstage().await;
}

async fn expand_on_node(volume: &mut OnNode, path: &str) {
    let request = NodeExpandVolumeRequest {
        volume_id: volume.id.clone(),
        volume_path: path.to_owned(),
        ..Default::default()
    };
    volume.driver.node.node_expand_volume(request).await.expect("expanded");
}

#[tokio::test]
async fn the_first_of_many_readers_replays_the_journal_while_no_other_is_attached() {
    for fs_type in ["ext4", "xfs"] {
        let mut volume = unclean_clone(fs_type, Mode::MultiNodeReaderOnly, false).await;
        let elsewhere = || VolumeError::Refused("attached on node-2".to_owned());
        volume.driver.mds.fail("attach_writable", elsewhere());
        let error = volume.stage().await.expect_err("another node has it");
        assert!(error.message().contains("journal must be replayed"), "{}", error.message());
        assert_eq!(volume.driver.agent.device(), None, "it would block the other node's replay");
        check_readable(&mut volume).await;

        // Later readers need no write access.
        volume.driver.mds.fail("attach_writable", elsewhere());
        check_readable(&mut volume).await;
    }
}

#[tokio::test]
async fn a_writable_attachment_left_by_an_interrupted_replay_is_released() {
    let mut volume = unclean_clone("ext4", Mode::MultiNodeReaderOnly, false).await;
    let (cluster, handle) = (CLUSTER.parse().expect("name"), volume.id.parse().expect("handle"));
    volume
        .driver
        .agent
        .attach(&cluster, handle, Sharing::default(), Default::default())
        .await
        .expect("attached");
    volume.stage().await.expect_err("attached in another mode");
    check_readable(&mut volume).await;
}

#[tokio::test]
async fn a_volume_that_must_not_be_written_is_refused_if_its_journal_needs_a_replay() {
    for (fs_type, mode) in [("ext4", Mode::SingleNodeWriter), ("xfs", Mode::MultiNodeReaderOnly)] {
        let mut volume = unclean_clone(fs_type, mode, true).await;
        let error = volume.stage().await.expect_err("it would lack the file");
        assert_eq!(error.code(), Code::FailedPrecondition);
        assert!(error.message().contains("journal cannot be replayed"), "{}", error.message());
        assert_eq!(volume.driver.agent.device(), None);
    }
}

#[tokio::test]
async fn the_option_ro_mounts_a_larger_clone_without_growing_it() {
    for fs_type in ["ext4", "xfs"] {
        let mut volume = unclean_clone(fs_type, Mode::SingleNodeWriter, false).await;
        volume.set_options(&["noatime,ro"]);
        volume.stage().await.expect("staged");
        volume.expand(1024 * MIB).await;
        let staging = volume.staging.clone();
        expand_on_node(&mut volume, &staging).await;
        check_readable(&mut volume).await;
    }
}

#[tokio::test]
async fn a_file_system_grows_under_a_pod_that_only_reads_it() {
    require_root();
    let mut volume = OnNode::published(320 * MIB, mount("xfs", Mode::SingleNodeWriter)).await;
    let target = volume.target.clone();
    volume.stage().await.expect("staged");
    volume.publish(&target, true).await.expect("published");
    volume.expand(512 * MIB).await;
    expand_on_node(&mut volume, &target).await;
    assert!(volume.total_bytes(&target).await > 400 * MIB);
    volume.unpublish(&target).await;
    volume.unstage().await;
}
