//! The API that users write: `curve.io/v1alpha1`.
//!
//! Types, schemas and CEL rules only. Checks that need cluster state are made by the controllers
//! and reported in conditions.

mod backup;
mod cluster;
mod cluster_status;
mod data_policy;
mod duration;
mod feature_level;
mod file_system;
mod iscsi_target;
mod keep;
mod namespace_restore;
mod network;
mod phase;
mod pool;
mod quantity;
mod security;
mod snapshot_schedule;
mod standby;
mod storage;
mod tenant;
mod transfer;
mod warmup;

pub use backup::{
    BackupBucket, CurveBackupSchedule, CurveBackupScheduleStatus, CurveRestore, CurveRestoreSpec,
    CurveRestoreStatus,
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
pub use keep::KeepPeriods;
pub use namespace_restore::{CurveNamespaceRestore, CurveNamespaceRestoreStatus};
pub use network::{AddressRanges, Network, NetworkProvider};
pub use phase::Phase;
pub use pool::{CurvePool, CurvePoolSpec, CurvePoolStatus, FailureDomain};
pub use quantity::{Quantity, exact_quantity, quantity};
pub use security::{DataEncryption, MasterKey, Security, Vault, VaultKubernetesLogin};
pub use snapshot_schedule::{CurveSnapshotSchedule, CurveSnapshotScheduleStatus};
pub use standby::{CurveStandby, CurveStandbyStatus, StandbyGroup};
pub use storage::{HostDevice, Storage, VolumeClaimTemplate, VolumeMode};
pub use tenant::{CurveTenant, CurveTenantStatus, TenantUsed};
pub use transfer::{
    ANNOTATION_REFRESH, CurveExport, CurveExportStatus, CurveImport, CurveImportStatus,
};
pub use warmup::{CurveWarmup, CurveWarmupStatus};

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceDefinition, JSON, JSONSchemaProps, JSONSchemaPropsOrArray, JSONSchemaPropsOrBool,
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
        ("curve.io_curvenamespacerestores.yaml", CurveNamespaceRestore::crd()),
        ("curve.io_curvestandbys.yaml", CurveStandby::crd()),
        ("curve.io_curveimports.yaml", CurveImport::crd()),
        ("curve.io_curveexports.yaml", CurveExport::crd()),
    ];
    all.into_iter().map(|(file, definition)| (file, complete(definition))).collect()
}

fn complete(mut definition: CustomResourceDefinition) -> CustomResourceDefinition {
    for version in &mut definition.spec.versions {
        let schema = version.schema.as_mut().and_then(|it| it.open_api_v3_schema.as_mut());
        let fields = schema.and_then(|it| it.properties.as_mut()).expect("a resource has fields");
        bound("spec", fields.get_mut("spec").expect("every resource has a spec"));
        // Helm and Flux take a resource without a status for ready. This one has not been observed yet.
        let status = fields.get_mut("status").expect("every resource has a status");
        status.default = Some(JSON(serde_json::json!({"observedGeneration": -1})));
    }
    definition
}

/// Bounds every string, list and map that has no bound of its own, which includes those of
/// Kubernetes' types. The bounds exceed what a pod or a path can have.
fn bound(name: &str, schema: &mut JSONSchemaProps) {
    const ENTRIES_MAX: i64 = 10_000;
    const TEXT_LEN_MAX: i64 = 4096;
    /// For variables and annotations.
    const VALUE_LEN_MAX: i64 = 256 << 10;
    if schema.type_.as_deref() == Some("string") && schema.enum_.is_none() {
        schema.max_length.get_or_insert(if name == "value" { VALUE_LEN_MAX } else { TEXT_LEN_MAX });
    }
    if let Some(JSONSchemaPropsOrArray::Schema(item)) = &mut schema.items {
        schema.max_items.get_or_insert(ENTRIES_MAX);
        bound(name, item);
    }
    if let Some(JSONSchemaPropsOrBool::Schema(value)) = &mut schema.additional_properties {
        schema.max_properties.get_or_insert(ENTRIES_MAX);
        bound("value", value);
    }
    schema.properties.iter_mut().flatten().for_each(|(name, field)| bound(name, field));
}
