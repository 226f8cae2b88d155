# For `promtool test rules`. In each case the input is healthy for an hour, and then is not.
rule_files: [../../charts/curve/files/alerts.yaml]
tests:
- interval: 1m
  input_series:
  - {series: 'curve_mds_copysets{curve_cluster="a/b",state="unavailable"}', values: 0+0x59 2+0x60}
  alert_rule_test:
  - {alertname: CurveDataUnavailable, eval_time: 60m}
  - alertname: CurveDataUnavailable
    eval_time: 66m
    exp_alerts:
    - exp_labels: {severity: critical, curve_cluster: a/b}
      exp_annotations:
        summary: a/b has copysets without a quorum, and IO to them waits.
        runbook: docs/monitoring.md#curvedataunavailable
- interval: 1m
  input_series:
  - {series: 'curve_mds_local_volumes_unavailable{curve_cluster="a/b"}', values: 0+0x59 2+0x60}
  alert_rule_test:
  - {alertname: CurveLocalVolumeUnavailable, eval_time: 64m}
  - alertname: CurveLocalVolumeUnavailable
    eval_time: 70m
    exp_alerts:
    - exp_labels: {severity: critical, curve_cluster: a/b}
      exp_annotations:
        summary: a/b has local volumes that are unavailable or lost.
        runbook: docs/monitoring.md#curvelocalvolumeunavailable
- interval: 1m
  input_series:
  - {series: 'curve_mds_copysets{curve_cluster="a/b",state="degraded"}', values: 0+0x59 2+0x60}
  alert_rule_test:
  - {alertname: CurveDataDegraded, eval_time: 74m}
  - alertname: CurveDataDegraded
    eval_time: 80m
    exp_alerts:
    - exp_labels: {severity: warning, curve_cluster: a/b}
      exp_annotations:
        summary: a/b has copysets that lack replicas.
        runbook: docs/monitoring.md#curvedatadegraded
- interval: 1m
  input_series:
  - {series: 'curve_mds_copysets_lagging{curve_cluster="a/b"}', values: 0+0x59 2+0x60}
  alert_rule_test:
  - {alertname: CurveDataDegraded, eval_time: 74m}
  - alertname: CurveDataDegraded
    eval_time: 80m
    exp_alerts:
    - exp_labels: {severity: warning, curve_cluster: a/b}
      exp_annotations:
        summary: a/b has copysets that lack replicas.
        runbook: docs/monitoring.md#curvedatadegraded
- interval: 1m
  input_series:
  - {series: 'curve_mds_server_up{curve_cluster="a/b",server="cs-1",host="n1"}', values: 1+0x59 0+0x60}
  alert_rule_test:
  - {alertname: CurveServerDown, eval_time: 64m}
  - alertname: CurveServerDown
    eval_time: 70m
    exp_alerts:
    - exp_labels: {severity: warning, curve_cluster: a/b, server: cs-1, host: n1}
      exp_annotations:
        summary: cs-1 on n1 is down.
        runbook: docs/monitoring.md#curveserverdown
- interval: 1m
  input_series:
  - {series: 'up{curve_cluster="a/b",curve_component="mds"}', values: 1+0x59 stale}
  - {series: 'curve_mds_leader{curve_cluster="a/b"}', values: 1+0x59 stale}
  - {series: 'curve_operator_updated_chunkservers{curve_cluster="a/b"}', values: 3+0x120}
  alert_rule_test:
  - {alertname: CurveMdsQuorumLost, eval_time: 61m}
  - alertname: CurveMdsQuorumLost
    eval_time: 67m
    exp_alerts:
    - exp_labels: {severity: critical, curve_cluster: a/b}
      exp_annotations:
        summary: a/b has no MDS leader, so volumes cannot be created or attached.
        runbook: docs/monitoring.md#curvemdsquorumlost
- interval: 1m
  input_series:
  - {series: 'curve_mds_members{curve_cluster="a/b",state="down"}', values: 0+0x59 1+0x60}
  alert_rule_test:
  - {alertname: CurveMdsDown, eval_time: 69m}
  - alertname: CurveMdsDown
    eval_time: 75m
    exp_alerts:
    - exp_labels: {severity: warning, curve_cluster: a/b}
      exp_annotations:
        summary: An MDS of a/b is down.
        runbook: docs/monitoring.md#curvemdsdown
- interval: 1m
  input_series:
  - {series: 'curve_mds_pool_fill_level{curve_cluster="a/b",pool="p"}', values: 0+0x59 1+0x60}
  alert_rule_test:
  - {alertname: CurvePoolFilling, eval_time: 74m}
  - alertname: CurvePoolFilling
    eval_time: 80m
    exp_alerts:
    - exp_labels: {severity: warning, curve_cluster: a/b, pool: p}
      exp_annotations:
        summary: Pool p of a/b is over 75% full.
        runbook: docs/monitoring.md#curvepoolfilling
