# Tests of the alerts about backups: promtool test rules deploy/monitoring/alerts.test.yaml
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
