//! Why a backup schedule, a restore, a standby, an import or an export is not ready.

use curve_types::ByteSize;
use thiserror::Error;

use super::staging::Step;
use crate::api::ApiError;
use crate::cluster::FindTargetError;
use crate::cluster::validate::Invalid;
use crate::context::readiness::{NotReady, Reason};
use crate::kubernetes::dependents::{BLOCK_DRIVER, FILE_DRIVER};
use crate::kubernetes::request::RequestError;
use crate::protection::claim_selection::SelectError;

/// Secrets, Jobs and staging claims are named as `NAMESPACE/NAME`.
#[derive(Debug, Error)]
pub enum BackupError {
    #[error("spec.s3: Secret {secret} does not exist")]
    NoSecret { secret: String },
    #[error("spec.s3: Secret {secret} has no {key}")]
    NoKey { secret: String, key: &'static str },
    #[error("CurveCluster {name}: {problem}")]
    InvalidCluster { name: String, problem: Invalid },
    #[error("{kind} {name} exists already: delete it, or choose another name")]
    NameTaken { kind: String, name: String },
    /// The API server's message about an object that was built from the spec.
    #[error("{0}")]
    Rejected(String),
    #[error(
        "Job {job} has no running pod: see its events, and delete it once the cause is corrected"
    )]
    JobNotStarted { job: String },
    #[error("Job {job} failed: {why}")]
    JobFailed { job: String, why: String },

    // Of a schedule.
    #[error("CurveCluster {name} is not in this namespace")]
    NoCluster { name: String },
    #[error("delete the snapshots of earlier backups: {0}")]
    ReleaseSnapshots(String),
    #[error("look up the tenants of the volumes: {0}")]
    FindOwners(String),
    #[error("its Jobs are stopping")]
    Stopping,
    #[error("a scheduled run has not started, because Job {job} is still running")]
    Overrun { job: String },
    #[error("a scheduled run has not started: see the events of CronJob {cron_job}")]
    RunMissed { cron_job: String },
    #[error("Job {job} has left a namespace out: {why}")]
    GroupSkipped { job: String, why: String },
    #[error(transparent)]
    Select(#[from] SelectError),

    // Of a restore.
    #[error("spec.backup is {text:?}: {why}")]
    InvalidBackup { text: String, why: String },
    #[error("no claim in this namespace has it as its dataSourceRef")]
    NoClaim,
    #[error(
        "storageClassName of claim {claim} is {class:?}: expected a class of {BLOCK_DRIVER} or {FILE_DRIVER}"
    )]
    ForeignClass { claim: String, class: String },
    #[error("CurveCluster {cluster} does not exist")]
    NoClusterOfClass { cluster: String },
    #[error(
        "tenant {tenant:?} would exceed its quota of {max}: {requested} requested, {used} used"
    )]
    ByteQuota { tenant: String, max: ByteSize, requested: ByteSize, used: ByteSize },
    #[error("tenant {tenant:?} would exceed its quota of {max} volumes")]
    VolumeQuota { tenant: String, max: u64 },
    #[error(
        "file system {file_system:?} does not belong to tenant {tenant:?} of namespace {namespace}"
    )]
    ForeignFileSystem { file_system: String, tenant: String, namespace: String },
    #[error("{staging} got the existing PersistentVolume {volume}, which is not overwritten")]
    ExistingVolume { staging: String, volume: String },
    /// The provisioner's message.
    #[error("the volume is not ready: {0}")]
    NoVolume(String),
    #[error("it is deleted, so the claim stays pending: delete the claim, or create it again")]
    Deleted,
    #[error("issue the certificate of the Job: {0}")]
    Credential(String),
    #[error("a claim is bound to {volume}, which does not have the backup")]
    Unfilled { volume: String },
    #[error("Job {job} tries again, after an attempt failed: {why}")]
    Retrying { job: String, why: String },
    #[error("claim {claim}: {step}")]
    Populating { claim: String, step: Step },

    // Of a restore of a namespace.
    /// A failure that may pass, such as an outage.
    #[error("read the recovery point: {0}")]
    Unreadable(String),
    #[error("{0}")]
    NoPoint(String),
    #[error(
        "recovery point {point} is partial ({why}): choose another, or list claims in spec.claims"
    )]
    PartialPoint { point: String, why: String },
    #[error("recovery point {point} has no claim{name}")]
    NotInPoint { point: String, name: String },
    #[error(
        "{count} claims exist already, such as {first}, and none is overwritten: delete them, or \
         restore into another namespace"
    )]
    ClaimsExist { count: usize, first: String },
    #[error("claim {claim} is refused: {why}")]
    ClaimRefused { claim: String, why: String },
    #[error("claim {claim}: {why}")]
    ClaimFailed { claim: String, why: String },
    #[error(
        "{count} of its claims were deleted: delete the restore and its other claims, and create it again"
    )]
    ClaimsDeleted { count: usize },
    #[error("{restored} of {count} claims are restored{detail}")]
    InProgress { restored: usize, count: usize, detail: String },

    // Of a standby.
    #[error("spec.{field} is {text:?}: {why}")]
    InvalidField { field: &'static str, text: String, why: String },
    #[error("CurveStandby {0} does not exist")]
    NoStandby(String),
    #[error("{0}")]
    FirstSync(String),
    #[error("{0}")]
    Lagging(String),
    #[error("it is not deleted until claim {0} has its copy, or is deleted")]
    InUse(String),
    #[error("the CSI driver has made an empty volume instead of a clone: finish its upgrade")]
    NotCloned,
    #[error("its copies are being deleted")]
    DeletingCopies,
    #[error(
        "the claim's StorageClass is of CurveCluster {0}: expected one of the standby's cluster"
    )]
    OtherCluster(String),
    #[error("it has no complete state with claim {0}")]
    NoCopy(String),
    #[error("namespace {0} may clone only its own claims, unless it is among the drillNamespaces")]
    ForeignCopy(String),
    #[error(
        "claim {sibling} is from the older point {point}: delete it, or choose a point with the annotation \
         curve.io/recovery-point"
    )]
    MixedPoints { sibling: String, point: String },

    // Of an import or an export.
    /// The message names the field.
    #[error("{0}")]
    InvalidSpec(String),
    #[error("CurveFileSystem {0} does not exist, or is not ready")]
    NoFileSystem(String),
    #[error("the claim's StorageClass is of another file system: expected a class of {0}")]
    OtherFileSystem(String),
    #[error("its pass has not ended yet")]
    Importing,
    #[error("claim {0} does not exist, or is not bound")]
    Unbound(String),
    #[error("Job {0} is exporting")]
    Exporting(String),

    #[error(transparent)]
    FindTarget(#[from] FindTargetError),
    #[error(transparent)]
    Mds(#[from] ApiError),
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl NotReady for BackupError {
    fn reason(&self) -> Reason {
        match self {
            Self::NameTaken { .. }
            | Self::Rejected(_)
            | Self::InvalidBackup { .. }
            | Self::ForeignClass { .. }
            | Self::ForeignFileSystem { .. }
            | Self::ByteQuota { .. }
            | Self::VolumeQuota { .. }
            | Self::ExistingVolume { .. }
            | Self::NoPoint(_)
            | Self::PartialPoint { .. }
            | Self::NotInPoint { .. }
            | Self::ClaimsExist { .. }
            | Self::ClaimRefused { .. }
            | Self::ClaimsDeleted { .. }
            | Self::InvalidField { .. }
            | Self::NoStandby(_)
            | Self::ForeignCopy(_)
            | Self::OtherCluster(_)
            | Self::MixedPoints { .. }
            | Self::InvalidSpec(_)
            | Self::OtherFileSystem(_)
            | Self::Unfilled { .. } => Reason::InvalidSpec,
            Self::JobNotStarted { .. } | Self::JobFailed { .. } | Self::ClaimFailed { .. } => {
                Reason::JobFailed
            }
            Self::Overrun { .. } | Self::RunMissed { .. } | Self::GroupSkipped { .. } => {
                Reason::RunMissed
            }
            Self::Lagging(_) => Reason::Lagging,
            Self::Select(error) => error.reason(),
            Self::Mds(error) => error.reason(),
            Self::NoSecret { .. }
            | Self::NoKey { .. }
            | Self::InvalidCluster { .. }
            | Self::NoCluster { .. }
            | Self::ReleaseSnapshots(_)
            | Self::FindOwners(_)
            | Self::Stopping
            | Self::NoClaim
            | Self::NoVolume(_)
            | Self::Deleted
            | Self::Credential(_)
            | Self::NoClusterOfClass { .. }
            | Self::Retrying { .. }
            | Self::Populating { .. }
            | Self::Unreadable(_)
            | Self::InProgress { .. }
            | Self::FirstSync(_)
            | Self::InUse(_)
            | Self::NotCloned
            | Self::DeletingCopies
            | Self::NoCopy(_)
            | Self::NoFileSystem(_)
            | Self::Importing
            | Self::Unbound(_)
            | Self::Exporting(_)
            | Self::FindTarget(_)
            | Self::Request(_) => Reason::Waiting,
        }
    }
}
