//! Directories of file systems as volumes: what pods see, and what is refused.

mod lifecycle;
mod snapshots;

use std::fs;
use std::path::Path;

use csi_proto::csi::v1::volume_capability::access_mode::Mode;
use csi_proto::csi::v1::{
    CapacityRange, ControllerExpandVolumeRequest, CreateVolumeRequest, GetCapacityRequest,
    NodeGetInfoRequest, NodePublishVolumeRequest, NodeStageVolumeRequest,
    NodeUnpublishVolumeRequest, NodeUnstageVolumeRequest, Volume, VolumeCapability,
};
use tonic::{Code, Status};

use crate::doubles::{Driver, FILE_SYSTEM, GIB, MIB, block, create_request, mount, require_root};

fn request(size: u64, mode: Mode) -> CreateVolumeRequest {
    let mut request = create_request("pvc-1", size, mount("", mode));
    request.parameters.insert("fileSystem".to_owned(), FILE_SYSTEM.to_owned());
    request
}

/// A file volume that is staged on the node.
struct OnNode {
    driver: Driver,
    volume: Volume,
    capability: VolumeCapability,
    staging: String,
}

impl OnNode {
    async fn staged(mode: Mode) -> Self {
        let mut driver = Driver::start();
        let made = driver.file_controller.create_volume(request(8 * MIB, mode)).await;
        let mut volume = made.expect("made").into_inner().volume.expect("volume");
        let added_by_provisioner = "storage.kubernetes.io/csiProvisionerIdentity".to_owned();
        volume.volume_context.insert(added_by_provisioner, "1-2-file.csi.curve.io".to_owned());
        let staging = driver.path("staging");
        let capability = mount("", mode);
        let mut on_node = Self { driver, volume, capability, staging };
        on_node.stage().await.expect("staged");
        on_node
    }

    async fn stage(&mut self) -> Result<(), Status> {
        let request = NodeStageVolumeRequest {
            volume_id: self.volume.volume_id.clone(),
            staging_target_path: self.staging.clone(),
            volume_capability: Some(self.capability.clone()),
            volume_context: self.volume.volume_context.clone(),
            ..Default::default()
        };
        self.driver.file_node.node_stage_volume(request).await.map(drop)
    }

    async fn publish(&mut self, pod: &str, readonly: bool) -> Result<String, Status> {
        let target_path = self.driver.path(pod);
        let request = NodePublishVolumeRequest {
            volume_id: self.volume.volume_id.clone(),
            staging_target_path: self.staging.clone(),
            target_path: target_path.clone(),
            volume_capability: Some(self.capability.clone()),
            volume_context: self.volume.volume_context.clone(),
            readonly,
            ..Default::default()
        };
        self.driver.file_node.node_publish_volume(request).await.map(|_| target_path)
    }

    async fn end(mut self, pods: &[&str]) {
        let volume_id = self.volume.volume_id.clone();
        for pod in pods {
            let (volume_id, target_path) = (volume_id.clone(), self.driver.path(pod));
            let request = NodeUnpublishVolumeRequest { volume_id, target_path };
            self.driver.file_node.node_unpublish_volume(request).await.expect("unpublished");
        }
        let request = NodeUnstageVolumeRequest { volume_id, staging_target_path: self.staging };
        self.driver.file_node.node_unstage_volume(request).await.expect("unstaged");
    }
}

#[tokio::test]
async fn pods_of_a_node_share_a_directory_also_after_its_agent_has_died() {
    require_root();
    let mut volume = OnNode::staged(Mode::MultiNodeMultiWriter).await;
    let one = volume.publish("one", false).await.expect("published");
    let other = volume.publish("other", true).await.expect("published");
    fs::write(Path::new(&one).join("file"), "seen by all").expect("write");
    assert_eq!(fs::read(Path::new(&other).join("file")).expect("read"), b"seen by all");
    assert!(fs::write(Path::new(&other).join("file"), "").is_err(), "it is read-only");
    let error = volume.publish("other", false).await.expect_err("another mode");
    assert_eq!(error.code(), Code::AlreadyExists);

    // Kubelet still considers the volume staged when the next pod starts.
    volume.driver.agent.unmount_all();
    let next = volume.publish("next", false).await.expect("published");
    fs::write(Path::new(&next).join("file"), "new").expect("write");
    let again = volume.publish("one", false).await.expect("published again");
    assert_eq!(fs::read(Path::new(&again).join("file")).expect("read"), b"new");
    volume.end(&["one", "other", "next"]).await;
}

#[tokio::test]
async fn a_volume_of_one_pod_is_refused_to_a_second() {
    require_root();
    let mut volume = OnNode::staged(Mode::SingleNodeSingleWriter).await;
    for _ in 0..2 {
        volume.publish("one", false).await.expect("published");
    }
    let error = volume.publish("other", false).await.expect_err("for one only");
    assert_eq!(error.code(), Code::FailedPrecondition);
    volume.end(&["one"]).await;
}

