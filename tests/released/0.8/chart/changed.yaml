# Sets every value of the chart of release 0.8. Each word that begins with "my-" must appear in the objects.
name: my-cluster
image: my-image:1
imagePullPolicy: Always
imagePullSecrets: [{name: my-pull}]
nodes: 7
replicationFactor: 5
settings: {split_bytes: 32MiB, threads: 4, insecure: false, otlp.share: 0.5, etcd: {tls_suffix: my-suffix.test}}
ipv6: true
resources:
  requests: {cpu: "2", memory: 4Gi}
  limits: {memory: 8Gi, example.com/my-device: 1}
jobResources:
  requests: {cpu: 100m}
  limits: {example.com/my-jobdevice: 1}
storage: {size: 1.5Ti, className: my-class}
spread: {machines: preferred, zones: required}
disruptionBudget: {enabled: true, maxUnavailable: 2}
skipUpgradeCheck: true
userId: 1000
nodeSelector: {pool: my-pool}
tolerations: [{key: my-taint, operator: Exists}]
priorityClassName: my-priority
podLabels: {team: my-label}
podAnnotations: {note: my-annotation}
tls:
  secret: my-tls
  certManager:
    enabled: true
    issuerRef: {name: my-issuer, kind: ClusterIssuer, group: my-group.test}
    dnsNames: ["*.my-name.test"]
    clusterDomain: my-domain.test
etcd: {enabled: true, port: 2479}
backup:
  target: s3://my-bucket/new
  secret: my-variables
  serviceAccountName: my-account
  volumeClaim: my-claim
  encrypt: false
  keySecret: my-key
  keep: 48h
  scheduled: {enabled: true, schedule: "@hourly", options: [--keyspace, my-scheduled]}
  follow: {enabled: true, options: [--keyspace, my-followed]}
  verify: {enabled: true, schedule: "30 4 * * 0"}
restore: {source: /backups/my-source, options: [--keyspace, my-restored]}
monitoring:
  serviceMonitor: {enabled: true, interval: 1m, labels: {release: my-monitor}}
  alerts: {enabled: true, without: [MeridianBackupUnknown], labels: {release: my-alerts}}
  dashboard: {enabled: true, labels: {grafana_dashboard: my-dashboard}}
# A parent chart sets these.
global: {region: north}
enabled: true