- interval: 1m
  input_series:
  - {series: 'curve_mds_pool_fill_level{curve_cluster="a/b",pool="p"}', values: 1+0x59 2+0x60}
  alert_rule_test:
  - {alertname: CurvePoolNearlyFull, eval_time: 60m}
  - alertname: CurvePoolNearlyFull
    eval_time: 66m
    exp_alerts:
    - exp_labels: {severity: critical, curve_cluster: a/b, pool: p}
      exp_annotations:
        summary: Pool p of a/b is over 90% full, and writes will fail soon.
        runbook: docs/monitoring.md#curvepoolnearlyfull
- interval: 1m
  input_series:
  - {series: 'curve_chunkserver_used_bytes{curve_cluster="a/b",instance="cs-1"}', values: 80+0x59 90+0x60}
  - {series: 'curve_chunkserver_capacity_bytes{curve_cluster="a/b",instance="cs-1"}', values: 100+0x120}
  alert_rule_test:
  - {alertname: CurveDiskFilling, eval_time: 89m}
  - alertname: CurveDiskFilling
    eval_time: 95m
    exp_alerts:
    - exp_labels: {severity: warning, curve_cluster: a/b, instance: cs-1}
      exp_annotations:
        summary: The disk of cs-1 is over 85% full.
        runbook: docs/monitoring.md#curvediskfilling
- interval: 1m
  input_series:
  - {series: 'curve_mds_unrepairable_losses{curve_cluster="a/b",kind="disk"}', values: 0+0x120}
  - {series: 'curve_mds_unrepairable_losses{curve_cluster="a/b",kind="host"}', values: 0+0x59 4+0x60}
  alert_rule_test:
  - {alertname: CurveNoSpaceToRebuild, eval_time: 74m}
  - alertname: CurveNoSpaceToRebuild
    eval_time: 80m
    exp_alerts:
    - exp_labels: {severity: warning, curve_cluster: a/b, kind: host}
      exp_annotations:
        summary: a/b lacks the space to repair the loss of a host.
        runbook: docs/monitoring.md#curvenospacetorebuild
- interval: 1m
  input_series:
  - {series: 'curve_metaserver_disk_available_bytes{curve_cluster="a/b",instance="cs-1"}', values: 25+0x59 15+0x60}
  - {series: 'curve_metaserver_disk_size_bytes{curve_cluster="a/b",instance="cs-1"}', values: 100+0x120}
  alert_rule_test:
  - {alertname: CurveMetaserverFilling, eval_time: 74m}
  - alertname: CurveMetaserverFilling
    eval_time: 80m
    exp_alerts:
    - exp_labels: {severity: warning, curve_cluster: a/b, instance: cs-1}
      exp_annotations:
        summary: The disk of cs-1 is over 80% full.
        runbook: docs/monitoring.md#curvemetaserverfilling
- interval: 1m
  input_series:
  - {series: 'curve_mds_records_fill_level{curve_cluster="a/b",server="ms-1"}', values: 0+0x59 1+0x29 2+0x30}
  alert_rule_test:
  - {alertname: CurveMetaserverNearlyFull, eval_time: 64m}
  - alertname: CurveMetaserverNearlyFull
    eval_time: 70m
    exp_alerts:
    - exp_labels: {severity: warning, curve_cluster: a/b, server: ms-1}
      exp_annotations:
        summary: The records of ms-1 are close to their limit.
        runbook: docs/monitoring.md#curvemetaservernearlyfull
  - {alertname: CurveMetaserverFull, eval_time: 89m}
  - alertname: CurveMetaserverFull
    eval_time: 95m
    exp_alerts:
    - exp_labels: {severity: critical, curve_cluster: a/b, server: ms-1}
      exp_annotations:
        summary: The records disk of ms-1 is full, and new files are refused.
        runbook: docs/monitoring.md#curvemetaserverfull
- interval: 1m
  input_series:
  - {series: 'curve_mds_server_slow{curve_cluster="a/b",server="cs-1",host="n1"}', values: 0+0x59 1+0x60}
  alert_rule_test:
  - {alertname: CurveDiskSlow, eval_time: 69m}
  - alertname: CurveDiskSlow
    eval_time: 75m
    exp_alerts:
    - exp_labels: {severity: warning, curve_cluster: a/b, server: cs-1, host: n1}
      exp_annotations:
        summary: The disk of cs-1 on n1 is much slower than the others.
        runbook: docs/monitoring.md#curvediskslow
