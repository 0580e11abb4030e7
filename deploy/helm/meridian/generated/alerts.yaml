# Alerts for Prometheus. In prometheus.yml:
#
#   rule_files: [alerts.yaml]
#   scrape_configs:
#     - job_name: meridian
#       static_configs:
#         - targets: [n1:7270, n2:7270, n3:7270] # the HTTP port of every node
#
# By default, the HTTP port answers only on its own machine. Start the nodes with `--http 0.0.0.0:7270`, or with another
# address that Prometheus can reach. After `meridian node decommission`, remove the node from the targets.
#
# "critical": people notice it now. "warning": somebody should look at it within a day.
# Every node reports the partitions of the whole cluster as it sees them, so the largest figure counts.
groups:
  - name: meridian
    rules:
      - alert: MeridianNodeDown
        expr: up{job="meridian"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: Start it again, or replace it if its disk is lost.
      # These two cover each finding that has no rule of its own, also those of later releases.
      - alert: MeridianOutage
        expr: >
          max by (kind) (meridian_findings{level=~"outage",
          kind!~"no_quorum|driver_no_quorum|no_leader|memory_full|disk_full|hung_disk|files_lost|keyspace_incomplete"}) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "The cluster has an outage: {{ $labels.kind }}"
          description: "`meridian cluster doctor` says what to do. See docs/operate/findings.md (`meridian docs findings`)."
      - alert: MeridianProblem
        expr: >
          max by (kind) (meridian_findings{level=~"problem|starting",
          kind!~"loading|no_leader|behind|too_few_replicas|disk_full|hung_disk|files_lost|disk_unchecked|descriptors_used_up|certificate_expired"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The cluster has a problem: {{ $labels.kind }}"
          description: "`meridian cluster doctor` says what to do. See docs/operate/findings.md (`meridian docs findings`)."
      # This also fires if findings take turns, or if the node with the fault is no target of Prometheus.
      - alert: MeridianUnhealthy
        expr: max(meridian_findings{level=~"outage|problem|starting"}) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: The cluster has been unhealthy for an hour
          description: "`meridian cluster doctor` says why."
      - alert: MeridianPartitionsWithoutQuorum
        expr: max(meridian_partitions_without_quorum) > 0
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} partitions have no quorum: they accept no writes"
          description: "`meridian cluster status` names the nodes to start."
      - alert: MeridianKeyspaceIncomplete
        expr: max(meridian_keyspaces_incomplete) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} keyspaces lack rows after a restore or a recovery"
          description: "`meridian cluster doctor` has the command that brings them back."

      - alert: MeridianBackupScheduleLate
        expr: max(meridian_backup_schedules_late) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: A scheduled backup has stopped or fails
          description: "`meridian cluster doctor` names the target."

      - alert: MeridianReplicasBehind
        expr: max(meridian_replicas_behind) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} replicas cannot follow their leaders"
          description: The next failure of a node may stop writes. `meridian cluster doctor` names the node; its log says
            why. Often its disk is full.
      - alert: MeridianPartitionsWithoutLeader
        expr: max(meridian_partitions_without_leader) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} partitions have had no leader for half a minute"
          description: An election takes about a second. `meridian cluster doctor` shows what is missing.
      - alert: MeridianTooFewReplicas
        expr: max(meridian_partitions_underreplicated) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} partitions have too few replicas"
          description: There are too few nodes, or a node is full. `meridian partition why PARTITION` has the reason.
      - alert: MeridianMemoryAlmostFull
        expr: >
          meridian_admission_used{budget="memory"} / (meridian_admission_limit{budget="memory"} > 0) > 0.85
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has used {{ $value | humanizePercentage }} of the memory for rows"
          description: Add nodes, or delete rows. At the limit, only deletes are accepted.
      - alert: MeridianMemoryFull
        expr: meridian_admission_used{budget="memory"} >= (meridian_admission_limit{budget="memory"} > 0)
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "The memory of {{ $labels.instance }} is full: its partitions accept only reads and deletes"
          description: Delete rows, or add nodes. See "Full memory" in docs/operate/operations.md (`meridian docs operations#full-memory`).
      - alert: MeridianRequestsRefused
        expr: sum by (instance, budget) (rate(meridian_admission_rejected_total[5m])) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses {{ $value | humanize }} requests per second ({{ $labels.budget }})"
          description: It is overloaded, its memory or its disk is full, or a program is at its quota.
      - alert: MeridianRowsLocked
        expr: meridian_transaction_oldest_seconds > 30
        labels: { severity: critical }
        annotations:
          summary: "A transaction has locked rows on {{ $labels.instance }} for {{ $value | humanizeDuration }}"
          description: It waits for a partition without a quorum. `meridian cluster doctor` names the nodes to start.
      - alert: MeridianDiskAlmostFull
        expr: >
          meridian_admission_used{budget="disk"} / (meridian_admission_limit{budget="disk"} > 0) > 0.85
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} needs {{ $value | humanizePercentage }} of the disk that it may use"
          description: Make room, or add nodes. At the limit, only reads and deletes are accepted.
      - alert: MeridianDiskFull
        expr: meridian_admission_used{budget="disk"} >= (meridian_admission_limit{budget="disk"} > 0)
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} is full: its replicas fall behind, or their partitions accept only reads and deletes"
          description: Delete no file of the node. See "Full disk" in docs/operate/operations.md (`meridian docs operations#full-disk`).
      - alert: MeridianClockWrong
        expr: abs(meridian_clock_ahead_seconds) > 60
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from the others by {{ $value | humanizeDuration }}"
          description: Rows and leases do not depend on it, but tokens, certificates and the times in logs do.
      - alert: MeridianSlowDisk
        expr: >
          histogram_quantile(0.99, sum by (instance, le) (rate(meridian_log_sync_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} needs {{ $value | humanizeDuration }} to sync the log"
          description: No write is answered before a majority of its replicas has it on disk.
      - alert: MeridianDiskHangs
        expr: max_over_time(meridian_log_sync_running_seconds[2m]) > 10
        labels: { severity: critical }
        annotations:
          summary: "A sync on {{ $labels.instance }} has not returned for {{ $value | humanizeDuration }}"
          description: See "Hung disk" in docs/operate/operations.md (`meridian docs operations#hung-disk`).
      - alert: MeridianLinkFull
        expr: meridian_link_full_seconds > 4
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The link from {{ $labels.instance }} to {{ $labels.peer }} is full"
          description: Write less, or get more bandwidth.
      - alert: MeridianQuorumTooFar
        expr: meridian_quorum_too_far == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is too far from a quorum to lead"
          description: "`meridian cluster doctor` names the settings for this distance."
      - alert: MeridianFrequentElections
        expr: meridian_raft_groups_unsteady > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} repeatedly loses the leadership of {{ $value }} groups"
          description: Look for lost packets, a lack of CPU, and long round trips.
      - alert: MeridianCertificateExpires
        expr: meridian_certificate_expires_seconds < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} or its CA expires in {{ $value | humanizeDuration }}"
          description: "`meridian cert renew` makes a new one. Nodes read it without a restart."
      - alert: MeridianClientCertificateExpires
        expr: meridian_client_certificate_expires_seconds < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate of a client of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "`meridian cluster doctor` names the client. Give it a new certificate, and restart it."
      - alert: MeridianFilesLost
        expr: meridian_host_fault{kind="files_lost"} == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has lost files, and acknowledges nothing"
          description: Do not restart it before you have run `meridian cluster doctor`. Its memory may have the only copy of rows.
      - alert: MeridianDescriptorsUsedUp
        expr: meridian_host_fault{kind="descriptors_used_up"} == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} refuses clients, because it has too many open files"
          description: "`meridian cluster doctor` names the cause. See docs/operate/host-checks.md (`meridian docs host-checks`)."
      - alert: MeridianDescriptorsLow
        expr: meridian_host_fault{kind="descriptors_low"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has few file descriptors left"
          description: "`meridian cluster doctor` names the cause. See docs/operate/host-checks.md (`meridian docs host-checks`)."
      - alert: MeridianCertificateExpired
        expr: meridian_host_fault{kind="certificate_expired"} == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has an expired certificate or CA"
          description: "`meridian cluster doctor` names the cause. See docs/operate/host-checks.md (`meridian docs host-checks`)."
      - alert: MeridianTlsFilesUnusable
        expr: meridian_host_fault{kind="tls_files_unusable"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} could not start again with its TLS files"
          description: "`meridian cluster doctor` names the cause. See docs/operate/host-checks.md (`meridian docs host-checks`)."
      - alert: MeridianWildcardCertificate
        expr: meridian_host_fault{kind=~"wildcard_certificate|wildcards_accepted"} == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} takes wildcard certificates for nodes"
          description: "`meridian cluster doctor` names the cause. See docs/operate/host-checks.md (`meridian docs host-checks`)."
      - alert: MeridianNameLookups
        expr: meridian_host_fault{kind="name_lookups"} == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has slow or failing look-ups of names"
          description: "`meridian cluster doctor` names the cause. See docs/operate/host-checks.md (`meridian docs host-checks`)."
      # Looks back, because the node is gone between its starts.
      - alert: MeridianUncleanStarts
        expr: max_over_time(meridian_host_fault{kind="unclean_starts"}[5m]) == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is killed or crashes again and again"
          description: See "Unclean starts" in docs/operate/host-checks.md (`meridian docs host-checks#unclean-starts`).
      - alert: MeridianRepeatedDamage
        expr: max(meridian_findings{kind="repeated_damage"}) > 0
        labels: { severity: warning }
        annotations:
          summary: A machine damages data again and again
          description: "`meridian cluster doctor` names it. See docs/operate/damage.md (`meridian docs damage`)."
      - alert: MeridianMemoryLimit
        expr: meridian_host_fault{kind="memory_limit"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has less memory than memory.bytes_max"
          description: "`meridian cluster doctor` names the cause. See docs/operate/host-checks.md (`meridian docs host-checks`)."
      - alert: MeridianCheckFailed
        expr: meridian_host_fault{kind=~"disk_unchecked|check_failed"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot check its surroundings ({{ $labels.kind }})"
          description: "`meridian cluster doctor` names the cause. See docs/operate/host-checks.md (`meridian docs host-checks`)."
      - alert: MeridianOwnerUnwritten
        expr: meridian_host_fault{kind="owner_unwritten"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} could not write its owner.json"
          description: "`meridian cluster doctor` names the cause. See docs/operate/replace-a-node.md (`meridian docs replace-a-node`)."
      - alert: MeridianConnectionsRefused
        expr: rate(meridian_connections_refused_total[5m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} keeps refusing connections ({{ $labels.kind }})"
          description: Its log has the addresses and the reasons.
      - alert: MeridianClusterOpen
        expr: max by (by) (meridian_cluster_open) == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The cluster accepts strangers ({{ $labels.by }})"
          description: Everybody who reaches a node can use the cluster. `meridian cluster doctor` says how to close it.
      # The time is 0 until a backup has succeeded. A metric that has vanished with its machine keeps its last time for a week.
      - alert: MeridianBackupTooOld
        expr: >-
          time() - max without (command) (meridian_backup_newest_timestamp_seconds
          or (last_over_time(meridian_backup_newest_timestamp_seconds[7d])
          unless on (job, instance) meridian_backup_newest_timestamp_seconds)
          or kube_cronjob_status_last_successful_time{cronjob="meridian-backup"}
          or kube_cronjob_created{cronjob="meridian-backup"}) > 26 * 3600
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: >-
            {{ if gt $value 1e9 }}No backup has succeeded yet{{ else }}The newest backup is {{ $value | humanizeDuration }} old{{ end }}
          description: The log of the service or the job meridian-backup says why.
      # Remove this rule if the cluster needs no backups.
      - alert: MeridianBackupUnknown
        expr: >-
          absent(meridian_backup_newest_timestamp_seconds)
          and on () absent(kube_cronjob_created{cronjob="meridian-backup"})
          and on () absent(kube_deployment_created{deployment="meridian-backup-follow"})
        for: 6h
        labels: { severity: warning }
        annotations:
          summary: Prometheus knows of no backups
          description: No backup is scheduled, or the node exporter does not read its metric. See docs/operate/backup.md (`meridian docs backup`).
      # In Kubernetes, `backup follow` has no metric. But it ends when it is ten minutes behind.
      - alert: MeridianBackupFollowStopped
        expr: >-
          time() - meridian_backup_newest_timestamp_seconds{command="follow"} > 600
          or increase(kube_pod_container_status_restarts_total{container="backup-follow"}[20m]) > 0
          or kube_deployment_status_replicas_available{deployment="meridian-backup-follow"} == 0
        for: 25m
        labels: { severity: warning }
        annotations:
          summary: The changes of the cluster are not copied
          description: The log of the service or the deployment meridian-backup-follow says why.
      # The first metric needs the node exporter's --collector.systemd.
      - alert: MeridianBackupFailed
        expr: >-
          node_systemd_unit_state{name=~"meridian-backup.*[.]service", state="failed"} == 1
          or kube_cronjob_status_last_schedule_time{cronjob=~"meridian-backup(-verify)?"}
          unless kube_cronjob_status_active > 0
          unless kube_cronjob_status_last_successful_time >= kube_cronjob_status_last_schedule_time
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The last run of {{ or $labels.name $labels.cronjob }} has failed"
          description: Its log says why. If a check has found damage, make a backup with --full.
