//! Why a CurveBackupSchedule or a CurveRestore is not ready.

use curve_types::ByteSize;
use thiserror::Error;

use super::restore::Step;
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
    #[error("no volume can be created: {0}")]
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
            | Self::Unfilled { .. } => Reason::InvalidSpec,
            Self::JobNotStarted { .. } | Self::JobFailed { .. } => Reason::JobFailed,
            Self::Overrun { .. } | Self::RunMissed { .. } => Reason::RunMissed,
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
            | Self::FindTarget(_)
            | Self::Request(_) => Reason::Waiting,
        }
    }
}
