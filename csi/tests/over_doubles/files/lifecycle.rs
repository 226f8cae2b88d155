//! File volumes as kubelet drives them on several nodes: unstaging, single-node access, `fsGroup`
//! and the volume condition.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use async_trait::async_trait;
use csi_proto::csi::v1::node_server::Node as _;
use csi_proto::csi::v1::volume_capability::AccessType;
use csi_proto::csi::v1::volume_capability::access_mode::Mode;
use csi_proto::csi::v1::{self as csi, Volume, VolumeCapability};
use curve_api::proto::CheckNamespaceRequest;
use curve_csi::attachments::{AttachError, AttachService, Attachment, FileMount};
use curve_csi::capability::Sharing;
use curve_csi::files::node::NodeService;
use curve_csi::handle::{ClusterName, VolumeHandle};
use curve_csi::node::mounts::{self, MountTable};
use curve_csi::rpc::Rpcs;
use curve_csi::rpc::metrics::RpcMetrics;
use curve_types::VolumeId;
use parking_lot::Mutex;
use tonic::{Code, Request, Status};

use crate::doubles::{Driver, MIB, mount, require_root};

const ONCE: Mode = Mode::SingleNodeMultiWriter;
const MANY: Mode = Mode::MultiNodeMultiWriter;

/// The mount point of the agent that has locked the volume.
type Lock = Arc<Mutex<Option<PathBuf>>>;

/// Mounts a tmpfs for one volume.
struct Agent {
    at: PathBuf,
    lock: Lock,
    options: Mutex<Option<Vec<String>>>,
    /// What every unmount returns.
    failure: Mutex<Option<AttachError>>,
}

#[async_trait]
impl AttachService for Agent {
    async fn check_access(
        &self,
        _: &ClusterName,
        _: CheckNamespaceRequest,
    ) -> Result<(), AttachError> {
        Ok(())
    }

    async fn attach(
        &self,
        _: &ClusterName,
        _: VolumeHandle,
        _: Sharing,
        _: curve_csi::attachments::DeviceOptions,
    ) -> Result<Attachment, AttachError> {
        unreachable!("a call for block volumes")
    }

    async fn detach(&self, _: VolumeHandle) -> Result<(), AttachError> {
        unreachable!("a call for block volumes")
    }

    async fn resize(&self, _: VolumeHandle) -> Result<u64, AttachError> {
        unreachable!("a call for block volumes")
    }

    async fn allocated(
        &self,
        _: VolumeHandle,
        _: std::ops::Range<u64>,
    ) -> Result<Vec<std::ops::Range<u64>>, AttachError> {
        unreachable!("a call for block volumes")
    }

    async fn list(&self) -> Result<Vec<Attachment>, AttachError> {
        Ok(Vec::new())
    }

    async fn mount(&self, files: FileMount<'_>) -> Result<PathBuf, AttachError> {
        if files.options.iter().any(|option| option == "single_node")
            && *self.lock.lock().get_or_insert_with(|| self.at.clone()) != self.at
        {
            return Err(AttachError::Refused("it is in use on another node".to_owned()));
        }
        let mut options = self.options.lock();
        if options.is_none() {
            fs::create_dir_all(&self.at).expect("mkdir");
            let source = VolumeId::random().to_string();
            let mount = Command::new("mount").args(["-t", "tmpfs", &source]).arg(&self.at).status();
            assert!(mount.expect("mount").success());
        }
        if options.get_or_insert_with(|| files.options.to_vec()) != files.options {
            return Err(AttachError::Refused("it is mounted with other options".to_owned()));
        }
        Ok(self.at.clone())
    }

    async fn unmount(&self, _: &str) -> Result<(), AttachError> {
        mounts::unmount(&self.at).expect("unmount");
        self.options.lock().take();
        self.lock.lock().take_if(|owner| *owner == self.at);
        self.failure.lock().clone().map_or(Ok(()), Err)
    }
}

/// Kubelet, the node plugin and the agent of one node.
struct Node {
    dir: tempfile::TempDir,
    agent: Arc<Agent>,
    plugin: NodeService,
    volume: Volume,
    capability: VolumeCapability,
}

impl Node {
    fn new(volume: &Volume, mode: Mode, lock: Option<&Lock>) -> Self {
        require_root();
        let dir = tempfile::tempdir().expect("directory");
        let (at, lock) = (dir.path().join("agent"), lock.cloned().unwrap_or_default());
        let agent =
            Arc::new(Agent { at, lock, options: Mutex::default(), failure: Mutex::default() });
        let node_id = "node".to_owned();
        let context = curve_csi::node::Context {
            agent: agent.clone(),
            node_id,
            volumes_max: 0,
            trimmer: Default::default(),
        };
        let rpcs = Rpcs::new(RpcMetrics::register(&mut Default::default()));
        let plugin = NodeService::new(rpcs, Arc::new(context));
        Self { dir, agent, plugin, volume: volume.clone(), capability: mount("", mode) }
    }

    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    fn staging(&self) -> String {
        self.path("plugins/kubernetes.io/csi/file.csi.curve.io/0123/globalmount")
    }

