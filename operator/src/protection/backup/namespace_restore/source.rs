//! Finds the recovery point of a CurveNamespaceRestore, in a bucket or among the states of a standby.

use std::time::Duration;

use curve_api::proto::Bucket;
use curve_backup::standby::State;
use curve_backup::{BackupError as BucketFailure, BackupRef, Group, Member};
use curve_bucket::{BucketError, Objects};
use curve_wire::with_causes;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::{Api, ResourceExt};
use tokio::time::timeout;

use crate::context::Context;
use crate::crd::{CurveNamespaceRestore, CurveStandby};
use crate::kubernetes::request::{at, read_cluster};
use crate::protection::backup::claim_manifest::ANNOTATION_SOURCE;
use crate::protection::backup::{BackupError, job, standby};

/// For all requests of one step, so that a silent server does not hold up other restores.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(15);

pub struct Source<'a> {
    restore: &'a CurveNamespaceRestore,
    /// The group, and perhaps the name of the point.
    backup: BackupRef,
    place: Place,
}

enum Place {
    Bucket(Box<Bucket>),
    /// With the group's states, oldest first.
    Standby(Box<CurveStandby>, Vec<State>),
}

impl<'a> Source<'a> {
    pub async fn open(
        restore: &'a CurveNamespaceRestore,
        context: &Context,
    ) -> Result<Self, BackupError> {
        let (client, text) = (&context.client, &restore.spec.backup);
        let backup: BackupRef = text.parse().map_err(|_| BackupError::InvalidBackup {
            text: text.clone(),
            why: "expected SCHEDULE/NAMESPACE, or SCHEDULE/NAMESPACE@POINT".to_owned(),
        })?;
        if let Some(s3) = &restore.spec.s3 {
            let secrets =
                job::read_secrets(client, &restore.namespace().unwrap_or_default(), s3).await?;
            return Ok(Self {
                restore,
                backup,
                place: Place::Bucket(job::bucket(s3, &secrets).into()),
            });
        }
        let path = restore.spec.standby.clone().unwrap_or_default();
        let (namespace, name) = path.split_once('/').unwrap_or_default();
        let found = Api::<CurveStandby>::namespaced(client.clone(), namespace).get_opt(name).await;
        let found = found.map_err(at("read the CurveStandby"))?;
        let found = found.ok_or_else(|| BackupError::NoStandby(path.clone()))?;
        let cluster = read_cluster(client, namespace, &found.spec.cluster).await?;
        let missing = || BackupError::NoClusterOfClass {
            cluster: format!("{namespace}/{}", found.spec.cluster),
        };
        let mut records =
            standby::read_records(&found, &cluster.ok_or_else(missing)?, context).await?;
        let states = records.groups.remove(&backup.series.to_string()).unwrap_or_default().states;
        Ok(Self { restore, backup, place: Place::Standby(found.into(), states) })
    }

    /// The name and the members of the point. `chosen` is the one that an earlier call has returned.
    pub async fn find(&self, chosen: Option<&str>) -> Result<(String, Vec<Member>), BackupError> {
        let name = chosen.or(self.backup.name.as_deref());
        let time = self.restore.spec.time.as_ref();
        // The API has only whole seconds, so a point within the given one counts too.
        let until = time.map(|time| time.0.as_second().max(0).unsigned_abs() * 1000 + 999);
        let bucket = match &self.place {
            Place::Bucket(bucket) => bucket,
            Place::Standby(_, states) => {
                let is_wanted = |state: &&State| {
                    name.is_none_or(|name| name == state.point)
                        && until.is_none_or(|until| state.time_unix_ms <= until)
                };
                let state = states.iter().rfind(is_wanted).ok_or_else(|| {
                    let group = &self.backup.series;
                    BackupError::NoPoint(format!(
                        "the standby has no such state of {group}: see its status"
                    ))
                })?;
                return Ok((
                    state.point.clone(),
                    state.copies.iter().map(|it| it.member.clone()).collect(),
                ));
            }
        };
        let found = self.in_group(bucket, async |group| match name {
            Some(name) => group.find_named(name).await,
            None => group.find_latest(until).await,
        });
        let (key, point) = found.await?;
        if !key.is_complete && self.restore.spec.claims.is_empty() {
            let why = match point.missing.first() {
                Some(first) => format!("it lacks {} claims, such as {first}", point.missing.len()),
                None => "its claims are not of one instant".to_owned(),
            };
            return Err(BackupError::PartialPoint { point: key.name, why });
        }
        Ok((key.name, point.members))
    }

    /// The keys of a bucket decide for themselves. A standby must not even show another namespace's claims.
    pub fn check_access(
        &self,
        namespace: &str,
        claims: &[PersistentVolumeClaim],
    ) -> Result<(), BackupError> {
        let Place::Standby(found, _) = &self.place else { return Ok(()) };
        let mut sources =
            claims.iter().filter_map(|claim| claim.annotations().get(ANNOTATION_SOURCE));
        sources.try_for_each(|source| standby::check_access(found, namespace, source))
    }

    /// Keeps retention away from the point, if the keys allow writing. A standby pins it by itself.
    pub async fn hold(&self, point: Option<&str>) {
        if let Place::Bucket(bucket) = &self.place {
            let owner = self.restore.uid().unwrap_or_default();
            let held =
                self.in_group(bucket, async |group| group.hold(&owner, point.as_slice()).await);
            if let Err(error) = held.await {
                tracing::debug!(restore = self.restore.name_any(), %error, "failed to hold the point");
            }
        }
    }

    async fn in_group<T>(
        &self,
        bucket: &Bucket,
        work: impl AsyncFnOnce(Group) -> Result<T, BucketFailure>,
    ) -> Result<T, BackupError> {
        let name = self.backup.series.to_string();
        let opened = async { work(Group::new(&Objects::open(bucket).await?, &name)).await };
        match timeout(BUCKET_TIMEOUT, opened).await {
            Ok(Ok(done)) => Ok(done),
            Ok(Err(error @ BucketFailure::Bucket(BucketError::Request { .. }))) => {
                Err(BackupError::Unreadable(with_causes(&error)))
            }
            Ok(Err(error)) => Err(BackupError::NoPoint(with_causes(&error))),
            Err(_) => {
                Err(BackupError::Unreadable("the bucket has not answered in time".to_owned()))
            }
        }
    }
}