- interval: 1m
  input_series:
  - {series: 'curve_chunkserver_corrupt_blocks_total{curve_cluster="a/b",instance="cs-1"}', values: 0+0x59 1+0x60}
  alert_rule_test:
  - {alertname: CurveDiskFailing, eval_time: 59m}
  - alertname: CurveDiskFailing
    eval_time: 65m
    exp_alerts:
    - exp_labels: {severity: warning, curve_cluster: a/b, instance: cs-1}
      exp_annotations:
        summary: cs-1 has found corrupt or unreadable blocks on its disk.
        runbook: docs/monitoring.md#curvediskfailing
- interval: 1m
  input_series:
  - {series: 'curve_mds_scrub_findings{curve_cluster="a/b",kind="lost"}', values: 0+0x59 1+0x60}
  - {series: 'curve_mds_scrub_findings{curve_cluster="a/b",kind="repaired"}', values: 5+0x120}
  alert_rule_test:
  - {alertname: CurveScrubFindings, eval_time: 60m}
  - alertname: CurveScrubFindings
    eval_time: 66m
    exp_alerts:
    - exp_labels: {severity: critical, curve_cluster: a/b, kind: lost}
      exp_annotations:
        summary: A scrub of a/b has found lost data.
        runbook: docs/monitoring.md#curvescrubfindings
- interval: 1m
  input_series:
  - {series: 'curve_certificate_expiry_timestamp_seconds{curve_cluster="a/b",curve_component="mds"}', values: 60000+0x59 25000+0x60}
  - {series: 'curve_certificate_lifetime_seconds{curve_cluster="a/b",curve_component="mds"}', values: 90000+0x120}
  alert_rule_test:
  - {alertname: CurveCertificateExpiring, eval_time: 74m}
  - alertname: CurveCertificateExpiring
    eval_time: 80m
    exp_alerts:
    - exp_labels: {severity: warning, curve_cluster: a/b, curve_component: mds}
      exp_annotations:
        summary: The certificate of mds is in the last third of its lifetime.
        runbook: docs/monitoring.md#curvecertificateexpiring
- interval: 1m
  input_series:
  - {series: 'curve_fs_s3_errors_total{file_system="f",id="1",op="put"}', values: 0+1x59 60+50x60}
  - {series: 'curve_fs_s3_requests_total{file_system="f",id="1",op="put"}', values: 0+100x120}
  alert_rule_test:
  - {alertname: CurveS3Errors, eval_time: 69m}
  - alertname: CurveS3Errors
    eval_time: 75m
    exp_alerts:
    - exp_labels: {severity: warning, file_system: f, id: "1", op: put}
      exp_annotations:
        summary: Over 5% of the S3 put requests of file system f fail.
        runbook: docs/monitoring.md#curves3errors
- interval: 1m
  input_series:
  - {series: 'curve_operator_cluster_progressing{curve_cluster="a/b",reason="WaitingForHealth"}', values: 1+0x120}
  - {series: 'curve_operator_updated_chunkservers{curve_cluster="a/b"}', values: 0+1x59 59+0x60}
  alert_rule_test:
  - {alertname: CurveUpgradeStuck, eval_time: 89m}
  - alertname: CurveUpgradeStuck
    eval_time: 95m
    exp_alerts:
    - exp_labels: {severity: warning, curve_cluster: a/b}
      exp_annotations:
        summary: The rolling update of a/b is making no progress.
        runbook: docs/monitoring.md#curveupgradestuck
- interval: 1m
  input_series:
  - {series: 'curve_operator_outdated_agents', values: 60-1x59 1+0x60}
  alert_rule_test:
  - {alertname: CurveAgentUpgradeStuck, eval_time: 89m}
  - alertname: CurveAgentUpgradeStuck
    eval_time: 95m
    exp_alerts:
    - exp_labels: {severity: warning}
      exp_annotations:
        summary: The rolling update of the agents is making no progress.
        runbook: docs/monitoring.md#curveagentupgradestuck
- interval: 1m
  input_series:
  - {series: 'curve_operator_backup_ready{namespace="a",schedule="s"}', values: 1+0x59 0+0x60}
  alert_rule_test:
  - {alertname: CurveBackupFailed, eval_time: 69m}
  - alertname: CurveBackupFailed
    eval_time: 75m
    exp_alerts:
    - exp_labels: {severity: warning, namespace: a, schedule: s}
      exp_annotations:
        summary: Backup schedule a/s has failed or cannot run.
        runbook: docs/monitoring.md#curvebackupfailed