#[tokio::test]
async fn invalid_file_volume_requests_are_rejected() {
    let mut driver = Driver::start();
    let whole = || request(8 * MIB, Mode::MultiNodeMultiWriter);
    let mut cases = vec![(whole(), "volumeMode Block"), (whole(), "fs_type is \"ext4\"")];
    cases[0].0.volume_capabilities = vec![block(Mode::MultiNodeMultiWriter)];
    cases[1].0.volume_capabilities = vec![mount("ext4", Mode::MultiNodeMultiWriter)];
    for (key, value, words) in [
        ("pool", "fast", "unknown pool"),
        ("encrypted", "true", "is not encrypted"),
        ("fileSystem", "", "fileSystem, the name of a CurveFileSystem"),
        ("fileSystem", "shred", "\"shred\" does not exist"),
    ] {
        let mut request = whole();
        request.parameters.insert(key.to_owned(), value.to_owned());
        cases.push((request, words));
    }
    for (request, words) in cases {
        let error = driver.file_controller.create_volume(request).await.expect_err(words);
        assert!(error.message().contains(words), "{}", error.message());
    }
}

#[tokio::test]
async fn capacity_is_what_is_free_and_holds_back_no_larger_claim() {
    let mut driver = Driver::start();
    let node = driver.file_node.node_get_info(NodeGetInfoRequest {}).await.expect("asked");
    let accessible_topology = node.into_inner().accessible_topology;
    assert!(accessible_topology.is_some(), "the provisioner asks only where nodes have one");
    let larger = request(8 * GIB, Mode::MultiNodeMultiWriter);
    let parameters = larger.parameters.clone();
    driver.file_controller.create_volume(larger).await.expect("made");
    let asked = GetCapacityRequest { parameters, accessible_topology, ..Default::default() };
    let found = driver.file_controller.get_capacity(asked).await.expect("asked").into_inner();
    assert_eq!(found.available_capacity as u64, GIB);
    assert!(found.maximum_volume_size >= Some(8 << 30), "{found:?}");
}

#[tokio::test]
async fn a_directory_grows_without_its_nodes() {
    let mut driver = Driver::start();
    let made = driver.file_controller.create_volume(request(8 * MIB, Mode::SingleNodeWriter)).await;
    let volume_id = made.expect("made").into_inner().volume.expect("volume").volume_id;
    let capacity_range = Some(CapacityRange { required_bytes: 16 << 20, limit_bytes: 0 });
    let request = ControllerExpandVolumeRequest { volume_id, capacity_range, ..Default::default() };
    let grown = driver.file_controller.controller_expand_volume(request).await.expect("grown");
    let grown = grown.into_inner();
    assert_eq!((grown.capacity_bytes, grown.node_expansion_required), (16 << 20, false));
    let error = driver.file_controller.create_volume(request_of_less()).await.expect_err("larger");
    assert_eq!(error.code(), Code::AlreadyExists);
}

/// The same name, with a limit below the volume's current size.
fn request_of_less() -> CreateVolumeRequest {
    let capacity_range = Some(CapacityRange { required_bytes: 8 << 20, limit_bytes: 9 << 20 });
    CreateVolumeRequest { capacity_range, ..request(8 * MIB, Mode::SingleNodeWriter) }
}

#[tokio::test]
async fn both_classes_set_the_limits_of_a_directory_and_a_pool_is_refused() {
    let (mut driver, mut wanted) = (Driver::start(), request(8 * MIB, Mode::MultiNodeMultiWriter));
    let pairs = |all: &[(&str, &str)]| {
        Vec::from_iter(all.iter().map(|(key, value)| (key.to_string(), value.to_string())))
    };
    wanted.parameters.extend(pairs(&[("iops", "10"), ("readIops", "5")]));
    wanted.mutable_parameters.extend(pairs(&[("iops", "20")]));
    let made = driver.file_controller.create_volume(wanted).await.expect("made").into_inner();
    let modify = |given| csi_proto::csi::v1::ControllerModifyVolumeRequest {
        volume_id: made.volume.clone().expect("a volume").volume_id,
        mutable_parameters: pairs(&[given]).into_iter().collect(),
        ..Default::default()
    };
    driver.file_controller.controller_modify_volume(modify(("writeIops", "7"))).await.expect("set");
    let limits = driver.mds.directory_limits.lock()["pvc-1"];
    assert_eq!((limits.iops, limits.read_iops, limits.write_iops), (20, 5, 7));
    let refused = driver.file_controller.controller_modify_volume(modify(("pool", "fast"))).await;
    assert!(refused.expect_err("no pools").message().contains("pool cannot be changed"));
}
