# Alerting rules for Prometheus. The chart also wraps this file in a PrometheusRule.
# `last_over_time` bridges the gap in the series when the MDS or operator leader changes.
groups:
- name: curve
  rules:
  - alert: CurveDataUnavailable
    expr: max by (curve_cluster) (curve_mds_copysets{state="unavailable"}) > 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.curve_cluster }} has copysets without a quorum, and IO to them waits."
      runbook: docs/monitoring.md#curvedataunavailable
  - alert: CurveLocalVolumeUnavailable
    expr: max by (curve_cluster) (last_over_time(curve_mds_local_volumes_unavailable[2m])) > 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.curve_cluster }} has local volumes that are unavailable or lost."
      runbook: docs/monitoring.md#curvelocalvolumeunavailable
  - alert: CurveDataDegraded
    expr: |
      max by (curve_cluster) (last_over_time(curve_mds_copysets{state="degraded"}[2m])) > 0
        or max by (curve_cluster) (last_over_time(curve_mds_copysets_lagging[2m])) > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.curve_cluster }} has copysets that lack replicas."
      runbook: docs/monitoring.md#curvedatadegraded
  - alert: CurveServerDown
    expr: max by (curve_cluster, server, host) (last_over_time(curve_mds_server_up[2m])) == 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.server }} on {{ $labels.host }} is down."
      runbook: docs/monitoring.md#curveserverdown
  - alert: CurveMdsQuorumLost
    expr: |
      # The operator still reports a cluster whose pods are all gone.
      group by (curve_cluster) (
        up{curve_component="mds"}
        or (curve_operator_updated_chunkservers and on (curve_cluster) max_over_time(up{curve_component="mds"}[1d]))
      ) unless on (curve_cluster) curve_mds_leader == 1
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.curve_cluster }} has no MDS leader, so volumes cannot be created or attached."
      runbook: docs/monitoring.md#curvemdsquorumlost
  - alert: CurveMdsDown
    expr: max by (curve_cluster) (last_over_time(curve_mds_members{state="down"}[2m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "An MDS of {{ $labels.curve_cluster }} is down."
      runbook: docs/monitoring.md#curvemdsdown
  - alert: CurvePoolFilling
    expr: max by (curve_cluster, pool) (last_over_time(curve_mds_pool_fill_level[2m])) >= 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "Pool {{ $labels.pool }} of {{ $labels.curve_cluster }} is over 75% full."
      runbook: docs/monitoring.md#curvepoolfilling
  - alert: CurvePoolNearlyFull
    expr: max by (curve_cluster, pool) (last_over_time(curve_mds_pool_fill_level[2m])) == 2
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "Pool {{ $labels.pool }} of {{ $labels.curve_cluster }} is over 90% full, and writes will fail soon."
      runbook: docs/monitoring.md#curvepoolnearlyfull
  - alert: CurveDiskFilling
    expr: max by (curve_cluster, instance) (curve_chunkserver_used_bytes / curve_chunkserver_capacity_bytes) > 0.85
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: "The disk of {{ $labels.instance }} is over 85% full."
      runbook: docs/monitoring.md#curvediskfilling
  - alert: CurveNoSpaceToRebuild
    expr: max by (curve_cluster, kind) (last_over_time(curve_mds_unrepairable_losses[2m])) > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.curve_cluster }} lacks the space to repair the loss of a {{ $labels.kind }}."
      runbook: docs/monitoring.md#curvenospacetorebuild
  - alert: CurveMetaserverFilling
    expr: min by (curve_cluster, instance) (curve_metaserver_disk_available_bytes / curve_metaserver_disk_size_bytes) < 0.2
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "The disk of {{ $labels.instance }} is over 80% full."
      runbook: docs/monitoring.md#curvemetaserverfilling
  - alert: CurveMetaserverNearlyFull
    expr: max by (curve_cluster, server) (last_over_time(curve_mds_records_fill_level[2m])) >= 1
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "The records of {{ $labels.server }} are close to their limit."
      runbook: docs/monitoring.md#curvemetaservernearlyfull
  - alert: CurveMetaserverFull
    expr: max by (curve_cluster, server) (last_over_time(curve_mds_records_fill_level[2m])) >= 2
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "The records disk of {{ $labels.server }} is full, and new files are refused."
      runbook: docs/monitoring.md#curvemetaserverfull
  - alert: CurveDiskSlow
    expr: max by (curve_cluster, server, host) (last_over_time(curve_mds_server_slow[2m])) == 1
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "The disk of {{ $labels.server }} on {{ $labels.host }} is much slower than the others."
      runbook: docs/monitoring.md#curvediskslow
  - alert: CurveDiskFailing
    expr: sum by (curve_cluster, instance) (increase(curve_chunkserver_corrupt_blocks_total[1h])) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} has found corrupt or unreadable blocks on its disk."
      runbook: docs/monitoring.md#curvediskfailing
  - alert: CurveScrubFindings
    expr: max by (curve_cluster, kind) (last_over_time(curve_mds_scrub_findings{kind!="repaired"}[2m])) > 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "A scrub of {{ $labels.curve_cluster }} has found {{ $labels.kind }} data."
      runbook: docs/monitoring.md#curvescrubfindings
  - alert: CurveCertificateExpiring
    expr: |
      group by (curve_cluster, curve_component) (
        curve_certificate_expiry_timestamp_seconds - time() < curve_certificate_lifetime_seconds / 3
      )
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "The certificate of {{ $labels.curve_component }} is in the last third of its lifetime."
      runbook: docs/monitoring.md#curvecertificateexpiring
  - alert: CurveS3Errors
    expr: |
      sum by (file_system, id, op) (rate(curve_fs_s3_errors_total[5m]))
        / sum by (file_system, id, op) (rate(curve_fs_s3_requests_total[5m])) > 0.05
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "Over 5% of the S3 {{ $labels.op }} requests of file system {{ $labels.file_system }} fail."
      runbook: docs/monitoring.md#curves3errors
  - alert: CurveUpgradeStuck
    expr: |
      group by (curve_cluster) (curve_operator_cluster_progressing{reason=~"Applying|RollingUpdate|WaitingForHealth"} == 1)
        unless on (curve_cluster) changes(curve_operator_updated_chunkservers[5m]) > 0
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: "The rolling update of {{ $labels.curve_cluster }} is making no progress."
      runbook: docs/monitoring.md#curveupgradestuck
  - alert: CurveAgentUpgradeStuck
    expr: |
      max(curve_operator_outdated_agents) > 0
        unless on () changes(curve_operator_outdated_agents[5m]) > 0
        unless on () curve_operator_cluster_progressing{reason=~"Applying|RollingUpdate|WaitingForHealth"} == 1
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: "The rolling update of the agents is making no progress."
      runbook: docs/monitoring.md#curveagentupgradestuck
  - alert: CurveBackupFailed
    expr: max by (namespace, schedule) (last_over_time(curve_operator_backup_ready[2m])) == 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "Backup schedule {{ $labels.namespace }}/{{ $labels.schedule }} has failed or cannot run."
      runbook: docs/monitoring.md#curvebackupfailed
  - alert: CurveTargetDown
    expr: max by (curve_cluster, curve_component, instance) (up{curve_component!=""}) == 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "Prometheus cannot scrape {{ $labels.instance }}."
      runbook: docs/monitoring.md#curvetargetdown
  - alert: CurveBlockLost
    expr: |
      group by (curve_cluster) (
        curve_chunkserver_block_repairs_total{outcome="lost"}
        unless curve_chunkserver_block_repairs_total == curve_chunkserver_block_repairs_total offset 1h
      )
    labels: {severity: critical}
    annotations:
      summary: "A block is corrupt on all replicas."
      runbook: docs/monitoring.md#curveblocklost
  - alert: CurveBackupOverdue
    expr: time() - max by (namespace, schedule) (curve_operator_backup_success_timestamp_seconds) > 8 * 86400
    labels: {severity: warning}
    annotations:
      summary: "A backup schedule has had no successful run for eight days."
      runbook: docs/monitoring.md#curvebackupoverdue
  - alert: CurveStandbyLagging
    expr: |
      max by (namespace, standby) (curve_operator_standby_lag_seconds)
      and max by (namespace, standby) (last_over_time(curve_operator_standby_ready[2m])) == 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "Standby {{ $labels.namespace }}/{{ $labels.standby }} does not keep up, and is {{ $value | humanizeDuration }} behind."
      runbook: docs/monitoring.md#curvestandbylagging
  - alert: CurveMetadataCopyOverdue
    expr: |
      time() - max by (curve_cluster, file_system) (curve_mds_metadata_copy_timestamp_seconds)
      > 2 * max by (curve_cluster, file_system) (curve_mds_metadata_copy_interval_seconds)
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: "The last metadata copy of file system {{ $labels.file_system }} is {{ $value | humanizeDuration }} old."
      runbook: docs/monitoring.md#curvemetadatacopyoverdue
  - alert: CurveKeyProblem
    expr: max by (curve_cluster) (curve_mds_key_problems) > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.curve_cluster }} cannot use a key, or its Vault token can expire."
      runbook: docs/monitoring.md#curvekeyproblem
  - alert: CurveClusterNotScraped
    expr: group by (curve_cluster) (curve_operator_updated_chunkservers) unless on (curve_cluster) up{curve_component="mds"}
    for: 30m
    labels: {severity: warning}
    annotations:
      summary: "Prometheus has no targets for a CurveCluster, so its alerts cannot fire."
      runbook: docs/monitoring.md#curveclusternotscraped
  - alert: CurveOperatorDown
    expr: group(up{curve_component=~"operator|agent"}) unless on () curve_operator_leading == 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "No Curve operator is the leader."
      runbook: docs/monitoring.md#curveoperatordown
