//! The state of rolling updates and backups as metrics, from the controllers' caches.

use std::fmt;

use curve_wire::telemetry::Exposition;
use k8s_openapi::api::apps::v1::DaemonSet;
use kube::ResourceExt;
use kube::runtime::reflector::Store;

use crate::crd::{CurveBackupSchedule, CurveCluster, Phase};
use crate::kubernetes::cluster_key::ClusterKey;
use crate::kubernetes::daemon_set::is_rolled;

pub struct Resources {
    pub clusters: Store<CurveCluster>,
    pub schedules: Store<CurveBackupSchedule>,
    pub agents: Store<DaemonSet>,
}

impl Resources {
    pub(super) fn write(&self, out: &mut Exposition<'_>) -> fmt::Result {
        self.write_rollouts(out)?;
        self.write_backups(out)
    }

    fn write_rollouts(&self, out: &mut Exposition<'_>) -> fmt::Result {
        let all = self.clusters.state();
        let all = || {
            all.iter().filter_map(|it| {
                Some((("curve_cluster", ClusterKey::of(it).to_string()), it.status.as_ref()?))
            })
        };
        let progressing = all().filter_map(|(cluster, status)| {
            let found = status.conditions.iter().find(|it| it.type_ == "Progressing")?;
            Some((vec![cluster, ("reason", found.reason.clone())], (found.status == "True").into()))
        });
        out.gauges(
            "curve_operator_cluster_progressing",
            "The condition Progressing of a CurveCluster.",
            progressing,
        )?;
        let updated = all().map(|(cluster, status)| {
            (
                vec![cluster],
                status.node_sets.iter().map(|set| u64::from(set.updated.unsigned_abs())).sum(),
            )
        });
        out.gauges(
            "curve_operator_updated_chunkservers",
            "Chunkservers that run the current spec and image.",
            updated,
        )?;
        let outdated = self.agents.state().iter().filter_map(|set| outdated_pods(set)).sum();
        out.gauge(
            "curve_operator_outdated_agents",
            "Agents that a rolling update has yet to replace.",
            outdated,
        )
    }

    fn write_backups(&self, out: &mut Exposition<'_>) -> fmt::Result {
        let (mut ready, mut succeeded) = (Vec::new(), Vec::new());
        for schedule in self.schedules.state() {
            let status = schedule.status.clone().unwrap_or_default();
            let labels = vec![
                ("namespace", schedule.namespace().unwrap_or_default()),
                ("schedule", schedule.name_any()),
            ];
            ready.push((labels.clone(), (status.phase == Phase::Ready).into()));
            let time = status.last_successful_time.or(schedule.creation_timestamp());
            succeeded.extend(time.map(|time| (labels, time.0.as_second().unsigned_abs())));
        }
        out.gauges(
            "curve_operator_backup_ready",
            "0 if a backup schedule cannot run, or its last run failed.",
            ready,
        )?;
        out.gauges(
            "curve_operator_backup_success_timestamp_seconds",
            "When a schedule last backed up all its claims, or else was created.",
            succeeded,
        )
    }
}

/// With `OnDelete`, outdated pods are the administrator's choice.
fn outdated_pods(set: &DaemonSet) -> Option<u64> {
    let status = set.status.as_ref().filter(|_| is_rolled(set))?;
    (status.desired_number_scheduled - status.updated_number_scheduled.unwrap_or(0)).try_into().ok()
}
