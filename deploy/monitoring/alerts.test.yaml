# Tests of the alerts: promtool test rules deploy/monitoring/alerts.test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 5m
tests:
  - name: follow has replaced the timer, in a new target, and was restarted once
    interval: 5m
    input_series:
      - { series: 'meridian_backup_newest_timestamp_seconds{instance="a",target="new"}', values: "0x400" }
      - { series: 'meridian_backup_newest_timestamp_seconds{instance="a",target="old"}', values: "0 stale" }
      - { series: 'meridian_backup_newest_timestamp_seconds{instance="a",target="new",command="follow"}', values: "0+300x400" }
      - { series: 'kube_pod_container_status_restarts_total{container="backup-follow"}', values: "0x390 1x10" }
      - { series: 'kube_cronjob_status_last_schedule_time{cronjob="meridian-backup-verify"}', values: "5x400" }
      - { series: 'kube_cronjob_status_last_successful_time{cronjob="meridian-backup-verify"}', values: "9x400" }
    promql_expr_test:
      - { eval_time: 33h, expr: 'count_over_time(ALERTS{alertname=~"MeridianBackup.*",alertstate="firing"}[33h])', exp_samples: [] }
  - name: no backup has succeeded
    interval: 5m
    input_series:
      - { series: 'meridian_backup_newest_timestamp_seconds{target="t"}', values: "0x400" }
    promql_expr_test:
      - &too_old
        eval_time: 33h
        expr: &firing 'count by (alertname) (ALERTS{alertname=~"MeridianBackup.*",alertstate="firing"})'
        exp_samples: [{ labels: '{alertname="MeridianBackupTooOld"}', value: 1 }]
  - name: the metric of one machine has vanished
    interval: 5m
    input_series:
      - { series: 'meridian_backup_newest_timestamp_seconds{instance="a",target="t"}', values: "0+300x12 stale" }
      - { series: 'meridian_backup_newest_timestamp_seconds{instance="b",target="t"}', values: "0+300x400" }
    promql_expr_test: [*too_old]
  - name: there never was a metric
    promql_expr_test:
      - { eval_time: 7h, expr: *firing, exp_samples: [{ labels: '{alertname="MeridianBackupUnknown"}', value: 1 }] }
  - name: follow stores nothing
    interval: 5m
    input_series:
      - { series: 'meridian_backup_newest_timestamp_seconds{target="t",command="follow"}', values: "0x12" }
      - { series: 'kube_pod_container_status_restarts_total{container="backup-follow"}', values: "0 0 1 1 2 2 3 3 4 4 5 5 6" }
    promql_expr_test:
      - { eval_time: 1h, expr: *firing, exp_samples: [{ labels: '{alertname="MeridianBackupFollowStopped"}', value: 2 }] }
  - name: a check has failed
    interval: 5m
    input_series:
      - { series: 'node_systemd_unit_state{name="meridian-backup-verify.service",state="failed"}', values: "1x12" }
      - { series: 'kube_cronjob_status_last_schedule_time{cronjob="meridian-backup-verify"}', values: "5x12" }
      - { series: 'kube_cronjob_status_active{cronjob="meridian-backup-verify"}', values: "0x12" }
      - { series: 'kube_cronjob_status_last_schedule_time{cronjob="meridian-backup"}', values: "5x12" }
      - { series: 'kube_cronjob_status_active{cronjob="meridian-backup"}', values: "1x12" }
    promql_expr_test:
      - { eval_time: 1h, expr: *firing, exp_samples: [{ labels: '{alertname="MeridianBackupFailed"}', value: 2 }] }
  - name: two nodes do not reach each other, and only one node knows it
    interval: 1m
    input_series:
      - { series: 'meridian_findings{instance="a",kind="disconnected",level="problem"}', values: "0x20" }
      - { series: 'meridian_findings{instance="b",kind="disconnected",level="problem"}', values: "1x12 0x7" }
    promql_expr_test:
      - { eval_time: 0m, expr: &found 'count by (alertname, kind) (ALERTS{alertstate="firing"})', exp_samples: [] }
      - { eval_time: 10m, expr: *found, exp_samples: [{ labels: '{alertname="MeridianProblem",kind="disconnected"}', value: 1 }] }
      - { eval_time: 20m, expr: *found, exp_samples: [] }
  - name: the driver has no leader, and a later release has a new kind
    interval: 1m
    input_series:
      - { series: 'meridian_findings{kind="driver_no_leader",level="outage"}', values: "1x10" }
      - { series: 'meridian_findings{kind="new",level="starting"}', values: "1x10" }
    promql_expr_test:
      - eval_time: 10m
        expr: *found
        exp_samples:
          - { labels: '{alertname="MeridianOutage",kind="driver_no_leader"}', value: 1 }
          - { labels: '{alertname="MeridianProblem",kind="new"}', value: 1 }
  - name: a finding with its own alert fires only that, and warnings fire no general alert
    interval: 1m
    input_series:
      - { series: 'meridian_findings{kind="no_quorum",level="outage"}', values: "1x10 0x70" }
      - { series: 'meridian_partitions_without_quorum', values: "3x10 0x70" }
      - { series: 'meridian_findings{kind="drained",level="warning"}', values: "1x80" }
    promql_expr_test:
      - { eval_time: 10m, expr: *found, exp_samples: [{ labels: '{alertname="MeridianPartitionsWithoutQuorum"}', value: 1 }] }
      - { eval_time: 80m, expr: *found, exp_samples: [] }
  - name: the node with an expired certificate is no target
    interval: 1m
    input_series:
      - { series: 'meridian_findings{kind="certificate_expired",level="problem"}', values: "1x70" }
    promql_expr_test:
      - { eval_time: 70m, expr: *found, exp_samples: [{ labels: '{alertname="MeridianUnhealthy"}', value: 1 }] }
  - name: a node could not write its owner.json
    interval: 1m
    input_series:
      - { series: 'meridian_host_fault{kind="owner_unwritten"}', values: "1x10" }
    promql_expr_test:
      - { eval_time: 10m, expr: *found, exp_samples: [{ labels: '{alertname="MeridianOwnerUnwritten",kind="owner_unwritten"}', value: 1 }] }
  - name: the certificate of a client expires, and is replaced
    interval: 1m
    input_series:
      - { series: 'meridian_client_certificate_expires_seconds', values: "1000000x5 +Inf +Inf +Inf +Inf +Inf" }
    promql_expr_test:
      - { eval_time: 5m, expr: *found, exp_samples: [{ labels: '{alertname="MeridianClientCertificateExpires"}', value: 1 }] }
      - { eval_time: 10m, expr: *found, exp_samples: [] }

  - name: n1 becomes full; n2 has no limit, is killed again and again, and then does not answer
    interval: 1m
    input_series:
      - { series: 'meridian_admission_used{instance="n1", budget="memory"}', values: 50 100x12 }
      - { series: 'meridian_admission_limit{instance="n1", budget="memory"}', values: 100x12 }
      - { series: 'meridian_admission_used{instance="n2", budget="memory"}', values: 100x12 }
      - { series: 'meridian_admission_limit{instance="n2", budget="memory"}', values: 0x12 }
      - { series: 'meridian_host_fault{instance="n2", kind="unclean_starts"}', values: 0x7 1 stale }
    alert_rule_test:
      - { eval_time: 0m, alertname: MeridianMemoryFull }
      - { eval_time: 0m, alertname: MeridianUncleanStarts }
      - eval_time: 10m
        alertname: MeridianMemoryFull
        exp_alerts:
          - exp_labels: { severity: critical, instance: n1, budget: memory }
            exp_annotations:
              summary: "The memory of n1 is full: its partitions accept only reads and deletes"
              description: Delete rows, or add nodes. See "Full memory" in docs/operate/operations.md (`meridian docs operations#full-memory`).
      - eval_time: 10m
        alertname: MeridianUncleanStarts
        exp_alerts:
          - exp_labels: { severity: critical, instance: n2, kind: unclean_starts }
            exp_annotations:
              summary: n2 is killed or crashes again and again
              description: See "Unclean starts" in docs/operate/host-checks.md (`meridian docs host-checks#unclean-starts`).
