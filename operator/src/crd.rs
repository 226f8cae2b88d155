//! The API that users write: `curve.io/v1alpha1`.
//!
//! Types, schemas and CEL rules only. Checks that need cluster state are made by the controllers
//! and reported in conditions.

mod backup;
mod cluster;
mod cluster_status;
mod data_policy;
mod duration;
mod file_system;
mod iscsi_target;
mod network;
mod phase;
mod pool;
mod quantity;
mod security;
mod snapshot_schedule;
mod storage;
mod tenant;
mod warmup;

pub use backup::{
    BackupBucket, CurveBackupSchedule, CurveBackupScheduleStatus, CurveRestore, CurveRestoreStatus,
};
pub use cluster::{
    Certificates, CurveCluster, CurveClusterSpec, DefaultDomain, DeletionPolicy, Image, Mds,
    Metaserver, NodeSet, OUT_AFTER_SECS, Placement, PullSecret, Recovery, SCRUB_WINDOW_SECS, Scrub,
};
pub use cluster_status::{
    CopysetCounts, CurveClusterStatus, NodeSetStatus, Operation, OperationKind, OperationState,
    VersionCount,
};
pub use file_system::{
    CurveFileSystem, CurveFileSystemSpec, CurveFileSystemStatus, FileData, S3Data,
};
pub use iscsi_target::{CurveIscsiTarget, CurveIscsiTargetStatus, IscsiVolume, ServiceType};
pub use network::{AddressRanges, Network, NetworkProvider};
pub use phase::Phase;
pub use pool::{CurvePool, CurvePoolSpec, CurvePoolStatus, FailureDomain};
pub use quantity::{Quantity, exact_quantity, quantity};
pub use security::{DataEncryption, MasterKey, Security, Vault};
pub use snapshot_schedule::{CurveSnapshotSchedule, CurveSnapshotScheduleStatus};
pub use storage::{HostDevice, Storage, VolumeClaimTemplate, VolumeMode};
pub use tenant::{CurveTenant, CurveTenantStatus, TenantUsed};
pub use warmup::{CurveWarmup, CurveWarmupStatus};

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceDefinition, JSON,
};
use kube::CustomResourceExt;

/// Longest cluster name. With a node set's name and an ordinal it becomes a pod name, and a
/// StatefulSet's name plus a revision hash must fit a label value of 63 characters.
pub const CLUSTER_NAME_MAX: usize = 30;

/// Every CRD of Curve with the name of its file under `crds/`.
pub fn definitions() -> Vec<(&'static str, CustomResourceDefinition)> {
    let all = [
        ("curve.io_curveclusters.yaml", CurveCluster::crd()),
        ("curve.io_curvefilesystems.yaml", CurveFileSystem::crd()),
        ("curve.io_curveiscsitargets.yaml", CurveIscsiTarget::crd()),
        ("curve.io_curvepools.yaml", CurvePool::crd()),
        ("curve.io_curvebackupschedules.yaml", CurveBackupSchedule::crd()),
        ("curve.io_curverestores.yaml", CurveRestore::crd()),
        ("curve.io_curvetenants.yaml", CurveTenant::crd()),
        ("curve.io_curvewarmups.yaml", CurveWarmup::crd()),
        ("curve.io_curvesnapshotschedules.yaml", CurveSnapshotSchedule::crd()),
    ];
    all.into_iter().map(|(file, definition)| (file, with_default_status(definition))).collect()
}

/// Helm and Flux take a resource without a status for ready. This one has not been observed yet.
fn with_default_status(mut definition: CustomResourceDefinition) -> CustomResourceDefinition {
    for version in &mut definition.spec.versions {
        let schema = version.schema.as_mut().and_then(|it| it.open_api_v3_schema.as_mut());
        let status = schema.and_then(|it| it.properties.as_mut()?.get_mut("status"));
        let status = status.expect("every resource has a status");
        status.default = Some(JSON(serde_json::json!({"observedGeneration": -1})));
    }
    definition
}