    fn mount_volume(&mut self) -> &mut csi::volume_capability::MountVolume {
        let Some(AccessType::Mount(mount)) = &mut self.capability.access_type else {
            unreachable!("it was made so")
        };
        mount
    }

    async fn stage(&self) -> Result<(), Status> {
        fs::create_dir_all(self.staging()).expect("mkdir");
        let request = csi::NodeStageVolumeRequest {
            volume_id: self.volume.volume_id.clone(),
            staging_target_path: self.staging(),
            volume_capability: Some(self.capability.clone()),
            volume_context: self.volume.volume_context.clone(),
            ..Default::default()
        };
        self.plugin.node_stage_volume(Request::new(request)).await.map(drop)
    }

    async fn publish(&self, pod: &str, readonly: bool) -> Result<PathBuf, Status> {
        let request = csi::NodePublishVolumeRequest {
            volume_id: self.volume.volume_id.clone(),
            staging_target_path: self.staging(),
            target_path: self.path(pod),
            volume_capability: Some(self.capability.clone()),
            volume_context: self.volume.volume_context.clone(),
            readonly,
            ..Default::default()
        };
        self.plugin.node_publish_volume(Request::new(request)).await.map(|_| self.path(pod).into())
    }

    async fn unpublish(&self, pod: &str) {
        let (volume_id, target_path) = (self.volume.volume_id.clone(), self.path(pod));
        let request = csi::NodeUnpublishVolumeRequest { volume_id, target_path };
        self.plugin.node_unpublish_volume(Request::new(request)).await.expect("unpublished");
    }

    /// Kubelet refuses to unstage while the mount at the staging path has other references.
    fn may_unstage(&self) -> bool {
        let table = MountTable::read().expect("mount table");
        let staged = table.at(self.staging().as_ref());
        staged.is_none_or(|staged| table.of_device(staged.device).count() == 1)
    }

    async fn unstage(&self) {
        assert!(self.may_unstage(), "still mounted by other references");
        let (volume_id, staging_target_path) = (self.volume.volume_id.clone(), self.staging());
        let request = csi::NodeUnstageVolumeRequest { volume_id, staging_target_path };
        self.plugin.node_unstage_volume(Request::new(request)).await.expect("unstaged");
        assert!(!self.is_mounted());
    }

    fn is_mounted(&self) -> bool {
        self.agent.options.lock().is_some()
    }
}

async fn create(driver: &mut Driver, modes: &[Mode]) -> Volume {
    let mut request = super::request(8 * MIB, modes[0]);
    request.volume_capabilities = modes.iter().map(|mode| mount("", *mode)).collect();
    let made = driver.file_controller.create_volume(request).await.expect("made");
    made.into_inner().volume.expect("volume")
}

async fn volume(modes: &[Mode]) -> Volume {
    create(&mut Driver::start(), modes).await
}

#[tokio::test]
async fn a_node_unmounts_after_its_last_pod_and_the_next_may_have_other_options() {
    let mut node = Node::new(&volume(&[MANY]).await, MANY, None);
    node.stage().await.expect("staged");
    assert!(node.may_unstage());
    for pod in ["one", "other"] {
        node.publish(pod, false).await.expect("published");
    }
    node.unpublish("one").await;
    assert!(node.is_mounted(), "another pod uses it");
    node.unpublish("other").await;
    assert!(!node.is_mounted());

    // Kubelet does not unstage if the next pod is already waiting.
    node.mount_volume().mount_flags.push("noatime".to_owned());
    node.publish("next", false).await.expect("published");
    node.unpublish("next").await;
    node.unstage().await;
}

#[tokio::test]
async fn a_loss_fails_one_unpublish_and_every_unstage_but_an_outage_holds_up_no_pod() {
    let node = Node::new(&volume(&[MANY]).await, MANY, None);
    node.stage().await.expect("staged");
    node.publish("first", false).await.expect("published");
    *node.agent.failure.lock() = Some(AttachError::Unavailable("not committed yet".to_owned()));
    node.unpublish("first").await;

    node.publish("pod", false).await.expect("published");
    *node.agent.failure.lock() = Some(AttachError::DataLoss("changes were lost".to_owned()));
    let (volume_id, target_path) = (node.volume.volume_id.clone(), node.path("pod"));
    let request = csi::NodeUnpublishVolumeRequest { volume_id: volume_id.clone(), target_path };
    let failed = node.plugin.node_unpublish_volume(Request::new(request)).await;
    assert_eq!(failed.expect_err("changes were lost").code(), Code::DataLoss);
    node.unpublish("pod").await;
    let request = csi::NodeUnstageVolumeRequest { volume_id, staging_target_path: node.staging() };
    for _ in 0..2 {
        let failed = node.plugin.node_unstage_volume(Request::new(request.clone())).await;
        assert_eq!(failed.expect_err("changes were lost").code(), Code::DataLoss);
    }
}