- interval: 1m
  input_series:
  - {series: 'up{curve_cluster="a/b",instance="cs-1",curve_component="chunkserver"}', values: 1+0x59 0+0x60}
  alert_rule_test:
  - {alertname: CurveTargetDown, eval_time: 74m}
  - alertname: CurveTargetDown
    eval_time: 80m
    exp_alerts:
    - exp_labels: {severity: warning, curve_cluster: a/b, instance: cs-1, curve_component: chunkserver}
      exp_annotations:
        summary: Prometheus cannot scrape cs-1.
        runbook: docs/monitoring.md#curvetargetdown
- interval: 1m
  input_series:
  - {series: 'curve_chunkserver_block_repairs_total{curve_cluster="a/b",outcome="lost"}', values: _x60 1+0x60}
  alert_rule_test:
  - {alertname: CurveBlockLost, eval_time: 59m}
  - alertname: CurveBlockLost
    eval_time: 65m
    exp_alerts:
    - exp_labels: {severity: critical, curve_cluster: a/b}
      exp_annotations:
        summary: A block is corrupt on all replicas.
        runbook: docs/monitoring.md#curveblocklost
- interval: 1m
  input_series:
  - {series: 'curve_operator_backup_success_timestamp_seconds{namespace="a",schedule="s"}', values: -687600+0x120}
  alert_rule_test:
  - {alertname: CurveBackupOverdue, eval_time: 59m}
  - alertname: CurveBackupOverdue
    eval_time: 65m
    exp_alerts:
    - exp_labels: {severity: warning, namespace: a, schedule: s}
      exp_annotations:
        summary: A backup schedule has had no successful run for eight days.
        runbook: docs/monitoring.md#curvebackupoverdue
- interval: 1m
  input_series:
  - {series: 'curve_operator_standby_ready{namespace="a",standby="s"}', values: 1+0x59 0+0x60}
  - {series: 'curve_operator_standby_lag_seconds{namespace="a",standby="s"}', values: 60+0x59 1200+0x60}
  alert_rule_test:
  - {alertname: CurveStandbyLagging, eval_time: 64m}
  - alertname: CurveStandbyLagging
    eval_time: 70m
    exp_alerts:
    - exp_labels: {severity: warning, namespace: a, standby: s}
      exp_annotations:
        summary: Standby a/s does not keep up, and is 20m 0s behind.
        runbook: docs/monitoring.md#curvestandbylagging
- interval: 1m
  input_series:
  - {series: 'curve_mds_metadata_copy_timestamp_seconds{curve_cluster="a/b",file_system="f"}', values: 0+0x200}
  - {series: 'curve_mds_metadata_copy_interval_seconds{curve_cluster="a/b",file_system="f"}', values: 3600+0x200}
  alert_rule_test:
  - {alertname: CurveMetadataCopyOverdue, eval_time: 149m}
  - alertname: CurveMetadataCopyOverdue
    eval_time: 180m
    exp_alerts:
    - exp_labels: {severity: warning, curve_cluster: a/b, file_system: f}
      exp_annotations:
        summary: The last metadata copy of file system f is 3h 0m 0s old.
        runbook: docs/monitoring.md#curvemetadatacopyoverdue
- interval: 1m
  input_series:
  - {series: 'curve_mds_key_problems{curve_cluster="a/b"}', values: 0+0x59 1+0x60}
  alert_rule_test:
  - {alertname: CurveKeyProblem, eval_time: 74m}
  - alertname: CurveKeyProblem
    eval_time: 80m
    exp_alerts:
    - exp_labels: {severity: warning, curve_cluster: a/b}
      exp_annotations:
        summary: a/b cannot use a key, or its Vault token can expire.
        runbook: docs/monitoring.md#curvekeyproblem
- interval: 1m
  input_series:
  - {series: 'curve_operator_updated_chunkservers{curve_cluster="a/b"}', values: 3+0x120}
  - {series: 'up{curve_cluster="a/b",curve_component="mds"}', values: 1+0x59 stale}
  alert_rule_test:
  - {alertname: CurveClusterNotScraped, eval_time: 89m}
  - alertname: CurveClusterNotScraped
    eval_time: 95m
    exp_alerts:
    - exp_labels: {severity: warning, curve_cluster: a/b}
      exp_annotations:
        summary: Prometheus has no targets for a CurveCluster, so its alerts cannot fire.
        runbook: docs/monitoring.md#curveclusternotscraped
- interval: 1m
  input_series:
  - {series: 'up{curve_component="agent"}', values: 1+0x120}
  - {series: 'curve_operator_leading', values: 1+0x59 stale}
  alert_rule_test:
  - {alertname: CurveOperatorDown, eval_time: 74m}
  - alertname: CurveOperatorDown
    eval_time: 80m
    exp_alerts:
    - exp_labels: {severity: warning}
      exp_annotations:
        summary: No Curve operator is the leader.
        runbook: docs/monitoring.md#curveoperatordown
