//! The state of rolling updates, backups and standbys as metrics, from the controllers' caches.

use std::fmt;

use curve_wire::telemetry::Exposition;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::runtime::reflector::Store;

use crate::crd::{CurveBackupSchedule, CurveCluster, CurveStandby, Phase};
use crate::kubernetes::cluster_key::ClusterKey;
use crate::kubernetes::daemon_set::is_rolled;

pub struct Resources {
    pub clusters: Store<CurveCluster>,
    pub schedules: Store<CurveBackupSchedule>,
    pub standbys: Store<CurveStandby>,
    pub agents: Store<DaemonSet>,
}

impl Resources {
    pub(super) fn write(&self, out: &mut Exposition<'_>) -> fmt::Result {
        self.write_rollouts(out)?;
        self.write_backups(out)?;
        self.write_standbys(out)
    }

    fn write_standbys(&self, out: &mut Exposition<'_>) -> fmt::Result {
        let (mut ready, mut lags) = (Vec::new(), Vec::new());
        for standby in self.standbys.state() {
            let status = standby.status.clone().unwrap_or_default();
            let labels = vec![
                ("namespace", standby.namespace().unwrap_or_default()),
                ("standby", standby.name_any()),
            ];
            ready.push((labels.clone(), (status.phase == Phase::Ready).into()));
            let time = status.last_sync_time.or(standby.creation_timestamp());
            let lag = time.map(|time| Timestamp::now().duration_since(time.0));
            lags.extend(lag.map(|lag| (labels, lag.as_secs().unsigned_abs())));
        }
        out.gauges(
            "curve_operator_standby_ready",
            "0 if a standby exceeds its maxLag, or cannot apply the next backups.",
            ready,
        )?;
        out.gauges(
            "curve_operator_standby_lag_seconds",
            "The age of the oldest data that a failover would start from, or else of the standby.",
            lags,
        )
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