#[tokio::test]
async fn a_new_single_node_volume_moves_to_another_node_only_after_its_last_pod() {
    let (volume, lock) = (volume(&[ONCE]).await, Lock::default());
    let [one, other] = [(); 2].map(|()| Node::new(&volume, ONCE, Some(&lock)));
    one.stage().await.expect("staged");
    one.publish("pod", false).await.expect("published");
    assert_eq!(other.stage().await.expect_err("in use").code(), Code::FailedPrecondition);
    one.unpublish("pod").await;
    other.stage().await.expect("staged");
    one.unstage().await;
    other.unstage().await;
}

#[tokio::test]
async fn old_volumes_and_wider_access_modes_allow_a_second_node() {
    let new = volume(&[ONCE]).await;
    let mut released = new.clone();
    released.volume_context.retain(|key, _| !key.starts_with("storage.kubernetes.io/"));
    let keys: BTreeSet<_> = released.volume_context.keys().map(String::as_str).collect();
    let known = ["cluster", "fileSystem", "directory"];
    assert_eq!(keys, known.into(), "the released plugin rejects other keys");
    let (both, lock) = (volume(&[ONCE, MANY]).await, Lock::default());
    for (volume, mode) in
        [(&released, ONCE), (&both, ONCE), (&new, MANY), (&new, Mode::MultiNodeReaderOnly)]
    {
        let nodes = [(); 2].map(|()| Node::new(volume, mode, Some(&lock)));
        for node in &nodes {
            node.stage().await.expect("staged");
        }
        for node in &nodes {
            node.unstage().await;
        }
    }
}

#[tokio::test]
async fn a_clone_from_a_standby_is_staged() {
    let mut clone = volume(&[MANY]).await;
    clone.volume_context.insert(curve_types::ANNOTATION_CLONE_OF.to_owned(), "1/a/b/@c".to_owned());
    let node = Node::new(&clone, MANY, None);
    node.stage().await.expect("staged");
    node.unstage().await;
}

#[tokio::test]
async fn files_are_visited_only_when_the_group_of_a_writing_pod_changes() {
    let mut node = Node::new(&volume(&[MANY]).await, MANY, None);
    let group_of = |path: &Path| fs::metadata(path).expect("stat").gid();
    node.mount_volume().volume_mount_group = "1000".to_owned();
    node.stage().await.expect("staged");
    let file = node.publish("first", false).await.expect("published").join("file");
    fs::write(&file, "").expect("write");
    assert_eq!(group_of(&file), 1000);
    chown(&file, None, Some(5)).expect("chgrp");
    for (pod, group, readonly, expected) in
        [("same", "1000", false, 5), ("reader", "2000", true, 5), ("writer", "2000", false, 2000)]
    {
        node.mount_volume().volume_mount_group = group.to_owned();
        node.publish(pod, readonly).await.expect("published");
        assert_eq!(group_of(&file), expected, "{pod}");
        node.unpublish(pod).await;
    }
    node.mount_volume().volume_mount_group = "staff".to_owned();
    let error = node.publish("named", false).await.expect_err("not a number");
    assert!(error.message().contains("volume_mount_group is \"staff\""), "{error}");
    node.unpublish("first").await;
    node.unstage().await;
}

#[tokio::test]
async fn a_working_volume_has_a_normal_condition_and_a_deleted_one_is_not_found() {
    let mut driver = Driver::start();
    let node = Node::new(&create(&mut driver, &[MANY]).await, MANY, None);
    let volume_id = || node.volume.volume_id.clone();
    node.publish("pod", false).await.expect("published");
    let (volume_path, staging_target_path) = (node.path("pod"), node.staging());
    let asked =
        csi::NodeGetVolumeStatsRequest { volume_id: volume_id(), volume_path, staging_target_path };
    let stats = node.plugin.node_get_volume_stats(Request::new(asked)).await.expect("measured");
    node.unpublish("pod").await;
    assert!(!stats.into_inner().volume_condition.expect("condition").abnormal);

    let asked = csi::ControllerGetVolumeRequest { volume_id: volume_id() };
    let found = driver.file_controller.controller_get_volume(asked.clone()).await.expect("found");
    let found = found.into_inner();
    assert_eq!(found.volume.expect("volume").capacity_bytes as u64, 8 * MIB);
    assert!(!found.status.and_then(|status| status.volume_condition).expect("condition").abnormal);
    let delete = csi::DeleteVolumeRequest { volume_id: volume_id(), ..Default::default() };
    driver.file_controller.delete_volume(delete).await.expect("deleted");
    let error = driver.file_controller.controller_get_volume(asked).await.expect_err("deleted");
    assert_eq!(error.code(), Code::NotFound);
}
